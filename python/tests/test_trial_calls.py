"""Dask tries a function on invented data to learn the type of its result. That call can't write.

These tests pin the private names in `dask_internals._TRIALS`.
"""

import dask
import dask.array as da
import dask.dataframe as dd
import mcomp
import numpy as np
import pandas as pd
import pytest
import xarray as xr

pytestmark = pytest.mark.filterwarnings(r"ignore:(?s).*meta:UserWarning")

CELLS = da.arange(4, chunks=2)
TABLE = pd.DataFrame({"cell": range(4), "half": [0, 0, 1, 1]})
FRAME = dd.from_pandas(TABLE, 2)
LABELED = xr.DataArray(CELLS)

# Each call, the keywords that spare Dask its trial, and how often it then calls the function.
CALLS = {
    "map_blocks": (CELLS.map_blocks, {"meta": np.empty(0, int)}, 2),
    "apply_gufunc": (
        lambda function, **meta: da.apply_gufunc(function, "()->()", CELLS, **meta),
        {"meta": np.empty(0, int)},
        2,
    ),
    "apply_along_axis": (
        lambda function, **meta: da.apply_along_axis(function, 0, CELLS, **meta),
        {"dtype": int, "shape": (4,)},
        1,
    ),
    "map_partitions": (FRAME.map_partitions, {"meta": TABLE}, 2),
    "map": (FRAME.cell.map, {"meta": ("cell", int)}, 4),
    "apply": (FRAME.cell.apply, {"meta": ("cell", int)}, 4),
    "groupby": (FRAME.groupby("half").cell.transform, {"meta": ("cell", int)}, 2),
    "from_map": (
        lambda function, **meta: dd.from_map(function, [TABLE], **meta),
        {"meta": TABLE},
        1,
    ),
    "xarray": (LABELED.map_blocks, {"template": LABELED}, 2),
}

WRITES = {
    "assignment": lambda hits: hits.write(0, 1),
    "key": lambda hits: hits.add_at(0, 1, once="key"),
    "chunks": lambda hits: hits.add_at(da.zeros(1, dtype=int), 1, once="key"),
    "max_at": lambda hits: hits.max_at(0, 1),
    "fetch_add": lambda hits: hits.fetch_add(0, 1),
    "append": lambda hits: hits.append(1),
    "batch": lambda hits: set_in_a_batch(hits),
    "raw": lambda hits: mcomp.raw.write(hits.name, b"\1"),
    "put": lambda hits: mcomp.put(hits.name, [1], replace=True),
    "mapping": lambda hits: hits.mapped().fill(1),
}


@pytest.fixture(autouse=True)
def _in_this_thread():
    with dask.config.set(scheduler="sync"):
        yield


def set_in_a_batch(hits):
    with mcomp.batch() as batch:
        batch.set(hits, 0, 1)


@pytest.mark.parametrize(("build", "meta", "count"), CALLS.values(), ids=CALLS)
def test_a_function_that_writes_needs_meta(name, build, meta, count):
    calls = mcomp.create(name, 1, "i8")

    def note_call(data):
        calls.add_at(0, 1)
        return data

    with pytest.raises(Exception, match="only trying this function|supply the 'template'"):
        build(note_call).compute()
    assert calls[0] == 0
    build(note_call, **meta).compute()
    assert calls[0] == count


def test_with_a_dtype_map_blocks_ignores_the_refusal(name):
    calls = mcomp.create(name, 1, "i8")
    CELLS.map_blocks(lambda cells: cells + calls.fetch_add(0, 1), dtype=int).compute()
    assert calls[0] == 2


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_no_kind_of_write_happens(name, write):
    hits = mcomp.create(name, 1, "i8", maxshape=2)
    with pytest.raises(ValueError, match="only trying this function|read-only"):
        CELLS.map_blocks(lambda _: write(hits))
    assert mcomp.get(name).tolist() == [0]
    # The key is still unused.
    hits.add_at(0, 5, once="key")


def test_a_trial_can_read(name):
    table = mcomp.put(name, np.arange(4) * 10)
    looked_up = CELLS.map_blocks(lambda cells: table[cells] + table.mapped()[cells])
    assert looked_up.compute().tolist() == [0, 20, 40, 60]


def test_a_trial_can_read_in_a_block_beside_a_writable_mapping(name):
    table = mcomp.put(name, np.arange(4) * 10)

    def look_up(cells):
        with table.map("r") as memory:
            return memory[cells]

    with table.map():
        assert CELLS.map_blocks(look_up).compute().tolist() == [0, 10, 20, 30]


def test_a_users_function_may_have_the_name_of_a_trial(name):
    def emulate():
        mcomp.create(name, 1)[0] = 1

    emulate()
    assert mcomp.get(name) == 1
