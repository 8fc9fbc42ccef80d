"""A lazily opened native (Rust) client, which `Cluster` shares with the modules below it.

This module also tells a loop over an array when the rows that it has read ahead might be out of
date. Every call that modifies shared memory or waits for another process reports a change here. We
don't track which memory it affects, because a plain address can lie in any array, and a wait can
stand for any write of the other process.
"""

from __future__ import annotations

import functools
import os
import time
from collections.abc import Callable, Iterable
from typing import ParamSpec, TypeVar

from mcomp import _command, _core
from mcomp._errors import TimedOutError, make

_P = ParamSpec("_P")
_T = TypeVar("_T")

_LONG_WAIT = 600.0
"""The longest wait, in seconds, of a single request for a lock or a barrier."""

latest_change = object()
"""Identifies the most recent call of `report_change`. Unlike a counter, it needs no lock."""


class Client:
    """A native client that might not be open yet.

    If `opened` is None, the first use of `core` searches for the default configuration.
    """

    def __init__(self, opened: _core.Cluster | None = None) -> None:
        self.opened = opened

    @property
    def core(self) -> _core.Cluster:
        """The native client, opened on first use."""
        opened = self.opened
        if opened is None:
            opened = open_core()
            self.opened = opened
        return opened


def open_core(
    config: str | os.PathLike[str] | None = None,
    *,
    seeds: str | Iterable[str] | None = None,
    timeout: float | None = None,
) -> _core.Cluster:
    """Create a native client. The parameters are those of `mcomp.connect`."""
    if isinstance(config, str) and _is_address(config):
        address = config.rpartition("://")[2]
        raise make("config", f"{config!r} is not a file: to name a server, pass seeds={address!r}")
    if seeds is not None and not isinstance(seeds, str):
        seeds = ",".join(seeds)
    pager_program = os.environ.get("MCOMP_PROGRAM") or _command.path()
    return _core.Cluster(config, seeds, timeout, pager_program)


def _is_address(text: str) -> bool:
    host, _, port = text.rpartition(":")
    return bool(host) and port.isdigit() and not os.path.exists(text)


def report_change() -> None:
    """Invalidate everything that this process has read ahead."""
    global latest_change
    latest_change = object()


def reports_change(function: Callable[_P, _T]) -> Callable[_P, _T]:
    """Call `report_change` after each call of a function. Even a failed one might have written.

    Reporting before the call would not do, because another thread can read ahead while it runs.
    """

    @functools.wraps(function)
    def call(*arguments: _P.args, **keywords: _P.kwargs) -> _T:
        try:
            return function(*arguments, **keywords)
        finally:
            report_change()

    return call


@reports_change
def acquire_lock(core: _core.Cluster, name: str, timeout: float | None) -> _core.Lock:
    """Acquire a lock that fences this thread's writes. A `timeout` of None means forever."""
    return retry_wait(functools.partial(core.lock_for_thread, name), timeout)


def retry_wait(wait: Callable[[float], _T], timeout: float | None) -> _T:
    """Divide a long wait for a lock or a barrier into calls of ``wait(seconds)``."""
    deadline = None if timeout is None else time.monotonic() + timeout
    while True:
        left = _LONG_WAIT if deadline is None else max(deadline - time.monotonic(), 0)
        try:
            return wait(min(left, _LONG_WAIT))
        except TimedOutError as error:
            if error.kind != "locked" or left < _LONG_WAIT:
                raise
