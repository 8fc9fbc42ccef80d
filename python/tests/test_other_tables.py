"""Lazy tables, and those of Polars, are refused with advice that keeps all their values."""

import re
import types

import dask.bag
import dask.dataframe
import mcomp
import pandas
import polars
import pyarrow
import pyarrow.dataset
import pyarrow.parquet
import pytest
from distributed import Future

COLUMNS = {"id": [2**60 + 1, None], "score": [0.5, 1.5], "text": ["a", "more than twelve bytes"]}

LAZY = {
    "Dask frame": lambda path: dask.dataframe.read_parquet(path, dtype_backend="pyarrow"),
    "delayed": lambda path: dask.delayed(pyarrow.parquet.read_table)(path),
    "Polars": polars.scan_parquet,
    "Arrow dataset": pyarrow.dataset.dataset,
    "Arrow fragment": lambda path: next(pyarrow.dataset.dataset(path).get_fragments()),
    "Arrow scanner": lambda path: pyarrow.dataset.dataset(path).scanner(),
    "Parquet dataset": pyarrow.parquet.ParquetDataset,
}


@pytest.mark.parametrize("open_lazily", LAZY.values(), ids=LAZY)
def test_a_lazy_table_is_not_stored_as_its_path(name, tmp_path, open_lazily):
    path = tmp_path / "a.parquet"
    pyarrow.parquet.write_table(pyarrow.table(COLUMNS), path)
    lazy = open_lazily(path)
    for value, allow_pickle in [
        (types.SimpleNamespace(rows=lazy), True),
        ({"rows": [lazy]}, True),
        (lazy, True),
        (lazy, False),
    ]:
        with pytest.raises(TypeError, match="only refers to its data") as raised:
            mcomp.put(name, value, allow_pickle=allow_pickle)
    [call] = re.findall(r" its (\S+\(\))$", str(raised.value))
    mcomp.put(name, eval(f"lazy.{call}"))
    path.unlink()
    assert pyarrow.table(mcomp.get(name)).to_pydict() == COLUMNS


def test_other_references_of_dask_are_refused(name):
    series = dask.dataframe.from_dict({"a": [1]}, 1)["a"]
    for value in series, series.sum(), dask.bag.from_sequence([1]), Future("key"):
        with pytest.raises(TypeError, match="only refers to its data"):
            mcomp.put(name, value, allow_pickle=True)


def converted(name, value):
    """Store a value as the error advises, and load it."""
    with pytest.raises(TypeError, match="convert it with") as raised:
        mcomp.put(name, value)
    mcomp.put(name, eval(str(raised.value).partition("convert it with")[2]), replace=True)
    return mcomp.get(name)


def test_the_advice_for_a_table_rounds_nothing(name):
    for value in polars.DataFrame(COLUMNS), pyarrow.record_batch(COLUMNS):
        assert converted(name, value).to_pydict() == COLUMNS


def test_the_advice_for_a_column_rounds_nothing(name):
    ids = COLUMNS["id"]
    for value in polars.Series(ids), pyarrow.array(ids), pyarrow.chunked_array([ids]):
        assert converted(name, value).to_pydict() == {"values": ids}
    for value in pandas.array(ids), pandas.Index(pandas.array(ids)):
        assert converted(name, value).tolist() == [ids[0], pandas.NA]


def test_the_objects_of_polars_are_not_stored_as_their_addresses(name):
    frame = polars.DataFrame({"a": polars.Series([{1}], dtype=polars.Object)})
    for options in {}, {"dtype": "i8"}:
        with pytest.raises(TypeError, match="to_list"):
            mcomp.put(name, frame, **options)
