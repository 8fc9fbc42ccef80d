"""Open files of `mcomp.fsspec`.

A `Reader` keeps the version that it has opened. A `Writer` collects its bytes in this process, and stores them when it is
closed. An exception that leaves its `with` block closes it without a change of the file. The wrappers of other packages
do not pass an exception on, so `_is_closed_by_failure` looks for it on the stack. A warning reports each such guess.
"""

from __future__ import annotations

import inspect
import io
import opcode
import os
import sys
import traceback
import warnings
from types import FrameType
from typing import Any

from fsspec.caching import BaseCache, MMapCache, ReadAheadCache
from fsspec.spec import AbstractBufferedFile

from mcomp import _values

_CLOSING_PACKAGES = {*sys.stdlib_module_names, "fsspec", "mcomp", "pandas", "pyarrow"}
"""Packages whose wrappers close a file at the end of a block, whether or not it is complete."""

_CLOSING_FUNCTIONS = {"close", "__exit__", "__aexit__", "__del__", "_exit_wrapper", "<lambda>", "<listcomp>"}
"""The functions of these packages between the end of a block and `Writer.close`."""


class Reader(AbstractBufferedFile):  # type: ignore[misc]
    """One version of a file. After a replacement or removal, bytes that are not cached raise `FileNotFoundError`."""

    cache: BaseCache

    def __init__(self, fs: Any, version: _values.Version, info: dict[str, Any], **options: Any) -> None:
        self._version, self.details = version, info
        # A pickle opens the file again with these options.
        super().__init__(fs, info["name"], **{**options, "size": info["size"], "version": info["version"]})

    def read(self, length: int | None = -1) -> bytes:
        """Returns up to `length` bytes; all further ones by default."""
        # This cache of `blockcache::` mixes the blocks of several versions, and returns zeros after a failed fetch.
        if isinstance(self.cache, MMapCache):
            self.cache = ReadAheadCache(self.blocksize, self._fetch_range, self.size)
        return super().read(length)

    def _fetch_range(self, start: int, end: int) -> bytes:
        return self._version.read(slice(start, end))


class Writer(AbstractBufferedFile):  # type: ignore[misc]
    """New contents of a file, or a new end. Other programs see them after `close`, or at the end of a transaction."""

    def __init__(
        self, fs: Any, path: str, mode: str, old_size: int, labels: tuple[tuple[str, str], ...] = (), **options: Any
    ) -> None:
        self._old_size, self._labels = old_size, labels
        self._pid = os.getpid()
        self._is_pending = self._is_complete = self._is_dropped = self._is_in_block = False
        self._handled_before_block: BaseException | None = None
        super().__init__(fs, path, mode, **options)
        self._is_pending = True

    def tell(self) -> int:
        """The position in the file. An append starts at the size that the file had at `open`."""
        return self._old_size + int(self.loc)

    def seekable(self) -> bool:
        """True for an append, although `seek` raises. Otherwise a text wrapper would write a second byte order mark."""
        return bool(self.mode == "ab")

    def __enter__(self) -> Writer:
        self._is_in_block, self._handled_before_block = True, sys.exception()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._is_in_block, self._handled_before_block = False, None
        self._leave(kind)
        super().close()
        self._complete()

    def _leave(self, kind: type[BaseException] | None) -> None:
        """Keeps the old file if an exception leaves the block. Two exceptions have no traceback that would show this."""
        if kind in (GeneratorExit, SystemExit):
            self._reject(f"{kind.__name__} has left its `with` block")
        elif kind is not None:
            self._abandon()

    def __del__(self) -> None:
        self._dealloc_warn(self)
        if self._is_in_block:
            self._reject("its `with` block has not ended")
        self.close()

    def _dealloc_warn(self, _source: object) -> None:
        """Announces a `close` by the garbage collector. The wrappers of the module `io` call this method too."""
        self._is_dropped = True
        if os.getpid() != self._pid:
            self._abandon()

    def close(self) -> None:
        """Stores the bytes. Inside the file's `with` block, a call that may be due to a failure leaves that to the block."""
        if self.closed:
            return
        super().close()
        if self._is_in_block:
            if not self._is_dropped and sys.exception() is self._handled_before_block:
                self._complete()
        elif _is_closed_by_failure():
            self._reject("it was closed as the effect of an exception")
        elif self._is_dropped:
            self._complete_dropped()
        else:
            self._complete()

    def _complete_dropped(self) -> None:
        """Stores the bytes as an object store does. A file without bytes is usually the rest of a failed `open`."""
        if self.loc == 0:
            self._reject("it was dropped without bytes and without close()")
        elif self._is_pending:
            try:
                self._complete()
            finally:
                _warn(f"{self.path!r} was dropped without close(), and may be incomplete: use a `with` block")

    def _complete(self) -> None:
        self._is_complete = True
        if self.autocommit:
            self.commit()

    def _upload_chunk(self, final: bool = False) -> bool:
        # The bytes stay in the buffer.
        return False

    def commit(self) -> None:
        """Stores the bytes, at most once. A file that is still open is stored at its `close`."""
        self.autocommit = True
        if not (self._is_pending and self._is_complete):
            return
        core, data = self.fs._core, self.buffer.getvalue()
        self.discard()
        if self.mode == "ab":
            _values.append(core, self.path, data)
        else:
            _values.store(core, self.path, data, len(data), self._labels, self.mode == "wb")

    def discard(self) -> None:
        """Forgets the bytes, and rejects further ones."""
        self._abandon()
        self.forced, self.buffer = True, io.BytesIO()

    def _abandon(self) -> None:
        """Keeps the old file. The wrappers can still write their last bytes."""
        self._is_pending = False

    def _reject(self, reason: str) -> None:
        if self._is_pending:
            self._abandon()
            _warn(f"{self.path!r} was not stored, because {reason}")


class _Wrapper(io.IOBase):
    """A layer above a `Writer`. Its `with` block is that of the writer."""

    _file: Writer

    def __enter__(self) -> Any:
        self._file.__enter__()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._file:
            self._file._leave(kind)
            self.close()


class TextWriter(_Wrapper, io.TextIOWrapper):
    """Text for `binary`, which is `file` or its compressor."""

    def __init__(self, file: Writer, binary: Any, **options: Any) -> None:
        self._file = file
        super().__init__(binary, **options)


class CompressedWriter(_Wrapper, io.BufferedIOBase):
    """A compressor that closes its file. Otherwise the garbage collector would do that, and would hide the errors."""

    def __init__(self, file: Writer, compressor: Any) -> None:
        self._file, self._compressor, self._size = file, compressor, 0

    def __del__(self) -> None:
        if not self.closed:
            self._dealloc_warn(self)
            self.close()

    def _dealloc_warn(self, source: object) -> None:
        self._file._dealloc_warn(source)

    def writable(self) -> bool:
        """Always true."""
        return True

    def write(self, data: Any) -> int:
        """Compresses bytes, and returns their number."""
        self._compressor.write(data)
        count = memoryview(data).nbytes
        self._size += count
        return count

    def tell(self) -> int:
        """Number of bytes that were compressed."""
        return self._size

    def close(self) -> None:
        """Ends the compressed stream, and closes the file."""
        if self.closed:
            return
        super().close()
        if self._file._is_dropped and self._size == 0:
            self._file._reject("it was dropped without bytes and without close()")
        try:
            self._compressor.close()
        except BaseException:
            self._file._abandon()
            raise
        finally:
            self._file.close()


def _is_closed_by_failure() -> bool:
    """Whether the `close` of the caller is the direct effect of an exception.

    A `close` in the program's own code never is, because an `except` clause or an `__exit__` may complete a file.
    """
    handled = sys.exc_info()[2]
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        code = frame.f_code
        if code.co_code[frame.f_lasti] == opcode.opmap["WITH_EXCEPT_START"]:
            return True
        if frame.f_globals.get("__name__", "").partition(".")[0] not in _CLOSING_PACKAGES:
            return False
        # pandas also closes files in `except` and `finally` clauses.
        if handled is not None and handled.tb_frame is frame:
            return True
        if code.co_name not in _CLOSING_FUNCTIONS:
            return False
        if code.co_name in ("__exit__", "__aexit__") and _has_exception(frame):
            return True
    return False


def _has_exception(frame: FrameType) -> bool:
    """Whether an argument of a call is an exception."""
    names, rest, _, values = inspect.getargvalues(frame)
    arguments = [*map(values.get, names), *values.get(rest or "", ())]
    return any(isinstance(argument, BaseException) for argument in arguments)


def _warn(text: str) -> None:
    # Python hides a `ResourceWarning` by default.
    warnings.warn(text, RuntimeWarning, stacklevel=1)
