"""A cache in /dev/shm that lets all of a user's processes share one copy of each object.

Each copy is a file named `mcomp.CLUSTER.copy-USER-GENERATION-DIGEST`, a pattern that
crates/shm/src/file/object_copies.rs also relies on. Processes coordinate only through flock(2), so
a killed process never leaves a lock behind:

- One process, the *filler*, locks `NAME-new` exclusively, downloads the object into it, and renames
  it to `NAME`. Other processes wait for as long as that file keeps changing.
- Every process that uses the copy keeps a shared lock on it, which we call a *hold*.
- Anyone who can lock a file exclusively may delete it. Existing mappings survive the deletion.

A lock lasts as long as its open file description, which a mapping keeps alive. So we implement a
hold as a one-page mapping, and need no file descriptor for it. Forked children inherit the hold,
and the lock is released when the last of these processes drops it.

If we cannot use a shared file for any reason, we fall back to a private copy.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import sys
import time
import warnings
import weakref
from collections.abc import Iterator

from mcomp import _core, _display
from mcomp._errors import CopyWarning, Error

FOLDER = "/dev/shm"

STALL_SECONDS = 5.0
"""If a download makes no progress for this long, we assume that its process has been stopped."""

USE_ARRAYS = "put() the value's large parts as arrays, which can be read in slices"
"""What to do if there is no memory for the copy of an object."""

_NEW = "-new"
_POLL = 0.002
_RESERVE_MAX = 16 << 20

_PART = 8 << 20
"""The number of bytes that we download in one step."""

_holds: dict[object, tuple[int, object]] = {}
"""For each copy that this process has mapped, its inode and our hold on it, under a unique key.

A hold is a one-page mapping that keeps our shared flock alive, so that nobody deletes the file.
"""

_exit_pid = 0
"""The PID that last registered `release` with multiprocessing. A forked child must do so again."""


class _UnusableError(OSError):
    """We cannot use the shared file, or its download has stalled, so we need a private copy."""


def memory_of(handle: _core.Cluster, allocation: _core.Allocation) -> memoryview:
    """Return the bytes of an immutable allocation. Stores to the result stay in this process.

    Raises `NotFoundError` if the allocation is freed before the copy is complete.
    """
    path = _path_of(handle.name, allocation)
    remove_unused(but=path)
    try:
        return _shared(path, handle, allocation)
    # Some cluster errors are also OSErrors, but a private copy would not help with those.
    except Error:
        raise
    except OSError as error:
        _core.check_copy(allocation.size, USE_ARRAYS)
        text = (
            f"{allocation.name!r} was copied privately into this process, "
            f"because {FOLDER} cannot hold a shared copy: {error}"
        )
        warnings.warn(_core.printable(text), CopyWarning, stacklevel=6)
    memory = _anonymous(allocation.size)
    _display.transfer(handle.read_into, 0, memory, allocation.name or "")
    return memory


def remove_unused(but: str | None = None) -> None:
    """Delete this user's cached copies that no process is using, except the one at path `but`."""
    held = {inode for inode, _ in _holds.copy().values()}
    infix = f"copy-{os.geteuid()}-"
    with contextlib.suppress(OSError), os.scandir(FOLDER) as entries:
        for entry in entries:
            is_copy = entry.name.startswith("mcomp.") and entry.name.rpartition(".")[2].startswith(
                infix
            )
            if is_copy and entry.inode() not in held and entry.path.removesuffix(_NEW) != but:
                _remove_if_unused(entry.path)


def release() -> None:
    """Unlock this process's cached copies at exit, and delete those that nobody else is using.

    Existing mappings of the copies stay valid.
    """
    _holds.clear()
    remove_unused()


def _path_of(cluster: str, allocation: _core.Allocation) -> str:
    """Return the path of the file in /dev/shm that caches an allocation.

    The allocation's generation (its ID) is only unique within one cluster, and two clusters can
    have the same name. So we add a digest of the labels, which include a random value for each
    `put`.
    """
    import hashlib

    digest = hashlib.sha256(repr((allocation.size, allocation.labels)).encode()).hexdigest()[:32]
    return f"{FOLDER}/mcomp.{cluster}.copy-{os.geteuid()}-{allocation.generation}-{digest}"


def _shared(path: str, handle: _core.Cluster, allocation: _core.Allocation) -> memoryview:
    """Map the shared copy, after downloading it ourselves or waiting for another process to."""
    seen = None
    since = time.monotonic()
    while True:
        # Read the clock before the attempt, not after it. If this process was itself paused, it
        # then tries once more before concluding that the downloading process has stalled.
        waited = time.monotonic() - since
        memory = _map(path, allocation.size)
        if memory is not None:
            return memory
        with _opened(path + _NEW, os.O_RDWR | os.O_CREAT) as file:
            if _try_lock(file, fcntl.LOCK_EX) and _has_path(file, path + _NEW):
                # Keep this descriptor's lock until `_map` has acquired its own, so that nobody
                # deletes the file in between.
                with _unlocking(file):
                    _publish(file, path, handle, allocation)
                    memory = _map(path, allocation.size)
                    if memory is not None:
                        return memory
            status = os.fstat(file)
        if status.st_size > 0 and (status.st_ino, status.st_mtime_ns) != seen:
            seen = (status.st_ino, status.st_mtime_ns)
            since = time.monotonic()
        elif waited > STALL_SECONDS:
            raise _UnusableError(f"the process that locked {path} appears to be stopped")
        time.sleep(_POLL + min(waited, STALL_SECONDS) / 16)


def _map(path: str, size: int) -> memoryview | None:
    """Map a complete copy, and take a shared lock that protects it from deletion.

    Returns None if the file is missing or about to be deleted.
    """
    from mcomp._objects._pages import map_privately

    with contextlib.suppress(FileNotFoundError), _opened(path) as locked:
        if not _try_lock(locked, fcntl.LOCK_SH):
            return None
        # At exit we release the lock while the data is still mapped. So we map the data through a
        # separate open file description, or that mapping would keep the lock alive.
        with _opened(path) as file:
            status = os.fstat(file)
            if not os.path.sameopenfile(file, locked):
                return None
            if status.st_size != size:
                raise _UnusableError(
                    f"{path} has {status.st_size} bytes instead of {size}: remove it"
                )
            memory = map_privately(file, size)
        key = object()
        finalizer = weakref.finalize(memory, _holds.pop, key, None)
        finalizer.atexit = False
        _holds[key] = (status.st_ino, map_privately(locked, 1))
        _release_at_the_end_of_a_worker()
        return memoryview(memory).cast("B")
    return None


def _release_at_the_end_of_a_worker() -> None:
    """Register `release` with multiprocessing, whose forked workers skip `atexit` handlers."""
    global _exit_pid
    if "multiprocessing.util" in sys.modules and _exit_pid != os.getpid():
        # Unlike `sys.modules`, an import waits for another thread that is still loading the module.
        from multiprocessing.util import Finalize

        _exit_pid = os.getpid()
        Finalize(None, release, exitpriority=0)


def _publish(file: int, path: str, handle: _core.Cluster, allocation: _core.Allocation) -> None:
    """Download into the locked `-new` file and rename it to `path`, unless `path` exists by now."""
    try:
        if os.path.lexists(path):
            return
        _fill(file, handle, allocation)
        # Downgrade our lock, so that readers can take their shared locks as soon as the file is
        # renamed.
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        if not _has_path(file, path + _NEW):
            raise _UnusableError(f"{path + _NEW} was removed while it was being written")
        os.rename(path + _NEW, path)
    finally:
        if _has_path(file, path + _NEW):
            os.unlink(path + _NEW)


def _fill(file: int, handle: _core.Cluster, allocation: _core.Allocation) -> None:
    """Download an allocation into `file`, writing each part while the next one arrives.

    We use write calls rather than a mapping, because a write reports a full file system as an
    error, where a store would raise SIGBUS.
    """
    from mcomp._objects._overlap import Overlap

    # Discard any partial download that a killed process left behind.
    os.ftruncate(file, 0)
    folder = os.fstatvfs(file)
    # Scratch clusters keep their metadata in /dev/shm, so we must not fill it up.
    reserve = min(folder.f_blocks * folder.f_frsize // 4, _RESERVE_MAX)
    free = max(folder.f_bavail * folder.f_frsize - reserve, 0)
    size = allocation.size
    # A tmpfs without a size limit reports zero blocks.
    if folder.f_blocks > 0 and free < size:
        raise _UnusableError(
            f"it needs {_display.size(size)}, but only {_display.size(free)} are available"
        )
    _core.check_copy(size, USE_ARRAYS)
    parts = [_anonymous(min(size, _PART)) for _ in range(2)]
    with _display.progress(allocation.name or "", size) as advance, Overlap() as writer:
        for offset in range(0, size, _PART):
            part = parts[offset // _PART % 2][: size - offset]
            handle.read_into(offset, part)
            writer.wait()
            # After Ctrl-C, a background write can still be running when our caller closes `file`.
            # So each write gets its own duplicate of the descriptor.
            if offset + _PART < size:
                writer.start(_write_and_close, os.dup(file), part, offset)
            else:
                _write_and_close(os.dup(file), part, offset)
            advance(len(part))


def _write_and_close(file: int, part: memoryview, offset: int) -> None:
    try:
        done = 0
        while done < len(part):
            done += os.pwrite(file, part[done:], offset + done)
    finally:
        os.close(file)


def _anonymous(size: int) -> memoryview:
    """Allocate private, page-aligned memory."""
    import mmap

    return memoryview(mmap.mmap(-1, size, mmap.MAP_PRIVATE))


def _remove_if_unused(path: str) -> None:
    with contextlib.suppress(OSError), _opened(path) as file, _unlocking(file):
        if _try_lock(file, fcntl.LOCK_EX) and _has_path(file, path):
            os.unlink(path)


@contextlib.contextmanager
def _opened(path: str, flags: int = os.O_RDONLY) -> Iterator[int]:
    """Open a file, and verify that only this user can have written to it.

    /dev/shm is world-writable, so another user could have put a file, link or FIFO at this path.
    """
    file = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
    try:
        status = os.fstat(file)
        is_private = status.st_uid == os.geteuid() and status.st_mode & 0o077 == 0
        if not (stat.S_ISREG(status.st_mode) and is_private and status.st_nlink <= 1):
            raise _UnusableError(f"{path} is not a private file of user {os.geteuid()}: remove it")
        yield file
    finally:
        os.close(file)


@contextlib.contextmanager
def _unlocking(file: int) -> Iterator[None]:
    """Unlock the file explicitly when the `with` block exits.

    Closing it would not be enough if another thread has forked meanwhile, because the child's
    descriptor would keep the lock alive.
    """
    try:
        yield
    finally:
        fcntl.flock(file, fcntl.LOCK_UN)


def _try_lock(file: int, kind: int) -> bool:
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _has_path(file: int, path: str) -> bool:
    """Return whether `path` still refers to this open file."""
    try:
        return os.path.samestat(os.fstat(file), os.lstat(path))
    except FileNotFoundError:
        return False
