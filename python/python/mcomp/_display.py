"""Human-readable output: sizes, tables for terminals and notebooks, and progress bars."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from mcomp._core import printable
from mcomp._errors import Error, partly_done

PART = 64 << 20
"""The bytes that we transfer between two updates of a progress bar."""

QUIET_SECONDS = 0.5
"""How long a transfer runs before we show a progress bar."""

REDRAW_SECONDS = 0.1

_BAR_COLUMNS = 20
_ERASE_TO_END = "\x1b[K"


class Status(list[dict[str, Any]]):
    """A list with the status of each server, which displays as a table."""

    def _rows(self) -> list[tuple[object, ...]]:
        rows: list[tuple[object, ...]] = [("server", "memory", "connections", "state")]
        for number, server in enumerate(self):
            if "error" in server:
                rows.append((number, "", "", server["error"]))
            else:
                on_demand = server.get("memory")
                taken = on_demand["reserved_bytes"] if on_demand else server["k"]
                rows.append((number, size(taken), server["connections"], server["state"]))
        return rows

    def __repr__(self) -> str:
        return "\n".join(printable("{:>6}  {:>9}  {:>11}  {}".format(*row)) for row in self._rows())

    def _repr_html_(self) -> str:
        return table(*self._rows())


def table(head: Iterable[object], *rows: Iterable[object]) -> str:
    """Render an HTML table, escaping its cells."""
    from html import escape

    def line(tag: str, cells: Iterable[object]) -> str:
        return (
            "<tr>"
            + "".join(f"<{tag}>{escape(printable(str(cell)))}</{tag}>" for cell in cells)
            + "</tr>"
        )

    return f"<table>{line('th', head)}{''.join(line('td', row) for row in rows)}</table>"


def log(note: str) -> None:
    """Show a message that is neither an error nor a warning to the user."""
    # `import mcomp` should not pay for this module.
    import logging

    logger = logging.getLogger("mcomp")
    # Without a handler, `logging` writes to stderr, which a notebook shows in red like an error.
    if is_notebook() and logger.isEnabledFor(logging.WARNING) and not logger.hasHandlers():
        with suppress(OSError, ValueError):
            print(f"mcomp: {note}", flush=True)
    else:
        logger.warning("mcomp: %s", note)


def size(count: int) -> str:
    """Format a byte count with a binary unit, such as "1.5 MiB"."""
    value = float(count)
    unit = "B"
    for larger in ("KiB", "MiB", "GiB", "TiB"):
        if value < 1024:
            break
        value /= 1024
        unit = larger
    return f"{value:.4g} {unit}"


def age(seconds: float) -> str:
    """Format the time since an event, such as "3 min ago"."""
    for unit, length in ("days", 86400), ("h", 3600), ("min", 60):
        if seconds >= 2 * length:
            return f"{seconds // length:.0f} {unit} ago"
    return f"{seconds:.0f} s ago"


def transfer(
    copy: Callable[[int, Any], None], addr: int, buffer: Any, name: str, *, writes: bool = False
) -> None:
    """Call ``copy(address, part)`` for each part of a contiguous buffer, showing progress.

    Set `writes` if `copy` modifies shared memory, so that a partial write is reported as such.
    """
    memory = memoryview(buffer).cast("B")
    done = 0
    with progress(name, len(memory), writes=writes) as advance:
        while done < len(memory):
            # Cut at multiples of PART, which are block boundaries, so that each block is still
            # copied atomically.
            part = memory[done : done + PART - (addr + done) % PART]
            copy(addr + done, part)
            done += len(part)
            advance(len(part))


@contextmanager
def progress(name: str, total: int, *, writes: bool = False) -> Iterator[Callable[[int], None]]:
    """Yield a callback that counts transferred bytes, and shows a bar if the transfer is slow.

    Set `writes` if the transfer modifies shared memory. An error after the first counted bytes then
    means a partial write, so we re-raise it with the outcome "unknown". An exception that isn't
    ours, such as that of a failed cast, keeps its type and gets a note.
    """
    done = 0
    bar = Bar(name)

    def advance(count: int) -> None:
        nonlocal done
        done += count
        if done < total:
            bar.update(done, total)

    try:
        advance(0)
        yield advance
    except Error as error:
        if writes and done > 0:
            raise partly_written(error, done, name) from error
        raise
    except Exception as error:
        if writes and done > 0:
            error.add_note(_written(done, name))
        raise
    finally:
        bar.close()


def partly_written(error: Error, done: int, name: str) -> Error:
    """Build the exception for a write that failed after `done` bytes had been written."""
    return partly_done(error, f"{error}; {_written(done, name)}")


def _written(done: int, name: str) -> str:
    return f"{size(done)} had already been written to {name!r}"


def ipython_shell() -> Any:
    """Return the IPython shell that runs this program, or None. Doesn't import IPython."""
    # The function is also missing while another thread is still importing IPython.
    get_ipython = getattr(sys.modules.get("IPython"), "get_ipython", None)
    return None if get_ipython is None else get_ipython()


def is_notebook() -> bool:
    """Return whether this process is a Jupyter kernel."""
    return hasattr(ipython_shell(), "kernel")


class Bar:
    """A progress bar that appears once its work is slow, and vanishes when it is closed.

    It is drawn in a notebook or on a terminal, and never into a log. A program can have closed its
    streams, or replaced them by anything, so we ignore all failures to draw.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._began = time.monotonic()
        self._next_draw = self._began + QUIET_SECONDS
        self._notebook_output: Any = None
        self._terminal: Any = None

    def update(self, done: int, total: int) -> None:
        """Show that `done` of `total` bytes are finished. A total of 0 means that it is unknown."""
        now = time.monotonic()
        if now < self._next_draw or _is_worker():
            return
        self._next_draw = now + REDRAW_SECONDS
        text = f"{now - self._began:.0f} s"
        if total > 0:
            text = f"{100 * done // total}% of {size(total)}, {text}"
        with suppress(Exception):
            if is_notebook():
                self._draw_in_notebook(done, total, text)
            elif sys.stderr.isatty():
                self._draw_on_terminal(done, total, text)

    def _draw_in_notebook(self, done: int, total: int, text: str) -> None:
        from html import escape

        name = printable(self.name)
        # Without a value, the browser animates the bar.
        position = f' value="{done}" max="{total}"' if total > 0 else ""
        element = f'<progress{position} style="vertical-align: middle"></progress>'
        formats = {
            "text/plain": f"{name}: {text}",
            "text/html": f"{escape(name)} {element} {text}",
        }
        if self._notebook_output is None:
            display = sys.modules["IPython.display"].display
            self._notebook_output = display(formats, raw=True, display_id=True)
        else:
            self._notebook_output.update(formats, raw=True)

    def _draw_on_terminal(self, done: int, total: int, text: str) -> None:
        self._terminal = sys.stderr
        if total > 0:
            text = f"[{'=' * (_BAR_COLUMNS * done // total):{_BAR_COLUMNS}}] {text}"
        # We could not erase a line that has wrapped.
        columns = os.get_terminal_size(self._terminal.fileno()).columns or 80
        line = f"{printable(self.name):.24} {text}"[: columns - 1]
        print(f"\r{line}{_ERASE_TO_END}", end="", file=self._terminal, flush=True)

    def close(self) -> None:
        """Remove the bar."""
        if self._notebook_output is not None:
            with suppress(Exception):
                self._notebook_output.update({"text/plain": "", "text/html": ""}, raw=True)
        if self._terminal is not None:
            with suppress(Exception):
                print(f"\r{_ERASE_TO_END}", end="", file=self._terminal, flush=True)


def _is_worker() -> bool:
    """Return whether we are one of several threads or processes, whose bars would collide."""
    processes = sys.modules.get("multiprocessing")
    is_child = getattr(processes, "parent_process", lambda: None)() is not None
    return is_child or threading.current_thread() is not threading.main_thread()
