"""Tells a loop over an array when the rows that it has read ahead might be out of date.

Every call that modifies shared memory or waits for another process reports here. We don't track
which memory it affects, because a plain address can lie in any array, and a wait can stand for
any write of the other process.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import ParamSpec, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")

latest = object()
"""Identifies the most recent change. Unlike a counter, it needs no lock."""


def report() -> None:
    """Invalidate everything that this process has read ahead."""
    global latest
    latest = object()


def reported(function: Callable[_P, _T]) -> Callable[_P, _T]:
    """Call `report` after each call of a function, even a failed one, which might have written.

    Reporting before the call would not do, because another thread can read ahead while it runs.
    """

    @functools.wraps(function)
    def call(*arguments: _P.args, **keywords: _P.kwargs) -> _T:
        try:
            return function(*arguments, **keywords)
        finally:
            report()

    return call
