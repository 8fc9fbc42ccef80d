"""Open files of `mcomp.fsspec`.

A `Reader` keeps the version that it has opened. A `Writer` collects its bytes in this process, and stores them when it is
closed. An exception that leaves a `with` block closes it without a change of the file.
"""

from __future__ import annotations

import inspect
import io
import opcode
import traceback
from typing import Any

from fsspec.caching import BaseCache, MMapCache, ReadAheadCache
from fsspec.spec import AbstractBufferedFile

from mcomp import _values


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

    def __init__(self, fs: Any, path: str, mode: str, **options: Any) -> None:
        self._failing_at_open = _failing_blocks()
        self._is_pending = True
        super().__init__(fs, path, mode, **options)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self.discard()
        self.close()

    def close(self) -> None:
        """Stores the bytes, unless an exception is leaving a `with` block."""
        # Text files, compressors and `fsspec.open` call only `close` at the end of their block, also after an exception.
        if not self.closed and _failing_blocks() > self._failing_at_open:
            self.discard()
        super().close()

    def _upload_chunk(self, final: bool = False) -> bool:
        if final and self.autocommit:
            self.commit()
        # The bytes stay in the buffer.
        return False

    def commit(self) -> None:
        """Stores the bytes, at most once."""
        if not self._is_pending:
            return
        core, data = self.fs._core, self.buffer.getvalue()
        self.discard()
        if self.mode == "ab":
            _values.append(core, self.path, data)
        else:
            _values.store(core, self.path, data, len(data), (), self.mode == "wb")

    def discard(self) -> None:
        """Forgets the bytes, and rejects further ones."""
        self._is_pending, self.forced = False, True
        self.buffer = io.BytesIO()


class CompressedWriter(io.BufferedIOBase):
    """A compressor that closes its file. Otherwise the garbage collector would do that, and would hide the errors."""

    def __init__(self, file: Writer, compressor: Any) -> None:
        self._file, self._compressor = file, compressor

    def writable(self) -> bool:
        """Always true."""
        return True

    def write(self, data: Any) -> int:
        """Compresses bytes, and returns their number."""
        self._compressor.write(data)
        return memoryview(data).nbytes

    def tell(self) -> int:
        """Number of bytes that were compressed."""
        return self._compressor.tell()

    def close(self) -> None:
        """Ends the compressed stream, and closes the file."""
        if not self.closed:
            super().close()
            with self._file:
                self._compressor.close()


def _failing_blocks() -> int:
    """Number of `with` blocks of this thread that are calling `__exit__` with an exception.

    `sys.exception()` cannot tell, because it is also set in an `except` clause that completes a file.
    """
    frames = traceback.walk_stack(inspect.currentframe())
    return sum(frame.f_code.co_code[frame.f_lasti] == opcode.opmap["WITH_EXCEPT_START"] for frame, _ in frames)
