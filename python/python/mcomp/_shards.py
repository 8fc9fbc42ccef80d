"""Placement of arrays: the arguments `server` and `split`, and the rows that each server holds.

The client library has the rule for the cuts. Shards are computed from addresses, so every array has
them, also after a restore onto other servers. A row belongs to the shard of its first byte.
"""

from __future__ import annotations

import itertools
import operator
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from mcomp import _core
from mcomp._errors import make

if TYPE_CHECKING:
    from mcomp._array import Array
    from mcomp._array._view import View


@dataclass(frozen=True, slots=True)
class Shard:
    """Consecutive rows of an array that have one server. With replicas, that is their home server."""

    server: int
    """Id of the server."""

    rows: slice = field(hash=False)
    """The rows, as an index of the whole array."""

    array: Array = field(compare=False, repr=False)
    """The rows as an array of their own. It is a view of the same memory."""

    @property
    def host(self) -> str:
        """IP address of the server's machine, as in the address of a Dask worker or a Ray node
        there.
        """
        return self.array._handle.host(self.server)

    @property
    def is_local(self) -> bool:
        """Whether the server is on the machine of this process."""
        return self.array._handle.is_on_this_machine(self.server)


@dataclass(frozen=True, slots=True)
class Placement:
    """The demand of the arguments `server` and `split`."""

    servers: list[int] | None
    """None allows any place, and an empty list stands for all servers."""

    is_split: bool

    @classmethod
    def of(cls, server: int | None, split: bool | Iterable[int]) -> Placement:
        """Checks the arguments, as far as that needs no cluster."""
        if split is False:
            return cls(None if server is None else [_server_id(server)], False)
        if server is not None:
            raise make(
                "usage", f"server={server!r} conflicts with split={split!r}: pass only one of them"
            )
        return cls([] if split is True else _server_ids(split), True)

    def parts(self, core: _core.Cluster, rows: int, row_bytes: int) -> list[tuple[int, int]]:
        """The server and the bytes of each part of a new allocation. Without parts, it may be
        anywhere.
        """
        return [] if self.servers is None else core.split_rows(rows, row_bytes, self.servers)

    def parts_of_array(self, core: _core.Cluster, view: View, order: str) -> list[tuple[int, int]]:
        """Like `parts`, for a whole array."""
        if not self.is_split:
            return self.parts(core, 1, view.padded_bytes)
        if order == "F":
            raise make(
                "usage",
                "an array in order 'F' cannot be split by rows: "
                "use order 'C', or np.ascontiguousarray",
            )
        if not view.shape:
            raise make("usage", "a 0-dimensional array has no rows to split: use server=")
        return self.parts(core, view.shape[0], view.strides[0])


def _server_ids(split: Any) -> list[int]:
    if not isinstance(split, Iterable) or isinstance(split, (str, bytes)):
        raise TypeError(f"invalid split={split!r}: pass True or a list of server IDs")
    servers = [_server_id(server) for server in split]
    if not servers:
        raise make("usage", "split is an empty list: list at least one server, or use True for all")
    return servers


def _server_id(server: Any) -> int:
    if isinstance(server, bool) or not hasattr(server, "__index__"):
        raise TypeError(f"invalid server ID {server!r}: use an integer")
    if not 0 <= server < 2**32:
        raise make("usage", f"there is no server {server}: IDs start at 0, and status() lists them")
    return operator.index(server)


def rows_by_server(handle: _core.Cluster, view: View) -> list[tuple[int, slice]]:
    """The servers on which rows begin, with these rows. An array without elements or dimensions has
    one entry.
    """
    ends = handle.shard_ends()
    count = view.shape[0] if view.shape else 1
    if view.size == 0 or not view.shape:
        server = next(server for server, end in ends if end > view.offset)
        return [(server, slice(0, count))]
    found = []
    first = 0
    for server, end in ends:
        # The number of rows that start before `end`, by ceiling division.
        stop = min(-((view.offset - end) // view.strides[0]), count)
        if stop > first:
            found.append((server, slice(first, stop)))
            first = stop
    return found


def local_rows(handle: _core.Cluster, view: View, name: str) -> slice:
    """The rows on this machine."""
    found = [
        rows for server, rows in rows_by_server(handle, view) if handle.is_on_this_machine(server)
    ]
    if any(before.stop != after.start for before, after in itertools.pairwise(found)):
        ranges = ", ".join(f"{rows.start}:{rows.stop}" for rows in found)
        raise make(
            "usage",
            f"the rows {ranges} of {name!r} on this machine are not adjacent: "
            "iterate over `shards` and check `is_local` instead",
        )
    return slice(found[0].start, found[-1].stop) if found else slice(0, 0)
