"""Finds out whether the program that owns a scratch cluster ends without a signal or an error.

Only then is the exit snapshot marked as finished, and preferred to the program's checkpoints. When
in doubt we say no, which at worst makes the next job repeat the steps since its last checkpoint.
"""

from __future__ import annotations

import contextlib
import opcode
import os
import signal
import sys
import threading
from types import FrameType

_STOP_SIGNALS = frozenset(
    {
        signal.SIGHUP,
        signal.SIGINT,
        signal.SIGQUIT,
        signal.SIGTERM,
        signal.SIGUSR1,
        signal.SIGUSR2,
        signal.SIGXCPU,
    }
)
"""The signals with which users and batch systems stop a job, or warn it to stop."""

_PIPE_BYTES_MIN = 4096
"""The smallest capacity that Linux gives a pipe."""


class Script:
    """The main script, which must be running when this object is created."""

    def __init__(self) -> None:
        self._frame = _outermost_frame()

    def has_failed(self) -> bool:
        """Return whether the script has ended with an exception or with `sys.exit`.

        An `atexit` handler cannot learn the exit code, but the script's frame still shows whether
        its last instruction was a return.
        """
        frame = self._frame
        if frame is None or frame is _outermost_frame():
            return False
        return not opcode.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN_")


class Ending:
    """Watches this program from the start of a cluster until that cluster is closed.

    A program's own signal handler can end the work early, and then leave as if nothing had
    happened. We must neither replace that handler nor miss one that is installed later, so we use
    `signal.set_wakeup_fd`, to which Python writes the number of each signal that has a handler.
    """

    def __init__(self) -> None:
        self._script = Script()
        self._earlier_error = _last_error()
        self._has_left_workers = False
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._is_watching = _swap_wakeup_fd(-1, self._writer)
        _open.add(self)

    def watch_workers(self) -> None:
        """Notice daemonic workers that `multiprocessing` terminates when the program exits.

        Call this after registering the cluster's exit handler. The import can register another one,
        which then runs first, and waits for the other workers while the cluster still exists.
        """
        import multiprocessing.util

        def look() -> None:
            workers = multiprocessing.active_children()
            self._has_left_workers = any(worker.daemon for worker in workers)

        # Higher priorities run first, and we must look before a pool terminates its workers.
        multiprocessing.util.Finalize(self, look, exitpriority=100)

    def is_clean(self, error: BaseException | None) -> bool:
        """Return whether the program has finished its work. `error` is what it is raising."""
        if isinstance(error, SystemExit) and error.code in (None, 0):
            error = None
        if self._has_left_workers or _last_error() is not self._earlier_error:
            return False
        return error is None and not self._script.has_failed() and not self._was_signaled()

    def close(self) -> None:
        """Stop watching for signals."""
        _open.discard(self)
        # Only the main thread can unregister the pipe, and a registered pipe must stay open.
        if self._is_watching and threading.current_thread() is not threading.main_thread():
            return
        if self._is_watching:
            _swap_wakeup_fd(self._writer, -1)
        os.close(self._reader)
        os.close(self._writer)

    def _was_signaled(self) -> bool:
        """Return whether the program might have handled one of `_STOP_SIGNALS`."""
        caught = b""
        with contextlib.suppress(BlockingIOError):
            caught = os.read(self._reader, 1 << 20)
        if not _STOP_SIGNALS.isdisjoint(caught):
            return True
        if self._is_watching and threading.current_thread() is threading.main_thread():
            # The pipe might have missed a signal if it was full, or if asyncio has taken its place.
            return len(caught) >= _PIPE_BYTES_MIN or not _swap_wakeup_fd(self._writer, self._writer)
        # We can't rely on the pipe, so any handler might have run.
        harmless = (signal.SIG_DFL, signal.SIG_IGN, signal.default_int_handler)
        for number in _STOP_SIGNALS:
            handler = signal.getsignal(number)
            is_ours = getattr(handler, "__module__", "") == f"{__package__}._controller"
            if handler not in harmless and not is_ours:
                return True
        return False


_open: set[Ending] = set()


def _last_error() -> object:
    """Return the last exception that an interactive session has printed and survived, if any."""
    return getattr(sys, "last_value", None)


def _outermost_frame() -> FrameType | None:
    """Return the frame at the bottom of the main thread's stack."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None and frame.f_back is not None:
        frame = frame.f_back
    return frame


def _swap_wakeup_fd(expected: int, new: int) -> bool:
    """Replace the wakeup descriptor if it is `expected`, and return whether it was."""
    if threading.current_thread() is not threading.main_thread():
        return False
    found = signal.set_wakeup_fd(new, warn_on_full_buffer=False)
    if found != expected:
        signal.set_wakeup_fd(found)
    return found == expected


def _forget_after_fork() -> None:
    """Keep a forked child's signals out of its parent's pipe. `Pool.terminate` sends SIGTERM."""
    for ending in list(_open):
        ending.close()


os.register_at_fork(after_in_child=_forget_after_fork)
