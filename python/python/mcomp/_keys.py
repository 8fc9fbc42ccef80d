"""Python's side of idempotency keys. The protocol is in client/src/array/keys.rs."""

from __future__ import annotations

import enum
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from mcomp import _core, _tasks
from mcomp._errors import Error, KeyReusedError, RerunWarning, make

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

_CHUNK_TAG = b"\0mcomp.chunk"

_has_warned = False


class ChunkKey(NamedTuple):
    """The key of one chunk of a parallel addition, in the private table of its caller."""

    table_address: int
    table_generation: int
    chunk: int


class GroupKey(NamedTuple):
    """The key of one chunk of a parallel addition that has the key `once`."""

    round: int
    """Dask doesn't stop running tasks when a call fails. This makes `forget` stop them."""

    once: Any
    chunk: int


def keys_of(handle: _core.Cluster, layout: _core.Layout) -> _core.Keys:
    """Return the keys of the array with this handle and layout."""
    if not isinstance(handle, _core.Cluster):
        raise make("usage", "an array in a snapshot has no usable keys: restore it first")
    keys = _keys.get(handle)
    if keys is None:
        keys = _keys.setdefault(handle, layout.keys(handle))
    return keys


def is_key(once: Any) -> bool:
    """Return whether the argument `once` is meant as a key."""
    return once is not UNSET and once is not False


def check_key(once: Any, operation: str) -> bool:
    """Like `is_key`, but warns if `once` is missing inside a task."""
    if once is UNSET and not _has_warned:
        _warn_in_task(operation)
    return is_key(once)


def resolve(handle: _core.Cluster, layout: _core.Layout, once: Any) -> tuple[_core.Keys, _core.Key]:
    """Return the tables in which a key belongs, and the native key."""
    keys = keys_of(handle, layout)
    if isinstance(once, GroupKey):
        # The tag keeps these keys apart from the user's own, such as ``(path, step)``.
        return keys.in_round(once.round), _core.Key((_CHUNK_TAG, once.once, once.chunk))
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
) -> Iterator[list[Any]]:
    """Yield a picklable key for each of the `count` chunks of a parallel addition.

    If `once` is a key, it is bound to `chunking`, and finishes with the `with` block. Otherwise the
    keys are in a private table, which we free afterwards, so that a late rerun can't add again.
    """
    handle = array.handle
    keys = keys_of(handle, array.layout)
    if is_key(once):
        try:
            group = keys.begin_group(_core.Key(once), repr((chunking, count)).encode())
        except KeyReusedError as error:
            error.add_note(f"the key is {once!r}; to resume its call, pass the same chunks as then")
            raise
        try:
            yield [GroupKey(group.round, once, chunk) for chunk in range(count)]
        except KeyReusedError as error:
            raise _reused_chunk(once, group.was_finished) from error
        group.finish()
        return
    table = keys.create_private(count)
    try:
        yield [ChunkKey(table.addr, table.generation, chunk) for chunk in range(count)]
    finally:
        # If this fails, the table is freed with our session.
        with suppress(Error):
            handle.free(table.addr, table.generation)


def _reused_chunk(once: Any, was_finished: bool) -> KeyReusedError:
    """Build the error for a chunk that differs from the same chunk of an earlier attempt."""
    if was_finished:
        effect = "finished call with another index or other values, so nothing was changed:"
    else:
        effect = (
            "unfinished call with another index or other values, and the array might now contain "
            "chunks of both calls: reset it, forget its keys, and"
        )
    error = KeyReusedError(
        f"the key {once!r} belongs to an earlier, {effect} make the computation deterministic"
    )
    error.kind = "key_reused"
    error.outcome = "fail" if was_finished else "unknown"
    error.is_complete = was_finished
    return error


def _warn_in_task(operation: str) -> None:
    global _has_warned
    scheduler = _tasks.scheduler()
    if scheduler is None:
        return
    _has_warned = True
    message = (
        f"{operation} was called in a {scheduler} task without once=. {scheduler} runs a task "
        "again if its worker dies, and the call then counts twice: pass once=key with a key that "
        "identifies the task, or once=False if that does not matter"
    )
    _tasks.warn(RerunWarning(message))
