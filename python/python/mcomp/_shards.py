"""Where an array's rows live: the `server` and `split` arguments, and the resulting shards.

The Rust client decides where a split array is cut. We don't store shards, but derive them from the
allocation's addresses. Every array therefore has shards, and they remain correct after a restore
onto different servers. A row belongs to the shard that contains its first byte.

An array is split along the axis that varies slowest in memory, so that each shard is one range of
bytes. In order "F" that is the last axis. For such an array, "row" in this module and in
`Array._rows` means one position along the last axis, which in a matrix is a column.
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
    """The consecutive rows, or in order "F" columns, that one server holds. See `Array.shards`.

    Attributes
    ----------
    server : int
        ID of the server. With replicas, this is the home server, whose address range contains the
        shard.
    axis : int
        The axis along which the array is split: the first in order "C", and the last in order "F".
    span : slice
        The shard's position along `axis` in the array that it was taken from.
    array : Array
        The same memory as an array of its own, whose indices start at 0.

    Examples
    --------
    >>> table = mcomp.create("table", (3, 1024), "i4", split=True)
    >>> for shard in table.shards:
    ...     shard.array[...] = shard.server
    ...
    >>> table[:, 0].tolist()
    [0, 1, 2]
    """

    server: int

    axis: int

    span: slice = field(hash=False)

    array: Array = field(compare=False, repr=False)

    @property
    def index(self) -> tuple[slice, ...]:
        """The index that selects this shard from the whole array, in either order."""
        return (slice(None),) * self.axis + (self.span,) if self.array.ndim else ()

    @property
    def rows(self) -> slice:
        """The shard's rows. Raises `ValueError` unless the array is split along axis 0."""
        if self.axis != 0:
            raise make(
                "usage",
                f"{self.array.name!r} has order 'F', so its shards divide axis {self.axis} and "
                "not its rows: use `index` or `span`",
            )
        return self.span

    @property
    def host(self) -> str:
        """The IP address of the server's machine, for placing Dask or Ray tasks there."""
        return self.array._handle.host(self.server)

    @property
    def is_local(self) -> bool:
        """Whether the server runs on the same machine as this process."""
        return self.array._handle.is_on_this_machine(self.server)


@dataclass(frozen=True, slots=True)
class Placement:
    """The placement that a caller asks for through the `server` and `split` arguments."""

    servers: list[int] | None
    """The servers to use. None lets the cluster choose, and an empty list means all servers."""

    is_split: bool

    @classmethod
    def of(cls, server: int | None, split: bool | Iterable[int]) -> Placement:
        """Validate the arguments as far as is possible without asking the cluster."""
        if split is False:
            return cls(None if server is None else [_server_id(server)], False)
        if server is not None:
            raise make(
                "usage", f"server={server!r} conflicts with split={split!r}: pass only one of them"
            )
        return cls([] if split is True else _server_ids(split), True)

    @property
    def is_flexible(self) -> bool:
        """Whether any free memory will do. Only servers that the caller has named are a demand."""
        return not self.servers

    def parts(self, core: _core.Cluster, rows: int, row_bytes: int) -> list[tuple[int, int]]:
        """Return the server ID and size in bytes of each part of a new allocation.

        An empty list lets the cluster choose.
        """
        return [] if self.servers is None else core.split_rows(rows, row_bytes, self.servers)

    def parts_of_array(self, core: _core.Cluster, view: View, order: str) -> list[tuple[int, int]]:
        """Like `parts`, for a new array. An array that is not split counts as one big row."""
        if not self.is_split:
            return self.parts(core, 1, view.padded_bytes)
        if not view.shape:
            raise make("usage", "a 0-dimensional array has no rows to split: use server=")
        axis = split_axis(view, order)
        return self.parts(core, view.shape[axis], view.strides[axis])


def split_axis(view: View, order: str) -> int:
    """Return the axis along which an array is divided into shards."""
    return len(view.shape) - 1 if order == "F" and view.shape else 0


def select_rows(view: View, order: str, rows: slice) -> View:
    """Select a range along the split axis. A 0-dimensional array counts as one row."""
    if not view.shape:
        view = view.select(None)  # like np.newaxis
    return view.select((slice(None),) * split_axis(view, order) + (rows,))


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


def rows_by_server(handle: _core.Cluster, view: View, order: str) -> list[tuple[int, slice]]:
    """Return each server on which at least one row starts, together with those rows.

    An empty or 0-dimensional array gets a single entry.
    """
    ends = handle.shard_ends()
    axis = split_axis(view, order)
    count = view.shape[axis] if view.shape else 1
    if view.size == 0 or not view.shape:
        server = next(server for server, end in ends if end > view.offset)
        return [(server, slice(0, count))]
    found = []
    first = 0
    for server, end in ends:
        # The number of rows that start before `end`, by ceiling division.
        stop = min(-((view.offset - end) // view.strides[axis]), count)
        if stop > first:
            found.append((server, slice(first, stop)))
            first = stop
    return found


def local_rows(handle: _core.Cluster, view: View, order: str, name: str) -> slice:
    """Return the rows held by servers on this machine, which must be adjacent."""
    found = [
        rows
        for server, rows in rows_by_server(handle, view, order)
        if handle.is_on_this_machine(server)
    ]
    if any(before.stop != after.start for before, after in itertools.pairwise(found)):
        ranges = ", ".join(f"{rows.start}:{rows.stop}" for rows in found)
        raise make(
            "usage",
            f"the shards {ranges} of {name!r} on this machine are not adjacent: "
            "iterate over `shards` and check `is_local` instead",
        )
    return slice(found[0].start, found[-1].stop) if found else slice(0, 0)
