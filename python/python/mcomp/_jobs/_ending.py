"""Finds out whether the program that owns a scratch cluster has finished, or was interrupted.

Only what the program says and does counts: the exception with which it closes the cluster, the way
its script ends, and the signals that it has received. In IPython, only the last cell counts.
"""

from __future__ import annotations

import opcode
import os
import signal
import sys
import threading
from types import FrameType
from typing import Any, Literal

from mcomp._core import SignalPipe
from mcomp._display import ipython_shell, log
from mcomp._jobs._controller import Controller

End = Literal["succeeded", "idle", "failed", "call_failed"]
"""How a job has ended; see `JobEnd` in launch/src/scratch/lifecycle.rs."""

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


class Script:
    """The main script, which must be running when this object is created."""

    def __init__(self) -> None:
        self._frame = _outermost_frame()

    def is_running(self) -> bool:
        return self._frame is not None and self._frame is _outermost_frame()

    def has_failed(self) -> bool:
        """Return whether the script has ended with an exception or with `sys.exit`.

        An `atexit` handler cannot learn the exit code, but the script's frame still shows whether
        its last instruction was a return.
        """
        frame = self._frame
        if frame is None or self.is_running():
            return False
        return not opcode.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN_")


class _Signals:
    """Counts the `_STOP_SIGNALS` that this process handles while it has a cluster to save.

    A program's own signal handler can end the work early, and then leave as if nothing had
    happened. We must neither replace that handler nor miss one that is installed later, so we use
    `signal.set_wakeup_fd`, to which Python writes the number of each signal that has a handler.
    The pipe's thread also reports SIGTERM to the controllers, even if no Python code can run, and
    even if we couldn't register the pipe.
    """

    def __init__(self) -> None:
        self._sockets: dict[Controller, int] = {}
        self._pipe: SignalPipe | None = None
        self._was_registered = False

    def watch(self, controller: Controller) -> None:
        self._sockets[controller] = controller.lend_descriptor()
        if not self._was_registered:
            self.rearm()
        self._update_sockets()

    def rearm(self) -> None:
        """Register our pipe if no other is. IPython's terminal unregisters it at each prompt."""
        self._pipe = self._pipe or SignalPipe()
        if _swap_wakeup_fd(-1, self._pipe.fileno()):
            self._was_registered = True

    def unwatch(self, controller: Controller) -> None:
        socket = self._sockets.pop(controller)
        self._update_sockets()
        controller.take_back(socket)
        # Only the main thread can unregister the pipe, and a registered pipe must stay open.
        if not self._sockets and (_is_main_thread() or not self._was_registered):
            self._close_pipe()

    def forget_after_fork(self) -> None:
        """Keep a child's signals out of its parent's pipe. `Pool.terminate` sends SIGTERM."""
        self._close_pipe()
        for controller, socket in self._sockets.items():
            controller.take_back(socket)
        self._sockets.clear()

    def _update_sockets(self) -> None:
        if self._pipe is not None:
            self._pipe.report_to(list(self._sockets.values()))

    def _close_pipe(self) -> None:
        if self._pipe is not None and self._was_registered:
            _swap_wakeup_fd(self._pipe.fileno(), -1)
        self._pipe = None
        self._was_registered = False

    def counts(self) -> dict[int, int]:
        """Return how often each signal has arrived so far."""
        pipe = self._pipe
        return {number: 0 if pipe is None else pipe.count(number) for number in _STOP_SIGNALS}

    def might_have_missed_one(self) -> bool:
        """Return whether the program handles signals where we can't see them, as asyncio does."""
        if self._pipe is not None and self._was_registered:
            ours = self._pipe.fileno()
            return _is_main_thread() and not _swap_wakeup_fd(ours, ours)
        harmless = (signal.SIG_DFL, signal.SIG_IGN, signal.default_int_handler)
        for number in _STOP_SIGNALS:
            handler = signal.getsignal(number)
            is_ours = getattr(handler, "__module__", "") == f"{__package__}._controller"
            if handler not in harmless and not is_ours:
                return True
        return False


_signals = _Signals()
os.register_at_fork(after_in_child=_signals.forget_after_fork)

_deferring_threads: set[int] = set()
"""The threads in which we have blocked SIGTERM for the duration of a fork."""


def _defer_sigterm() -> None:
    """Keep SIGTERM from a new child until it has dropped its parent's handler and pipe."""
    if signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, []):
        _deferring_threads.add(threading.get_ident())
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _allow_sigterm() -> None:
    if threading.get_ident() in _deferring_threads:
        _deferring_threads.remove(threading.get_ident())
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


# A child runs its hooks in the order of their registration, so this one must be our last.
os.register_at_fork(
    before=_defer_sigterm, after_in_parent=_allow_sigterm, after_in_child=_allow_sigterm
)


class Ending:
    """Watches a script from the start of a cluster until that cluster is closed."""

    def __init__(self, controller: Controller) -> None:
        self._controller = controller
        self._script = Script()
        self._earlier_error = _last_error()
        _signals.watch(controller)
        self._earlier_signals = _signals.counts()

    def forgive_ctrl_c(self) -> None:
        """Forget each Ctrl-C so far, if we are at a prompt whose statements we can't see."""

    def at_close(self) -> End:
        """Return how the job has ended if it closes its cluster now, without an exception."""
        return self.at_exit()

    def at_exit(self) -> End:
        """Return how the job has ended if the interpreter exits with the cluster still open."""
        if self._script.has_failed() or self._was_signaled():
            return "failed"
        if _signals.might_have_missed_one():
            log(
                "this job counts as interrupted, because mcomp cannot see whether its signal "
                "handlers have run: if it takes checkpoints, end it with mcomp.snapshot()"
            )
            return "failed"
        return "succeeded"

    def lacks_only_close(self) -> bool:
        """Return whether `at_exit` has said "failed" although we have seen no failure.

        In a script, the reason is `sys.exit`, whose code only a `with` block can see.
        """
        error = _last_error()
        has_raised = error is not self._earlier_error and not isinstance(error, SystemExit)
        return self._script.has_failed() and not has_raised and not self._was_signaled()

    def close(self) -> None:
        """Stop watching."""
        _signals.unwatch(self._controller)

    def _was_signaled(self) -> bool:
        return _signals.counts() != self._earlier_signals


class _NotebookEnding(Ending):
    """Watches IPython. A kernel is often killed, so we report each cell to the controller."""

    def __init__(self, shell: Any, controller: Controller) -> None:
        super().__init__(controller)
        self._shell = shell
        self._is_in_cell = True
        # This stays None under `ipython script.py`, which has no cells.
        self._after_last_cell: End | None = None
        shell.events.register("pre_run_cell", self._before_cell)
        shell.events.register("post_run_cell", self._after_cell)

    def _before_cell(self, _: object) -> None:
        self._is_in_cell = True
        _signals.rearm()
        self._earlier_signals = _signals.counts()
        self._controller.report_end("failed")

    def _after_cell(self, result: Any) -> None:
        # IPython announces only the end of an empty cell.
        if not self._is_in_cell:
            return
        self._is_in_cell = False
        # Ctrl-C cancels a cell that awaits, which then has no result or a `CancelledError`.
        error = KeyboardInterrupt() if result is None else result.error_in_exec
        is_ordinary = error is None or isinstance(error, (Exception, SystemExit))
        # Typing `exit` does not make up for an interrupted cell.
        is_exit = self._shell.exit_now or not getattr(self._shell, "keep_running", True)
        if self._was_signaled() or not is_ordinary:
            self._after_last_cell = "failed"
        elif not is_exit or self._after_last_cell is None:
            self._after_last_cell = "idle"
        self._controller.report_end(self._after_last_cell)

    def at_close(self) -> End:
        return "failed" if self._is_in_cell and self._was_signaled() else "idle"

    def at_exit(self) -> End:
        if self._after_last_cell is None:
            return super().at_exit() if _last_error() is self._earlier_error else "failed"
        return "failed" if self._is_in_cell else self._after_last_cell

    def lacks_only_close(self) -> bool:
        return self._after_last_cell is None and super().lacks_only_close()

    def close(self) -> None:
        self._shell.events.unregister("pre_run_cell", self._before_cell)
        self._shell.events.unregister("post_run_cell", self._after_cell)
        super().close()


class _PromptEnding(Ending):
    """Watches any other prompt, such as Python's own, and the script of `python -i` before it.

    Such a prompt doesn't tell us where its statements begin and end, so we can't know whether the
    last one was cut short. Only closing the cluster finishes the job.
    """

    def forgive_ctrl_c(self) -> None:
        if _is_at_prompt():
            self._earlier_signals[signal.SIGINT] = _signals.counts()[signal.SIGINT]

    def at_close(self) -> End:
        if not _is_at_prompt():
            return super().at_exit()
        return "failed" if self._was_signaled() else "idle"

    def at_exit(self) -> End:
        return "failed"

    def lacks_only_close(self) -> bool:
        self.forgive_ctrl_c()
        return not self._was_signaled()


def watch(controller: Controller) -> Ending:
    """Start to watch this program, and keep `controller` informed in case it is killed."""
    shell = ipython_shell()
    if shell is not None:
        return _NotebookEnding(shell, controller)
    if sys.flags.interactive or _is_at_prompt():
        return _PromptEnding(controller)
    return Ending(controller)


def is_interactive() -> bool:
    """Return whether we run in a REPL, in IPython or in a notebook."""
    return ipython_shell() is not None or hasattr(sys, "ps1") or _is_in_marimo()


def has_seen_ctrl_c(error: BaseException | None) -> bool:
    """Return whether a program that closes its cluster with `error` has received Ctrl-C."""
    has_raised = isinstance(error or _last_error(), KeyboardInterrupt)
    return has_raised or _signals.counts()[signal.SIGINT] > 0


def _is_at_prompt() -> bool:
    # `code.interact` leaves `sys.ps1` behind in a script.
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    is_console = getattr(spec, "name", None) in ("code", "asyncio.__main__")
    has_no_script = is_console or sys.argv[:1] in ([""], ["-"])
    is_repl = hasattr(sys, "ps1") and (sys.flags.interactive > 0 or has_no_script)
    return is_repl or _is_in_marimo()


def _is_in_marimo() -> bool:
    marimo = sys.modules.get("marimo")
    return marimo is not None and marimo.running_in_notebook()


def _last_error() -> object:
    """Return the last uncaught exception that the interpreter has printed, if any."""
    return getattr(sys, "last_value", None)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _outermost_frame() -> FrameType | None:
    """Return the frame at the bottom of the main thread's stack."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None and frame.f_back is not None:
        frame = frame.f_back
    return frame


def _swap_wakeup_fd(expected: int, new: int) -> bool:
    """Replace the wakeup descriptor if it is `expected`, and return whether it was."""
    if not _is_main_thread():
        return False
    found = signal.set_wakeup_fd(new, warn_on_full_buffer=False)
    if found != expected:
        signal.set_wakeup_fd(found)
    return found == expected
