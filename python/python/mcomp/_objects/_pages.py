"""Copy-on-write file mappings that do not keep a file descriptor open.

Python's `mmap` module holds a descriptor for each mapping. That doesn't suit us, because a program
can have thousands of objects loaded, and a process that daemonizes closes all its descriptors.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os

_MAP_NORESERVE = 0x4000
_MAP_FAILED = ctypes.c_void_p(-1).value

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.argtypes = (
    ctypes.c_void_p,
    ctypes.c_size_t,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_long,
)
_libc.mmap.restype = ctypes.c_void_p
_libc.munmap.argtypes = ctypes.c_void_p, ctypes.c_size_t


class _Pages:
    """Unmaps its pages when it is destroyed.

    We use `__del__` because, unlike `weakref.finalize`, it still works during exit handlers.
    """

    def __init__(self, address: int, size: int) -> None:
        self._unmap = functools.partial(_libc.munmap, address, size)

    def __del__(self) -> None:
        self._unmap()


def map_privately(file: int, size: int) -> ctypes.Array[ctypes.c_char]:
    """Map a file's first `size` bytes copy-on-write, until the returned buffer is destroyed."""
    address = _libc.mmap(
        None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | _MAP_NORESERVE, file, 0
    )
    if address == _MAP_FAILED:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    memory = (ctypes.c_char * size).from_address(address)
    vars(memory)["pages"] = _Pages(address, size)
    return memory
