"""Refuses a scratch cluster to a rank if the job's other ranks wouldn't share it.

launch/src/scratch/ranks.rs reads the launchers' variables. We add what only Python knows: a process
group makes a rank without any variables, and a rank's workers are no ranks.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from mcomp import _core
from mcomp._errors import make

_ADVICE = (
    'to share one, call mcomp.scratch(on="torch") or mcomp.scratch(on=MPI.COMM_WORLD) on every '
    "rank, or remove the call and run the launcher under `mcomp scratch`. If you want separate "
    'clusters, pass on="here"'
)

_is_forked = False
_has_inherited_group = False


def is_here(on: object) -> bool:
    """Return whether the `on` argument of `mcomp.scratch` asks for a cluster that isn't shared."""
    return isinstance(on, str) and on == "here"


def refuse_private() -> None:
    """Raise if this process is one of several ranks."""
    size = _group_size()
    if size is not None and not _has_inherited_group and not _is_dataloader_worker():
        rank = f"one of {size} ranks in PyTorch's process group" if size > 1 else None
    else:
        rank, _ = _launched_rank()
    if rank is not None:
        message = f"this process is {rank}, and each rank would get a separate cluster"
        raise make("usage", f"{message}: {_ADVICE}")


def refuse_named() -> None:
    """Raise if this process is a rank, and others are on machines that its name doesn't reach."""
    rank, spans_machines = _launched_rank()
    if spans_machines:
        message = f"this process is {rank}, and name= would give each machine a separate cluster"
        raise make("usage", f"{message}: {_ADVICE}")


def torch_distributed() -> Any:
    """Return the module torch.distributed, or None if this process has no process group."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_available() and distributed.is_initialized():
        return distributed
    return None


def _launched_rank() -> tuple[str | None, bool]:
    """Describe the rank that a launcher has made us, and tell if its job has several machines."""
    # A script that joins a named cluster must not pay for importing this module.
    multiprocessing = sys.modules.get("multiprocessing")
    is_worker = multiprocessing is not None and multiprocessing.parent_process() is not None
    if is_worker or _is_forked:
        return None, False
    return _core.find_rank() or (None, False)


def _is_dataloader_worker() -> bool:
    data = sys.modules.get("torch.utils.data")
    return data is not None and data.get_worker_info() is not None


def _group_size() -> int | None:
    distributed = torch_distributed()
    return None if distributed is None else distributed.get_world_size()


def _note_fork() -> None:
    global _is_forked, _has_inherited_group
    _is_forked = True
    _has_inherited_group = _group_size() is not None


os.register_at_fork(after_in_child=_note_fork)
