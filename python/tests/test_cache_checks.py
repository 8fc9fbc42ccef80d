"""`mcomp.cache` computes some hits again, to notice a dataset that has changed or is random."""

import collections
import copy
import dataclasses
import datetime
import multiprocessing
import pickle
import random
import re
import types
from concurrent.futures import ThreadPoolExecutor
from fractions import Fraction
from pathlib import Path

import mcomp
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from mcomp.cache import CachedDataset

pytestmark = pytest.mark.filterwarnings("error", "ignore:.*use of fork")

Pair = collections.namedtuple("Pair", "row label")


@dataclasses.dataclass(slots=True)
class Box:
    value: object


class Ramps:
    """It records the indices that it computes. Sample 0 is the same at any scale."""

    def __init__(self, scale=1):
        self.scale = scale
        self.computed = []

    def __len__(self):
        return 100

    def __getitem__(self, index):
        self.computed.append(index)
        return {"ramp": np.arange(3.0) * index * self.scale}


def computed_for(cached, ids):
    cached.dataset.computed = []
    cached.__getitems__(ids)
    return cached.dataset.computed


@pytest.fixture
def filled(name):
    cached = CachedDataset(Ramps(), name)
    assert computed_for(cached, range(100)) == list(range(100))
    return cached


@pytest.mark.parametrize("batch_size", [1, 7, 100])
def test_the_hits_whose_number_is_a_power_of_two_are_computed_again(filled, batch_size):
    computed = []
    for first in range(0, 100, batch_size):
        computed += computed_for(filled, range(100)[first : first + batch_size])
    assert computed == [0, 1, 3, 7, 15, 31, 63]


def test_the_count_restarts_for_a_new_object_or_process_but_not_for_a_pickle(filled, name):
    ids = list(range(4))
    assert computed_for(filled, ids) == [0, 1, 3]
    assert computed_for(pickle.loads(pickle.dumps(filled)), ids) == [3]
    assert computed_for(CachedDataset(Ramps(), name), ids) == [0, 1, 3]
    assert computed_for(copy.deepcopy(filled), ids) == [0, 1, 3]
    for method in "fork", "spawn":
        with multiprocessing.get_context(method).Pool(1) as pool:
            tasks = [pool.apply(computed_for, (filled, ids)) for _ in range(3)]
        assert tasks == [[0, 1, 3], [3], []]


def test_a_mismatch_ends_the_object_and_the_remedies_work(filled, name):
    changed = CachedDataset(Ramps(scale=2), name)
    earlier_pickle = pickle.dumps(changed)
    assert not changed[0]["ramp"].any()
    message = r"sample 5 differs.*\(sample\['ramp'\]\[1\] was 5.0, and is now 10.0\).*check=False"
    for each in changed, changed, pickle.loads(earlier_pickle):
        with pytest.raises(mcomp.errors.UsageError, match=message):
            each[5]
    spawn = multiprocessing.get_context("spawn")
    with spawn.Pool(1) as pool, pytest.raises(ValueError, match=message):
        pool.apply(computed_for, (changed, [0]))

    assert filled[5]["ramp"][1] == 5
    unchecked = CachedDataset(Ramps(scale=2), name, check=False)
    assert (unchecked[5]["ramp"][1], unchecked.dataset.computed) == (5, [])
    mcomp.remove(name)
    assert CachedDataset(Ramps(scale=2), name)[5]["ramp"][1] == 10


def test_a_batch_with_a_mismatch_stores_nothing(name):
    CachedDataset(Ramps(), name)[1]
    changed = CachedDataset(Ramps(scale=2), name)
    with pytest.raises(ValueError, match="differs"):
        changed.__getitems__([2, 1])
    assert "1 of 100 samples" in repr(changed)


def test_a_random_dataset_is_refused_but_a_random_transform_is_not(name):
    class Noisy(Ramps):
        def __getitem__(self, index):
            return np.random.rand(50)

    noisy = CachedDataset(Noisy(), f"{name}/noisy")
    noisy[0]
    with pytest.raises(ValueError, match="transform="):
        noisy[0]

    def add_noise(sample):
        sample["ramp"] += np.random.rand()
        return sample["ramp"][0]

    augmented = CachedDataset(Ramps(), name, transform=add_noise)
    assert len({augmented[1] for _ in range(5)}) == 5


def test_a_check_preserves_the_global_random_states(name):
    class Seeding(Ramps):
        def __getitem__(self, index):
            random.seed(index)
            np.random.seed(index)
            return random.random(), np.random.normal()

    def draws(between):
        random.seed(7)
        np.random.seed(7)
        np.random.normal()
        between()
        return random.random(), np.random.normal(), np.random.rand()

    cached = CachedDataset(Seeding(), name)
    cached[0]
    assert draws(lambda: cached[0]) == draws(lambda: None)


def test_a_dataset_that_raises_leaves_the_cached_sample(filled):
    filled.dataset.scale = None
    assert filled[5]["ramp"].tolist() == [0, 5, 10]
    assert filled.dataset.computed[-1] == 5


def test_a_check_uses_the_datasets_own_batches(name):
    class Batched(Ramps):
        def __getitems__(self, indices):
            return [self.scale * index for index in indices]

    cached = CachedDataset(Batched(), name)
    assert [cached[1], cached[1]] == [1, 1]
    cached.dataset.scale = 2
    with pytest.raises(ValueError, match="was 1, and is now 2"):
        cached[1]


def test_threads_share_the_count_without_errors(filled):
    with ThreadPoolExecutor(100) as pool:
        ramps = list(pool.map(filled.__getitem__, list(range(100)) * 10))
    assert [each["ramp"][1] for each in ramps] == list(range(100)) * 10
    assert 100 + 10 <= len(filled.dataset.computed) < 100 + 500


def cycle(value):
    items = [Fraction(1), value]
    items.append(items)
    return items


def records(text, number):
    return np.array([(text, number)], [("path", f"U{len(text)}"), ("x", "f8")])


def hit_after_change(name, old, new):
    CachedDataset([old], name, allow_pickle=True)[0]
    return CachedDataset([new], name, allow_pickle=True)[0]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (np.array([1000, 0, np.nan, np.inf]), np.array([1000, 0.9, np.nan, np.inf])),
        (np.array([60_000, 1], "f2"), np.array([60_000, 2], "f2")),
        ([1.0, 1j, np.float32(1)], [1.0001, 1.0001j, np.float32(1.0001)]),
        ({"path": "/a", "x": np.zeros(0)}, {"x": np.zeros(0), "path": "/tmp/b"}),
        (
            (np.array(["a"]), np.array(["NaT"], "M8[s]")),
            (np.array(["bc"]), np.array(["NaT"], "M8[s]")),
        ),
        (records("a", 1), records("bc", 1.0001)),
        (Box([Path("a"), object()]), Box([Path("b/c"), object()])),
        (cycle("a"), cycle("b")),
        (pd.DataFrame({"id": ["a"], "x": [1.0]}), pd.DataFrame({"id": ["b"], "x": [1.0001]})),
        (pa.table({"id": ["a"], "x": [[1.0]]}), pa.table({"id": ["b"], "x": [[1.0001]]})),
        (np.ma.array([1, 2], mask=[0, 1]), np.ma.array([1, 3], mask=[0, 1])),
    ],
)
def test_text_and_last_digits_can_vary(name, old, new):
    assert type(hit_after_change(name, old, new)) is type(old)


@pytest.mark.parametrize(
    ("old", "new", "difference"),
    [
        (np.array([1000, 0, np.inf]), np.array([1000, 1.1, np.inf]), "[1] was 0.0, and is now 1.1"),
        (np.array([-6e4], "f2"), np.array([6e4], "f2"), "[0] was -6"),
        (np.nan, 0.0, " was nan, and is now 0.0"),
        (np.inf, -np.inf, " was inf, and is now -inf"),
        (np.array([2**62]), np.array([2**62 + 1]), "[0] was 4611686018427387904,"),
        ((0, 2**70), (0, 2**70 + 1), "[1] was 1180591620717411303424,"),
        (True, False, " was True"),
        (b"\xff", b"\xfe", r" was b'\xff'"),
        (np.ones((2, 1)), np.ones(2), " had shape (2, 1), and now has (2,)"),
        (np.ones(2, "u1"), np.ones(2, "f4"), " had dtype uint8, and now has float32"),
        (np.array(["a"]), np.array(["a", "b"]), " had shape (1,)"),
        ("a", None, " had type str, and now has NoneType"),
        ([1], (1,), " had type list"),
        ([1, 2], [1], "[1] is gone"),
        ({"a": 1}, {"a": 1, "b": 2}, "['b'] is new"),
        (records("a", 1), records("a", 2), "['x'][0] was 1.0"),
        (np.array([1], "M8[D]"), np.array([2], "M8[D]"), "[0] was 1970-01-02"),
        (datetime.date(2020, 1, 1), datetime.date(2020, 1, 2), " was datetime.date(2020, 1, 1)"),
        (Pair(0, 1), Pair(0, 2), "[1] was 1"),
        (Box(1), Box(2), ".value was 1"),
        (types.SimpleNamespace(x=1), types.SimpleNamespace(x=2), ".x was 1"),
        (cycle(1), cycle(2), "[1] was 1"),
        (np.array([None, 1]), np.array([None, 2]), ".flat[1] was 1"),
        (np.ma.array([1], mask=[0]), np.ma.array([1], mask=[1]), "['mask'][0] was False"),
        (pd.DataFrame({"x": [1]}), pd.DataFrame({"x": [2]}), "[(0, 'x')]['values'][0] was 1"),
        (pd.Series([1], [0]), pd.Series([1], [7]), "['index'][0] was 0"),
        (pa.table({"x": [[1]]}), pa.table({"x": [[2]]}), "['x'].flat[0][0] was 1"),
        (1, lambda: 1, " 0 cannot be cached"),
    ],
)
def test_any_other_change_is_an_error(name, old, new, difference):
    with pytest.raises(ValueError, match=re.escape(f"sample{difference}")):
        hit_after_change(name, old, new)
