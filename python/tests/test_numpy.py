"""An array returns NumPy's result or raises. test_model.py combines the operations at random."""

import copy
import ctypes
import itertools
import json
import operator
import signal
import sys

import mcomp._storage._transfer
import ml_dtypes
import numpy as np
import pandas as pd
import pytest
from support import command, run

BFLOAT = np.dtype(ml_dtypes.bfloat16)
PADDED = np.dtype("i1,i4,i1", align=True)


class Point(ctypes.Structure):
    _fields_ = [("tag", ctypes.c_char), ("at", ctypes.c_double * 2), ("count", ctypes.c_short)]


class Metres(np.ndarray):
    pass


class Lazy:
    def __init__(self, array):
        self._array = array

    def __array__(self, dtype=None, copy=None):
        return self._array


def allocations():
    return json.loads(command("ls", "--json"))["allocations"]


@pytest.fixture
def no_new_allocation():
    before = allocations()
    yield
    assert [each for each in allocations() if each not in before] == []


def test_operators_raise(name):
    array = mcomp.put(name, np.array([[0, 1], [2, 3]]))
    for operation in (operator.eq, operator.ne, operator.lt, operator.add):
        for operands in ((array, 0), (0, array), (array, array), (array, [0, 1]), (array, None)):
            with pytest.raises(TypeError):
                operation(*operands)
    for word in "add sub mul matmul truediv floordiv mod pow lshift rshift and or xor".split():  # noqa: SIM905
        with pytest.raises(TypeError, match="no operators"):
            getattr(operator, f"i{word}")(array, np.ones((2, 2), int))
    for conversion in (hash, bytes, bytearray, memoryview, int, float, int.from_bytes):
        with pytest.raises(TypeError):
            conversion(array)
    assert (np.ones(2) == array).tolist() == [[False, True], [False, False]]
    assert (3 in array, 4 in array) == (True, False)


def test_errors_say_how_to_compute(name):
    array = mcomp.put(name, np.array([1, 2]))
    for call in (
        lambda: array.argmax(),
        lambda: array.T,
        lambda: array + 1,
        lambda: 2.0 * array,
        lambda: array < 1,
        lambda: array == 1,
    ):
        with pytest.raises((AttributeError, TypeError), match=r"a\[\.\.\.\].*to_dask.*mapped"):
            call()
    assert not hasattr(array, "astype")
    for result in (array + np.ones(2), np.ones(2) + array, array + np.float64(1)):
        assert result.tolist() == [2, 3]


def test_the_truth_is_that_of_the_only_element(name):
    for value in (0, 1, [0], [[2]]):
        assert bool(mcomp.put(name, np.array(value), replace=True)) == bool(np.array(value))
    for value in ([], [1, 1]):
        with pytest.raises(ValueError, match="ambiguous"):
            bool(mcomp.put(name, np.array(value), replace=True))


def test_a_store_to_a_copy_raises_or_is_private(name):
    array = mcomp.put(name, np.zeros((2, 2)))
    for protected in (np.asarray(array), np.ravel(array), next(iter(array)), next(reversed(array))):
        with pytest.raises(ValueError, match="read-only"):
            protected[0] = 1
    for own in (np.array(array), copy.copy(array), copy.deepcopy(array)):
        own[0] = 1
    with array.map("r") as memory, pytest.raises(ValueError, match="WRITEABLE"):
        memory.setflags(write=True)
    assert not array[...].any()


def test_atomic_operations_reject_values_outside_the_type(name):
    array = mcomp.create(name, 1, "u8")
    for expected, new in ((2**64, 1), (0, -1)):
        with pytest.raises(OverflowError):
            array.compare_exchange(0, expected, new)
    assert array[0] == 0


def test_types_come_back_exactly(name):
    small = [
        kind
        for kind in vars(ml_dtypes).values()
        if isinstance(kind, type) and issubclass(kind, np.generic)
    ]
    spread = {
        "names": ["b", "a", ""],
        "formats": ["i2", "i4", "u1"],
        "offsets": [8, 0, 1],
        "itemsize": 20,
    }
    for dtype in map(np.dtype, [
        *small, BFLOAT.newbyteorder(), PADDED, Point, spread, "(3,)f4", ("(2,)f4", (3,)), ">U3",
        "V5", "g", "M8", ">m8[25s]", [("weight", BFLOAT, (2,)), ("inner", PADDED)],
        [("a", ("f4", (2,)), (3,))], [(("Title", "é"), "i4")], (np.record, PADDED),
        np.dtype("f8").newbyteorder("<"), [("none", "i4", (0,)), ("one", "u1")],
    ]):  # fmt: skip
        for order in "CF":
            expected = np.zeros((2, 4), dtype, order)
            mcomp.create(name, (2, 4), dtype, order=order)
            created = mcomp.attach(name)[...]
            stored = mcomp.put(name, expected, order=order, replace=True)[...]
            for found in (created, stored):
                assert (found.dtype, found.shape, found.strides) == (
                    expected.dtype,
                    expected.shape,
                    expected.strides,
                )
                assert (found.dtype.type, found.dtype.alignment) == (
                    expected.dtype.type,
                    expected.dtype.alignment,
                )
            mcomp.remove(name)


@pytest.mark.parametrize("empty", ["S0", "U0", "V0"])
def test_a_field_can_have_no_bytes(name, empty):
    local = np.zeros(3, [("none", empty), ("one", "u1")])
    local["one"] = 7
    array = mcomp.put(name, local)
    assert array["none"].tolist() == local["none"].tolist()
    array["none"] = local["none"].copy()
    assert array[...].tobytes() == local.tobytes()


@pytest.mark.parametrize("fields", ["none", ["first", "last"]])
def test_a_result_has_no_bytes_of_the_heap_where_the_read_writes_nothing(name, fields):
    dtype = [("none", "S0"), ("first", "u1"), ("skipped", "V2000"), ("last", "u1")]
    array = mcomp.create(name, 50, dtype)
    # Malloc hands this freed memory to the next result of its size.
    np.full(array[fields].nbytes, 255, "u1")
    found = array[fields]
    assert not np.ndarray(found.nbytes, "u1", found).any()


def test_another_process_imports_the_package_of_a_type(name):
    mcomp.put(name, np.array([(1.5,)], [("weight", BFLOAT)]))
    assert (
        run(sys.executable, "-c", f"import mcomp; print(mcomp.attach({name!r})['weight'])")
        == "[1.5]"
    )


def test_padding_gets_no_bytes_of_the_heap(name):
    array = mcomp.create(name, 8, PADDED)
    for index in (..., slice(None, None, 2)):
        np.full(array[index].nbytes, 255, "u1")
        array[index] = (0, 0, 0)
        assert mcomp.raw.read(name) == bytes(array.nbytes)


@pytest.mark.usefixtures("no_new_allocation")
@pytest.mark.parametrize("lifetime", ["forever", "process"])
def test_a_rejected_type_or_shape_leaves_nothing(name, lifetime):
    dtypes = [
        "O", "T", "S", [], [("a", "O")], np.dtype("i4", metadata={"unit": "m"}), ("i4", "i2,i2"),
        [(((1, 2), "a"), "i4")], [(f"field {at}", "u1") for at in range(1000)],
    ]  # fmt: skip
    shapes = [
        -1,
        True,
        (2, True),
        2.0,
        (2, 1.5),
        "3",
        None,
        {2, 3},
        (2**62, 2**62),
        (0, 2**63),
        (1,) * 65,
        [[2]],
    ]
    for shape, dtype in [(3, dtype) for dtype in dtypes] + [(shape, "f8") for shape in shapes]:
        with pytest.raises((TypeError, ValueError)):
            mcomp.create(name, shape, dtype, lifetime=lifetime)


@pytest.mark.usefixtures("no_new_allocation")
def test_an_interrupted_allocation_is_freed(name):
    """The signal is pending when the call begins, because `starmap` runs no handler between two
    functions of C.
    """
    core = mcomp._default._core
    calls = [(ctypes.CDLL(None)["raise"], signal.SIGINT), (core.allocate, 8, name, [], False)]
    with pytest.raises(KeyboardInterrupt):
        list(itertools.starmap(operator.call, calls))


@pytest.mark.usefixtures("no_new_allocation")
def test_put_rejects_values_that_would_change(name):
    masked = np.ma.array([1, 2], mask=[0, 1])
    for value in [
        masked, [masked], np.zeros(2).view(Metres), [np.zeros(2).view(Metres)], np.array([None]),
        [np.array([None])], pd.array([1, None], dtype="Int64"),
        pd.date_range("2020", periods=2, tz="UTC"),
    ]:  # fmt: skip
        with pytest.raises(TypeError):
            mcomp.put(name, value)


def test_put_accepts_values_that_stay(name):
    other = mcomp.put(name + "/other", np.arange(2))
    for value in [
        other, other.mapped(), np.eye(2).view(np.matrix), np.rec.array([(1, 2.5)]), np.array(5),
        np.array([0.5], BFLOAT), np.broadcast_to(np.arange(3), (2, 3)), [[1, 2], [3, 2**63 - 1]],
        [0.5, float("nan")], [True],
    ]:  # fmt: skip
        found, expected = mcomp.put(name, value, replace=True)[...], np.asarray(value)
        assert (found.dtype, found.shape, found.tobytes()) == (
            expected.dtype,
            expected.shape,
            expected.tobytes(),
        )
    mcomp.remove(other.name)


@pytest.mark.parametrize("part", [8192, 64 << 20])
def test_source_and_target_may_overlap(name, part, monkeypatch):
    monkeypatch.setattr(mcomp._display, "PART", part)
    monkeypatch.setattr(mcomp._storage._transfer, "_MAX_OFFSETS", 1000)
    local = np.arange(600_000)
    array = mcomp.put(name, local)
    early, late = slice(None, -1), slice(1, None)
    sparse = slice(None, -200, 200), slice(200, None, 200)
    with mcomp.connect() as client, client.attach(name).map() as memory, array.map("r") as second:
        copies = [
            lambda target, source: array.__setitem__(target, memory[source]),
            lambda target, source: array.read(source, out=memory[target]),
            lambda target, source: memory.__setitem__(target, second[source]),
        ]
        for target, source in ((late, early), (early, late), sparse, sparse[::-1]):
            for copy_part in copies:
                copy_part(target, source)
                local[target] = local[source]
                assert np.array_equal(array[...], local)
        mcomp.raw.write((name, 8), memory[early])
        mcomp.raw.read_into(array._storage.allocation.addr, memory[late])
        local[2:], local[1] = local[:-2], local[0]
        assert np.array_equal(memory, local)


def test_a_debugger_can_look_at_everything(name):
    code = """
import gc, sys, traceback
import mcomp, numpy as np

def look(value, depth):
    repr(value)
    if isinstance(value, np.ndarray):
        value.tobytes()
    elif depth > 0 and type(value).__module__.startswith("mcomp"):
        # In Python 3.11.2, this attribute is broken for every dataclass with slots.
        names = [name for name in dir(value) if name != "__weakref__"]
        for part in [getattr(value, name, None) for name in names] + gc.get_referents(value):
            look(part, depth - 1)

array = mcomp.create(sys.argv[1], (1000, 1000))
with array.map() as memory, mcomp.lock(sys.argv[1]) as held:
    values = [array, memory, held, mcomp.batch(), mcomp.connect()]
    values += mcomp._mapping_registry._all.values()
try:
    array[...] = [1, 2]
except ValueError as error:
    for frame, _ in traceback.walk_tb(error.__traceback__.tb_next):
        values += frame.f_locals.values()
mcomp.remove(array.name)
for value in values:
    look(value, 3)
"""
    run(sys.executable, "-c", code, name)
