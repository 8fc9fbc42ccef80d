"""The bytes and round trips that slices may cost, counted in `mcomp-bench lab`."""

import os
import sys

import lab
import mcomp
import pytest
from support import ROOT

# These tests count the traffic of the benchmarks' own cases.
sys.path.append(str(ROOT / "bench/lab"))
import cache
import datasets
import keys
import ragged
import slices
from relay import Relay

pytestmark = pytest.mark.root("a lab needs root")


@pytest.fixture(autouse=True)
def _find_the_lab(monkeypatch):
    built = os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug")
    monkeypatch.setenv("PATH", str(built), prepend=os.pathsep)


def count_known_round_trips():
    relay = Relay()
    raw = mcomp.connect(relay.config).raw
    pipelined = relay.round_trips(lambda: raw.write(0, bytes(3 << 20)))
    return pipelined, relay.round_trips(lambda: [raw.read(0, 8) for _ in range(2)])


def serve():
    lab.start_cluster("4MiB")
    return lab.on(1, count_known_round_trips).result()


def test_the_relay_counts_waits_and_not_requests():
    assert lab.run(serve, machines=2) == (1, 2)


@pytest.mark.parametrize(
    "case",
    [
        slices.slice_traffic,
        slices.random_elements,
        slices.repeats_and_columns,
        slices.scalar_fill,
        slices.tables,
    ],
)
def test_a_selection_costs_its_own_bytes_and_one_round_trip(case):
    rows = lab.run(case, True, machines=2)
    assert rows
    assert [str(row) for row in rows if row.value > row.at_most] == []


@pytest.mark.parametrize("case", [ragged.ragged_traffic, ragged.sample_traffic])
def test_ragged_rows_cost_their_own_bytes_and_two_round_trips(case):
    rows = lab.run(case, True, machines=2)
    assert [str(row) for row in rows if row.value > row.at_most] == []


def test_a_batch_of_cached_samples_takes_two_round_trips():
    (row,) = lab.run(cache.cache_traffic, True, machines=2)
    assert row.value == 2


def test_a_key_costs_three_round_trips_and_its_repetition_no_data():
    rows = lab.run(keys.key_traffic, True, machines=2)
    assert [str(row) for row in rows if row.value > row.at_most] == []


def test_the_checks_of_a_write_stay_within_their_round_trips():
    rows = lab.run(keys.write_traffic, True, machines=2)
    assert [str(row) for row in rows if row.value > row.at_most] == []


def test_ten_variables_cost_at_most_twice_the_round_trips_of_one_array():
    rows = lab.run(datasets.dataset_traffic, True, machines=2)
    assert [str(row) for row in rows if row.value > row.at_most] == []
