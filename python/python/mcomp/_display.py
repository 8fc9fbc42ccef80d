"""Output for people: sizes, tables for terminals and notebooks, and progress bars."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from mcomp._core import printable
from mcomp._errors import Error, make

PART = 64 << 20
"""Bytes of a transfer between two updates of its progress bar."""

QUIET_SECONDS = 0.5
"""Time after which a transfer gets a progress bar."""


class Status(list[dict[str, Any]]):
    """The status of each server. It prints as a table."""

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
    """A table in HTML."""
    from html import escape

    def line(tag: str, cells: Iterable[object]) -> str:
        return (
            "<tr>"
            + "".join(f"<{tag}>{escape(printable(str(cell)))}</{tag}>" for cell in cells)
            + "</tr>"
        )

    return f"<table>{line('th', head)}{''.join(line('td', row) for row in rows)}</table>"


def size(count: int) -> str:
    """A number of bytes with a unit."""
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
    """Calls `copy(address, part)` for the parts of a contiguous buffer. A long transfer gets a
    progress bar.
    """
    memory = memoryview(buffer).cast("B")
    done = 0
    with progress(name, len(memory), writes=writes) as advance:
        while done < len(memory):
            # Parts end at the borders of blocks, so each block is still copied at one instant.
            part = memory[done : done + PART - (addr + done) % PART]
            copy(addr + done, part)
            done += len(part)
            advance(len(part))


@contextmanager
def progress(name: str, total: int, *, writes: bool = False) -> Iterator[Callable[[int], None]]:
    """A function that counts the bytes of a transfer. It shows a bar if the transfer is long.

    With `writes`, an error after the first bytes has the outcome "unknown".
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
    finally:
        if bar is not None:
            bar.close()


def partly_written(error: Error, done: int, name: str) -> Error:
    """The exception for a write that has failed after `done` bytes."""
    return make("unknown", f"{error}; {size(done)} had already been written to {name!r}", True)


def _bar(name: str, done: int, total: int) -> Any:
    """A progress bar; None without tqdm, and outside of terminals and notebooks."""
    if "ipykernel" not in sys.modules and not (sys.stderr and sys.stderr.isatty()):
        return None
    try:
        from tqdm import tqdm
    except ImportError:
        return None
    # The monitor of tqdm is a thread, which would take signals of the program.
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
