"""The private names of PyTorch."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

_MOVES = ("_share_fd_cpu_", "_share_filename_cpu_")
"""The methods through which `share_memory_` and `multiprocessing` move a storage to /dev/shm."""


def collate_functions() -> dict[Any, Any]:
    """Return the table in which `default_collate` looks up types. It is empty without PyTorch."""
    module = sys.modules.get("torch.utils.data._utils.collate")
    return getattr(module, "default_collate_fn_map", {})


def default_store() -> Any:
    """Return the key-value store of the default process group, which must exist."""
    return sys.modules["torch.distributed"].distributed_c10d._get_default_store()


@functools.cache
def forbid_moves(is_mapped: Callable[[int], bool]) -> None:
    """Make PyTorch raise instead of moving a tensor whose address `is_mapped` to its own memory.

    It does that to share a tensor with another process, and the sender's tensor moves too. If
    PyTorch hasn't been imported yet, this takes effect during its import.
    """
    guard = _MoveGuard(is_mapped)
    guard.install()
    if not guard.is_installed:
        sys.meta_path.insert(0, guard)


class _MoveGuard:
    """Implements `forbid_moves`. As an import finder, it finds nothing, and only watches."""

    def __init__(self, is_mapped: Callable[[int], bool]) -> None:
        self._is_mapped = is_mapped
        self.is_installed = False

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        # `import torch` loads many more submodules after the ones that we need.
        if name.startswith("torch."):
            self.install()

    def install(self) -> None:
        """Patch PyTorch, once it has registered its own reducers with `multiprocessing`."""
        # After defining this function, the module imports no more of PyTorch until it has done so.
        module = sys.modules.get("torch.multiprocessing")
        if self.is_installed or not hasattr(module, "get_sharing_strategy"):
            return
        self.is_installed = True
        torch = sys.modules["torch"]
        for name in _MOVES:
            setattr(torch.UntypedStorage, name, self._guarded(getattr(torch.UntypedStorage, name)))
        from multiprocessing.reduction import ForkingPickler

        ForkingPickler.register(torch.Tensor, self._reduce_tensor)
        ForkingPickler.register(torch.UntypedStorage, self._reduce_storage)

    def _guarded(self, move: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(move)
        def call(storage: Any, *arguments: Any, **keywords: Any) -> Any:
            if self._is_mapped(storage.data_ptr()):
                raise BufferError(
                    "PyTorch would move this tensor out of the cluster's memory, so it would no "
                    "longer be shared with its array: send the mcomp array, and call "
                    "torch.from_dlpack in each process. For a separate copy, use tensor.clone()"
                )
            return move(storage, *arguments, **keywords)

        return call

    def _is_in_batch(self, memory: Any) -> bool:
        """Return whether a tensor or storage is mapped, and a `DataLoader`'s worker is sending it.

        We then send a copy. A batch isn't meant to be shared, and an error in the worker's queue
        would hang the loader.
        """
        is_worker = sys.modules["torch"].utils.data.get_worker_info() is not None
        return is_worker and self._is_mapped(memory.data_ptr())

    def _reduce_tensor(self, tensor: Any) -> Any:
        """Copy just a plain tensor's elements, which can be far fewer than those of its storage."""
        torch = sys.modules["torch"]
        if tensor.layout == torch.strided and self._is_in_batch(tensor):
            tensor = tensor.detach().clone().requires_grad_(tensor.requires_grad)
        return torch.multiprocessing.reductions.reduce_tensor(tensor)

    def _reduce_storage(self, storage: Any) -> Any:
        """Copy the storage of any other tensor, such as a `Parameter` or one of a subclass."""
        if self._is_in_batch(storage):
            storage = storage.clone()
        return sys.modules["torch"].multiprocessing.reductions.reduce_storage(storage)
