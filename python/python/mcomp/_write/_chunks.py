"""Running writes on Dask's workers, if their values or index arrays are Dask arrays.

We cut the selection into *chunks*, and run one task for each. The index arrays and the values are
the *operands*. Each is broadcast to some axes of the selection, so we rechunk them until they agree
on every axis. A task then passes its own chunk of each operand to `Write.apply`. Dask can
run a task twice, so an addition carries an idempotency key.

Dask doesn't know the chunk lengths of `df.column.values` or `x[mask]`. Like Dask's own arithmetic,
we pair such chunks by their position, and each task checks that its lengths agree. If that is not
possible, we first compute the lengths.
"""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import dask.array
import numpy as np
from dask.base import compute, persist
from dask.highlevelgraph import HighLevelGraph

from mcomp import _keys
from mcomp._casts import _masks_and_units
from mcomp._errors import Error, NotFoundError, make
from mcomp._libraries import dask_internals
from mcomp._storage import _index, _transfer
from mcomp._storage._view import View
from mcomp._write import _fence, _sources
from mcomp._write._sources import Source, source_of
from mcomp._write._write import Copy, Write

task_spec = dask_internals.import_task_spec()

Lengths = tuple[Any, ...]
"""The lengths of the chunks along one axis. As in Dask, an unknown length is NaN."""

_CHECKED_CHUNKS = 4
"""How many finished chunks a repeated call computes again."""

_MAX_PAUSES = 3
"""How often a call starts again after its fencing token has expired."""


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

    def block(self, position: tuple[int, ...], chunks: tuple[Lengths, ...]) -> _Block:
        """Return our chunk for the chunk of the selection at `position`."""
        own_position = [0] * len(self.axes)
        lengths: list[tuple[int | None, Any]] = [(None, 1)] * len(self.axes)
        for own, axis in self.varying_axes():
            own_position[own] = position[axis]
            lengths[own] = axis, chunks[axis][position[axis]]
        return _Block(tuple(own_position), lengths)


class _Block(NamedTuple):
    """One chunk of an operand."""

    position: tuple[int, ...]
    lengths: list[tuple[int | None, Any]]
    """For each axis, the selection's matching axis (None if broadcast) and the declared length."""


class Plan(NamedTuple):
    """The tasks of one write, and the Dask arrays whose chunks are their arguments."""

    write: Write
    operands: list[Any]
    tasks: list[_ChunkTask]


def checked(write: Write, source: Source) -> Copy:
    """Check an accumulation of Dask arrays, and leave its index arrays to the tasks."""
    parts = []
    if write.has_lazy_index or write.view.lookups:
        parts = _index_parts(write.target.shape, write.index)
        write = replace(write, view=write.target.whole, index=tuple(parts), has_lazy_index=True)
    if source.is_dask:
        write.convert(np.empty(0, source.dtype))
    else:
        source = source_of(write.convert(source.load()))
    _check_row_order([*parts, source.data], _keys.is_key(write.key))
    return Copy(write, source)


def plan(copy: Copy, cleanup: ExitStack) -> Plan:
    """Divide a write into tasks. `cleanup` finishes or frees their keys."""
    write, source = copy
    parts = write.index if write.has_lazy_index else ()
    operands, view, index_axes = _index_operands(write.view, parts)
    values = source.data
    ndim = len(view.shape)
    if values.ndim > ndim:
        if write.operation.accumulates:
            raise ValueError(f"could not broadcast shape {values.shape} into {ndim} dimensions")
        # An assignment allows extra leading axes of length 1.
        values = values[(0,) * (values.ndim - ndim)]
    operands.append(_Operand(values, range(ndim - values.ndim, ndim), None))
    while (chunks := _common_chunks(operands, view.shape, index_axes)) is None:
        for operand in operands:
            operand.data = with_known_chunks(operand.data)

    _keys.note_write(write.target, write.key if write.is_visible else False)
    count = math.prod(map(len, chunks))
    keys = _keys.ChunkKeys([False] * count)
    if not write.operation.is_idempotent:
        keys = cleanup.enter_context(_keys.chunk_keys(write.target, write.key, chunks, count))
    # Once Dask runs, any error might follow a partial write. So check now that the array exists,
    # unless a single chunk has to bear the round trips of a fence too.
    nbytes = sum(operand.data.nbytes for operand in operands)
    if write.is_visible and (count > 1 or nbytes <= _transfer.SLAB_BYTES):
        write.target.handle.checksum(0, 1)
    # Each task fills in its own chunks of the index arrays.
    write = replace(write, index=[None if _is_array(part) else part for part in parts])
    places = [operand.place for operand in operands[:-1]]
    borders = [[0, *itertools.accumulate(lengths)] for lengths in chunks]
    tasks = []
    for key, position in zip(keys.keys, np.ndindex(*map(len, chunks)), strict=True):
        box = []
        for axis, at in enumerate(position):
            box.append(slice(None) if axis in index_axes else slice(*borders[axis][at : at + 2]))
        blocks = [operand.block(position, chunks) for operand in operands]
        tasks.append(_ChunkTask(write, key, places, tuple(box), blocks))
    rechunked = [_rechunk(each, chunks) for each in operands]
    return _without_finished(Plan(write, rechunked, tasks), keys)


def _without_finished(plan: Plan, keys: _keys.ChunkKeys) -> Plan:
    """Drop the chunks that an earlier attempt has added, after repeating a few of them.

    Those raise if their values differ, and so expose a reused key before we add anything.
    """
    count = len(keys.finished)
    places = np.linspace(0, count - 1, min(count, _CHECKED_CHUNKS), dtype=int)
    run([plan._replace(tasks=[plan.tasks[keys.finished[place]] for place in places])])
    keys.has_begun = True
    finished = set(keys.finished)
    return plan._replace(tasks=[task for at, task in enumerate(plan.tasks) if at not in finished])


def needed_part(plan: Plan, place: int) -> Any:
    """Return the operand at `place`, with zeros instead of the chunks that no task uses."""
    data = plan.operands[place]
    needed = {task.blocks[place].position for task in plan.tasks}
    is_cut_on_several_axes = data.npartitions > max(data.numblocks, default=1)
    # We make an unused chunk of unknown length empty, which must not contradict its neighbors.
    if len(needed) == data.npartitions or (math.isnan(data.size) and is_cut_on_several_axes):
        return data
    name = f"needed-{os.urandom(16).hex()}"
    layer: dict[Any, Any] = {}
    for position in np.ndindex(data.numblocks):
        key = name, *position
        if position in needed:
            layer[key] = task_spec.Alias(key, (data.name, *position))
        else:
            lengths = [of_axis[at] for of_axis, at in zip(data.chunks, position, strict=True)]
            layer[key] = task_spec.Task(
                key, np.zeros, np.nan_to_num(lengths).astype(int), data.dtype
            )
    return _collection(name, layer, [data], data.chunks, data.dtype)


def run(plans: Sequence[Plan], also: Sequence[Any] = ()) -> list[Any]:
    """Run all tasks in one computation, and return the values of the Dask arrays in `also`.

    Once we have returned or raised, no task writes any more, unless the exception says so.
    """
    handles = [plan.write.target.handle for plan in plans if plan.tasks]
    if not handles:
        return _compute(*also)
    # A fence costs three round trips, which we don't spend on one chunk that fits in a slab.
    nbytes = sum(operand.nbytes for plan in plans for operand in plan.operands)
    is_one_slab = sum(len(plan.tasks) for plan in plans) == 1 and nbytes <= _transfer.SLAB_BYTES
    # The fencing token of a user's lock must not leave this process.
    if is_one_slab or handles[0].fence is not None:
        return _run_here(plans, also)
    pauses = 0
    while True:
        fence = _fence.Fence(handles)
        try:
            with fence as token:
                return _run_on_workers(plans, also, token)
        except BaseException as error:
            # If we were paused until our token expired, we can safely run the tasks again.
            if isinstance(error, Error) and fence.has_expired and pauses < _MAX_PAUSES:
                pauses += 1
                continue
            if pauses > 0 and isinstance(error, NotFoundError):
                text = "this process was paused until it lost its session and its temporary arrays"
                raise make("no_session", text) from error
            if _must_finish(plans[0].write):
                error.add_note("with replicas, chunks that had begun might still be added")
            raise


def _must_finish(write: Write) -> bool:
    """Return whether a chunk that is cut off halfway could never be resumed under its key."""
    return _keys.is_key(write.key) and write.target.handle.replicas > 1


def _run_on_workers(plans: Sequence[Plan], also: Sequence[Any], token: bytes) -> list[Any]:
    chunks = _graph(plans, lambda task: partial(task, token))
    name = f"finish-{chunks.name}"
    results = task_spec.List(*map(task_spec.TaskRef, chunks.__dask_keys__()))
    last = task_spec.Task((name,), _finish, results)
    return _compute(_collection(name, {(name,): last}, [chunks], ()), *also)[1:]


def _finish(_results: list[None]) -> None:
    """Do nothing. This task only exists to depend on all chunks."""


def _run_here(plans: Sequence[Plan], also: Sequence[Any]) -> list[Any]:
    """Compute the chunks with Dask, then fetch and write them in this process, one at a time."""
    kept, *rest = persist(_graph(plans, lambda _: _as_tuple), *also)  # type: ignore[no-untyped-call]
    tasks = [task for plan in plans for task in plan.tasks]
    for task, arguments in zip(tasks, kept.to_delayed(optimize_graph=False), strict=True):
        task(None, *arguments.compute())
    return _compute(*rest)


def _as_tuple(*operands: Any) -> tuple[Any, ...]:
    return operands


def _graph(plans: Sequence[Plan], function_for: Callable[[_ChunkTask], Any]) -> Any:
    """Return a Dask array with one chunk for each task: the result of a call with its operands."""
    # The name is random, because Dask would run two equal calls only once.
    name = f"write-{os.urandom(16).hex()}"
    layer: dict[Any, Any] = {}
    for _, operands, tasks in plans:
        for task in tasks:
            key = name, len(layer)
            pairs = zip(operands, task.blocks, strict=True)
            arguments = [task_spec.TaskRef((data.name, *block.position)) for data, block in pairs]
            layer[key] = task_spec.Task(key, function_for(task), *arguments)
    inputs = [operand for plan in plans for operand in plan.operands]
    return _collection(name, layer, inputs, ((1,) * len(layer),))


def _collection(
    name: str, layer: dict[Any, Any], inputs: list[Any], chunks: Any, dtype: Any = object
) -> Any:
    """Wrap tasks as an array, which Dask optimizes together with other arrays."""
    graph = HighLevelGraph.from_collections(name, layer, inputs)
    return dask.array.Array(graph, name, chunks, dtype)  # type: ignore[no-untyped-call]


def _compute(*arrays: Any) -> list[Any]:
    return list(compute(*arrays))  # type: ignore[no-untyped-call]


def to_dask_array(value: Any) -> Any:
    """Convert a value that `is_lazy` accepts."""
    if isinstance(value, dask.array.Array):
        return value
    if _sources.is_xarray(value):
        return value.data
    if hasattr(type(value), "to_dask_array"):
        if value.ndim == 0:
            return dask.array.asarray(value.compute())  # type: ignore[no-untyped-call]
        return value.to_dask_array()
    _masks_and_units.refuse_units(value)
    raise TypeError(f"a {type(value).__name__} has no shape: convert it to a Dask array")


def from_array(data: Any, chunks: tuple[Lengths, ...]) -> Any:
    """Wrap a `Storage` or an ndarray. Dask copies the latter, in case it is a mapping."""
    return dask.array.from_array(data, chunks, name=False)  # type: ignore[no-untyped-call]


def with_known_chunks(data: Any) -> Any:
    """Compute the chunk lengths of a Dask array if necessary, without changing the original."""
    return data.copy().compute_chunk_sizes() if math.isnan(data.size) else data


def _index_parts(shape: tuple[int, ...], index: Any) -> list[Any]:
    """Return the entries of an index, with integer arrays in place of each mask."""
    parts = []
    for part in index if isinstance(index, tuple) else (index,):
        if not _sources.is_lazy(part):
            parts.append(_index.normalize(part))
            continue
        lazy = to_dask_array(part)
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
            mask = with_known_chunks(part)
            if mask.shape != shape[axis:end]:
                raise IndexError(
                    f"a mask of shape {mask.shape} does not match the indexed dimensions "
                    f"{shape[axis:end]}"
                )
            positions = mask.nonzero()
            # The chunks of a mask's positions have nothing to do with those of another index array.
            if sum(map(_is_array, parts)) > 1:
                positions = map(with_known_chunks, positions)
            result += positions
        else:
            result.append(part)
        axis = end
    return result


def _is_array(part: Any) -> bool:
    """Return whether an entry of a normalized index is an array with at least one dimension."""
    return getattr(part, "ndim", 0) > 0


def _index_operands(whole: View, parts: Sequence[Any]) -> tuple[list[_Operand], View, range]:
    """Return the index arrays, the selection if they were empty, and their axes in it."""

    def select(shape: tuple[int, ...]) -> View:
        empty = np.empty(shape, np.intp)
        return whole.select(tuple(empty if _is_array(part) else part for part in parts))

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


def _check_row_order(operands: list[Any], has_key: bool) -> None:
    """Reject operands whose rows might be in different orders.

    Dask optimizes each column of a DataFrame separately when it becomes an array. Every column then
    gets a shuffle of its own, and we would silently add the values of other rows.
    """
    shuffles = set()
    for lazy in filter(_sources.is_lazy, operands):
        keys = [key for key in lazy.dask if dask_internals.UNORDERED_SHUFFLE.search(str(key))]
        shuffles.add(frozenset(keys))
    if len(shuffles - {frozenset()}) > 1:
        raise ValueError(
            "the arguments come from separate shuffles of a DataFrame, so their rows can be in "
            "different orders: pass fields of one df.to_records(), or persist() the DataFrame first"
        )
    is_on_disk = any(dask_internals.DISK_SHUFFLE in str(key) for keys in shuffles for key in keys)
    if has_key and is_on_disk:
        raise ValueError(
            "Dask's shuffle on disk orders the rows differently each time, so a call with a key "
            "could not be repeated: pass shuffle_method='tasks', or use a distributed Client"
        )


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
            cuts[axis].append(data.chunks[own] if _sources.is_lazy(data) else (data.shape[own],))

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
    if not _sources.is_lazy(data):
        return from_array(data, tuple(wanted))
    known = {own: lengths for own, lengths in enumerate(wanted) if not math.isnan(sum(lengths))}
    # We only split chunks, which needs no shuffle.
    return data.rechunk(known, method="tasks")


@dataclass
class _ChunkTask:
    """The task for one chunk of the selection. Its arguments are the chunks of the operands."""

    write: Write
    key: Any
    places: list[Any]
    """The position of each index array in the index."""

    box: tuple[slice, ...]
    """The part of the selection that the chunk covers, on the axes that slices produce."""

    blocks: list[_Block]

    def __call__(self, token: bytes | None, *operands: Any) -> None:
        self._check_shapes(operands)
        *index_arrays, values = operands
        parts = list(self.write.index)
        for place, chunk in zip(self.places, index_arrays, strict=True):
            parts[place] = _index.unmasked(chunk)
            if parts[place].size == 0:
                parts[place] = parts[place].astype(np.intp)
            elif parts[place].dtype == bool:
                raise IndexError("a Dask chunk is a mask, but its array declares integers")
        view = self.write.view.select(tuple(parts)) if parts else self.write.view
        handle = self.write.target.handle
        if token is not None and _must_finish(self.write):
            # We can only check that the call hasn't ended before this chunk begins.
            _fence.fenced(handle, token).checksum(0, 1)
        elif token is not None:
            handle = _fence.fenced(handle, token)
        replace(self.write, view=view.piece(self.box), index=..., key=self.key).apply(
            values, handle
        )

    def _check_shapes(self, operands: Sequence[Any]) -> None:
        """Reject chunks that we would otherwise broadcast silently, or pair with the wrong ones."""
        found: dict[int | None, int] = {}
        for chunk, (_, expected) in zip(operands, self.blocks, strict=True):
            shape = np.shape(chunk)
            wanted = [length for _, length in expected]
            for own, (axis, length) in enumerate(expected[: len(shape)]):
                if math.isnan(length):
                    wanted[own] = found.setdefault(axis, shape[own])
            if shape != tuple(wanted):
                raise ValueError(
                    f"a Dask chunk has shape {shape}, but its array declares {tuple(wanted)}: "
                    "correct its chunks, or call compute_chunk_sizes() if they are unknown"
                )
