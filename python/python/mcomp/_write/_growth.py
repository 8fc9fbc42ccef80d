"""Python's side of arrays that grow along axis 0. The protocol is in client/src/array/growth.rs."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp import _core, _keys
from mcomp._errors import Error, KeyReusedError, LockLostError, make
from mcomp._storage import _transfer, _variable
from mcomp._storage._storage import Storage
from mcomp._storage._view import View
from mcomp._write import _checks, _executor
from mcomp._write._sources import source_of
from mcomp._write._write import Copy, Write

_MAX_LOST_TURNS = 10
"""How often an append that has lost its turn tries again, as in client/src/array.rs."""


def append(array: Storage, value: Any, once: Any, check_values: bool) -> slice:
    """Implement `Array.append`."""
    copy = _checks.checked(new_rows(array), value)
    count = _count_rows(copy.source.shape, array.maximal, array.name)
    with ExitStack() as cleanup:
        contents = None
        if _keys.check_key(once, "append"):
            # The key's digest covers the bytes that we store.
            rows = _transfer.copy_of(copy.write.convert(copy.source.load()))
            copy = Copy(copy.write, source_of(rows))
            contents = _transfer.bytes_of(rows)
        elif copy.source.is_dask:
            [copy] = _executor.staged([copy], cleanup)
        return grow(array, [copy], count, once, contents, check_values=check_values)


def resize(array: Storage, length: int) -> None:
    """Implement `Array.resize`."""
    grow(array, [Copy(new_rows(array), source_of(array.fill_element()))], length, is_total=True)


def new_rows(array: Storage, form: _variable.Form | None = None) -> Write:
    """Return the write to an array's next rows. `grow` fills in where those are."""
    if array.rows is not None:
        raise make("usage", f"a shard of {array.name!r} cannot grow: use the whole array")
    if array.capacity is None:
        raise make("usage", f"{array.name!r} has a fixed size: create it with maxshape=")
    return Write(array, array.capacity, casting="exact", form=form, is_visible=False)


def _count_rows(shape: tuple[int, ...], capacity: View, name: str) -> int:
    """Return how many rows an argument of `Array.append` with this shape contains."""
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


def grow(
    owner: _keys.Owner,
    copies: Sequence[Copy],
    count: int,
    once: Any = False,
    contents: NDArray[np.uint8] | None = None,
    *,
    is_total: bool = False,
    check_values: bool = True,
) -> slice:
    """Add `count` rows, or with `is_total` grow to that many, and return their positions.

    The writes must come from `new_rows`. With a key in `once`, `contents` identifies their values.

    No source may be a Dask array. Computing it under our lock could deadlock, because all of Dask's
    threads might be running tasks that wait for the same lock.
    """
    _keys.note_write(owner, once if count > 0 else False)
    key = None
    if _keys.is_key(once):
        keys, native_key = _keys.resolve(owner.handle, owner.layout, once, check_values)
        key = keys.append_key(native_key, count, contents)
    # Under a lock of the user, a lost turn means that this lock is lost too.
    retries = _MAX_LOST_TURNS if owner.handle.fence is None else 0
    while True:
        try:
            with _keys.naming(once):
                append = _take_turn(owner, copies, count, is_total, key)
            break
        except LockLostError:
            if retries == 0:
                raise
            retries -= 1
    return slice(*append.rows)


def _take_turn(
    owner: _keys.Owner,
    copies: Sequence[Copy],
    count: int,
    is_total: bool,
    key: _core.AppendKey | None,
) -> _core.Append:
    """Lock the owner, write the rows unless an earlier call with `key` has, and commit them."""
    with ExitStack() as cleanup:
        try:
            append = owner.layout.begin_append(owner.handle, count, is_total, key)
            cleanup.callback(append.discard)
            if not append.is_repeated:
                _write_rows(copies, append)
        except KeyReusedError:
            raise
        except Error as error:
            # Even if some rows were written, nobody will ever see them.
            raise _not_added(error, owner.name) from error
        except Exception as error:
            error.add_note(f"no rows were added to {owner.name!r}")
            raise
        _commit(append, owner.name)
    return append


def _write_rows(copies: Sequence[Copy], append: _core.Append) -> None:
    try:
        _executor.run([_in_turn(copy, append) for copy in copies])
    except Error as error:
        # If some of the rows were written, the error's kind doesn't tell why the others weren't.
        if error.kind == "unknown" and append.abort():
            raise make("fenced", "this process has lost its turn: try again") from error
        raise


def _in_turn(copy: Copy, append: _core.Append) -> Copy:
    """Direct a write at the rows that an append has reserved, with its fencing token."""
    rows = copy.write.target.part(slice(*append.rows))
    rows.handle = append.handle.open(rows.allocation)
    return Copy(replace(copy.write, target=rows, view=rows.whole), copy.source)


def _commit(append: _core.Append, name: str) -> None:
    try:
        append.commit()
    except Error as error:
        if error.outcome == "fail" and not isinstance(error, KeyReusedError):
            raise _not_added(error, name) from error
        raise


def _not_added(cause: Error, name: str) -> Error:
    """Build the exception for an append that certainly had no effect, whatever its cause says."""
    kind = "unavailable" if cause.kind == "unknown" else cause.kind
    return make(kind, f"no rows were added to {name!r}: {cause}")
