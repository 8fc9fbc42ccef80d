"""One copy of each object for all processes of a user on this machine, as a file in /dev/shm.

A file is named `mcomp.CLUSTER.copy-USER-GENERATION-DIGEST`. cli/src/commands/purge/copies.rs knows
that form too. All rules rest on flock(2), so a killed process leaves no lock:

- The *filler* locks `NAME-new` exclusively, writes it, and renames it. The others wait while that
  file changes.
- A user of the file has a shared lock, its *hold*.
- A file without a lock may be removed, under an exclusive lock. A removal harms no mapping.

A lock lasts as long as its open file is mapped. So a hold is a mapping of one page, and needs no
descriptor. The child of a fork inherits it, and the lock ends with the last of these processes. If
anything prevents a file, the copy is private.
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
"""Time without a change of a locked file, after which its process counts as stopped."""

_NEW = "-new"
_POLL = 0.002

_PART = 8 << 20
"""Bytes of one step of a filler."""

_holds: dict[object, tuple[int, object]] = {}
"""The inode and the hold for each mapping of this process."""

_exit_pid = 0
"""The last process that has asked multiprocessing to call `release`."""


class _UnusableError(OSError):
    """A file or its filler cannot be relied on."""


def memory_of(handle: _core.Cluster, allocation: _core.Allocation) -> memoryview:
    """All bytes of an immutable allocation. Stores to the result are private.

    Raises `NotFoundError` if the allocation ends before its copy is complete.
    """
    path = _path_of(handle.name, allocation)
    remove_unused(but=path)
    try:
        return _shared(path, handle, allocation)
    except Error:
        raise
    except OSError as error:
        text = (
            f"{allocation.name!r} was copied privately into this process, "
            f"because {FOLDER} cannot hold a shared copy: {error}"
        )
        warnings.warn(_core.printable(text), CopyWarning, stacklevel=4)
    return _private(handle, allocation)


def remove_unused(but: str | None = None) -> None:
    """Removes the files of this user that no process holds, of all clusters."""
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
    """Ends the holds of a process that exits. Its mappings stay valid."""
    _holds.clear()
    remove_unused()


def _path_of(cluster: str, allocation: _core.Allocation) -> str:
    """Two clusters may have the same name and generation. The label of each `put` is random, so the
    digest differs.
    """
    import hashlib

    digest = hashlib.sha256(repr((allocation.size, allocation.labels)).encode()).hexdigest()[:32]
    return f"{FOLDER}/mcomp.{cluster}.copy-{os.geteuid()}-{allocation.generation}-{digest}"


def _shared(path: str, handle: _core.Cluster, allocation: _core.Allocation) -> memoryview:
    """Maps the file, after this process or another one has filled it."""
    seen = None
    since = time.monotonic()
    while True:
        # The time comes before the attempt, because this process may be the slow one.
        waited = time.monotonic() - since
        memory = _map(path, allocation.size)
        if memory is not None:
            return memory
        with _opened(path + _NEW, os.O_RDWR | os.O_CREAT) as file:
            if _try_lock(file, fcntl.LOCK_EX) and _has_path(file, path + _NEW):
                # The lock of the filler protects the file until it has a hold.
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
    """Maps and holds a complete file. None if it is missing, or about to be removed."""
    from mcomp._objects._pages import map_privately

    with contextlib.suppress(FileNotFoundError), _opened(path) as locked:
        if not _try_lock(locked, fcntl.LOCK_SH):
            return None
        # The memory outlasts the hold at the exit, so it has an open file of its own.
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
    """A forked worker of multiprocessing skips the handlers of `atexit`."""
    global _exit_pid
    processes = sys.modules.get("multiprocessing.util")
    if processes is not None and _exit_pid != os.getpid():
        _exit_pid = os.getpid()
        processes.Finalize(None, release, exitpriority=0)


def _publish(file: int, path: str, handle: _core.Cluster, allocation: _core.Allocation) -> None:
    """Fills the locked new file, and gives it the name `path`, unless another filler was faster."""
    try:
        if os.path.lexists(path):
            return
        _fill(file, handle, allocation)
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        if not _has_path(file, path + _NEW):
            raise _UnusableError(f"{path + _NEW} was removed while it was being written")
        os.rename(path + _NEW, path)
    finally:
        if _has_path(file, path + _NEW):
            os.unlink(path + _NEW)


def _fill(file: int, handle: _core.Cluster, allocation: _core.Allocation) -> None:
    """Writes each part while the next one arrives. Unlike a store to a mapping, a write reports a
    full folder.
    """
    from mcomp._objects._overlap import Overlap

    # A killed filler may have left bytes.
    os.ftruncate(file, 0)
    folder = os.fstatvfs(file)
    free = folder.f_bavail * folder.f_frsize
    size = allocation.size
    # A folder without a limit has no blocks.
    if folder.f_blocks > 0 and free < size:
        raise _UnusableError(
            f"it needs {_display.size(size)}, but only {_display.size(free)} are free"
        )
    parts = [_anonymous(min(size, _PART)) for _ in range(2)]
    with _display.progress(allocation.name or "", size) as advance, Overlap() as writer:
        for offset in range(0, size, _PART):
            part = parts[offset // _PART % 2][: size - offset]
            handle.read_into(offset, part)
            writer.wait()
            # After Ctrl-C a write may outlast this call, so it has a descriptor of its own.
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


def _private(handle: _core.Cluster, allocation: _core.Allocation) -> memoryview:
    memory = _anonymous(allocation.size)
    _display.transfer(handle.read_into, 0, memory, allocation.name or "")
    return memory


def _anonymous(size: int) -> memoryview:
    """Private memory that begins at a page."""
    import mmap

    return memoryview(mmap.mmap(-1, size, mmap.MAP_PRIVATE))


def _remove_if_unused(path: str) -> None:
    with contextlib.suppress(OSError), _opened(path) as file, _unlocking(file):
        if _try_lock(file, fcntl.LOCK_EX) and _has_path(file, path):
            os.unlink(path)


@contextlib.contextmanager
def _opened(path: str, flags: int = os.O_RDONLY) -> Iterator[int]:
    """A file that only this user can have written. Any user can put a file, a link or a pipe under
    its name.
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
    """Ends a lock after the block. Closing is too little, because another thread may have forked
    meanwhile.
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
    try:
        return os.path.samestat(os.fstat(file), os.lstat(path))
    except FileNotFoundError:
        return False
