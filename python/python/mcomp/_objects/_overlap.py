"""Running one call in the background while the caller prepares the next one."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from typing import Any


class Overlap:
    """Runs one call at a time in a background thread. Leaving its `with` block joins the thread."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None

    def __enter__(self) -> Overlap:
        return self

    def __exit__(self, *_: object) -> None:
        self._join()

    def start(self, call: Callable[..., None], *arguments: Any) -> None:
        """Start a call in the background. The caller must `wait` for the previous call first."""
        thread = threading.Thread(target=self._run, args=(call, arguments), name="mcomp-copy")
        # Block all signals while we start the thread. It inherits this mask, and so never receives
        # a signal meant for the application.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        try:
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            thread.start()
            self._thread = thread
        except RuntimeError:
            # We hit the thread limit or the interpreter is shutting down, so run the call here.
            call(*arguments)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def wait(self) -> None:
        """Wait for the current call to finish, and re-raise its exception if it failed."""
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
