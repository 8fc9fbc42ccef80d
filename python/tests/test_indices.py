"""All kinds of index give the results and the errors of NumPy, for reads, writes and `add_at`.

$MCOMP_TEST_SEED selects other random cases.
"""

import functools
import math
import os
import random
import warnings

import mcomp._storage._transfer
import ml_dtypes
import numpy as np
import pytest

SCALE = float(os.environ.get("MCOMP_TEST_SCALE", "1"))
SEED = int(os.environ.get("MCOMP_TEST_SEED", "1"))

RECORD = np.dtype([("x", "u1"), ("y", "f4", (2,)), ("z", "i2")], align=True)
DTYPES = ["i1", "u1", "i2", "u2", "i4", "u4", "i8", "u8", "f4", "f8", ">i4", "S3", "M8[s]", RECORD]
SHAPES = [
    (),
    (1,),
    (7,),
    (3, 0),
    (5, 4),
    (4, 1, 3),
    (3, 4, 2, 3),
    (5000,),
    (130, 25),
    (40, 9, 11),
    (3, 1500),
    (6, 5, 1100),
    (3,) * 9,
]
INTEGERS = ["i1", "u1", ">i2", "u2", "i4", "u4", "i8", "u8", ">u8"]
WILD_PARTS = [
    0.5, "x", ["x"], [0.5], [None], [[0], [0, 0]], [], [[]], np.array([]), np.array([], bool),
    2**63, [2**70], ..., 10**6, [10**6], [-(10**6)], np.array([2**64 - 1], "u8"),
    np.array([2**63], "u8"), slice(None, None, 0), slice(0.5), [True, False], [True, 0], range(2),
    {0}, np.array(0.5), np.zeros((2, 2), bool),
]  # fmt: skip
FIELDS = ["x", "y", "z", ["z", "x"], ["y"], ["x", "x"], ["x", "w"], "w"]
UFUNCS = {"add_at": np.add, "min_at": np.minimum, "max_at": np.maximum}


class Cases(random.Random):
    """Random indices and values. Most of them are valid."""

    def numbers(self, shape, low, high):
        return np.random.default_rng(self.getrandbits(32)).integers(low, high, shape)

    def array(self, shape, dtype):
        array = np.zeros(shape, dtype, self.choice("CF"))
        for field in [array[name] for name in array.dtype.names] if array.dtype.names else [array]:
            field[...] = self.numbers(field.shape, 0, 100)
        return array

    def index(self, array):
        if array.dtype.names and self.random() < 0.3:
            return self.choice(FIELDS)
        common = self.choice([(), (1,), (3,), (3,), (40,), (2, 3), (0,)])
        self.only_slices = self.random() < 0.4
        parts, rest = [], list(array.shape)
        while rest and self.random() < 0.85:
            parts.append(self.part(rest, common))
        if self.random() < 0.3:
            at = self.randint(0, len(parts))
            parts.insert(at if not rest else len(parts), ...)
        elif self.random() < 0.1:
            parts.insert(0, ...)
        for extra in (None, self.choice([True, True, np.True_, False]), self.choice(WILD_PARTS)):
            if self.random() < 0.12:
                parts.insert(self.randint(0, len(parts)), extra)
        return parts[0] if len(parts) == 1 and self.random() < 0.7 else tuple(parts)

    def part(self, rest, common):
        """A part for the first lengths of `rest`, which it removes."""
        kinds = ["integer", "slice", "slice"]
        if not self.only_slices:
            kinds += ["array", "array", "array", "mask"]
        kind = self.choice(kinds)
        if kind == "mask":
            shape = [rest.pop(0) for _ in range(self.randint(1, len(rest)))]
            return self.as_any(self.numbers(shape, 0, self.choice([2, 30])) == 0)
        length = max(rest.pop(0), 1)
        if kind == "integer":
            return self.choice([int, np.int64, np.array])(self.randrange(-length, length))
        if kind == "slice":
            ends = [self.choice([None, None, self.randint(-length, length)]) for _ in range(2)]
            return slice(*ends, self.choice([None, None, 2, -1, -3, 9]))
        shape = [self.choice([each, each, 1]) for each in common[self.choice([0, 0, 1]) :]]
        dtype = np.iinfo(self.choice(INTEGERS))
        positions = self.numbers(shape, max(-length, dtype.min), min(length, dtype.max))
        return self.as_any(np.asarray(positions).astype(dtype.dtype))

    def as_any(self, array):
        return self.choice([array, array, np.flip(array), array.tolist()])

    def value(self, shape, dtype):
        """A value that mostly broadcasts to `shape`."""
        lengths = [
            self.choice([each, each, each, 1]) for each in shape[self.choice([0, 0, 1, 9]) :]
        ]
        lengths = self.choice([[]] * 8 + [[1], [2]]) + lengths
        array = self.array(lengths, dtype)
        return self.choice(
            [
                array,
                array,
                array,
                array.tolist() if array.size < 100 and dtype.kind in "if" else array,
            ]
        )


def outcome(operation, *arguments):
    """The result, or the type of the exception."""
    try:
        return operation(*arguments)
    except DeprecationWarning:
        return IndexError  # the only warning that `test_random_indices` turns into an error
    except Exception as error:
        return type(error)


def contents(array):
    """The bytes without padding."""
    return (
        [contents(array[name]) for name in array.dtype.names]
        if array.dtype.names
        else array.tobytes()
    )


def assert_same(found, expected):
    assert type(found) is type(expected), (found, expected)
    if isinstance(expected, (np.ndarray, np.generic)):
        assert (found.dtype, found.shape, contents(found)) == (
            expected.dtype,
            expected.shape,
            contents(expected),
        )
    else:
        assert found == expected


def compare_reads(shared, local, index, cases):
    expected = outcome(local.__getitem__, index)
    assert_same(outcome(shared.__getitem__, index), expected)
    if isinstance(expected, np.ndarray):
        out = np.zeros((*expected.shape, cases.choice([1, 2])), expected.dtype, cases.choice("CF"))[
            ..., 0
        ]
        assert_same(shared.read(index, out=out), expected)


def compare_writes(shared, local, index, cases):
    target = outcome(local.__getitem__, index)
    if isinstance(target, type):
        assert outcome(shared.__setitem__, index, np.zeros((), local.dtype)) is target
        return
    value = cases.value(
        target.shape, target.dtype if isinstance(target, np.ndarray) else local.dtype
    )
    expected = outcome(local.__setitem__, index, value)
    assert outcome(shared.__setitem__, index, value) is expected
    if (
        expected is None
        and isinstance(target, np.ndarray)
        and target.size
        and not np.may_share_memory(target, local)
    ):
        assign_in_order(local, index, value)


def assign_in_order(local, index, value):
    """Lets the last duplicate win. NumPy itself follows the strides of the index and the value."""
    numbers = np.arange(local.size).reshape(local.shape)[index]
    elements = np.zeros(numbers.shape, local.dtype)
    elements[...] = np.asarray(value, local.dtype)
    local.flat[numbers.ravel()] = elements.ravel()


def compare_accumulation(shared, local, index, cases):
    method, ufunc = cases.choice(list(UFUNCS.items()))
    target = outcome(local.__getitem__, index)
    if isinstance(target, type):
        assert outcome(getattr(shared, method), index, 1) is target
    elif local.dtype.kind in "iuf" and local.dtype.isnative:
        value = cases.value(target.shape, local.dtype)
        numbers = np.arange(local.size).reshape(local.shape)[index]
        values = outcome(np.broadcast_to, np.asarray(value, local.dtype), numbers.shape)
        assert outcome(getattr(shared, method), index, value) is (
            values if isinstance(values, type) else None
        )
        if not isinstance(values, type):
            flat = local.flatten()
            ufunc.at(flat, numbers.ravel(), values.ravel())
            local[...] = flat.reshape(local.shape)


class Batched:
    """An array whose reads, writes and additions each go through a batch."""

    def __init__(self, cluster, array):
        self.cluster, self.array = cluster, array
        self.read, self.min_at, self.max_at = array.read, array.min_at, array.max_at

    def run(self, method, *arguments):
        with self.cluster.batch() as batch:
            getattr(batch, method)(self.array, *arguments)
        return batch.results[0]

    __getitem__ = functools.partialmethod(run, "get")
    __setitem__ = functools.partialmethod(run, "set")
    add_at = functools.partialmethod(run, "add_at")


@pytest.fixture(scope="module", params=["local reads", "requests", "three replicas"])
def servers(request):
    replicas = 3 if request.param == "three replicas" else 1
    with mcomp.scratch(servers=3, size="16MiB", replicas=replicas) as cluster:
        if request.param == "requests":
            # Only a server can check the fencing token of a lock, so this rules out local reads.
            with cluster.lock("requests") as held:
                yield held
        else:
            yield cluster


@pytest.mark.parametrize("split", [False, True], ids=["plain", "split"])
def test_random_indices(servers, split, monkeypatch):
    for number in range(math.ceil(50 * SCALE)):
        cases = Cases(f"{SEED} {number} {split}")
        local = cases.array(cases.choice(SHAPES[7:] if split else SHAPES), cases.choice(DTYPES))
        options = {
            "align_rows": local.ndim > 0 and local[:1].nbytes <= 4096 and cases.random() < 0.3
        }
        options["split"] = split
        options["order"] = (
            "C" if options["align_rows"] else mcomp._storage._transfer.order_of(local)
        )
        shared = servers.put("indexed", local, replace=True, **options)
        # Small arrays get several pieces too.
        monkeypatch.setattr(
            mcomp._storage._transfer,
            "_MAX_OFFSETS",
            cases.choice([max(local.size // 8, 2), 1 << 16]),
        )
        monkeypatch.setattr(mcomp._display, "PART", cases.choice([3 * 4096, 64 << 20]))
        monkeypatch.setattr(
            mcomp._storage._transfer,
            "SLAB_BYTES",
            max(local.nbytes // 5, 8) if cases.random() < 0.5 else 8 << 20,
        )
        monkeypatch.setattr(mcomp._storage._transfer, "_REQUEST_BYTES", cases.choice([0, 32 << 10]))
        monkeypatch.setattr(
            mcomp._storage._mask, "MAX_POSITIONS", cases.choice([max(local.size // 20, 1), 1 << 18])
        )
        monkeypatch.setattr(mcomp._storage._mask, "_CHUNK_ELEMENTS", cases.choice([5, 300]))
        for _ in range(20):
            index, compare = (
                cases.index(local),
                cases.choice([compare_reads, compare_writes, compare_accumulation]),
            )
            is_batched = cases.random() < 0.25 and not local.dtype.names
            try:
                with warnings.catch_warnings(action="ignore"):
                    # An old NumPy only warns of this if the result is empty.
                    warnings.filterwarnings("error", "Out of bound index")
                    compare(Batched(servers, shared) if is_batched else shared, local, index, cases)
                assert_same(shared[...], local)
            except Exception as error:
                error.add_note(
                    f"seed {SEED}, array {number}, "
                    f"{compare.__name__} of {shared!r} with {options}: {index!r}"
                )
                raise


def test_the_last_duplicate_wins_across_requests_and_pieces(servers):
    array = servers.put("duplicates", np.zeros((300, 2), "i4"), replace=True)
    ids = np.random.default_rng(SEED).integers(-300, 300, 30_000)
    expected = np.zeros(300, "i4")
    np.maximum.at(expected, ids, np.arange(len(ids)))
    array[ids, 1] = np.arange(len(ids))
    assert np.array_equal(array[:, 1], expected)


def test_every_duplicate_counts_across_requests_and_pieces(servers):
    array = servers.put("duplicates", np.zeros(3), replace=True)
    values = np.arange(20_000)
    array.add_at(np.full(len(values), -1, "i2"), values)
    assert array[...].tolist() == [0, 0, values.sum()]


@pytest.mark.parametrize("dtype", ["u1", "i8", "f2", ml_dtypes.bfloat16, "f4", "f8", "c8", "c16"])
def test_random_lists_of_rows(servers, dtype):
    """The rows repeat, and cross blocks and servers. The sums stay exact even in bfloat16."""
    numbers = np.random.default_rng(SEED)
    for shape in [(9000,), (3000, 3), (200, 61), (20, 1100)]:
        local = numbers.integers(0, 9, shape).astype(dtype)
        shared = servers.put("rows", local, replace=True, split=True)
        for method in ["add_at", "__setitem__", "min_at", "max_at"]:
            if local.dtype.kind == "c" and method in ("min_at", "max_at"):
                continue
            ids = numbers.integers(-len(local), len(local), 2 * len(local))
            values = numbers.integers(0, 9, (len(ids), *shape[1:])).astype(dtype)
            if local.dtype.kind == "c":
                values += 1j * values[::-1]
            if local.dtype.kind not in "iu":
                values.flat[numbers.integers(values.size, size=5)] = np.nan
            target = Batched(servers, shared) if numbers.random() < 0.3 else shared
            getattr(target, method)(ids, values)
            if method in UFUNCS:
                with np.errstate(invalid="ignore"):
                    UFUNCS[method].at(local, ids, values)
            else:
                assign_in_order(local, ids, values)
            for index in (..., ids):
                found, expected = target[index].astype("c16"), local[index].astype("c16")
                assert np.array_equal(found, expected, equal_nan=True), (shape, method)


@pytest.mark.parametrize("dtype", ["f2", ml_dtypes.bfloat16])
def test_duplicates_of_short_floats_are_merged_in_float32(servers, dtype):
    array = servers.put("short", np.zeros((2, 3), dtype), replace=True)
    array.add_at(np.zeros(4096, int), 1.0)
    array.add_at((np.ones(4096, int), 2), 1)
    assert array[...].astype(int).tolist() == [[4096] * 3, [0, 0, 4096]]
    array[0] = np.ma.array([1.0, 2, 3], mask=[0, 1, 0])
    assert np.isnan(array[0]).tolist() == [False, True, False]


def test_floats_are_rounded_alike_on_any_servers_and_in_a_batch(servers):
    numbers = np.random.default_rng(SEED)
    ids, values = numbers.integers(5000, size=300_000), numbers.random(300_000, "f4")
    expected = np.zeros(5000, "f4")
    for piece in (slice(1 << 18), slice(1 << 18, None)):
        merged = np.zeros_like(expected)
        np.add.at(merged, ids[piece], values[piece])
        expected += merged
    for split in (False, True):
        array = servers.create("rounded", 5000, "f4", replace=True, split=split)
        (Batched(servers, array) if split else array).add_at(ids, values)
        assert np.array_equal(array[...], expected)


LARGE_SLICES = [
    np.s_[...],
    np.s_[::-1, ::2],
    np.s_[3:-3, 100:900, 1],
    np.s_[..., 0],
    np.s_[:, 7],
    np.s_[[5, 900, 2], ::3],
]


@pytest.mark.parametrize("order", ["C", "F"])
def test_large_slices_take_several_requests_for_each_server(servers, order):
    local = np.zeros((1001, 1003, 3), "i4", order)
    shared = servers.put("large", local, order=order, replace=True, split=True)
    numbers = np.random.default_rng(SEED)
    for index in LARGE_SLICES:
        shape = local[index].shape
        # All elements, a scalar, and values that are broadcast along the first or the last axis.
        for value_shape in (shape, (), shape[1:], (*shape[:-1], 1)):
            value = numbers.integers(0, 1000, value_shape, "i4")
            shared[index] = value
            shared.add_at(index, value)
            local[index] = 2 * value
            assert np.array_equal(shared[index], local[index]), (index, value_shape)
        assert np.array_equal(shared[...], local), index
    servers.remove("large")


def test_a_batch_keeps_its_order_and_reports_each_failure(servers):
    """Its requests and its replies are both too large for the sockets' buffers."""
    table = servers.put("table", np.zeros((40_000, 32)), replace=True, split=True)
    removed = servers.put("removed", np.zeros(3))
    servers.remove("removed")
    while outcome(removed.add_at, 0, 1) is None:
        pass
    ids = np.random.default_rng(SEED).permutation(len(table))
    ones = np.ones(table.shape)
    batch = servers.batch().__enter__()
    for _ in range(2):
        batch.add_at(table, ids, ones)
        batch.add_at(removed, 0, 1)
        batch.get(table, ids)
    batch.add_at(table, ..., 1)
    batch.set(table, np.s_[:, 1], 7)
    batch.get(table, np.s_[:, :2])
    with pytest.raises(mcomp.errors.UnknownOutcomeError, match="2 of 9"), batch:
        pass
    assert [type(batch.results[at]) for at in (1, 4)] == [mcomp.errors.NotFoundError] * 2
    assert [np.unique(batch.results[at]).tolist() for at in (2, 5)] == [[1], [2]]
    assert (batch.results[-1] == [3, 7]).all()
    servers.remove("table")


def test_many_duplicates_of_a_strided_selection_fit_into_their_requests(servers):
    """The last element of one row and the first of the next one share a block."""
    array = servers.put("ends", np.zeros((4, 2, 1500), "f4"), replace=True)
    index = np.s_[np.zeros(9000, int), :, ::1499]
    array.add_at(index, 1)
    Batched(servers, array).add_at(index, 1)
    assert array[0, :, ::1499].tolist() == [[18_000] * 2] * 2
