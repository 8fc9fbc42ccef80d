"""Tensors of PyTorch in objects."""

import argparse
import json
import random
import struct

import mcomp
import numpy as np
import pytest
import stored.tensors
import torch
from mcomp._objects import _codec
from torch.optim import lr_scheduler

# PyTorch 2.5 warns about its own call of a scheduler with an epoch.
pytestmark = pytest.mark.filterwarnings(
    "error", "ignore:.*nested tensors", "ignore:The epoch parameter"
)


def returned(name, value, **options):
    assert mcomp.put(name, value, replace=True, **options) is None
    return mcomp.get(name, **options)


def tied_model():
    model = torch.nn.Sequential(
        torch.nn.Embedding(999, 64), torch.nn.BatchNorm1d(64), torch.nn.Linear(64, 999)
    )
    model[2].weight = model[0].weight
    return model.eval()


def test_a_checkpoint_keeps_ties_metadata_and_integer_keys(name):
    model, words = tied_model(), torch.arange(5)
    optimizer = torch.optim.Adam(model[1].parameters())
    model(words).sum().backward()
    optimizer.step()
    weights, state = returned(name, (model.state_dict(), optimizer.state_dict()))
    assert weights._metadata == model.state_dict()._metadata
    assert weights["0.weight"].data_ptr() == weights["2.weight"].data_ptr()
    assert len(mcomp.raw.read(name)) < 1.1 * model[0].weight.nbytes
    torch.testing.assert_close(state["state"], optimizer.state_dict()["state"], rtol=0, atol=0)
    other = tied_model()
    other.load_state_dict(weights, assign=True)
    assert torch.equal(other(words), model(words))


def test_the_tensors_that_format_version_1_has_stored_open_whole(tmp_path_factory):
    job = stored.tensors.JOB
    [file] = stored.copy_of(job, tmp_path_factory.mktemp("files")).glob("*.mcs")
    with stored.resumed(job, tmp_path_factory.mktemp("resumed"), servers=3) as cluster:
        for source in cluster, mcomp.open_snapshot(file):
            checkpoint = source.get("checkpoint")
            stored.assert_same(stored.tensors.checkpoint(), checkpoint)
            weights = checkpoint["weights"]
            weights["first"][2, 3] = -1
            assert weights["tied"][3, 2] == weights["part"][1, 1] == -1
            pickled = source.get("pickled", allow_pickle=True)
            stored.assert_same(vars(stored.tensors.pickled()), vars(pickled))


SCHEDULERS = {
    "steps": lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [2, 5, 5]),
    "cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=10),
    "plateau": lambda optimizer: lr_scheduler.ReduceLROnPlateau(optimizer),
    "lambda": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step),
    "sequence": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.MultiStepLR(optimizer, [3])], [2]
    ),
}


class Training:
    """A training loop whose result depends on each part of its checkpoint."""

    def __init__(self, optimizer, scheduler):
        self.model = torch.nn.Sequential(
            torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Dropout()
        )
        self.optimizer = optimizer(self.model.parameters(), lr=0.1)
        self.scheduler = scheduler(self.optimizer)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=2)

    def run(self, steps):
        for _ in range(steps):
            batch = torch.rand(8, 3) + random.random()
            loss = (self.model(batch) - np.random.random()).square().mean()
            self.optimizer.zero_grad()
            self.scaler.scale(loss).backward()
            self.scaler.step(self.optimizer)
            self.scaler.update()
            if isinstance(self.scheduler, lr_scheduler.ReduceLROnPlateau):
                self.scheduler.step(loss.item())
            else:
                self.scheduler.step()
        return [weight.tolist() for weight in self.model.state_dict().values()]

    def save(self):
        states = {key: part.state_dict() for key, part in vars(self).items()}
        return states | {
            "random": (torch.get_rng_state(), np.random.get_state(), random.getstate())
        }

    def load(self, checkpoint):
        for key, part in vars(self).items():
            part.load_state_dict(checkpoint[key])
        torch.set_rng_state(checkpoint["random"][0])
        np.random.set_state(checkpoint["random"][1])
        random.setstate(checkpoint["random"][2])


@pytest.mark.parametrize("scheduler", SCHEDULERS.values(), ids=SCHEDULERS)
@pytest.mark.parametrize("optimizer", [torch.optim.Adam, torch.optim.SGD])
def test_training_continues_identically_from_a_checkpoint(name, optimizer, scheduler):
    original = Training(optimizer, scheduler)
    original.run(3)
    mcomp.put(name, original.save())
    expected = original.run(4), original.scaler.get_scale()
    # The optimizer updates the loaded tensors in place, which must not affect the second `get`.
    for _ in range(2):
        resumed = Training(optimizer, scheduler)
        resumed.load(mcomp.get(name))
        assert (resumed.run(4), resumed.scaler.get_scale()) == expected


def test_the_small_values_of_a_checkpoint_keep_their_types(name):
    values = [torch.__version__, torch.Size([2, 3]), torch.bfloat16, torch.device("cuda", 1)]
    found = returned(name, values)
    assert [(type(each), each) for each in found] == [(type(each), each) for each in values]


def test_a_tensor_with_huge_frames_is_a_row_of_a_ragged_table(name):
    video = torch.rand(2, 1500, 1500, requires_grad=True)
    assert np.array_equal(mcomp.ragged.put(name, [video])[0], video.detach().numpy())


def test_a_rejected_checkpoint_names_the_key(name):
    with pytest.raises(TypeError, match=r"value\['run'\]\['args'\]: .*argparse.Namespace"):
        mcomp.put(name, {"run": {"epoch": 1, "args": argparse.Namespace()}})
    with pytest.raises(TypeError, match=r"value\['model'\]\['weight'\]: .* on meta"):
        mcomp.put(name, {"model": torch.nn.Linear(1, 1, device="meta").state_dict()})


def test_types_and_views_return_exactly(name):
    matrix, waves = torch.rand(40, 40), torch.rand(3, dtype=torch.complex64)
    dtypes = (
        torch.bfloat16,
        torch.float16,
        torch.float8_e4m3fn,
        torch.bool,
        torch.uint16,
        torch.complex128,
    )
    tensors = [
        *(matrix.to(dtype) for dtype in dtypes), matrix[3:], matrix.T, matrix[:, 5],
        matrix[2].expand(7, 40), matrix[:0], matrix.view(torch.uint8)[0, 1:], waves.conj(),
        waves.conj().imag, torch.tensor(7), torch.empty(0, 3), torch.nn.Parameter(matrix),
        torch.nn.Parameter(matrix, False), torch.ones(2, requires_grad=True) * 2,
    ]  # fmt: skip
    for group in [tensors, tensors[6:12:5] + [matrix[0, 1:]], *([tensor] for tensor in tensors)]:
        for found, tensor in zip(returned(name, group), group, strict=True):
            assert (type(found), found.dtype, found.shape) == (
                type(tensor),
                tensor.dtype,
                tensor.shape,
            )
            assert (found.tolist(), found.requires_grad) == (tensor.tolist(), tensor.requires_grad)
    assert matrix.untyped_storage().resizable()


def test_tensors_may_share_a_numpy_array(name):
    array = np.arange(6)
    tensors = [torch.from_numpy(array[:3]), torch.from_numpy(array)[2:]]
    assert [tensor.tolist() for tensor in returned(name, tensors)] == [[0, 1, 2], [2, 3, 4, 5]]


def test_a_view_costs_only_its_elements(name):
    matrix = torch.rand(1000, 1000)
    for view in matrix[500], matrix[:, 500], matrix[0].expand(1000, 1000):
        assert torch.equal(returned(name, view), view)
        assert len(mcomp.raw.read(name)) < 5000


def test_a_store_changes_only_its_own_result(name):
    first = returned(name, torch.ones(9))
    first += 1
    assert (first.sum(), mcomp.get(name).sum()) == (18, 9)
    memory = mcomp.raw.read(name)
    _codec.decode(memory, False).zero_()
    assert memory == mcomp.raw.read(name)


def test_a_pickled_module_has_its_tensors_in_the_shared_copy(name):
    model = tied_model()
    found = returned(name, model, allow_pickle=True)
    assert found[0].weight is found[2].weight
    assert not found[0].weight.untyped_storage().resizable()
    assert torch.equal(found(torch.arange(5)), model(torch.arange(5)))


def test_other_tensors_are_rejected(name):
    for tensor in (
        torch.eye(2).to_sparse(),
        torch.empty(2, device="meta"),
        torch.nested.nested_tensor([torch.ones(1)]),
    ):
        with pytest.raises(TypeError, match="allow_pickle"):
            mcomp.put(name, {"a": tensor})
    freed = torch.ones(9)
    freed.untyped_storage().resize_(0)
    for allow_pickle in False, True:
        with pytest.raises(ValueError, match=r"^value\['model'\]\['w'\]: .*model first$"):
            mcomp.put(name, {"model": {"w": freed}}, allow_pickle=allow_pickle)
    with pytest.raises(ValueError, match="storage"):
        mcomp.put(name, [{1}, freed], allow_pickle=True)


def test_a_forged_tensor_is_rejected():
    def decode(**changes):
        leaf = {
            "kind": "tensor",
            "dtype": "int64",
            "shape": [8],
            "strides": [1],
            "offset": 0,
            "buffer": 0,
        }
        leaf |= {"requires_grad": False, "is_parameter": False} | changes
        tree = json.dumps({"buffers": [64], "leaves": [leaf], "value": ["leaf", 0]}).encode()
        return _codec.decode(b"mcomp.o1" + struct.pack("<Q", len(tree)) + tree + bytes(128), False)

    assert decode().tolist() == [0] * 8
    for changes in [
        {"shape": [9]}, {"offset": 1}, {"offset": -1}, {"strides": [-1]}, {"strides": [2**61]},
        {"strides": []}, {"dtype": "load"}, {"dtype": "qint8"},
        {"shape": [2**62] * 2, "strides": [0, 0]}, {"requires_grad": True},
    ]:  # fmt: skip
        with pytest.raises(mcomp.errors.UsageError):
            decode(**changes)


def test_a_tensor_is_a_value_and_torch_save_keeps_only_a_mapping(name, tmp_path):
    weights = torch.nn.Parameter(torch.arange(4.0))
    with pytest.raises(mcomp.errors.UsageError, match=r"put tensor\.detach\(\)\.numpy\(\)"):
        mcomp.put(name, weights, split=True)
    assert mcomp.put(name, weights.detach().numpy(), split=True)[3] == 3
    with pytest.raises(mcomp.errors.UsageError, match=r"\.to_dense\(\)\.float\(\)\.numpy"):
        mcomp.put(name, torch.eye(2, dtype=torch.bfloat16).to_sparse(), split=True)
    assert mcomp.put(name, {"weights": weights}, split=True, replace=True) is None
    assert mcomp.put(name, weights, replace=True) is None
    assert torch.equal(mcomp.get(name), weights)
    array = mcomp.put(name, weights, dtype="f4", split=True, replace=True)
    array.add_at(..., weights)
    with pytest.raises(TypeError, match="only a reference"):
        torch.save([array], tmp_path / "saved.pt")
    torch.save([array.mapped()], tmp_path / "saved.pt")
    array[:] = 0
    [values] = torch.load(tmp_path / "saved.pt", weights_only=False)
    assert values.tolist() == [0, 2, 4, 6]


def test_a_single_rank_starts_a_cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torch.distributed.init_process_group("gloo", f"file://{tmp_path}/store", rank=0, world_size=1)
    try:
        with mcomp.scratch(1, "4MiB", on="torch"):
            assert mcomp.ls() == []
    finally:
        torch.distributed.destroy_process_group()
