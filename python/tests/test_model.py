"""Random operations have the same results on a shared array and on an ndarray. $MCOMP_TEST_SEED
selects other ones.
"""

import contextlib
import copy
import math
import operator
import os
import pickle
import uuid
import warnings

import mcomp
import ml_dtypes
import numpy as np
import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

SIMPLE = st.sampled_from(
    [
        "?",
        "u1",
        ">i2",
        "i8",
        "u8",
        "f4",
        ">f8",
        "c8",
        "S3",
        "U2",
        "M8[s]",
        "m8[5ms]",
        ml_dtypes.bfloat16,
    ]
)
FIELDS = st.lists(st.tuples(SIMPLE, st.sampled_from([(), (), (2,)])), min_size=1, max_size=3)
RECORDS = st.builds(
    lambda fields, align: np.dtype(
        [(f"f{at}", *field) for at, field in enumerate(fields)], align=align
    ),
    FIELDS,
    st.booleans(),
)
DTYPES = SIMPLE.map(np.dtype) | RECORDS
SHAPES = st.sampled_from([(5,), (4, 6), (3, 1, 4), (3000,), (40, 50), (), (1,), (2, 0)])
SEEDS = st.integers(0, 255)
SCALARS = st.sampled_from(
    [
        0,
        1,
        -1,
        300,
        2**63,
        2**70,
        1.5,
        math.nan,
        1j,
        True,
        "7",
        b"x",
        None,
        (1, 2),
        [1],
        [],
        [[1], [0]],
    ]
)
WILD_PARTS = st.integers(-7, 7) | st.sampled_from(
    [..., None, slice(None, None, 0), slice(9, -9, -(2**70)), np.int8(1), 0.5]
)

READERS = [
    len, bool, list, lambda a: list(reversed(a)), lambda a: 1 in a, lambda a: [1, 0] in a,
    copy.copy, copy.deepcopy, np.array, np.asarray, np.transpose, np.count_nonzero, np.shape,
    np.size, lambda a: np.asarray(a, "c16"), lambda a: np.ones(a.shape) + a,
    lambda a: np.concatenate([a, a]),
]  # fmt: skip
OPTIONAL_READERS = [
    int, float, complex, bytes, bytearray, memoryview, hash, round, abs, operator.index,
    operator.neg, np.from_dlpack, lambda a: a == 0, lambda a: a != 0, lambda a: a < 1,
    lambda a: operator.eq(0, a), lambda a: a == a, lambda a: 2 * a, lambda a: a @ a,
    lambda a: np.ones(a.shape) == a, lambda a: f"{a:.1f}", lambda a: int.from_bytes(a),
]  # fmt: skip
OPTIONAL_WRITERS = [
    lambda a: operator.iadd(a, np.ones(a.shape, "?")), lambda a: operator.imul(a, np.uint8(2)),
    lambda a: np.copyto(a, 1), lambda a: np.add(a, a, out=a), lambda a: np.add.at(a, [0], 1),
    lambda a: np.put(a, 0, 1), lambda a: np.fill_diagonal(a, 1),
    lambda a: np.putmask(a, np.ones(a.shape, "?"), 1), lambda a: np.asarray(a).fill(1),
    lambda a: [row.fill(1) for row in a], lambda a: np.random.default_rng(1).shuffle(a),
    lambda a: copy.copy(a).__setitem__(..., 1),
]  # fmt: skip


def random_array(dtype, shape, number):
    """Small numbers, converted to each field."""
    array, random = np.zeros(shape, dtype), np.random.default_rng(number)
    for field in [array[name] for name in dtype.names] if dtype.names else [array]:
        field[...] = random.integers(0, 99, field.shape)
    return array


def outcome(operation, *arguments):
    """The result or the exception."""
    try:
        return operation(*arguments)
    except Exception as error:
        return error


def assert_same(found, expected):
    if isinstance(expected, Exception):
        assert isinstance(found, Exception), expected
        return
    assert type(found) is type(expected), found
    if isinstance(expected, list):
        for pair in zip(found, expected, strict=True):
            assert_same(*pair)
    elif isinstance(expected, (np.ndarray, np.generic)):
        assert (found.dtype, found.shape) == (expected.dtype, expected.shape)
        assert contents(found) == contents(expected)
    else:
        assert found == expected


def contents(array):
    """The bytes without padding."""
    return (
        [contents(array[name]) for name in array.dtype.names]
        if array.dtype.names
        else array.tobytes()
    )


class SharedAndLocal(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.name = f"model/{uuid.uuid4().hex}"
        self.shared = None

    def teardown(self):
        mcomp.remove(self.name, missing_ok=True)

    def indices(self):
        valid = arrays.basic_indices(self.local.shape, allow_newaxis=True)
        return valid | st.sampled_from(self.local.dtype.names or [...])

    def any_indices(self):
        return (
            self.indices()
            | WILD_PARTS
            | st.lists(WILD_PARTS, max_size=4).map(tuple)
            | st.just("f2")
        )

    @initialize(dtype=DTYPES, shape=SHAPES, order=st.sampled_from("CF"))
    def create(self, dtype, shape, order):
        self.local = np.zeros(shape, dtype, order)
        self.shared = mcomp.create(self.name, shape, dtype, order=order)
        self.local[...] = self.shared[...] = random_array(dtype, shape, 0)

    @rule(
        dtype=DTYPES,
        shape=SHAPES,
        number=SEEDS,
        arrange=st.sampled_from([np.asarray, np.transpose, np.flip]),
    )
    def replace(self, dtype, shape, number, arrange):
        old, self.local = self.shared, np.asarray(arrange(random_array(dtype, shape, number)))
        self.shared = mcomp.put(self.name, self.local, replace=True)
        if old.size > 0:
            with pytest.raises(FileNotFoundError):
                old[...] = np.zeros(old.shape, old.dtype)

    @rule(by_pickle=st.booleans())
    def open_again(self, by_pickle):
        self.shared = (
            pickle.loads(pickle.dumps(self.shared)) if by_pickle else mcomp.attach(self.name)
        )

    @rule(data=st.data())
    def get(self, data):
        index = data.draw(self.any_indices())
        assert_same(
            outcome(operator.getitem, self.shared, index),
            outcome(operator.getitem, self.local, index),
        )

    @rule(data=st.data(), value=SCALARS)
    def set_anything(self, data, value):
        index, changed = data.draw(self.any_indices()), self.local.copy()
        expected = outcome(operator.setitem, changed, index, value)
        assert_same(outcome(operator.setitem, self.shared, index, value), expected)
        if expected is None:
            self.local = changed

    @rule(
        data=st.data(),
        number=SEEDS,
        dropped=st.integers(0, 2),
        way=st.sampled_from(["direct", "batch", "release"]),
    )
    def set_array(self, data, number, dropped, way):
        index = data.draw(self.indices())
        target = self.local[index]
        dtype = target.dtype if isinstance(index, str) else self.local.dtype
        value = random_array(dtype, target.shape[dropped:], number)
        self.local[index] = value
        if way == "release":
            with self.shared.map_copy() as private:
                private[index] = value
            return
        if way == "batch":
            with contextlib.suppress(mcomp.errors.UsageError), mcomp.batch() as batch:
                batch.set(self.shared, index, value)
                return
        self.shared[index] = value

    @precondition(lambda self: self.local.ndim > 0)
    @rule(data=st.data(), way=st.sampled_from(["write", "read", "map"]))
    def copy_through_a_mapping(self, data, way):
        length = len(self.local)
        step = data.draw(st.sampled_from([1, 1, 2, 9]))
        pair = [slice(1, length, step), slice(0, max(length - 1, 0), step)]
        target, source = data.draw(
            st.permutations(pair) | st.just([slice(None), slice(None, None, -1)])
        )
        self.local[target] = self.local[source].copy()
        with mcomp.attach(self.name).map() as memory:
            if way == "write":
                self.shared[target] = memory[source]
            elif way == "read":
                self.shared.read(source, out=memory[target])
            else:
                memory[target] = np.array(np.asarray(self.shared, copy=False)[source])

    @rule(reader=st.sampled_from(READERS))
    def use(self, reader):
        assert_same(outcome(reader, self.shared), outcome(reader, self.local))

    @rule(reader=st.sampled_from(OPTIONAL_READERS))
    def use_or_raise(self, reader):
        found = outcome(reader, self.shared)
        if not isinstance(found, Exception):
            assert_same(found, reader(self.local))

    @rule(writer=st.sampled_from(OPTIONAL_WRITERS))
    def change_or_raise(self, writer):
        if not isinstance(outcome(writer, self.shared), Exception):
            writer(self.local)

    @invariant()
    def both_are_equal(self):
        assert (self.shared.dtype, self.shared.shape) == (self.local.dtype, self.local.shape)
        assert self.shared.dtype.isalignedstruct == self.local.dtype.isalignedstruct
        assert_same(self.shared[...], self.local)


def test_an_array_behaves_like_an_ndarray():
    examples = math.ceil(40 * float(os.environ.get("MCOMP_TEST_SCALE", "1")))
    options = settings(
        max_examples=examples,
        stateful_step_count=30,
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
        # Shrinking takes longer than the time limit of a test.
        phases=[Phase.generate],
    )
    with warnings.catch_warnings(action="ignore"):
        machine = seed(int(os.environ.get("MCOMP_TEST_SEED", "1")))(SharedAndLocal)
        run_state_machine_as_test(machine, settings=options)
