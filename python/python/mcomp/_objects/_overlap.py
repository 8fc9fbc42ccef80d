"""`Overlap`: calls that run in order, each one beside the caller's next step."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from typing import Any


class Overlap:
    """Runs at most one call at a time in a thread. The end of its `with` block waits for that call."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None

    def __enter__(self) -> Overlap:
        return self

    def __exit__(self, *_: object) -> None:
        self._join()

    def start(self, call: Callable[..., None], *arguments: Any) -> None:
        """Starts a call. `wait` must have ended the previous one."""
        thread = threading.Thread(target=self._run, args=(call, arguments), name="mcomp-copy")
        # The thread inherits the mask, so it takes no signal of the program.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        try:
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            thread.start()
            self._thread = thread
        except RuntimeError:
            # The process has too many threads, or exits.
            call(*arguments)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def wait(self) -> None:
        """Waits for the call, and raises its exception."""
        self._join()
        if self._error is not None:
            raise self._error

    def _run(self, call: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        try:
            call(*arguments)
        except BaseException as error:
            self._error = error

    def _join(self) -> None:
        if self._thread is not None:
            self._thread.join()
