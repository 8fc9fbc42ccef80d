"""Python's side of arrays that grow along axis 0. The protocol is in client/src/array/growth.rs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from mcomp import _core
from mcomp._array._view import View
from mcomp._errors import Error, KeyReusedError, make


def read_length(handle: _core.Cluster, layout: _core.Layout, name: str) -> int:
    """Return the number of committed rows.

    `handle` is that of the array or, if the length is shared, of its dataset. It can also read from
    a snapshot file.
    """
    word = bytearray(8)
    handle.read_into(layout.length_offset or 0, word)
    return layout.length_from(bytes(word), name)


def count_rows(shape: tuple[int, ...], capacity: View, name: str) -> int:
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


@contextmanager
def new_rows(
    handle: _core.Cluster,
    layout: _core.Layout,
    name: str,
    rows: int,
    *,
    is_total: bool,
    key: _core.AppendKey | None,
) -> Iterator[_core.Append]:
    """Grow an array by `rows` rows, or with `is_total` to that many, when the `with` block ends.

    The `with` block must write all of the new rows through the append's handle, which carries the
    fencing token, unless an earlier call with the same `key` has added them.
    """
    with ExitStack() as cleanup:
        try:
            append = layout.begin_append(handle, rows, is_total, key)
            cleanup.callback(append.discard)
            yield append
        except KeyReusedError:
            raise
        except Error as error:
            # Even if some rows were written, nobody will ever see them.
            raise _not_added(error, name) from error
        except Exception as error:
            error.add_note(f"no rows were added to {name!r}")
            raise
        _commit(append, name)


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
