"""Storing and loading named byte strings, the layer below arrays, objects and the zarr store.

We write new contents to an unnamed allocation, and then give it the name in one atomic step. Each
allocation is therefore one `Version` of the name's value, and a handle either reads that version or
raises.

A writer might replace a value faster than a reader can fetch it. So a reader that has lost one race
takes a *soft reference* to the next version, which keeps that version readable after it has been
replaced. The cluster revokes the reference if a writer needs the memory.
"""

from __future__ import annotations

import contextlib
import os
import queue
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, TypeVar

from mcomp import _core, _display, _mapping_registry, _tasks
from mcomp._client import reports_change
from mcomp._errors import Error, ExistsError, LockLostError, NotFoundError, TimedOutError, make
from mcomp._libraries import dask_internals
from mcomp._places import handle_of, poll

_T = TypeVar("_T")

_EMPTY = ("length", "0")
"""The label that marks an empty value, because an allocation always has at least one byte."""

ARRAY = "array"
"""The key of the label that describes an array's dtype and shape."""

SPLIT = ("split", "all")
"""The label that records ``split=True``, so that a resume on more servers spreads the array."""

OBJECT = "object"
"""The key of the label that marks an encoded Python object. Its value is random for each `put`."""

DATASET = "dataset"
"""The key of the label that marks a dataset of `mcomp.xarray`. Its value is a random ID."""

VARIABLE = "variable"
"""The key of the label that marks an array as a dataset's variable. Its value is ``ID/KEY``."""

RAGGED = ("table", "ragged")
"""The label of the empty value that stands for a table of `mcomp.ragged`."""

ROWS = "rows"
"""The key of the label on all arrays of a table. Its value is ``KIND/ID``, with the table's ID."""

FIELD = "field"
"""The key of the label that marks the arrays of a table's field. Its value is ``INDEX/FIELD``."""

CACHE = "cache"
"""The key of the label that marks the index of a `mcomp.cache`. Its value is a random ID."""

PIECE = "piece"
"""The key of the label on a cache's pieces. Its value is the generation of the cache's index."""

IMMUTABLE = ("access", "immutable")
"""The label that makes the Rust client refuse writes. Objects carry it."""

EPHEMERAL = ("lifetime", "session")
"""The label that makes the cluster free an allocation when its creator's session ends."""

_STAGED = 4 << 20
"""We join buffers smaller than this before writing, since a copy is cheaper than a round trip."""

_RETAINED_ATTEMPTS = 3
"""How many soft references a reader takes if they keep expiring or being revoked."""

WHOLE = slice(None)


class Version:
    """The allocation that a name referred to at the time of one lookup."""

    def __init__(
        self,
        allocation: _core.Allocation,
        handle: _core.Cluster,
        reference: _core.SoftReference | None = None,
    ) -> None:
        self.allocation = allocation
        self.handle = handle
        # We never use the reference, but the handle only works for as long as it is alive.
        self._reference = reference

    def read(self, part: slice) -> bytes:
        """Read a slice of the bytes. Raises `NotFoundError` if this version is gone."""
        start, end, _ = part.indices(size_of(self.allocation))
        try:
            return self.handle.read(start, max(end - start, 0))
        except NotFoundError as error:
            text = (
                f"{self.allocation.name!r} was replaced or removed while it was being read: "
                "read it again from the start"
            )
            raise make("not_found", text) from error

    def release_after(self, seconds: float) -> None:
        """Drop the soft reference, if there is one, unless this object is gone by then."""
        if self._reference is None:
            return
        gone: queue.SimpleQueue[object] = queue.SimpleQueue()
        weak_self = weakref.ref(self, gone.put)

        def release() -> None:
            with contextlib.suppress(queue.Empty):
                gone.get(timeout=seconds)
            if version := weak_self():
                version._reference = None

        threading.Thread(target=release, name="mcomp-release", daemon=True).start()


def check_name(name: object) -> None:
    """Raise a clear error if the caller omitted the name, which would shift the other arguments."""
    if not isinstance(name, str):
        raise TypeError(
            f"the first argument has type {type(name).__name__}: pass the name first, as a str"
        )


def size_of(allocation: _core.Allocation) -> int:
    """Return the length of a value in bytes, which unlike its allocation's size can be zero."""
    return 0 if _EMPTY in allocation.labels else allocation.size


def check_not_dataset(allocation: _core.Allocation) -> None:
    """Raise if the allocation stands for several arrays, and so has no value of its own."""
    if DATASET in dict(allocation.labels):
        raise make("usage", f"{allocation.name!r} is a dataset: open it with mcomp.xarray.attach()")
    if RAGGED in allocation.labels:
        text = f"{allocation.name!r} is a ragged table: open it with mcomp.ragged.attach()"
        raise make("usage", text)
    if CACHE in dict(allocation.labels):
        text = f"{allocation.name!r} is a cache: open it with mcomp.cache.CachedDataset()"
        raise make("usage", text)


def prefix_of_pieces(name: str, cache_id: str) -> str:
    """Return how the names begin under which a cache keeps the bytes of its samples."""
    return f"{name}/{cache_id}/"


def free_dead_pieces(core: _core.Cluster, name: str) -> bool:
    """Free the pieces of all removed caches with this name, and return whether there were any."""
    pieces = []
    for allocation in core.with_prefix(f"{name}/"):
        if PIECE in dict(allocation.labels) and (allocation.name or "").rsplit("/", 2)[0] == name:
            pieces.append(allocation)
    # A piece is created after its index, so this second lookup can't miss a successor's index.
    successor = core.find(name) if pieces else None
    if successor is not None and (cache_id := dict(successor.labels).get(CACHE)):
        prefix = prefix_of_pieces(name, cache_id)
        pieces = [each for each in pieces if not (each.name or "").startswith(prefix)]
    free_all(core, pieces)
    return bool(pieces)


def is_ragged_array(name: str, allocation: _core.Allocation) -> bool:
    """Return whether an allocation belongs to some version of the ragged table with this name."""
    labels = dict(allocation.labels)
    if ROWS not in labels:
        return False
    _, _, field = labels.get(FIELD, "").partition("/")
    if field and allocation.name == f"{name}/{field}":
        return True
    prefix = f"{name}/{field}" if field else name
    return allocation.name in (f"{prefix}/offsets", f"{prefix}/values")


def free_all(core: _core.Cluster, allocations: Iterable[_core.Allocation]) -> None:
    """Free those of these allocations that still exist, but no later ones with their names."""
    for allocation in allocations:
        # If the allocation is gone and its address has been reused, the error is `LockLostError`.
        with contextlib.suppress(NotFoundError, LockLostError):
            core.free(allocation.addr, allocation.generation)


def read_version(
    core: _core.Cluster,
    name: str,
    read: Callable[[Version], _T],
    wait: float = 0,
    is_contended: bool = False,
) -> tuple[Version, _T] | None:
    """Call `read` with a version of a value, and again with a retained one if that is replaced.

    Returns None if the name does not exist after `wait` seconds. With `is_contended`, we retain the
    version right away.
    """
    deadline = time.monotonic() + wait
    if not is_contended:
        allocation = poll(core.find, name, wait)
        if allocation is None:
            return None
        with contextlib.suppress(NotFoundError):
            version = Version(allocation, handle_of(core, allocation))
            return version, read(version)

    def retain(name: str) -> _core.SoftReference | None:
        # Unlike `find`, `retain_softly` writes to the Raft log even if the name is missing.
        return None if core.find(name) is None else core.retain_softly(name)

    for _ in range(_RETAINED_ATTEMPTS):
        reference = poll(retain, name, deadline - time.monotonic())
        if reference is None:
            return None
        with contextlib.suppress(NotFoundError):
            version = Version(reference.allocation, reference.open(), reference)
            return version, read(version)
        if reference.has_expired():
            error = make(
                "timeout",
                f"{name!r} was replaced while this process was stopped or disconnected: "
                "read it again",
            )
        else:
            error = make(
                "full",
                f"{name!r} was replaced or resized while it was being read, and the cluster has no "
                f"room to keep the old version of {_display.size(reference.allocation.size)}",
            )
    raise error


def load(
    core: _core.Cluster, name: str, parts: Sequence[slice] = (WHOLE,), is_contended: bool = False
) -> tuple[Version, list[bytes]] | None:
    """Read several slices from a single version of a value. See `read_version`."""

    def read(version: Version) -> list[bytes]:
        return [version.read(part) for part in parts]

    return read_version(core, name, read, is_contended=is_contended)


class Drafts:
    """Unnamed allocations that we fill, and then publish under their names in one atomic step.

    Use this as a context manager, which frees the drafts unless they have been published. They are
    ephemeral, so they are also freed if this process dies.
    """

    def __init__(self, core: _core.Cluster, replace: bool) -> None:
        self.core = core
        self._replace = replace
        # A task that only fills a cache can safely run again, so Dask needn't know of that.
        self.is_task_write = True
        # This unique label lets us discard a draft even if `allocate` raised without returning it.
        self._label = "draft", os.urandom(16).hex()
        self._publications: list[tuple[_core.Allocation, str, list[tuple[str, str]]]] = []
        self._needs_discard = False
        self._lock: _core.Lock | None = None
        self._session: int | None = None

    def __enter__(self) -> Drafts:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            if self._needs_discard:
                self.core.discard(self._label)
        finally:
            # Unlock last, because the next creator might need the memory of our drafts.
            if self._lock is not None:
                self._lock.discard()

    def take_turn(self, name: str, size: int | None = None) -> None:
        """Wait for other creators of `name`, and make later ones wait until the block exits.

        A small `size` skips this. We take at most one lock, so creators can't deadlock.
        """
        if self._replace or self._lock is not None:
            return
        may_wait = not dask_internals.occupies_worker_thread()
        while True:
            try:
                self._lock = self.core.lock_creation(name, size, may_wait)
                return
            except TimedOutError as error:
                if error.kind != "locked":
                    raise
            # The creator that we wait for might be computing a Dask array, and need our thread. We
            # unlock before we rejoin the pool, because that waits for some other task to end.
            distributed = sys.modules["distributed"]
            distributed.secede()
            try:
                lock = self.core.lock_creation(name, size, True)
                if lock is not None:
                    lock.discard()
            finally:
                distributed.rejoin()

    def add(
        self,
        name: str,
        size: int,
        labels: Sequence[tuple[str, str]] = (),
        parts: Sequence[tuple[int, int]] = (),
        flexible: bool = True,
    ) -> _core.Allocation:
        """Allocate `size` zero bytes, which `publish` will give this name and these labels.

        `parts` lists the server and size of each part of the allocation. If `parts` is empty, the
        cluster chooses. With `flexible`, it uses any other free memory if that placement has no
        room.
        """
        self.take_turn(name, size)
        if not self._replace and self.core.find(name) is not None:
            raise make(
                "exists",
                f"{name!r} already exists: attach() to it, remove() it, or pass replace=True to "
                "start afresh or exist_ok=True to keep it",
            )
        if size == 0:
            labels = (*labels, _EMPTY)
        # The draft already carries its labels, so that it can be used as an array, and so that the
        # cluster rejects oversized labels before we copy any data.
        draft_labels = [self._label]
        draft_labels += [label for label in labels if label not in (IMMUTABLE, EPHEMERAL)]
        self._needs_discard = True
        draft = self.core.allocate(max(size, 1), None, draft_labels, True, parts, flexible)
        if not self._publications:
            self._session = self.core.session_id()
        self._publications.append((draft, name, list(labels)))
        return draft

    def have_expired(self) -> bool:
        """Return whether the drafts were freed with their session. Ask after the `with` block."""
        if not self._publications:
            return False
        return self._session is None or self._session != self.core.session_id()

    @reports_change
    def publish(self) -> _core.Allocation:
        """Give the only draft its name, and return the published allocation."""
        [publication] = self._publications
        self._before_publishing()
        allocation = self.core.publish(*publication, self._replace)
        self._needs_discard = False
        return allocation

    def check_size(self) -> None:
        """Raise if the drafts have too many names and labels for `publish_all`."""
        self.core.check_publications(self._publications, self._replace)

    @reports_change
    def publish_all(self) -> None:
        """Give all drafts their names."""
        self._before_publishing()
        self.core.publish_all(self._publications, self._replace)
        self._needs_discard = False

    def _before_publishing(self) -> None:
        _, name, _ = self._publications[-1]
        if self.is_task_write:
            _tasks.note_write(name)
        if self._replace:
            # Lingering mappings would keep the memory of a replaced array in use.
            _mapping_registry.stop_lingering()


@reports_change
def create(
    core: _core.Cluster,
    name: str,
    publish: Callable[[Drafts], _core.Allocation],
    replace: bool,
    exist_ok: bool,
) -> tuple[_core.Allocation, bool]:
    """Call `publish` to store a value as `name`. With `exist_ok`, prefer an existing value.

    Returns the allocation that has the name, and whether it is our draft.
    """
    if replace and exist_ok:
        raise make("usage", "replace and exist_ok contradict each other: pass only one of them")
    is_retry = False
    while True:
        if exist_ok and (existing := core.find(name)) is not None:
            return existing, False
        drafts = Drafts(core, replace)
        try:
            with drafts:
                if exist_ok:
                    drafts.take_turn(name)
                return publish(drafts), True
        except ExistsError:
            # The error might also come from the source that `publish` reads.
            if not exist_ok or (is_retry and core.find(name) is None):
                raise
        except Error as error:
            # If this process was stopped or cut off until its session expired, our drafts have been
            # freed, and another creator might have taken over.
            if is_retry or error.outcome != "fail" or not drafts.have_expired():
                raise
        is_retry = True


def mismatch(existing: _core.Allocation, problem: str) -> Error:
    """Build the error for an existing value that `exist_ok` can't accept."""
    text = f"{existing.name!r} already exists, but {problem}: remove() it, or choose another name"
    return make("exists", text)


@contextlib.contextmanager
def filling(name: str) -> Iterator[None]:
    """Report a failed write to a draft as a failure to store `name`.

    Part of the data might have been written, but nobody can see an unpublished allocation. So the
    outcome is a definite failure, never "unknown".
    """
    try:
        yield
    except Error as error:
        kind = "unavailable" if error.kind == "unknown" else error.kind
        raise make(kind, f"{name!r} was not stored: {error}") from error


def store(
    core: _core.Cluster,
    name: str,
    data: Any,
    size: int,
    labels: tuple[tuple[str, str], ...] = (),
    replace: bool = False,
    parts: Sequence[tuple[int, int]] = (),
    flexible: bool = True,
) -> _core.Allocation:
    """Store `size` bytes under a name, so that other processes see all of them or none.

    `data` is a contiguous buffer, a list of buffers to concatenate, or None for zeros. See
    `Drafts.add` for the placement.
    """
    with Drafts(core, replace) as drafts:
        draft = drafts.add(name, size, labels, parts, flexible)
        if data is not None and size > 0:
            write(core.open(draft), data, name)
        return drafts.publish()


def write(handle: _core.Cluster, data: Any, name: str) -> None:
    """Fill a draft with a contiguous buffer, or with a list of buffers."""
    pieces = data if isinstance(data, list) else [memoryview(data).cast("B")]
    with filling(name), _display.progress(name, sum(map(len, pieces))) as advance:
        offset = 0
        for part in parts_of(pieces):
            handle.write(offset, part)
            offset += len(part)
            advance(len(part))


def parts_of(pieces: Sequence[bytes | memoryview]) -> Iterator[bytes | memoryview]:
    """Regroup pieces into one buffer per write, joining small pieces and splitting huge ones."""
    small: list[bytes | memoryview] = []
    size = 0
    for piece in pieces:
        is_direct = len(piece) >= _STAGED or len(pieces) == 1
        if small and (is_direct or size >= _STAGED):
            yield b"".join(small)
            small = []
            size = 0
        if is_direct:
            for at in range(0, len(piece), _display.PART):
                yield piece[at : at + _display.PART]
        else:
            small.append(piece)
            size += len(piece)
    if small:
        yield b"".join(small)


def is_instance(value: Any, package: str, name: str) -> bool:
    """Check `isinstance` without importing the package. If it isn't loaded, it has no instances."""
    return isinstance(value, getattr(sys.modules.get(package), name, ()))
