"""PyTorch never moves a tensor out of mapped memory."""

import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor

import mcomp
import pytest
import torch
from mcomp.shared_memory import SharedMemory
from support import TIMEOUT, run
from torch.utils.data import DataLoader

FORK = multiprocessing.get_context("fork")


def send(tensor):
    with ProcessPoolExecutor(1, FORK) as pool:
        pool.submit(torch.fill_, tensor, 1).result(TIMEOUT)


def share_module(tensor):
    torch.nn.Embedding.from_pretrained(tensor[None]).share_memory()


def store(array):
    torch.from_dlpack(array)[0] = 1


@pytest.fixture(params=["file_descriptor", "file_system"])
def strategy(request):
    earlier = torch.multiprocessing.get_sharing_strategy()
    torch.multiprocessing.set_sharing_strategy(request.param)
    yield
    torch.multiprocessing.set_sharing_strategy(earlier)


@pytest.mark.usefixtures("strategy")
@pytest.mark.parametrize("move", [send, torch.Tensor.share_memory_, share_module])
def test_a_move_raises_and_the_tensor_stays_shared(name, move):
    array = mcomp.create(name, 2)
    tensor = torch.from_dlpack(array)
    with pytest.raises(BufferError, match="send the mcomp array"):
        move(tensor[1:])
    tensor[1] = 2
    assert array[:].tolist() == [0, 2]


def test_the_advice_works(name):
    array = mcomp.create(name, 2)
    tensor = torch.from_dlpack(array)
    clone = tensor.clone()
    send(clone)
    with ProcessPoolExecutor(1, FORK) as pool:
        pool.submit(store, array).result(TIMEOUT)
    assert (tensor.tolist(), clone.tolist()) == ([1, 0], [1, 1])


def test_mapped_copies_and_shared_memory_stay_too(name):
    array = mcomp.create(name, 2)
    with array.map_copy() as copy:
        tensor = torch.from_numpy(copy)
        with pytest.raises(BufferError):
            tensor.share_memory_()
        tensor[0] = 1
    assert array[0] == 1
    assert tensor.share_memory_().is_shared()
    memory = SharedMemory(create=True, size=8)
    memory.unlink()
    with pytest.raises(BufferError):
        torch.frombuffer(memory.buf, dtype=torch.uint8).share_memory_()


class Rows:
    def __init__(self, array):
        self.tensor = torch.from_dlpack(array)

    def __len__(self):
        return len(self.tensor)

    def __getitem__(self, index):
        self.tensor[index, 1] = 9
        return self.tensor[index]


def test_a_loaders_worker_sends_copies_and_keeps_its_mapping(name):
    array = mcomp.put(name, [[1, 0], [2, 0]])
    loader = DataLoader(Rows(array), None, num_workers=1, multiprocessing_context=FORK)
    assert [row.neg_().tolist() for row in loader] == [[-1, -9], [-2, -9]]
    assert array[...].tolist() == [[1, 9], [2, 9]]


class Subclass(torch.Tensor):
    pass


@pytest.mark.parametrize("wrap", [torch.nn.Parameter, lambda row: row.as_subclass(Subclass)])
def test_a_loaders_worker_sends_other_kinds_of_tensors(name, wrap):
    rows = [wrap(row) for row in torch.from_dlpack(mcomp.put(name, [[1.0], [2.0]]))]
    loader = DataLoader(
        rows, 2, collate_fn=list, num_workers=1, multiprocessing_context=FORK, timeout=TIMEOUT
    )
    [batch] = loader
    assert [(type(row), row.item()) for row in batch] == [(type(row), row.item()) for row in rows]


def test_a_tensor_can_move_once_its_cluster_is_closed():
    with mcomp.scratch(1):
        tensor = torch.from_dlpack(mcomp.put("a", [1, 2]))
    assert tensor.share_memory_().tolist() == [1, 2]


def test_pytorch_can_be_imported_after_the_mapping(name):
    """This also pins the order in which PyTorch imports its modules and registers its reducers."""
    mcomp.put(name, [1, 2])
    code = f"""
import mcomp
view = mcomp.attach({name!r}).mapped()
import torch
tensor = torch.from_numpy(view)
loader = torch.utils.data.DataLoader(
    [tensor], None, num_workers=1, multiprocessing_context="fork", timeout={TIMEOUT}
)
print(next(iter(loader)).tolist())
try:
    tensor.share_memory_()
except BufferError:
    print("refused")
"""
    assert run(sys.executable, "-c", code).splitlines() == ["[1, 2]", "refused"]
