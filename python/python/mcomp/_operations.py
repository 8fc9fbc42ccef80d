"""The ways in which a write can change an array's elements."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from mcomp._casts._convert import Casting


class Operation(NamedTuple):
    """An assignment or an accumulation. Dask's workers get copies, so don't compare with `is`."""

    name: str
    """For an accumulation, the name of its `AccumulateOp`. Its method adds ``_at`` to that."""

    casting: Casting

    accumulates: bool
    """Whether the servers combine each value with the element, instead of replacing it."""

    is_idempotent: bool
    """Whether a task can safely run the write twice. If not, the write needs a key."""


ASSIGN = Operation("assign", "unsafe", accumulates=False, is_idempotent=True)
ADD = Operation("add", "same_kind", accumulates=True, is_idempotent=False)
MIN = Operation("min", "in_range", accumulates=True, is_idempotent=True)
MAX = Operation("max", "in_range", accumulates=True, is_idempotent=True)
