"""`Storage`, an open array as this package sees it. The public `Array` wraps one.

It combines a *handle*, a native client that is confined to one allocation, with a `View`, which
says where the elements lie within that allocation. We never look up the name again after attaching,
because the servers reject a handle's requests once its allocation has been freed. The storage of a
shard (the rows on one server) uses the same handle, with a view of just those rows.

An unpickled storage starts with only a `_pickles.Reference`, and leaves the slots for its handle
and view empty. Python calls `__getattr__` for an empty slot, which fills it. A connected array thus
pays nothing for this laziness.

An array that can grow leaves the slot for its view, `whole`, empty forever. Each use of `whole`
then goes through `__getattr__`, which reads the current length from the cluster. A call must work
with a single length, so code that needs the view or the shape more than once first calls `frozen`.
"""

from __future__ import annotations

import textwrap
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Self, SupportsIndex

import numpy as np
from numpy.typing import NDArray

from mcomp import _core, _display, _mapping_registry, _named_bytes, _pickles
from mcomp._errors import Error, MapError, UsageError, make
from mcomp._places import find_again, handle_of
from mcomp._shards import Placement
from mcomp._storage import _annotations, _label, _transfer, _variable
from mcomp._storage._index import Kind
from mcomp._storage._view import View


class Storage:
    """An array's allocation, its layout, and the handle through which we reach it."""

    __slots__ = (
        "allocation", "capacity", "handle", "layout", "membership", "mode", "name", "order",
        "reference", "rows", "whole",
    )  # fmt: skip

    def __init__(self, core: _core.Cluster, allocation: _core.Allocation, mode: str) -> None:
        layout = _label.layout_of(allocation)
        self.handle = handle_of(core, allocation)
        self.allocation = allocation
        # Only set if this array is a variable of a dataset.
        self.membership = _variable.Membership.of(self.handle, allocation)
        self.name = allocation.name or ""
        self.mode = mode
        # If this array covers only some rows of the stored array (a shard), their start and end.
        self.rows: tuple[int, int] | None = None
        # Only set from unpickling until the array has connected.
        self.reference: _pickles.Reference | None = None
        self._set_layout(layout)

    @classmethod
    def unconnected(
        cls, reference: _pickles.Reference, name: str, mode: str, rows: tuple[int, int] | None
    ) -> Self:
        """Create an array that connects at its first use."""
        array = cls.__new__(cls)
        array.reference = reference
        array.name = name
        array.mode = mode
        array.rows = rows
        return array

    if not TYPE_CHECKING:
        # Hidden from type checkers, which would otherwise accept any attribute name.
        def __getattr__(self, name: str) -> Any:
            # We take no lock, because a forked child could inherit it in the locked state. Threads
            # that race here store equivalent values. If we raise, the next use tries again.
            if name == "whole":
                # Reading `capacity` fills our slot too, unless the array can grow.
                if self.capacity is not None:
                    return self._current_rows(self.capacity)
            elif name in ("capacity", "layout", "order"):
                self._set_layout(_core.Layout.parse(self.to_reference().label))
            elif name in ("allocation", "handle", "membership") and (reference := self.reference):
                self._connect(reference)
                self.reference = None
            return object.__getattribute__(self, name)

    def _set_layout(self, layout: _core.Layout) -> None:
        view = _label.view_of(layout, self.name)
        can_grow = layout.can_grow
        self.layout = layout
        self.order = layout.order
        if self.rows is not None:
            self.whole = self._select_rows(view, slice(*self.rows))
        elif not can_grow:
            self.whole = view
        # If this array can grow, the view of all rows of `maxshape`. A shard never grows.
        self.capacity = view if can_grow and self.rows is None else None

    def _select_rows(self, view: View, rows: slice) -> View:
        """Select a range along the split axis. A 0-dimensional array counts as one row."""
        if not view.shape:
            view = view.select(None)  # like np.newaxis
        axis = self.layout.split_axis
        start, stop, _ = rows.indices(view.shape[axis])
        shape = (*view.shape[:axis], stop - start, *view.shape[axis + 1 :])
        offset = start * view.strides[axis] if stop > start else 0
        return View(view.dtype, shape, view.strides, view.offset + offset)

    def _current_rows(self, capacity: View) -> View:
        """Read the length of an array that can grow, and return the view of that many rows."""
        handle = self.handle
        if self.layout.length_offset is None:
            membership = self.membership or _variable.Membership(handle, self.allocation)
            handle, _ = membership.dataset()
        length = read_length(handle, self.layout, self.name)
        return View(capacity.dtype, (length, *capacity.shape[1:]), capacity.strides)

    def frozen(self) -> Storage:
        """Return an array of the rows that exist now. Unlike this one, it never grows."""
        if self.capacity is None:
            return self
        return self.part(slice(0, self.shape[0]))

    def _connect(self, reference: _pickles.Reference) -> None:
        """Set `allocation`, `handle` and `membership`.

        We find the allocation by its address and generation (an ID that is never reused), because
        its name might have changed or been reused.
        """
        identity, addr, generation = reference.location
        core = _pickles.client_of(*identity).core
        allocation = find_again(core, addr, generation, self.name)
        label = None if allocation is None else dict(allocation.labels).get(_named_bytes.ARRAY)
        if allocation is None or reference.label != label:
            raise make(
                "not_found",
                f"{self.name!r} was removed, replaced or restored after it was pickled: "
                "attach it again",
            )
        self.handle = handle_of(core, allocation)
        self.allocation = allocation
        self.membership = _variable.Membership.of(self.handle, allocation)

    def to_reference(self) -> _pickles.Reference:
        """Return what a pickle needs to find this array again, without connecting."""
        reference = self.reference
        if reference is None:
            label = dict(self.allocation.labels)[_named_bytes.ARRAY]
            reference = _pickles.Reference(self._location(), label)
        return reference

    def _location(self) -> tuple[Any, ...]:
        allocation = self.allocation
        return _pickles.identity_of(self.handle), allocation.addr, allocation.generation

    def _stored_rows(self) -> tuple[int, int]:
        """Return the start and end of the rows that we cover, within the stored array."""
        return self.rows or (0, self.shape[self.layout.split_axis] if self.shape else 1)

    def with_rows(self, rows: slice) -> Storage:
        """Return an array that shares our handle, but covers only these consecutive rows."""
        start, end = self._stored_rows()
        if (rows.start, rows.stop) == (0, end - start):
            return self
        return self.part(rows)

    def part(self, rows: slice) -> Storage:
        """Like `with_rows`, but can reach beyond the length, and always returns a new storage."""
        part = Storage.__new__(Storage)
        for slot in Storage.__slots__:
            if slot != "whole":
                setattr(part, slot, getattr(self, slot))
        part.capacity = None
        first = self.rows[0] if self.rows else 0
        part.rows = (first + rows.start, first + rows.stop)
        part.whole = self._select_rows(self.maximal, rows)
        return part

    def shards(self) -> list[tuple[int, slice]]:
        """Return each server with the rows that it holds."""
        first, last = self._stored_rows()
        shards = self.layout.shards(self.handle, (first, last))
        return [(server, slice(start - first, end - first)) for server, (start, end) in shards]

    def local(self) -> Storage:
        """Return the rows that the servers on this machine hold. We must be `frozen`."""
        first, last = self._stored_rows()
        start, end = self.layout.local_rows(self.handle, (first, last))
        return self.with_rows(slice(start - first, end - first))

    def bounds(self) -> tuple[int, int]:
        """Return the start and end offsets of this array's bytes within its allocation."""
        if self.rows is None and self.capacity is None:
            return 0, self.allocation.size
        return self.whole.bounds() if self.whole.size else (0, 0)

    @property
    def maximal(self) -> View:
        """The view of all rows of `maxshape`. Unlike `whole`, it never costs a request."""
        return self.capacity or self.whole

    @property
    def dtype(self) -> np.dtype[Any]:
        return self.maximal.dtype

    @property
    def shape(self) -> tuple[int, ...]:
        return self.whole.shape

    @property
    def ndim(self) -> int:
        return len(self.maximal.shape)

    @property
    def dims(self) -> tuple[str, ...] | None:
        dims = self.layout.dims(self.allocation)
        return None if dims is None else tuple(dims)

    @property
    def attrs(self) -> dict[str, Any]:
        attrs = self.own_attrs()
        if self.membership and isinstance(form := self.form(), _variable.Dates):
            # With these, a program can decode our integers like those of a netCDF variable.
            attrs.update(units=form.UNITS, calendar=form.calendar)
        return attrs

    def fill_element(self) -> NDArray[Any]:
        """Return the fill value, as a 0-dimensional array."""
        return np.ndarray((), self.dtype, bytearray(self.layout.fill_value(self.allocation)))

    def own_attrs(self) -> dict[str, Any]:
        """Return the attributes that the array was created with."""
        if self.membership and _annotations.ATTRS_IN_DATASET in self.allocation.labels:
            return self.membership.attrs()
        return _annotations.attrs_of(self.allocation)

    def form(self) -> _variable.Form:
        """Return how this array stores the values of a dataset's variable."""
        return _variable.form_of(self.allocation, self.layout, self.dtype)

    def check_writable(self) -> None:
        """Raise if the array is read-only. Call this before every modification."""
        if self.mode == "r":
            raise make(
                "usage",
                f"{self.name!r} was attached with mode='r': attach it with mode='r+' to write",
            )
        if self.membership is not None:
            self.membership.before_write()

    def empty(self, view: View) -> NDArray[Any]:
        """Allocate a private array for a view's elements, all of which the caller must write."""
        # A read can skip the padding of records, and the one byte to which NumPy widens "S0". Those
        # bytes would otherwise keep whatever was on the heap.
        has_gaps = view.dtype.names is not None or view.dtype.itemsize == 0
        allocate = np.zeros if has_gaps else np.empty
        # A large array takes no memory until we fill it. So we can check afterwards, and spare
        # small reads the slower `view.nbytes`.
        try:
            result = allocate(view.shape, view.dtype, self.order)
        except MemoryError as error:
            raise make("full", f"no memory for a copy ({error}): {_transfer.USE_SLICES}") from None
        if result.nbytes >= _core.LARGE_COPY_BYTES:
            _core.check_copy(result.nbytes, _transfer.USE_SLICES)
        return result

    def read(self, view: View, out: NDArray[Any]) -> NDArray[Any]:
        """Read the elements of a view into `out`, and return that."""
        _transfer.read(self.handle, *view.in_memory_order(out, self.order), self.name)
        return out

    def __getitem__(self, index: Any) -> NDArray[Any]:
        view = self.whole.select(index)
        return self.read(view, self.empty(view))

    def mapped_bytes(self, mode: str, *, prefetch: bool) -> memoryview:
        """Map our bytes into this process, or reuse an existing mapping."""
        return _mapping_registry.shared(
            self.handle,
            self.allocation,
            range(*self.bounds()),
            is_read_only="r" in (self.mode, mode),
            prefetch=prefetch,
        )

    def view_or_copy(self, index: Any) -> NDArray[Any]:
        """Return elements as a read-only ndarray, which is the shared memory if they are local."""
        view = self.whole.select(index)
        # Besides a failed mapping, this catches local rows that are not adjacent.
        with suppress(MapError, UsageError):
            local = self.local()
            start, end = local.bounds()
            first, last = view.bounds()
            if view.kind is Kind.BASIC and view.size > 0 and start <= first and last <= end:
                memory = local.mapped_bytes("r", prefetch=False)
                _mapping_registry.linger(memory)
                buffer = np.frombuffer(memory, "u1")
                return np.ndarray(view.shape, view.dtype, buffer, view.offset - start, view.strides)
        return read_only(self[index])

    def _facts(self) -> dict[str, object]:
        """Return the fields that `repr` and the notebook table show."""
        # For a whole array, we list every server that holds any of its bytes, even a server that
        # only holds the tail of a row and so has no shard.
        facts: dict[str, object] = {}
        if self.rows:
            facts["columns" if self.layout.split_axis else "rows"] = "{}:{}".format(*self.rows)
            servers = [server for server, _ in self.shards()]
        else:
            servers = self.handle.servers()
        view = self.whole
        facts["shape"] = view.shape
        facts.update(self._label_facts())
        facts["server"] = ",".join(map(str, servers))
        facts["size"] = _display.size(view.nbytes)
        return facts

    def _label_facts(self) -> dict[str, object]:
        """Return those of the `_facts` that come from the label, and so need no request."""
        shape_key = "shape" if self.capacity is None else "maxshape"
        return {shape_key: self.maximal.shape, "dtype": self.dtype}

    def known_facts(self) -> dict[str, object]:
        """Like `_facts`, but never fails, and never connects an unpickled array.

        Dask logs the arguments of failed tasks.
        """
        if self.reference is None:
            try:
                facts = self._facts()
            except Error as error:
                # The array can grow, and we could not read its length.
                facts = {**self._label_facts(), "error": error.kind}
            # The labels might be invalid.
            with suppress(Error):
                if self.dims:
                    facts["dims"] = self.dims
                if self.attrs:
                    facts["attrs"] = textwrap.shorten(repr(dict(self.attrs)), 200)
            return facts
        facts = {}
        # The dtype might come from a package that this process lacks.
        with suppress(Error):
            facts = self._label_facts()
        facts["connected"] = False
        return facts

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        _pickles.check_array_is_not_saved(self.name)
        return self._reduce_to_reference(protocol)

    def _reduce_to_reference(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        cache_key: object = _pickles.token_nonce()
        if protocol == _pickles.JOBLIB_PROTOCOL:
            frozen = self.frozen()
            start, end = frozen.bounds()
            cache_key = frozen.shape, self.handle.checksum(start, end - start)
        return _unpickle, (*self.to_reference(), self.name, self.mode, self.rows, cache_key)

    def __dask_tokenize__(self) -> object:
        return _pickles.new_token()


class Stored(_core.Unbuffered):
    """The base class of `Array`, by which the layers below it recognize one."""

    __slots__ = ("_storage",)

    def __init__(self, storage: Storage) -> None:
        self._storage = storage


def add_draft(
    drafts: _named_bytes.Drafts,
    name: str,
    layout: _core.Layout,
    labels: Sequence[tuple[str, str]],
    placement: Placement,
) -> Storage:
    """Allocate an array that stays unnamed until `drafts` publishes it as `name`."""
    parts = layout.parts(drafts.core, placement.servers, placement.is_split)
    labels = [(_named_bytes.ARRAY, layout.label), *labels]
    if placement.is_split and placement.is_flexible:
        labels = [*labels, _named_bytes.SPLIT]
    allocation = drafts.add(name, layout.allocation_size, labels, parts, placement.is_flexible)
    draft = Storage(drafts.core, allocation, "r+")
    draft.name = name
    return draft


def read_length(handle: _core.Cluster, layout: _core.Layout, name: str) -> int:
    """Return the number of committed rows.

    `handle` is that of the array or, if the length is shared, of its dataset. It can also read from
    a snapshot file.
    """
    word = bytearray(8)
    handle.read_into(layout.length_offset or 0, word)
    return layout.length_from(bytes(word), name)


def read_only(copy: NDArray[Any]) -> NDArray[Any]:
    """Mark a private copy as read-only, and return it.

    We use this where an ndarray would return a view. Callers would expect a store to that view to
    reach the shared array, so it must raise rather than be silently lost.
    """
    # Unlike `flags.writeable`, this creates no object, which matters for a local read of one row.
    copy.setflags(write=False)
    return copy


def check_mode(mode: str) -> None:
    if mode not in ("r", "r+"):
        raise make("usage", f"invalid mode {mode!r}: use 'r' or 'r+'")


def check_dims(used: Iterable[str], dims: Collection[str]) -> None:
    """Raise unless all `used` names are among `dims`."""
    for dim in used:
        if dim not in dims:
            raise make("usage", f"there is no dimension {dim!r}: use one of {sorted(dims)}")


def _unpickle(
    location: tuple[Any, ...], label: str, name: str, mode: str, rows: Any, _cache_key: object
) -> Storage:
    """Load a pickled `Storage`. Stored pickles refer to this function by module and name.

    The cache key only exists to change the hash that joblib or Dask computes from the pickle.
    """
    return Storage.unconnected(_pickles.Reference(location, label), name, mode, rows)
