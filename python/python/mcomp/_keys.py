"""Python's side of idempotency keys. The protocol is in client/src/array/keys.rs."""

from __future__ import annotations

import enum
import json
import math
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

from mcomp import _core, _tasks
from mcomp._errors import Error, KeyReusedError, make

if TYPE_CHECKING:
    from mcomp._storage._storage import Storage


class Unset(enum.Enum):
    """The default of `once`. It can't be None, which must be an error: see `_core.Key`."""

    UNSET = enum.auto()

    def __repr__(self) -> str:
        return "<no key>"


UNSET = Unset.UNSET

_keys: weakref.WeakKeyDictionary[_core.Cluster, _core.Keys] = weakref.WeakKeyDictionary()
"""The keys of each array, by its handle. Tasks that unpickle the same array share the handle."""

_T = TypeVar("_T")

_CHUNK_TAG = b"\0mcomp.chunk"


class Owner(Protocol):
    """What has keys and a length of its own: an array, or a dataset for all its variables."""

    name: str
    handle: _core.Cluster
    layout: _core.Layout


class ChunkKey(NamedTuple):
    """The key of one chunk of a parallel addition, in the private table of its caller."""

    table_address: int
    table_generation: int
    chunk: int


class GroupKey(NamedTuple):
    """The key of one chunk of a parallel addition that has the key `once`."""

    round: int
    """Changes with each `forget`, so that a call's chunks never count in a later round."""

    once: Any
    chunk: int

    def as_tuple(self) -> tuple[Any, ...]:
        """Return the stored key. Its tag keeps it apart from a user's, such as ``(path, step)``."""
        return _CHUNK_TAG, self.once, self.chunk


@dataclass
class ChunkKeys:
    """The keys of the chunks of a parallel addition."""

    keys: list[Any]

    finished: list[int] = field(default_factory=list)
    """The numbers of the chunks that an earlier attempt has added."""

    has_begun: bool = False
    """Whether this attempt has started on the other chunks."""


def keys_of(handle: _core.Cluster, layout: _core.Layout) -> _core.Keys:
    """Return the keys of the array with this handle and layout."""
    if not isinstance(handle, _core.Cluster):
        raise make("usage", "an array in a snapshot has no usable keys: restore it first")
    keys = _keys.get(handle)
    if keys is None:
        keys = _keys.setdefault(handle, layout.keys(handle))
    return keys


def pending(handle: _core.Cluster, layout: _core.Layout, keys: Iterable[_T]) -> list[_T]:
    """Return the keys whose calls on an array or a dataset have not finished."""
    if isinstance(keys, (str, bytes)):
        raise TypeError(f"{keys!r} is a single key: pass a list of keys")
    keys = list(keys)
    flags = keys_of(handle, layout).pending(keys)
    return [key for key, is_pending in zip(keys, flags, strict=True) if is_pending]


def is_key(once: Any) -> bool:
    """Return whether the argument `once` is meant as a key."""
    return once is not UNSET and once is not False


def check_key(once: Any, operation: str) -> bool:
    """Like `is_key`, but raises if `once` is missing inside a task.

    We can't invent a key, because a rerun need not make the same calls in the same order.
    """
    if once is UNSET and (scheduler := _tasks.scheduler()):
        raise make(
            "usage",
            f"{operation} needs once= in a {scheduler} task, because {scheduler} runs a task again "
            "if its worker dies, and the call would then count twice: pass once=key with a key "
            "that identifies the call, or once=False if that does not matter",
        )
    return is_key(once)


def note_write(owner: Owner, once: Any) -> None:
    """Call `_tasks.note_write` for a write with this argument `once`, or this key of a chunk."""
    may_repeat = once is not UNSET
    # For a chunk, the call that it belongs to has decided already.
    if is_key(once) and not isinstance(once, (ChunkKey, GroupKey)) and _tasks.is_rerun():
        # The key might have been forgotten since the first run, or be a different one each time.
        may_repeat = not pending(owner.handle, owner.layout, [once])
    _tasks.note_write(owner.name, may_repeat=may_repeat)


def resolve(
    handle: _core.Cluster, layout: _core.Layout, once: Any, check_values: bool
) -> tuple[_core.Keys, _core.Key]:
    """Return the tables in which a key belongs, and the native key."""
    keys = keys_of(handle, layout)
    if not check_values:
        keys = keys.ignoring_values()
    if isinstance(once, GroupKey):
        return keys.in_round(once.round), _core.Key(once.as_tuple())
    if not isinstance(once, ChunkKey):
        return keys, _core.Key(once)
    table = handle.find_at(once.table_address)
    if table is None or table.generation != once.table_generation:
        raise make(
            "usage",
            "the add_at call that this chunk belongs to has ended, or its process has lost its "
            "session: pass once=key to make such a call resumable",
        )
    return keys.private(table), _core.Key.of_slot(once.chunk)


@contextmanager
def naming(once: Any) -> Iterator[None]:
    """Tell the user which key was reused. The native client only knows its hash."""
    try:
        yield
    except KeyReusedError as error:
        error.add_note(f"the key is {once!r}")
        raise


@contextmanager
def chunk_keys(
    array: Storage, once: Any, chunking: tuple[Any, ...], count: int
) -> Iterator[ChunkKeys]:
    """Yield a picklable key for each of the `count` chunks of a parallel addition.

    If `once` is a key, it is bound to `chunking`, and finishes with the `with` block. Otherwise the
    keys are in a private table, which we free afterwards, so that a late rerun can't add again.
    """
    handle = array.handle
    keys = keys_of(handle, array.layout)
    if is_key(once):
        try:
            group = keys.begin_group(_core.Key(once), _describe(chunking))
        except KeyReusedError as error:
            error.add_note(f"the key is {once!r}; to resume its call, pass the same chunks as then")
            raise
        chunks = ChunkKeys([GroupKey(group.round, once, chunk) for chunk in range(count)])
        if not group.is_new:
            flags = keys.pending([key.as_tuple() for key in chunks.keys])
            chunks.finished = [chunk for chunk, is_pending in enumerate(flags) if not is_pending]
        try:
            yield chunks
        except KeyReusedError as error:
            raise _reused_chunk(once, group.was_finished, chunks.has_begun) from error
        group.finish()
        return
    table = keys.create_private(count)
    try:
        yield ChunkKeys([ChunkKey(table.addr, table.generation, chunk) for chunk in range(count)])
    except BaseException as error:
        error.add_note("without a key in once=, repeating the call adds its finished chunks again")
        raise
    finally:
        # If this fails, the table is freed with our session.
        with suppress(Error):
            handle.free(table.addr, table.generation)


def _describe(chunking: tuple[Any, ...]) -> bytes:
    """Encode the chunk lengths of each axis. This is stored: see docs/internals/arrays.md."""
    axes = [[None if math.isnan(length) else int(length) for length in axis] for axis in chunking]
    return json.dumps(axes, separators=(",", ":")).encode()


def _reused_chunk(once: Any, was_finished: bool, has_begun: bool) -> KeyReusedError:
    """Build the error for a chunk that differs from the same chunk of an earlier attempt."""
    effect = "so nothing was changed"
    remedy = "give each call its own key"
    if has_begun:
        effect = "and the array might now contain chunks of both calls"
        remedy = "forget the array's keys and reset it"
    error = KeyReusedError(
        f"the key {once!r} belongs to an earlier, {'finished' if was_finished else 'unfinished'} "
        f"call with another index or other values, {effect}: if this is a rerun of that call with "
        f"the same index, pass check_values=False, and otherwise {remedy}"
    )
    error.kind = "key_reused"
    error.outcome = "unknown" if has_begun else "fail"
    error.is_complete = was_finished
    return error
