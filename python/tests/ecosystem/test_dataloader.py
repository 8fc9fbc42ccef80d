"""An array is a dataset for the DataLoader of PyTorch."""

import collections
import re

import lab
import mcomp._storage._transfer
import numpy as np
import pytest
import scipy.sparse
import torch
from support import TIMEOUT
from torch.utils.data import DataLoader, StackDataset, Subset, default_collate


@pytest.mark.parametrize("start", ["fork", "spawn"])
def test_workers_load_each_row_once(name, start):
    local = np.arange(3000, dtype="f4").reshape(1000, 3)
    table = mcomp.put(name, local, align_rows=True)
    # The last batch has one row.
    loader = DataLoader(
        table, 333, shuffle=True, num_workers=2, multiprocessing_context=start, timeout=TIMEOUT
    )
    assert sorted(torch.cat(list(loader)).tolist()) == local.tolist()


def test_a_cache_of_tensors_can_be_split_but_not_made_from_a_split(name):
    class Stream(torch.utils.data.IterableDataset):
        def __len__(self):
            return 40

        def __iter__(self):
            return iter(range(40))

    tensors = torch.utils.data.TensorDataset(torch.rand(40, 3), torch.arange(40))
    for dataset, text in (Subset(tensors, [1]), "wrap the whole"), (Stream(), "not a map-style"):
        with pytest.raises(TypeError, match=text):
            mcomp.cache.CachedDataset(dataset, name)
    cached = mcomp.cache.CachedDataset(tensors, name, transform=lambda sample: sample[0].neg_())
    expected = -tensors.tensors[0][::2]
    loader = DataLoader(
        Subset(cached, range(0, 40, 2)), 8, num_workers=2, multiprocessing_context="fork"
    )
    for _ in range(3):
        assert torch.equal(torch.cat(list(loader)), expected)
    assert "20 of 40 samples" in repr(cached)


Pair = collections.namedtuple("Pair", "row label")


class Image(torch.Tensor):
    """It is copied like the tensors of torchvision."""

    def __deepcopy__(self, memo):
        return self.detach().clone()


@pytest.mark.parametrize("kind", [torch.Tensor, Image])
def test_a_pickled_miss_copies_only_the_view_that_is_its_sample(name, kind):
    table = torch.ones(16_000, 1000)
    rows = [Pair(table[index].as_subclass(kind), index) for index in range(4)]
    cached = mcomp.cache.CachedDataset(rows, name, allow_pickle=True)
    assert type(cached[0].row) is kind
    lab.peak_bytes()
    before = lab.peak_bytes()
    assert [pair.label for pair in cached.__getitems__([1, 2, 3])] == [1, 2, 3]
    assert lab.peak_bytes() - before < table.nbytes / 2


def test_a_cached_tensor_keeps_its_attributes(name):
    image = torch.ones(3).as_subclass(Image)
    image.path = "a.jpg"
    assert mcomp.cache.CachedDataset([image], name, allow_pickle=True)[0].path == "a.jpg"


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.uint8])
def test_a_loaders_worker_notices_changed_tensors(name, dtype):
    table = torch.ones(8, 3, dtype=dtype)
    cached = mcomp.cache.CachedDataset(table, name)
    loader = DataLoader(cached, 4, num_workers=1, multiprocessing_context="fork")
    for _ in range(2):
        assert torch.equal(torch.cat(list(loader)), table)
    table *= 2
    with pytest.raises(ValueError, match=r"was 1.*, and is now 2.*check=False"):
        list(loader)


def test_a_check_of_the_cache_preserves_the_random_state_of_pytorch(name):
    class Seeding(list):
        def __getitem__(self, index):
            torch.manual_seed(index)
            return torch.rand(3)

    cached = mcomp.cache.CachedDataset(Seeding([None]), name)
    miss = cached[0]
    before = torch.manual_seed(7).get_state()
    assert torch.equal(cached[0], miss)
    assert torch.equal(torch.get_rng_state(), before)


def test_the_remedies_for_a_sparse_matrix_work(name):
    matrix = scipy.sparse.coo_array(np.diag([0, 5, 7]))
    with pytest.raises(TypeError, match="cannot be stored: pass allow_pickle=True"):
        mcomp.put(name, matrix)
    with pytest.raises(TypeError, match="not a sequence of rows") as raised:
        mcomp.ragged.put(name, matrix)
    rows = eval(re.search("{.*}", str(raised.value))[0], {"np": np, "m": matrix.tocsr()})
    np.testing.assert_equal(mcomp.ragged.put(name, rows)[2], {"indices": [2], "data": [7]})


def test_a_batch_is_one_call(name, monkeypatch):
    table = mcomp.put(name, np.arange(20).reshape(10, 2))
    calls, read = [], type(table).__getitem__

    def counted(array, index):
        calls.append(index)
        return read(array, index)

    monkeypatch.setattr(type(table), "__getitem__", counted)
    batches = [batch.tolist() for batch in DataLoader(Subset(table, [9, 0, 4]), 2)]
    assert (batches, len(calls)) == ([[[18, 19], [0, 1]], [[8, 9]]], 2)


@pytest.mark.parametrize("order", "CF")
def test_a_batch_becomes_a_tensor_in_one_step(name, order, monkeypatch):
    local = np.arange(120).reshape(10, 3, 4)
    table = mcomp.put(name, local, order=order)
    shapes, convert = [], torch.as_tensor
    monkeypatch.setattr(torch, "as_tensor", lambda rows: shapes.append(rows.shape) or convert(rows))
    batches = list(DataLoader(table, 6))
    assert shapes == [(6, 3, 4), (4, 3, 4)]
    assert all(batch.is_contiguous() for batch in batches)
    assert np.array_equal(torch.cat(batches), local)


def test_a_custom_collate_function_can_change_the_list(name):
    local = np.arange(20).reshape(10, 2)
    table = mcomp.put(name, local)

    def reverse(rows):
        rows.reverse()
        return default_collate(rows)

    assert np.array_equal(next(iter(DataLoader(table, 4, collate_fn=reverse))), local[3::-1])

    def reshape(rows):
        for row in rows:
            row.resize((2, 1))
        return default_collate(rows)

    assert next(iter(DataLoader(table, 4, collate_fn=reshape))).shape == (4, 2, 1)
    rows, others = next(iter(DataLoader(StackDataset(table, -local), 4)))
    assert (rows.tolist(), others.tolist()) == (local[:4].tolist(), (-local[:4]).tolist())


def test_tensors_are_indices(name):
    local = np.arange(20).reshape(10, 2)
    table = mcomp.put(name, local)
    for index in (torch.tensor([3, -1]), torch.tensor([3]), torch.arange(10) > 6):
        assert np.array_equal(table[index], local[index])
    assert np.array_equal(table.__getitems__(torch.tensor([3])), [[6, 7]])
