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

    def _reduce_tensor(self, tensor: Any) -> Any:
        """Send a copy of a mapped tensor if a `DataLoader`'s worker returns it as part of a batch.

        A batch isn't meant to be shared, and an error in the worker's queue would hang the loader.
        """
        torch = sys.modules["torch"]
        is_batch = torch.utils.data.get_worker_info() is not None
        if is_batch and tensor.layout == torch.strided and self._is_mapped(tensor.data_ptr()):
            tensor = tensor.detach().clone().requires_grad_(tensor.requires_grad)
        return torch.multiprocessing.reductions.reduce_tensor(tensor)
