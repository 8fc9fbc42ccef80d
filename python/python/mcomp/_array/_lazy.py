"""`add_at`, `min_at` and `max_at` with Dask arrays as index or values.

We cut the selection into *chunks*, and run one task for each. The index arrays and the values are
the *operands*. Each is broadcast to some axes of the selection, so we rechunk them until they agree
on every axis. A task then accumulates its own chunk of each operand with an ordinary call. Dask can
run a task twice, so an addition carries an idempotency key.

Dask doesn't know the chunk lengths of `df.column.values` or `x[mask]`. Like Dask's own arithmetic,
we pair such chunks by their position, and each task checks that its lengths agree. If that is not
possible, we first compute the lengths.
"""

from __future__ import annotations

import itertools
import math
import os
import re
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import dask.array
import numpy as np
from dask.base import compute, persist
from dask.highlevelgraph import HighLevelGraph
from dask.task_spec import Task, TaskRef

from mcomp._array import _accumulate, _dimensions, _extras, _index, _sources
from mcomp._array._view import View
from mcomp._jobs import _once

Lengths = tuple[Any, ...]
"""The lengths of the chunks along one axis. As in Dask, an unknown length is NaN."""

_UNORDERED_SHUFFLE = re.compile("zpartd|shuffle-transfer|hash-join-transfer")
"""Finds the tasks of those DataFrame shuffles that leave rows in the order of their arrival."""


@dataclass
class _Operand:
    """An index array or the values."""

    data: Any
    """A Dask array or an ndarray."""

    axes: range
    """The axis of the selection for each axis of `data`."""

    place: int | None
    """The position in the index, or None for the values."""

    def varying_axes(self) -> list[tuple[int, int]]:
        """Return each axis of `data` that is not broadcast, with its axis of the selection."""
        return [(own, axis) for own, axis in enumerate(self.axes) if self.data.shape[own] != 1]


def accumulate(
    array: Any, operation: _accumulate.Operation, index: Any, values: Any, once: Any
) -> None:
    """Implement `add_at`, `min_at` or `max_at` for an `Array` that doesn't grow."""
    array._check_writable()
    parts = _index_parts(array.shape, index)
    operands, view, index_axes = _index_operands(array._whole, parts)
    if not _is_dask(values):
        values = array._aligned(index, values)
    elif _dimensions.has_labels(index):
        array._selected_axes(index)  # raises if the labels conflict
    values = _values_for(array, operation, view, values)
    ndim = len(view.shape)
    if values.ndim > ndim:
        raise ValueError(f"could not broadcast shape {values.shape} into {ndim} dimensions")
    operands.append(_Operand(values, range(ndim - values.ndim, ndim), None))
    _check_row_order(operands, _once.is_key(once))

    with ExitStack() as cleanup:
        for operand in operands:
            operand.data = _isolate(array, operation, operand.data, cleanup)
        chunks = _common_chunks(operands, view.shape, index_axes)
        if chunks is None:
            for operand in operands:
                operand.data = _with_known_chunks(operand.data)
            chunks = _common_chunks(operands, view.shape, index_axes)
            assert chunks is not None
        for operand in operands:
            operand.data = _rechunk(operand, chunks)

        count = math.prod(map(len, chunks))
        keys: Any = [False] * count
        if operation == "add":
            keys = cleanup.enter_context(_once.chunk_keys(array, once, chunks, count))
        # Once Dask runs, any error might follow a partial write. So check now that we exist.
        array._handle.checksum(0, 1)
        with _sources.writing_chunks(array.name):
            _run(array, operation, parts, operands, chunks, index_axes, keys)


def _is_dask(value: Any) -> bool:
    return isinstance(value, dask.array.Array)


def _to_dask_array(value: Any) -> Any:
    """Convert a value that `is_lazy` accepts."""
    if _is_dask(value):
        return value
    if _sources.is_xarray(value):
        return value.data
    if hasattr(type(value), "to_dask_array"):
        if value.ndim == 0:
            return dask.array.asarray(value.compute())  # type: ignore[no-untyped-call]
        return value.to_dask_array()
    _extras.refuse_units(value)
    raise TypeError(f"a {type(value).__name__} has no shape: convert it to a Dask array")


def _with_known_chunks(data: Any) -> Any:
    """Compute the chunk lengths of a Dask array if necessary, without changing the original."""
    return data.copy().compute_chunk_sizes() if math.isnan(data.size) else data


def _index_parts(shape: tuple[int, ...], index: Any) -> list[Any]:
    """Return the entries of an index, with integer arrays in place of each mask."""
    if isinstance(index, str):
        return [index]
    parts = []
    for part in index if isinstance(index, tuple) else (index,):
        if not _sources.is_lazy(part):
            parts.append(_index.normalize(part))
            continue
        lazy = _to_dask_array(part)
        if lazy.dtype.kind not in "biu":
            raise IndexError(
                f"cannot index with an array of {lazy.dtype}: use integers or booleans"
            )
        if lazy.dtype == bool:
            # The tasks only see the positions of a boolean array, so we must check it before.
            lazy = lazy.map_blocks(_index.unmasked, meta=np.empty((0,) * lazy.ndim, bool))
        parts.append(lazy if lazy.ndim > 0 else _index.normalize(lazy.compute()))

    result = []
    axis = 0
    for part in parts:
        end = axis + _index.dimensions(part)
        if part is ...:
            end += _index.unused_dimensions(parts, len(shape))
        if _is_array(part) and part.dtype == bool:
            mask = _with_known_chunks(part)
            if mask.shape != shape[axis:end]:
                raise IndexError(
                    f"a mask of shape {mask.shape} does not match the indexed dimensions "
                    f"{shape[axis:end]}"
                )
            positions = mask.nonzero()
            # The chunks of a mask's positions have nothing to do with those of another index array.
            if sum(map(_is_array, parts)) > 1:
                positions = map(_with_known_chunks, positions)
            result += positions
        else:
            result.append(part)
        axis = end
    return result


def _is_array(part: Any) -> bool:
    """Return whether an entry of a normalized index is an array with at least one dimension."""
    return getattr(part, "ndim", 0) > 0


def _select(whole: View, parts: Sequence[Any]) -> View:
    # The name of a field is only valid outside a tuple.
    return whole.select(parts[0] if len(parts) == 1 else tuple(parts))


def _index_operands(whole: View, parts: list[Any]) -> tuple[list[_Operand], View, range]:
    """Return the index arrays, the selection if they were empty, and their axes in it."""

    def select(shape: tuple[int, ...]) -> View:
        empty = np.empty(shape, np.intp)
        return _select(whole, [empty if _is_array(part) else part for part in parts])

    ndim = max((part.ndim for part in parts if _is_array(part)), default=0)
    view = select((0,) * ndim)
    if ndim == 0:
        return [], view, range(0)
    # NumPy's rule for the position of these axes is intricate, so we see where an extra one goes.
    longer = select((2, *[0] * ndim))
    start = next(axis for axis, length in enumerate(view.shape) if length != longer.shape[axis])
    end = start + ndim
    operands = []
    for place, part in enumerate(parts):
        if _is_array(part):
            operands.append(_Operand(part, range(end - part.ndim, end), place))
    return operands, view, range(start, end)


def _values_for(array: Any, operation: _accumulate.Operation, view: View, values: Any) -> Any:
    """Return the values as a Dask array or an ndarray. Raises if `view` rejects their dtype."""
    if isinstance(values, _sources.Source) and values.is_dask:
        values = values.data
    if not _sources.is_lazy(values):
        return _accumulate.cast(operation, view, array._in_memory(values, view.dtype, operation))
    lazy = _to_dask_array(values)
    _extras.refuse_units(lazy._meta)
    _accumulate.cast(operation, view, np.empty(0, lazy.dtype))
    return lazy


def _check_row_order(operands: list[_Operand], has_key: bool) -> None:
    """Reject operands whose rows might be in different orders.

    Dask optimizes each column of a DataFrame separately when it becomes an array. Every column then
    gets a shuffle of its own, and we would silently add the values of other rows.
    """
    shuffles = set()
    for operand in operands:
        if _is_dask(operand.data):
            graph = operand.data.dask
            shuffles.add(frozenset(key for key in graph if _UNORDERED_SHUFFLE.search(str(key))))
    if len(shuffles - {frozenset()}) > 1:
        raise ValueError(
            "the arguments come from separate shuffles of a DataFrame, so their rows can be in "
            "different orders: pass fields of one df.to_records(), or persist() the DataFrame first"
        )
    if has_key and any("zpartd" in str(key) for keys in shuffles for key in keys):
        raise ValueError(
            "Dask's shuffle on disk orders the rows differently each time, so a call with a key "
            "could not be repeated: pass shuffle_method='tasks', or use a distributed Client"
        )


def _isolate(array: Any, operation: _accumulate.Operation, data: Any, cleanup: ExitStack) -> Any:
    """Copy an operand that might read `array`, so that no task sees the results of another."""
    if not _is_dask(data):
        # An ndarray might be a mapping of `array`, but `from_array` copies it before any task runs.
        return data
    if not _sources.Source(data, data.dtype, data.shape).might_read(array._is_same_memory):
        return data
    data = _with_known_chunks(data)
    # The copy would turn masked elements into NaN, so we must refuse them on the way.
    checked = data.map_blocks(_sources.in_memory, data.dtype, operation, meta=data._meta)
    copy = cleanup.enter_context(array._temporary_copy(_sources.source_of(checked), data.dtype))
    return dask.array.from_array(copy.data, data.chunks, name=False)  # type: ignore[no-untyped-call]


def _common_chunks(
    operands: list[_Operand], shape: tuple[int, ...], index_axes: range
) -> tuple[Lengths, ...] | None:
    """Choose the chunks of the selection. Returns None if unknown lengths can't be paired.

    `shape` is that of the selection, except on `index_axes`.
    """
    cuts: list[list[Lengths]] = [[] for _ in shape]
    for axis, length in enumerate(shape):
        if axis not in index_axes:
            cuts[axis].append((length,))
    for operand in operands:
        data = operand.data
        for own, axis in operand.varying_axes():
            # The values are broadcast to the index arrays, and never the other way round.
            if operand.place is None and not cuts[axis]:
                cuts[axis].append((1,))
            cuts[axis].append(data.chunks[own] if _is_dask(data) else (data.shape[own],))

    chunks = []
    for axis, of_axis in enumerate(cuts):
        totals = [sum(lengths) for lengths in of_axis]
        if any(map(math.isnan, totals)):
            if not all(map(math.isnan, totals)) or len(set(map(len, of_axis))) > 1:
                return None
            chunks.append((math.nan,) * len(of_axis[0]))
        elif len(set(totals)) > 1:
            raise ValueError(
                f"could not broadcast the index and the values, which have the lengths {totals} "
                f"along axis {axis} of the selection"
            )
        else:
            chunks.append(_refine(of_axis or [(1,)]))
    return tuple(chunks)


def _refine(cuts: list[Lengths]) -> Lengths:
    """Return the chunks that end wherever one of these does. An empty axis has one chunk."""
    borders = {0}
    for lengths in cuts:
        borders.update(itertools.accumulate(lengths))
    return tuple(int(end - start) for start, end in itertools.pairwise(sorted(borders))) or (0,)


def _rechunk(operand: _Operand, chunks: tuple[Lengths, ...]) -> Any:
    """Return a Dask array with the selection's chunks, or one chunk where it is broadcast."""
    data = operand.data
    wanted: list[Lengths] = [(1,)] * data.ndim
    for own, axis in operand.varying_axes():
        wanted[own] = chunks[axis]
    if not _is_dask(data):
        return dask.array.from_array(data, tuple(wanted), name=False)  # type: ignore[no-untyped-call]
    known = {own: lengths for own, lengths in enumerate(wanted) if not math.isnan(sum(lengths))}
    # We only split chunks, which needs no shuffle.
    return data.rechunk(known, method="tasks")


def _run(
    array: Any,
    operation: _accumulate.Operation,
    parts: list[Any],
    operands: list[_Operand],
    chunks: tuple[Lengths, ...],
    index_axes: range,
    keys: Any,
) -> None:
    """Accumulate all chunks. Each operand must be a Dask array that agrees with `chunks`."""
    inputs = [operand.data for operand in operands]
    is_fenced = array._handle.fence is not None
    if is_fenced:
        # The fencing token must not leave this process, so Dask's workers cannot accumulate. They
        # keep the operands instead, and we fetch one chunk at a time.
        inputs = list(persist(*inputs))  # type: ignore[no-untyped-call]
    template = [None if _is_array(part) else part for part in parts]
    places = [operand.place for operand in operands[:-1]]
    borders = [[0, *itertools.accumulate(lengths)] for lengths in chunks]
    # The name is random, because Dask would run two equal calls only once.
    name = f"{operation}_at-{os.urandom(16).hex()}"
    tasks: dict[Any, Task] = {}
    for number, position in enumerate(np.ndindex(*map(len, chunks))):
        box = []
        for axis, at in enumerate(position):
            box.append(slice(None) if axis in index_axes else slice(*borders[axis][at : at + 2]))
        blocks = []
        expected = []
        for operand in operands:
            block = [0] * len(operand.axes)
            lengths: list[tuple[int | None, Any]] = [(None, 1)] * len(operand.axes)
            for own, axis in operand.varying_axes():
                block[own] = position[axis]
                lengths[own] = axis, chunks[axis][position[axis]]
            blocks.append(tuple(block))
            expected.append(lengths)
        call = _ChunkCall(array, operation, template, places, tuple(box), expected, keys[number])
        pairs = zip(inputs, blocks, strict=True)
        if is_fenced:
            lazy = [data.blocks[block] if block else data for data, block in pairs]
            call(*compute(*lazy))  # type: ignore[no-untyped-call]
        else:
            references = [TaskRef((data.name, *block)) for data, block in pairs]
            tasks[name, number] = Task((name, number), call, *references)
    if not is_fenced:
        graph = HighLevelGraph.from_collections(name, tasks, inputs)
        dask.array.Array(graph, name, ((1,) * len(tasks),), bool).compute()  # type: ignore[no-untyped-call]


@dataclass
class _ChunkCall:
    """The task for one chunk of the selection. Its arguments are the chunks of the operands."""

    array: Any
    operation: _accumulate.Operation
    template: list[Any]
    """The entries of the index, without its arrays."""

    places: list[Any]
    """The position of each index array in `template`."""

    box: tuple[slice, ...]
    """The part of the selection that the chunk covers, on the axes that slices produce."""

    expected: list[list[tuple[int | None, Any]]]
    """For each axis of each operand, the selection's axis (None if broadcast) and the length."""

    key: Any

    def __call__(self, *operands: Any) -> Any:
        self._check_shapes(operands)
        *index_arrays, values = operands
        parts = list(self.template)
        for place, chunk in zip(self.places, index_arrays, strict=True):
            parts[place] = _index.unmasked(chunk)
            if parts[place].size == 0:
                parts[place] = parts[place].astype(np.intp)
            elif parts[place].dtype == bool:
                raise IndexError("a Dask chunk is a mask, but its array declares integers")
        view = _select(self.array._whole, parts).piece(self.box)
        if self.operation == "add":
            self.array._add_once(view, values, self.key)
        else:
            self.array._store(view, ..., values, self.operation)
        return np.ones(1, bool)

    def _check_shapes(self, operands: Sequence[Any]) -> None:
        """Reject chunks that we would otherwise broadcast silently, or pair with the wrong ones."""
        found: dict[int | None, int] = {}
        for chunk, expected in zip(operands, self.expected, strict=True):
            shape = np.shape(chunk)
            wanted = [length for _, length in expected]
            for own, (axis, length) in enumerate(expected[: len(shape)]):
                if math.isnan(length):
                    wanted[own] = found.setdefault(axis, shape[own])
            if shape != tuple(wanted):
                raise ValueError(
                    f"a Dask chunk has shape {shape} instead of {tuple(wanted)}: correct its "
                    "array's chunks, or call compute_chunk_sizes() if they are unknown"
                )
