"""Arrays that grow along axis 0, and the protocol for appending to them.

The allocation has room for `maxshape` from the start. After those rows comes one more block, whose
first 8 bytes hold the current length as a little-endian integer. Unlike a label, this word is
ordinary memory, so a snapshot captures it at the same instant as the rows.

An appender acquires a lock, reads the length, writes its rows beyond that length, and commits the
rows by increasing the length. Readers take no lock. They never look beyond the length, so they see
neither the rows of an append in progress nor the bytes that a failed append left behind.

An appender can be stopped at any point, lose the lock, and continue much later. All its requests
carry the lock's fencing token, but a server might not know yet that the lock has a new holder. The
guarantee is only that a block rejects the old token once a request with a newer token has reached
it. Two rules make that sufficient, whichever servers hold the rows and the length:

- We read the length by adding 0 to it. That request makes the length's block start rejecting
  older tokens. The previous lock holder has then either committed already, in which case we see
  its length, or can never commit.
- We write every row that we commit, even if it is all zeros. A late write by the previous holder
  then either comes first and is overwritten, or is rejected, or lands beyond the length.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import numpy as np

from mcomp import _core
from mcomp._array import _sources
from mcomp._array._view import BLOCK, View
from mcomp._client import acquire_lock
from mcomp._errors import Error, make

LENGTH_BYTES = 8


def check_shapes(shape: tuple[int, ...], maxshape: tuple[int, ...]) -> None:
    """Raise unless an array can grow from `shape` to `maxshape`."""
    if not shape or len(shape) != len(maxshape) or shape[1:] != maxshape[1:]:
        raise make(
            "usage",
            f"shape {shape} cannot grow to maxshape {maxshape}: "
            "use at least one dimension, and let the two differ only in the first",
        )
    if not 0 <= shape[0] <= maxshape[0]:
        raise make(
            "usage",
            f"shape {shape} does not fit in maxshape {maxshape}: "
            f"start with 0 to {maxshape[0]} rows",
        )


def length_offset(capacity: View) -> int:
    """Return the byte offset of the length. `capacity` is the view of all `maxshape` rows."""
    return -(-capacity.padded_bytes // BLOCK) * BLOCK


def with_length_block(
    capacity: View, parts: list[tuple[int, int]]
) -> tuple[int, list[tuple[int, int]]]:
    """Add the length block to the rows' `(server, size)` parts. Return total size and parts."""
    size = length_offset(capacity) + BLOCK
    if not parts:
        return size, parts
    *others, (last_server, _) = parts
    last_size = size - sum(part_size for _, part_size in others)
    return size, [*others, (last_server, last_size)]


def set_initial_length(handle: _core.Cluster, capacity: View, length: int) -> None:
    """Store the length of a new array, which no other process can see yet."""
    handle.write(length_offset(capacity), length.to_bytes(LENGTH_BYTES, "little"))


def read_length(handle: _core.Cluster, capacity: View, name: str) -> int:
    """Return the number of committed rows."""
    word = bytearray(LENGTH_BYTES)
    handle.read_into(length_offset(capacity), word)
    return _checked(int.from_bytes(word, "little"), capacity, name)


def count_rows(rows: Any, capacity: View, name: str) -> int:
    """Return how many rows an argument of `Array.append` contains."""
    if _sources.is_source(rows):
        shape = _sources.source_of(rows).shape
    elif hasattr(rows, "shape"):
        shape = tuple(rows.shape)
    else:
        # NumPy needs the dtype to tell the fields of a record from an axis.
        shape = np.asarray(rows, capacity.dtype).shape
    row_shape = capacity.shape[1:]
    if shape == row_shape:
        return 1
    if shape and shape[1:] == row_shape:
        return shape[0]
    raise make(
        "usage",
        f"cannot append a value of shape {shape} to {name!r}: "
        f"pass one row of shape {row_shape}, or several along a new first axis",
    )


@contextmanager
def new_rows(
    handle: _core.Cluster,
    generation: int,
    capacity: View,
    name: str,
    new_length: Callable[[int], int],
) -> Iterator[tuple[_core.Cluster, slice]]:
    """Reserve rows at the end of an array, and commit them when the `with` block finishes.

    `new_length` computes the desired length from the current one. We yield a handle that carries
    the fencing token, and the positions of the rows. The `with` block must write all of the rows
    through that handle.
    """
    offset = length_offset(capacity)
    with ExitStack() as cleanup:
        try:
            # Unlike the array's name, its generation survives a rename and is never reused.
            lock = acquire_lock(handle, f"mcomp.append/{generation}", None)
            cleanup.callback(lock.discard)
            fenced = lock.cluster
            assert fenced is not None
            start = _checked(fenced.add(offset, 0), capacity, name)
            if handle.fence is not None:
                # Two locks are involved: the caller's own lock, under which the array was attached,
                # and the append lock that we just acquired. A request can carry only one fencing
                # token, so we check the caller's token once, with this read. After that, the append
                # lock's token is enough, because both locks belong to one session and expire
                # together.
                read_length(handle, capacity, name)
            stop = new_length(start)
            _check_growth(start, stop, capacity)
            yield fenced, slice(start, stop)
        except Error as error:
            # Even if some rows were written, nobody will ever see them.
            raise _not_added(error, name) from error
        _commit(fenced, offset, start, stop, name)
        _release(lock)


def _check_growth(start: int, stop: int, capacity: View) -> None:
    if stop < start:
        raise make("usage", f"it has {start} rows, and cannot shrink to {stop}")
    if stop > capacity.shape[0]:
        raise make(
            "usage",
            f"{stop} rows would exceed its maxshape {capacity.shape}: "
            "copy it into an array with a larger maxshape",
        )


def _commit(fenced: _core.Cluster, offset: int, start: int, stop: int, name: str) -> None:
    """Increase the length from `start` to `stop`."""
    try:
        is_committed, found = fenced.compare_exchange(offset, start, stop)
    except Error as error:
        if error.outcome == "fail":
            raise _not_added(error, name) from error
        text = (
            f"the rows {start}:{stop} may or may not have been added to {name!r} ({error}): "
            "check what these rows contain before you repeat the call"
        )
        raise make(error.kind, text, is_unknown=True) from error
    if not is_committed:
        text = f"its length changed from {start} to {found} meanwhile: don't write to its raw bytes"
        raise _not_added(make("usage", text), name)


def _not_added(cause: Error, name: str) -> Error:
    """Build the exception for an append that certainly had no effect, whatever its cause says."""
    kind = "unavailable" if cause.kind == "unknown" else cause.kind
    return make(kind, f"no rows were added to {name!r}: {cause}")


def _release(lock: _core.Lock) -> None:
    # The commit alone decides the outcome. If we raised an error because the lock was lost after
    # the commit, the caller would retry and append the same rows again.
    with suppress(Error):
        lock.release()


def _checked(length: int, capacity: View, name: str) -> int:
    """Validate a stored length, which any client could have overwritten."""
    if length > capacity.shape[0]:
        raise make(
            "usage",
            f"{name!r} is damaged, because its length {length} exceeds its maxshape "
            f"{capacity.shape}: restore it from a snapshot",
        )
    return length
