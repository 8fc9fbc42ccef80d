"""Lets PyTorch's `DataLoader` convert a batch of rows to a tensor in one step.

A dataset must return a batch as a list of samples, because a custom `collate_fn` expects that. The
default one then converts each row to a tensor and stacks those, which takes longer than reading
them from another machine. So we remember the array that the latest list was made from, and extend
``default_collate_fn_map``, PyTorch's hook for this purpose, to recognize that list.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp._libraries import torch_internals

_latest: tuple[NDArray[Any], tuple[NDArray[Any], ...]] | None = None
"""The latest batch and its rows, until it is collated.

If another thread replaces it first, the batch is merely collated row by row.
"""


def rows_of(batch: NDArray[Any]) -> list[NDArray[Any]]:
    """Return ``list(batch)``, and prepare PyTorch for collating it if PyTorch is loaded."""
    global _latest
    rows = list(batch)
    functions = torch_internals.collate_functions()
    if batch.ndim > 1 and np.ndarray in functions:
        if not isinstance(functions[np.ndarray], _Collate):
            functions[np.ndarray] = _Collate(functions[np.ndarray])
        _latest = batch, tuple(rows)
    return rows


@dataclass
class _Collate:
    """Wraps PyTorch's function for a list of ndarrays, with the same results."""

    original: Callable[..., Any]

    def __call__(self, samples: Sequence[Any], **options: Any) -> Any:
        global _latest
        batch, rows = _latest or (None, ())
        # A custom `collate_fn` might have filtered or reordered the list before it calls us.
        if len(samples) != len(rows) or not all(map(operator.is_, samples, rows)):
            return self.original(samples, **options)
        # It might also have reshaped the rows in place.
        if batch is None or {sample.shape for sample in samples} != {batch.shape[1:]}:
            return self.original(samples, **options)
        _latest = None
        # As a batch of one sample, it is copied once. In a worker, that copy is in shared memory.
        return self.original([batch], **options)[0]
