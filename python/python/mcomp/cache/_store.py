"""The index of a cache, and the protocol by which workers fill it without locks.

docs/internals/arrays.md specifies the bytes. A sample is stored in four steps, and its worker can
be stopped or killed between any two of them:

1. **Claim.** Increment the counter in the sample's entry. We go on only if the counter still had
   the value that we read before computing, and the entry is still empty. Of the programs that read
   in the same order, only one therefore stores the sample. A claim is never released, but a later
   miss reads the new counter, and so wins a claim of its own.
2. **Reserve** a range of the pieces, by advancing the cursor in the index's header.
3. **Write** the sample's record there. No other worker ever writes to that range.
4. **Publish** the range in the entry, with one atomic write.

If a later miss claims a sample that a slow worker is still storing, both store it.
That wastes room, but either record is right. A snapshot shows one instant, so it never has an
entry without its record.
"""

from __future__ import annotations

import bisect
import dataclasses
import itertools
import logging  # noqa: F401 (see `import_encoders`; `_display.log` would import it lazily)
import os
import struct
from typing import Any, NamedTuple

import numpy as np

from mcomp import _core, _display, _errors, _named_bytes, _pickles
from mcomp._client import Client
from mcomp._errors import Error, NotFoundError, UnknownOutcomeError, make
from mcomp._named_bytes import CACHE
from mcomp._objects import _codec
from mcomp._places import handle_of
from mcomp.cache import _room
from mcomp.cache._pieces import Pieces

_HEADER = struct.Struct("<QQ16x")
_CURSOR_OFFSET = 0
_NEEDED_OFFSET = 8

_ENTRY = struct.Struct("<QQQ8x")
"""The counter of claims, and the start and length of the record. No entry crosses a block."""

_PLACE = struct.Struct("<QQ")
_PLACE_OFFSET = 8

_TAG = struct.Struct("<QQ")
"""The start of a record: its sample's index, and the record's length, a multiple of 16."""

_COUNTED_ENTRIES = 1 << 18


class Header(NamedTuple):
    """The state of a whole cache."""

    cursor: int
    """The number of bytes that have been reserved, which never exceeds the pieces."""

    needed: int
    """In a full cache, the cursor that the first rejected record would have needed. Otherwise 0."""

    @property
    def is_full(self) -> bool:
        return self.needed > 0


class Entry(NamedTuple):
    """What the index says about one sample. The length is 0 if it isn't stored."""

    sample: int
    claims: int
    start: int
    length: int


class NewSample(NamedTuple):
    """The entry that a miss has read, and the encoding of the sample that it has then computed."""

    entry: Entry
    encoding: bytearray

    @property
    def record_length(self) -> int:
        length = _TAG.size + len(self.encoding)
        return length + -length % _TAG.size


@dataclasses.dataclass
class _Index:
    """An open index, and the pieces that we have found for it so far."""

    generation: int
    handle: _core.Cluster
    pieces: Pieces


class Store:
    """One program's access to a cache. Threads can share it, and it is pickled by reference."""

    def __init__(
        self, client: Client, name: str, cache_id: str, length: int, limit: int | None
    ) -> None:
        self._client = client
        self.name = name
        self._id = cache_id
        self.length = length
        self._limit = limit
        self._opened: _Index | None = None
        self._has_reported_skipped_store = False
        _codec.import_encoders()

    @classmethod
    def open(cls, core: _core.Cluster, name: str, length: int, limit: int | None) -> Store:
        """Create or join the cache with this name, and reopen it if it has room again."""
        size = _offset_of(length)

        def publish(drafts: _named_bytes.Drafts) -> _core.Allocation:
            drafts.is_task_write = False
            labels = [(CACHE, os.urandom(8).hex()), _named_bytes.SPLIT]
            drafts.add(name, size, labels, core.split_bytes(size, []))
            return drafts.publish()

        index, _ = _named_bytes.create(core, name, publish, replace=False, exist_ok=True)
        cache_id = dict(index.labels).get(CACHE)
        if cache_id is None:
            raise _named_bytes.mismatch(index, "is not a cache")
        if index.size != size:
            other_length = (index.size - _HEADER.size) // _ENTRY.size
            raise _named_bytes.mismatch(index, f"caches {other_length} samples, not {length}")
        store = cls(Client(core), name, cache_id, length, limit)
        store._opened = store._open_index(index)
        header = store.read_header()
        if header.is_full:
            store._reopen_if_possible(header)
        return store

    def __reduce__(self) -> tuple[Any, ...]:
        _pickles.check_is_not_saved(self.name, "the cache's .dataset, and wrap it after loading")
        identity = _pickles.identity_of_client(self._client)
        return _unpickle, (identity, self.name, self._id, self.length, self._limit)

    def read_header(self) -> Header:
        return Header(*_HEADER.unpack(self._read_index([0], [_HEADER.size])))

    def look_up(self, samples: list[int]) -> list[Entry]:
        """Read the entries of these samples in one round trip."""
        offsets = [_offset_of(sample) for sample in samples]
        entries = _ENTRY.iter_unpack(self._read_index(offsets, [_ENTRY.size] * len(samples)))
        return [Entry(sample, *fields) for sample, fields in zip(samples, entries, strict=True)]

    def count(self) -> tuple[int, int]:
        """Return the number of stored samples and their bytes, by reading the whole index."""
        count = 0
        nbytes = 0
        for first in range(0, self.length, _COUNTED_ENTRIES):
            length = min(_COUNTED_ENTRIES, self.length - first) * _ENTRY.size
            words = np.frombuffer(self._read_index([_offset_of(first)], [length]), "<u8")
            lengths = words.reshape(-1, 4)[:, 2]
            count += int(np.count_nonzero(lengths))
            nbytes += int(lengths.sum())
        return count, nbytes

    def read(self, entries: list[Entry]) -> list[memoryview]:
        """Return private copies of the encodings of stored samples, after one round trip."""
        if not entries:
            return []
        last = max(entries, key=lambda entry: entry.start + entry.length)
        end = last.start + last.length
        pieces = self._pieces_up_to(end, used=end)
        if end > pieces.end:
            raise self._failure(f"sample {last.sample} lies beyond its {pieces.end} bytes")
        try:
            records = pieces.read([(entry.start, entry.length) for entry in entries])
        except NotFoundError as error:
            raise self._failure(str(error)) from error

        encodings = []
        at = 0
        for sample, _, _, length in entries:
            if length < _TAG.size or _TAG.unpack_from(records, at) != (sample, length):
                raise self._failure(f"the entry of sample {sample} points to other bytes")
            encodings.append(records[at + _TAG.size : at + length])
            at += length
        return encodings

    def add(self, header: Header, samples: list[NewSample]) -> None:
        """Store those samples that fit, and that no other worker is storing."""
        try:
            claimed = self._claim(samples)
            pieces, start, count = self._reserve(header.cursor, claimed)
            self._write(pieces, start, claimed[:count])
            if count < len(claimed):
                self._mark_full(start + sum(each.record_length for each in claimed[: count + 1]))
        except NotFoundError as error:
            raise self._failure(str(error)) from error
        except (UnknownOutcomeError, _room.UnknownRoomError) as error:
            # A server has probably restarted or been cut off. Stopping after any step is as safe as
            # being killed there, and the caller already has its samples. If the outage lasts, the
            # next lookup fails.
            if not self._has_reported_skipped_store:
                self._has_reported_skipped_store = True
                _display.log(
                    f"the cache {self.name!r} might not have stored some samples, which a later "
                    f"access will then compute again: {error}"
                )

    def _claim(self, samples: list[NewSample]) -> list[NewSample]:
        # A batch can ask for one sample twice.
        distinct = list({each.entry.sample: each for each in samples}.values())
        index = self._index().handle
        requests: list[Any] = []
        for each in distinct:
            offset = _offset_of(each.entry.sample)
            requests += [("add", index, offset, 1), ("read", index, offset, _ENTRY.size)]
        results: list[Any] = self._client.core.batch(requests)
        _raise_any(results)
        claimed = []
        for each, claims, entry in zip(distinct, results[::2], results[1::2], strict=True):
            _, _, length = _ENTRY.unpack(entry)
            if claims == each.entry.claims and length == 0:
                claimed.append(each)
        return claimed

    def _reserve(self, cursor: int, samples: list[NewSample]) -> tuple[Pieces, int, int]:
        """Reserve a range for as many of the first samples as fit.

        Returns pieces that contain the range, its start, and the number of samples.

        A fetch-and-add would spare us the retries. But it would move the cursor beyond the pieces
        of a full cache, and so use up the room of a program that reopens it.
        """
        ends = list(itertools.accumulate(each.record_length for each in samples))
        index = self._index()
        pieces = index.pieces
        while True:
            count = len(ends)
            if self._limit is not None:
                count = bisect.bisect_right(ends, self._limit - cursor)
            if count > 0:
                pieces = self._grow(cursor, cursor + ends[count - 1])
                count = min(count, bisect.bisect_right(ends, pieces.end - cursor))
            if count == 0:
                return pieces, cursor, 0
            new_cursor = cursor + ends[count - 1]
            has_swapped, cursor = index.handle.compare_exchange(_CURSOR_OFFSET, cursor, new_cursor)
            if has_swapped:
                return pieces, cursor, count

    def _grow(self, cursor: int, needed: int) -> Pieces:
        """Add pieces until they have `needed` bytes, or there is no room."""
        pieces = self._pieces_up_to(needed, used=cursor)
        if cursor > pieces.end:
            raise self._failure(f"its pieces have only {pieces.end} of {cursor} bytes")
        core = self._client.core
        index = self._index()
        while pieces.end < needed:
            piece = pieces.create_next(core, needed, self._limit)
            if piece is None:
                break
            # `remove` frees the index before it lists the pieces, so one of us sees the other.
            current = self._find_index()
            if current is None:
                _named_bytes.free_all(core, [piece])
                raise self._removed()
            if current.generation != index.generation:
                raise self._failure("its index has been replaced")
            if pieces.label in piece.labels:
                pieces = pieces.extended(core, piece)
                index.pieces = pieces
            else:
                _named_bytes.free_all(core, [piece])
        return pieces

    def _write(self, pieces: Pieces, start: int, samples: list[NewSample]) -> None:
        if not samples:
            return
        index = self._index().handle
        parts: list[bytes | memoryview] = []
        publications: list[Any] = []
        at = start
        for each in samples:
            sample = each.entry.sample
            length = each.record_length
            padding = bytes(length - _TAG.size - len(each.encoding))
            parts += [_TAG.pack(sample, length), memoryview(each.encoding), padding]
            place = _PLACE.pack(at, length)
            publications.append(("write", index, _offset_of(sample) + _PLACE_OFFSET, place))
            at += length
        pieces.write(start, parts)
        _raise_any(self._client.core.batch(publications))

    def _mark_full(self, needed: int) -> None:
        is_first, _ = self._index().handle.compare_exchange(_NEEDED_OFFSET, 0, needed)
        if not is_first:
            return
        if self._limit is not None and needed > self._limit:
            remedy = f"pass a size above {_display.size(self._limit)}"
        else:
            remedy = "remove old caches and arrays, or give the cluster more memory or machines"
        if self._limit is None:
            remedy += ", or pass a size, without which a cache takes only half of the free memory"
        remedy += ". A size must leave room for the program's own memory"
        stored = _display.size(self.read_header().cursor)
        _errors.warn(
            RuntimeWarning(
                f"the cache {self.name!r} is full at {stored}, so the remaining samples are "
                f"computed on every access: to cache them too, {remedy}"
            )
        )

    def _reopen_if_possible(self, header: Header) -> None:
        if self._limit is not None and header.needed > self._limit:
            return
        pieces = self._pieces_up_to(header.needed, used=header.cursor)
        try:
            has_room = pieces.can_reach(self._client.core, header.needed, self._limit)
        except _room.UnknownRoomError:
            return
        if has_room:
            self._index().handle.compare_exchange(_NEEDED_OFFSET, header.needed, 0)

    def _pieces_up_to(self, end: int, used: int) -> Pieces:
        """Return the pieces, after looking for new ones if those that we know end before `end`."""
        index = self._index()
        pieces = index.pieces
        if pieces.end < end:
            pieces = pieces.refreshed(self._client.core, used)
            index.pieces = pieces
        return pieces

    def _read_index(self, offsets: list[int], lengths: list[int]) -> bytearray:
        index = self._index().handle
        into = bytearray(sum(lengths))
        try:
            index.read_ranges(offsets, lengths, into)
        except NotFoundError as error:
            raise self._failure(str(error)) from error
        return into

    def _index(self) -> _Index:
        """Return the index, which an unpickled store opens at its first use."""
        if self._opened is None:
            found = self._find_index()
            if found is None:
                raise self._removed()
            self._opened = self._open_index(found)
        return self._opened

    def _open_index(self, index: _core.Allocation) -> _Index:
        prefix = _named_bytes.prefix_of_pieces(self.name, self._id)
        pieces = Pieces.none_yet(prefix, index.generation)
        return _Index(index.generation, handle_of(self._client.core, index), pieces)

    def _find_index(self) -> _core.Allocation | None:
        index = self._client.core.find(self.name)
        return index if index is not None and (CACHE, self._id) in index.labels else None

    def _removed(self) -> Error:
        text = f"the cache {self.name!r} has been removed: create a new CachedDataset"
        return make("not_found", text)

    def _failure(self, problem: str) -> Error:
        """Build the error for a missing or wrong part, which a removal would explain."""
        if self._find_index() is None:
            return self._removed()
        return make(
            "usage",
            f"the cache {self.name!r} is damaged or was restored ({problem}): create a new "
            f"CachedDataset, and if that fails too, first call mcomp.remove({self.name!r})",
        )


def _unpickle(identity: _pickles.Identity, *arguments: Any) -> Store:
    return Store(_pickles.PickledClient(identity), *arguments)


def _offset_of(sample: int) -> int:
    return _HEADER.size + sample * _ENTRY.size


def _raise_any(results: list[Any]) -> None:
    for result in results:
        if isinstance(result, Error):
            raise result
