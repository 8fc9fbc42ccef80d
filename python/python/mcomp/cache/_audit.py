"""Chooses the hits that a cache computes again, to notice a dataset that has changed or is random.

Those are a process's hits number 1, 2, 4, 8 and so on. Most changes show at once, and a million
hits cost only 20 samples. The first hit alone would not do: it might be all zeros, for example,
which no change of scale affects.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import random
import sys
import weakref
from collections.abc import Iterator
from typing import Any

_REMEMBERED_AUDITS = 1024


class Audit:
    """What this process has seen of one `CachedDataset` and its pickled copies.

    A pool unpickles the dataset for each task. If each copy had its own count, small tasks would
    compute most of their samples, and a retried task wouldn't know of an earlier mismatch.
    """

    def __init__(self, audit_id: bytes) -> None:
        self._id = audit_id
        self.hits = 0
        self.mismatch: str | None = None
        """The message of the error that every access raises, once a sample has differed."""
        _audits.add(self)

    @staticmethod
    def start() -> Audit:
        return _audit_of(os.urandom(16))

    def __reduce__(self) -> tuple[Any, ...]:
        return _audit_of, (self._id,), {"mismatch": self.mismatch} if self.mismatch else None

    def __deepcopy__(self, memo: dict[int, Any]) -> Audit:
        # A deep copy has its own dataset, which the program probably goes on to change.
        return Audit.start()

    def count_hits(self, count: int) -> list[int]:
        """Count a batch of hits, and return the positions in it of those to compute again."""
        # We need no lock, because a race between threads can only repeat numbers, not skip any.
        before = self.hits
        after = before + count
        self.hits = after
        if before.bit_length() == after.bit_length():
            return []
        return [2**power - before - 1 for power in range(before.bit_length(), after.bit_length())]


_audits: weakref.WeakSet[Audit] = weakref.WeakSet()


def _restart_counts() -> None:
    for audit in _audits:
        audit.hits = 0


os.register_at_fork(after_in_child=_restart_counts)


@functools.lru_cache(_REMEMBERED_AUDITS)
def _audit_of(audit_id: bytes) -> Audit:
    return Audit(audit_id)


@contextlib.contextmanager
def preserved_random_states() -> Iterator[None]:
    """Undo what the block does to the global generators of Python, NumPy and PyTorch.

    Even a deterministic dataset can seed them or draw from them. A program's shuffling and
    augmentation must not depend on which hits we compute again.
    """
    with contextlib.ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        if numpy_random := _if_imported("numpy.random"):
            stack.callback(numpy_random.set_state, numpy_random.get_state(legacy=False))
        if torch := _if_imported("torch"):
            gpus = torch.cuda.device_count() if torch.cuda.is_initialized() else 0
            stack.enter_context(torch.random.fork_rng(range(gpus)))
        yield


def _if_imported(name: str) -> Any:
    # Unlike `sys.modules`, an import waits for another thread that is still loading the module.
    return sys.modules.get(name) and importlib.import_module(name)
