"""`Write`, which describes what to do with some values, and does it for those in memory."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mcomp import _core, _keys, _mapping_registry
from mcomp._casts import _convert
from mcomp._errors import make
from mcomp._operations import ADD, ASSIGN, Operation
from mcomp._storage import _index, _transfer, _variable
from mcomp._storage._storage import Storage
from mcomp._storage._view import View
from mcomp._write import _accumulate, _assignment
from mcomp._write._sources import Box, Source


@dataclass(slots=True)
class Write:
    """Where values go, and by which rules. It is pickled if Dask's workers write the chunks."""

    target: Storage
    """The array. Except in an append, it is `frozen`, so that the whole call sees one length."""

    view: View
    """What `index` selects. If Dask has yet to compute the index, this is the whole array."""

    index: Any = ...
    operation: Operation = ASSIGN
    casting: _convert.Casting = "unsafe"

    key: Any = _keys.UNSET
    """The argument `once`, or the key of one chunk."""

    form: _variable.Form | None = None
    """How a dataset's variable encodes the values. None if they need no encoding (any more)."""

    has_lazy_index: bool = False

    is_visible: bool = True
    """Whether readers can see a partial write. They can't in a draft, or beyond the length."""

    check_values: bool = True

    def piece(self, box: Box) -> Write:
        """Return the write for a part of the selection."""
        return replace(self, view=self.view.piece(box), index=...)

    def convert(self, values: Any) -> Any:
        """Apply the casting rule, as in `_convert.convert`."""
        if self.form is None:
            return _convert.convert(values, self.view.dtype, self.casting)
        with naming(self.target.name):
            return self.form.convert(values, self.view.dtype, self.casting)

    def to_ndarray(self, values: Any) -> NDArray[Any]:
        """Convert any value in memory to an ndarray. Converting that again changes nothing."""
        values = self.convert(values)
        if _transfer.is_plain(values):
            return values
        return _assignment.elements(self.view, self.index, values)

    def in_memory_order(self, converted: Any) -> tuple[View, NDArray[Any]]:
        """Broadcast a result of `convert`, and return it with the view, ready for `_transfer`."""
        view = self.view
        order = self.target.order
        if not self.operation.accumulates:
            return view.in_memory_order(_assignment.elements(view, self.index, converted), order)
        # The order of the elements enters a key's digest, so no optimization may influence it.
        by_columns = not _keys.is_key(self.key)
        data = np.broadcast_to(converted, view.shape)
        return view.in_memory_order(data, order, by_columns=by_columns)

    def apply(self, values: Any, handle: _core.Cluster) -> None:
        """Write a value that is in memory. `handle` is the target's, or a fenced clone of that."""
        target = self.target
        _keys.note_write(target, self.key if self.is_visible else False)
        if self.operation.accumulates:
            self._accumulate(values, handle)
            return
        values = self.convert(values)
        if _assignment.is_large(self.view, values) and not self._might_overlap(values):
            data = _assignment.broadcast(self.view, np.asarray(values))
            view, data = self.view.in_memory_order(data, target.order)
            _transfer.write_large(handle, view, data, target.name)
        else:
            _transfer.write(handle, *self.in_memory_order(values), target.name)

    def _accumulate(self, values: Any, handle: _core.Cluster) -> None:
        target = self.target
        type_name = _accumulate.type_name(self.view, self.operation)
        view, data = self.in_memory_order(self.convert(values))
        if _keys.is_key(self.key):
            assert self.operation == ADD, "the native keys only cover additions"
            # This is a single native call, so that all languages cut it into the same pieces.
            keys, key = _keys.resolve(handle, target.layout, self.key, self.check_values)
            native = _transfer.native_data(data, copy=_transfer.is_mapped(data))
            with _keys.naming(self.key):
                keys.add(key, type_name, view.selection(), native)
        elif view.size > 0:
            call = partial(handle.accumulate, self.operation.name, type_name)
            _transfer.send(call, view, data, target.name, view.dtype.itemsize)

    def _might_overlap(self, values: NDArray[Any]) -> bool:
        """Return whether an ndarray might be a mapping of the target."""
        address, _ = values.__array_interface__["data"]
        generation = self.target.allocation.generation
        return _transfer.is_mapped(values) and _mapping_registry.might_map(address, generation)

    def batch_item(self, values: Any, handle: _core.Cluster, *, copy: bool) -> _core._BatchItem:
        """Like `apply`, but returns the operation for a batch. `copy` detaches it from `values`."""
        type_name = None
        if self.operation.accumulates:
            assert self.operation == ADD, "a batch has no other accumulation"
            type_name = _accumulate.type_name(self.view, ADD)
        view, data = self.in_memory_order(self.convert(values))
        if view.kind is _index.Kind.FIELDS:
            text = f"a batch cannot assign the fields {self.index!r} at once: set() each of them"
            raise make("usage", text)
        if type_name is None:
            if copy and view.size > 0 and view.is_contiguous() and data.flags.c_contiguous:
                return "write", handle, view.offset, data.tobytes()
            return "write_strided", handle, view.selection(), _transfer.native_data(data, copy=copy)
        operands = type_name, _transfer.native_data(data, copy=copy)
        if not _keys.is_key(self.key):
            return "add_strided", handle, view.selection(), operands
        keys, key = _keys.resolve(handle, self.target.layout, self.key, self.check_values)
        return "add_once", handle, view.selection(), (keys, key, *operands)


class Copy(NamedTuple):
    """A write together with its values, which is what the executor runs."""

    write: Write
    source: Source


def write_to_draft(
    target: Storage, casting: _convert.Casting, form: _variable.Form | None = None
) -> Write:
    """Return the write to all of a draft, which nobody can see yet."""
    return Write(target, target.whole, casting=casting, form=form, is_visible=False)


@contextmanager
def naming(name: str) -> Iterator[None]:
    """Tell the user which of a dataset's variables has refused a value."""
    try:
        yield
    except (TypeError, ValueError, OverflowError) as error:
        error.add_note(f"while converting the values for {name!r}")
        raise
