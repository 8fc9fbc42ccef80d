"""Mapped arrays: their views pickle by name, their copies are plain, and DLPack exports them."""

import copy
import pickle
import sys

import cloudpickle
import joblib
import mcomp
import numpy as np
import pytest
from support import has_version, run

VIEWS = [
    lambda m: m,
    lambda m: m.T,
    lambda m: m[::-2, 1:],
    lambda m: m[1][2:3],
    lambda m: m[2, 3, ...],
    lambda m: m.reshape(-1)[5:],
    lambda m: m.view("u1")[:, 3::7],
    lambda m: np.transpose(m)[1],
    lambda m: np.split(m, 2)[1],
    lambda m: next(iter(m)),
    lambda m: m.astype(m.dtype, copy=False),
]

COPIES = [
    copy.copy,
    copy.deepcopy,
    lambda m: m.copy(),
    lambda m: m + 1,
    lambda m: np.ones(m.shape) * m,
    lambda m: m @ m.T,
    lambda m: m.dot(m.T),
    lambda m: m[[0, 1]],
    lambda m: m[m > 3],
    lambda m: m[:, [1]],
    lambda m: m.sum(0),
    lambda m: m.mean(0),
    lambda m: m.std(0),
    lambda m: m.argsort(),
    lambda m: m.argmax(0),
    lambda m: m.astype("f4"),
    lambda m: m.flatten(),
    lambda m: m.T.ravel(),
    lambda m: m.T.reshape(-1),
    lambda m: m.clip(1, 2),
    lambda m: divmod(m, 2)[1],
    np.zeros_like,
    np.sort,
    np.unique,
    lambda m: np.concatenate([m, m]),
    lambda m: np.roll(m, 1),
    lambda m: np.meshgrid(m[0], m[1, :3])[0],
]


@pytest.fixture
def array(name):
    return mcomp.put(name, np.arange(6 * 400.0).reshape(6, 400))


@pytest.mark.parametrize("protocol", [2, 3, 4, 5])
def test_views_pickle_by_name(array, protocol):
    mapped = array.mapped()
    for make in VIEWS:
        view, buffers = make(mapped), []
        data = cloudpickle.dumps(view, protocol, buffers.append if protocol == 5 else None)
        loaded = pickle.loads(pickle.dumps(pickle.loads(data)))
        assert len(data) < 1000
        assert not buffers
        assert type(loaded) is type(mapped) is not np.ndarray
        assert (loaded.ctypes.data, loaded.shape, loaded.dtype) == (
            view.ctypes.data,
            view.shape,
            view.dtype,
        )
        assert np.array_equal(loaded, view)


def test_copies_and_results_are_plain(array):
    mapped, private = array.mapped(), array[...]
    for number, make in enumerate(COPIES):
        assert type(make(mapped)) is np.ndarray, number
        assert np.array_equal(make(mapped), make(private)), number
    assert {
        type(result) for result in (mapped.sum(), np.average(mapped), mapped[1, 2], mapped.max())
    } == {np.float64}
    same = mapped
    same += 1
    assert same is mapped is np.add(mapped, 1, out=mapped)
    assert array[0, 0] == 2
    # A copy that has kept the class has its own elements in its pickle.
    stray = np.array(mapped, subok=True)
    stray[0, 0] = 7
    assert pickle.loads(pickle.dumps(stray))[0, 0] == 7
    assert array[0, 0] == 2


def test_a_pickle_keeps_the_mode_and_the_generation(array):
    for view in array.mapped("r")[1:], mcomp.attach(array.name, mode="r").mapped()[1:]:
        assert not pickle.loads(pickle.dumps(view)).flags.writeable
    data = pickle.dumps(array.mapped("r"))
    mcomp.put(array.name, np.zeros((6, 400)), replace=True)
    with pytest.raises(FileNotFoundError):
        pickle.loads(data)[0]


def test_other_processes_store_to_views(array):
    with array.map() as mapped:
        joblib.Parallel(2, max_nbytes=1)(
            joblib.delayed(np.copyto)(column, -1) for column in mapped.T[::-200]
        )
    joblib.externals.loky.get_reusable_executor().shutdown()
    assert np.flatnonzero((array[...] == -1).all(0)).tolist() == [199, 399]


def test_dask_neither_copies_views_nor_confuses_equal_ones(name, tmp_path):
    array = mcomp.create(name, (3, 100), "f8")
    code = """if True:
        import mcomp, numpy as np, sys
        rows = mcomp.attach(sys.argv[1]).mapped()
        import distributed
        options = {
            "n_workers": 1, "processes": False, "protocol": "tcp://", "dashboard_address": None
        }
        with distributed.Client(local_directory=sys.argv[2], **options) as client:
            tasks = [
                client.submit(np.copyto, row, 1)
                for row in (rows[0], rows[1], client.scatter(rows[2]))
            ]
            client.gather(tasks)
    """
    run(sys.executable, "-c", code, name, tmp_path)
    assert (array[...] == 1).all()


def from_dlpack(array, copy):
    """Like `np.from_dlpack`, which only takes `copy` since NumPy 2.1."""
    if has_version(np, 2, 1):
        return np.from_dlpack(array, copy=copy)

    class Exporter:
        def __dlpack__(self):
            return array.__dlpack__(copy=copy)

    return np.from_dlpack(Exporter())


def test_dlpack_exports_the_mapping_or_a_copy(array):
    assert array.__dlpack_device__() == (1, 0)
    shared, private = from_dlpack(array, copy=False), from_dlpack(array, copy=True)
    array[0, 0] = -1
    assert (shared[0, 0], private[0, 0], np.from_dlpack(array)[0, 0]) == (-1, 0, -1)
    with pytest.raises(BufferError if has_version(np, 2, 1) else TypeError):
        array.__dlpack__(dl_device=(2, 0))


def test_dlpack_marks_a_reader_as_read_only(array):
    reader = mcomp.attach(array.name, mode="r")
    if has_version(np, 2, 1):
        assert not np.from_dlpack(reader).flags.writeable
    # The old form of DLPack has no such mark.
    with pytest.raises(BufferError):
        reader.__dlpack__()


def test_dlpack_needs_a_copy_of_replicated_memory():
    with mcomp.scratch(3, "1MiB", replicas=3):
        array = mcomp.put("numbers", np.arange(3))
        with pytest.raises(BufferError, match="copy=True"):
            np.from_dlpack(array)
        assert from_dlpack(array, copy=True).tolist() == [0, 1, 2]
        with pytest.raises(BufferError):
            mcomp.create("text", 3, "S4").__dlpack__(copy=True)
