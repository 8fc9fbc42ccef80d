"""The datasets of Hugging Face are stored with their rows, or refused."""

import shutil
import types

import datasets
import mcomp
import pytest

COLUMNS = {"id": [2**60 + 1, 2, 3], "text": ["a", "b", "c"]}


@pytest.fixture(scope="module", autouse=True)
def cluster():
    with mcomp.scratch(servers=1):
        yield


def test_a_dataset_on_disk_is_not_stored_as_its_path(tmp_path):
    datasets.Dataset.from_dict(COLUMNS).save_to_disk(tmp_path / "saved")
    saved = datasets.load_from_disk(tmp_path / "saved")
    selected = saved.select([2, 0])
    for value in [
        saved,
        selected,
        saved.data,
        saved["id"],
        saved.to_iterable_dataset(),
        datasets.concatenate_datasets([saved, saved]),
        datasets.DatasetDict(train=saved),
        types.SimpleNamespace(train=saved),
    ]:
        with pytest.raises(TypeError, match="only refers to its data"):
            mcomp.put("rows", value, allow_pickle=True)
    with pytest.raises(TypeError, match=r'store with_format\("arrow"\)\[:\]'):
        mcomp.put("rows", selected)
    mcomp.put("rows", selected.with_format("arrow")[:])
    shutil.rmtree(tmp_path / "saved")
    assert mcomp.get("rows").to_pydict() == {"id": [3, 2**60 + 1], "text": ["c", "a"]}


def test_a_dataset_in_memory_is_pickled_with_its_rows():
    splits = datasets.DatasetDict(train=datasets.Dataset.from_dict(COLUMNS))
    mcomp.put("splits", splits, allow_pickle=True)
    assert mcomp.get("splits", allow_pickle=True)["train"].to_dict() == COLUMNS
