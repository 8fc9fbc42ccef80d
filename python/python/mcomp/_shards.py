"""Where an array's rows live: the `server` and `split` arguments, and the resulting shards.

The Rust client decides where a split array is cut, and which rows belong to each shard. An array in
order "F" is split along its last axis. For such an array, "row" in `Storage.rows` means one
position along that axis, which in a matrix is a column.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from mcomp import _core
from mcomp._errors import make

if TYPE_CHECKING:
    from numpy.typing import DTypeLike

    from mcomp._array._shared_array import Array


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
        return self.array._storage.handle.host(self.server)

    @property
    def is_local(self) -> bool:
        """Whether the server runs on the same machine as this process."""
        return self.array._storage.handle.is_on_this_machine(self.server)


@dataclass(frozen=True, slots=True)
class Placement:
    """The placement that a caller asks for through the `server` and `split` arguments."""

    servers: list[int]
    """The servers to use. An empty list means all of them for a split, and otherwise any."""

    is_split: bool

    @classmethod
    def of(cls, server: int | None, split: bool | Iterable[int]) -> Placement:
        """Validate the arguments as far as is possible without asking the cluster."""
        if split is False:
            return cls([] if server is None else [_server_id(server)], False)
        if server is not None:
            raise make(
                "usage", f"server={server!r} conflicts with split={split!r}: pass only one of them"
            )
        return cls([] if split is True else _server_ids(split), True)

    @property
    def is_flexible(self) -> bool:
        """Whether any free memory will do. Only servers that the caller has named are a demand."""
        return not self.servers

    def parts_of_bytes(self, core: _core.Cluster, size: int) -> list[tuple[int, int]]:
        """Return the server ID and size in bytes of each part of a new allocation.

        An empty list lets the cluster choose.
        """
        return core.split_bytes(size, self.servers) if self.servers or self.is_split else []


ANYWHERE = Placement([], False)


@dataclass
class Options:
    """The arguments that `Cluster.create` and `Cluster.put` share, and document."""

    dtype: DTypeLike | None
    order: str | None
    dims: Iterable[str] | None
    attrs: Mapping[str, Any] | None
    maxshape: Any
    align_rows: bool
    placement: Placement
    replace: bool
    exist_ok: bool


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
