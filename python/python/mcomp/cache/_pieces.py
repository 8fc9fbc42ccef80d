"""The *pieces* of a cache: arrays of bytes that together form one growing range of offsets.

A record can span several pieces, so none has an unused tail. Pieces never change their size, so a
process only has to look for new ones when it meets an offset beyond those that it knows.

Restoring a cache by name rewinds its cursor and replaces its index, but keeps the pieces that the
snapshot lacks. A stopped worker of the old index might still write to those. So each piece is
labelled with the generation of its index, and we replace an unused piece that has another label.
"""

from __future__ import annotations

import bisect
import collections
import dataclasses
from collections.abc import Iterator

import numpy as np

from mcomp import _core, _named_bytes
from mcomp._errors import FullError, make
from mcomp._places import handle_of
from mcomp._storage import _label
from mcomp.cache import _room

_MIN_WANTED_BYTES = 8 << 20
_GROWTH_DIVISOR = 8
"""A new piece has an eighth of the bytes before it, which bounds the memory that lies unused."""

# The cache is full if its next piece would be smaller than 64 KiB, or than 1/64 of the bytes before
# it. Otherwise it would add a tiny piece whenever the free memory fluctuates.
_MIN_BYTES = 64 << 10
_MIN_DIVISOR = 64


@dataclasses.dataclass(frozen=True)
class Pieces:
    """The pieces that existed at one time. It is immutable, so that threads can share it."""

    prefix: str
    """The names of the pieces, without their numbers."""

    label: tuple[str, str]
    """The label of the pieces that were created for our index."""

    allocations: list[_core.Allocation]
    handles: list[_core.Cluster]
    bounds: list[int]
    """The offset at which each piece starts, followed by the end of the last one."""

    @classmethod
    def none_yet(cls, prefix: str, index_generation: int) -> Pieces:
        return cls(prefix, (_named_bytes.PIECE, str(index_generation)), [], [], [0])

    @property
    def next_name(self) -> str:
        return f"{self.prefix}{len(self.allocations)}"

    @property
    def end(self) -> int:
        return self.bounds[-1]

    def refreshed(self, core: _core.Cluster, used: int) -> Pieces:
        """Add the pieces that others have created. The cursor has reached at least `used`."""
        by_name = {each.name: each for each in core.with_prefix(self.prefix)}
        pieces = self
        while found := by_name.get(pieces.next_name):
            if pieces.end >= used and self.label not in found.labels:
                break
            pieces = pieces.extended(core, found)
        return pieces

    def extended(self, core: _core.Cluster, piece: _core.Allocation) -> Pieces:
        return dataclasses.replace(
            self,
            allocations=[*self.allocations, piece],
            handles=[*self.handles, handle_of(core, piece)],
            bounds=[*self.bounds, self.end + piece.size],
        )

    def read(self, ranges: list[tuple[int, int]]) -> memoryview:
        """Read each start and length in one round trip, back to back into a new buffer."""
        handles: list[_core.Cluster] = []
        source_of: dict[int, int] = {}
        sources = []
        offsets = []
        lengths = []
        for start, total in ranges:
            for piece, offset, length in self._locate(start, total):
                if piece not in source_of:
                    source_of[piece] = len(handles)
                    handles.append(self.handles[piece])
                sources.append(source_of[piece])
                offsets.append(offset)
                lengths.append(length)
        nbytes = sum(lengths)
        _core.check_copy(nbytes, "read fewer samples at a time")
        into = np.empty(nbytes, "u1")
        _core.read_lists([(handles, sources, offsets, lengths, into)])
        return into.data

    def write(self, start: int, parts: list[bytes | memoryview]) -> None:
        """Write the concatenation of `parts`."""
        for joined in _named_bytes.parts_of(parts):
            rest = memoryview(joined)
            for piece, offset, length in self._locate(start, len(rest)):
                self.handles[piece].write(offset, rest[:length])
                rest = rest[length:]
            start += len(joined)

    def _locate(self, start: int, length: int) -> Iterator[tuple[int, int, int]]:
        """Divide a range by piece. Yields the piece's number, an offset in it, and a length."""
        end = start + length
        piece = bisect.bisect_right(self.bounds, start) - 1
        while start < end:
            stop = min(end, self.bounds[piece + 1])
            yield piece, start - self.bounds[piece], stop - start
            start = stop
            piece += 1

    def can_reach(self, core: _core.Cluster, needed: int, limit: int | None) -> bool:
        """Return whether we have `needed` bytes, or would have with another piece."""
        # A piece from before a restore holds memory that its replacement can have.
        if self.end >= needed or core.find(self.next_name) is not None:
            return True
        return self.end + self._plan(core, needed, limit).size >= needed

    def create_next(
        self, core: _core.Cluster, needed: int, limit: int | None
    ) -> _core.Allocation | None:
        """Return the next piece, which we create unless another process does. None means no room.

        Creators take turns, because each of their drafts would take memory. If one is killed, the
        others wait until its lock expires.
        """
        name = self.next_name

        def publish(drafts: _named_bytes.Drafts) -> _core.Allocation:
            drafts.is_task_write = False
            # The memory that we would plan with can have gone to the creator that we waited for.
            if (existing := core.find(name)) is not None:
                return existing
            size, parts, is_flexible = self._plan(core, needed, limit)
            if size == 0:
                raise make("full", f"no room for {name!r}")
            layout = _label.new_layout(np.dtype("u1"), (size,), "C")
            labels = [(_named_bytes.ARRAY, layout.label), _named_bytes.SPLIT, self.label]
            drafts.add(name, size, labels, parts, is_flexible)
            return drafts.publish()

        try:
            return _named_bytes.create(core, name, publish, replace=False, exist_ok=True)[0]
        except FullError:
            return None

    def _plan(self, core: _core.Cluster, needed: int, limit: int | None) -> _room.Plan:
        wanted = max(_MIN_WANTED_BYTES, self.end // _GROWTH_DIVISOR, needed - self.end)
        taken: collections.Counter[int] = collections.Counter()
        if limit is None:
            for allocation, handle in zip(self.allocations, self.handles, strict=True):
                layout = _label.layout_of(allocation)
                for server, (start, stop) in layout.shards(handle, (0, allocation.size)):
                    taken[server] += stop - start
            plan = _room.plan(core, wanted, taken)
        else:
            wanted = min(wanted, limit - self.end)
            plan = _room.plan(core, wanted, None)
        is_worthwhile = plan.size >= min(wanted, max(_MIN_BYTES, self.end // _MIN_DIVISOR))
        return plan if is_worthwhile else _room.Plan(0, [], False)
