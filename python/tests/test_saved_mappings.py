"""An ordinary user saves mapped arrays, although system calls can't resolve their page faults."""

import io
import os
import sys
from pathlib import Path

import joblib
import mcomp
import numpy as np
import pytest
from support import MACHINES, TIMEOUT, as_ordinary_user, memory_below, run

MIB = 1 << 20

PADDED = np.dtype([("flag", "u1"), ("value", ">f8")], align=True)

VIEWS = {
    "whole": lambda m: m,
    "rows": lambda m: m[3:-1],
    "transposed": lambda m: m.T,
    "columns": lambda m: m[:, 1:-1],
    "reversed": lambda m: m[::-7, ::-3],
    "permuted": lambda m: m.reshape(3, 100, -1).transpose(1, 0, 2),
    "broadcast": lambda m: np.broadcast_to(m[5], (3, m.shape[1]), subok=True),
    "0-d": lambda m: m[9, 9, ...],
    "empty": lambda m: m[:0],
    "dates": lambda m: m.view("M8[s]"),
    "structured": lambda m: m.view(PADDED),
    "field": lambda m: m.view(PADDED)["value"],
    # The C library passes elements this large straight to write(2), even in a strided view.
    "large elements": lambda m: m.view("V8192")[::2],
    "one element above a slab": lambda m: m.reshape(-1).view(f"V{m.nbytes}"),
}


def to_open_file(path, array):
    with open(path, "wb") as file:
        file.write(b"before")
        array.tofile(file)
        np.lib.format.write_array(file, array)
        file.write(b"after")


SAVERS = {
    "save": np.save,
    "tofile": lambda path, array: array.tofile(path),
    "open file": to_open_file,
}


def in_ordinary_process(function, array, folder, variables):
    """Calls a function of this module with `array`, in a process without root's rights."""
    code = f"import mcomp, {__name__} as tests\n"
    code += f"tests.{function.__name__}(mcomp.attach({array.name!r}))"
    environment = os.environ | variables | {"PYTHONPATH": str(Path(__file__).parent)}
    line = *as_ordinary_user(), sys.executable, "-c", code
    run(*line, cwd=folder, env=environment, timeout=TIMEOUT)


@pytest.fixture
def array(name):
    values = np.random.default_rng(0).integers(1 << 62, size=(300, 1024))
    return mcomp.put(name, values, split=True)


def save_each_view(array):
    private = array[...]
    for view_name, view in VIEWS.items():
        for saver_name, save in SAVERS.items():
            # We map the array anew each time, so that none of its pages is resident.
            save("mapped.npy", view(array.mapped("r")))
            save("private.npy", view(private))
            is_equal = Path("mapped.npy").read_bytes() == Path("private.npy").read_bytes()
            assert is_equal, (view_name, saver_name)


@MACHINES
def test_a_view_gives_the_same_file_as_a_private_array(array, tmp_path, machine):
    in_ordinary_process(save_each_view, array, tmp_path, machine)


def save_in_other_formats(array):
    np.savez("plain.npz", array.mapped())
    np.savez_compressed("compressed.npz", array.mapped()[:9].T)
    array.mapped()[:9].tofile(Path("text"), sep=",", format="%d")
    array.mapped().dump("dump")
    joblib.dump(array.mapped(), "joblib")
    with array.map_copy() as copy:
        np.save("copy.npy", copy)


@MACHINES
def test_other_formats_get_the_values(array, tmp_path, machine, monkeypatch):
    in_ordinary_process(save_in_other_formats, array, tmp_path, machine)
    values = array[...]
    mcomp.remove(array.name)
    monkeypatch.chdir(tmp_path)
    with np.load("plain.npz") as plain, np.load("compressed.npz") as compressed:
        assert np.array_equal(plain["arr_0"], values)
        assert np.array_equal(compressed["arr_0"], values[:9].T)
    assert np.array_equal(np.fromfile("text", "i8", sep=","), values[:9].ravel())
    assert np.array_equal(np.load("dump", allow_pickle=True), values)
    assert np.array_equal(joblib.load("joblib"), values)
    assert np.array_equal(np.load("copy.npy"), values)


def test_saving_needs_two_slabs_of_memory_at_most(name, tmp_path):
    mapped = mcomp.create(name, (2048, 1024), "f8").mapped()
    for view in mapped, mapped.T, mapped[:, ::2]:
        with memory_below(2.5 * MIB):
            np.save(tmp_path / "saved.npy", view)


def test_a_failed_write_raises(array, tmp_path):
    mapped = array.mapped()
    with pytest.raises(OSError, match=r"written|No space"):
        mapped.tofile("/dev/full")
    with pytest.raises(FileNotFoundError):
        mapped.tofile(tmp_path / "missing/file")
    with pytest.raises(io.UnsupportedOperation):
        mapped.tofile(io.BytesIO())
