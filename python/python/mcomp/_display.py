"""Human-readable output: sizes, tables for terminals and notebooks, and progress bars."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from mcomp._core import printable
from mcomp._errors import Error, partly_done

PART = 64 << 20
"""The bytes that we transfer between two updates of a progress bar."""

QUIET_SECONDS = 0.5
"""How long a transfer runs before we show a progress bar."""


class Status(list[dict[str, Any]]):
    """A list with the status of each server, which displays as a table."""

    def _rows(self) -> list[tuple[object, ...]]:
        rows: list[tuple[object, ...]] = [("server", "memory", "connections", "state")]
        for number, server in enumerate(self):
            if "error" in server:
                rows.append((number, "", "", server["error"]))
            else:
                rows.append((number, size(server["k"]), server["connections"], server["state"]))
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
    began = time.monotonic()
    done = 0
    bar = None

    def advance(count: int) -> None:
        nonlocal done, bar
        done += count
        if bar is not None:
            bar.update(count)
        elif done < total and time.monotonic() - began >= QUIET_SECONDS:
            bar = _bar(name, done, total)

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
        if bar is not None:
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


def _bar(name: str, done: int, total: int) -> Any:
    """Create a progress bar. Returns None without tqdm, or outside a terminal or notebook."""
    try:
        # tqdm flushes both streams. A program may have closed them, or replaced them by anything.
        if sys.stdout is not None:
            sys.stdout.flush()
        sys.stderr.flush()
        is_terminal = sys.stderr.isatty()
    except (AttributeError, OSError, ValueError):
        return None
    is_notebook = hasattr(ipython_shell(), "kernel")
    if not is_terminal and not is_notebook:
        return None
    try:
        from tqdm import tqdm
    except ImportError:
        return None
    # Disable tqdm's monitor thread, which could receive signals meant for the application.
    bar = type("Bar", (tqdm,), {"monitor_interval": 0})
    name = printable(name)
    return bar(
        desc=name,
        initial=done,
        total=total,
        unit="B",
        unit_scale=True,
        unit_divisor=1024,
        leave=False,
    )
