"""Runs checked writes: at once, in one batch, slab by slab, or on Dask's workers.

We isolate sources that overlap their target, show progress, and report a partial failure.
`Write.apply` and `_transfer` do the same within a single ndarray.
"""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from mcomp import _core, _display, _keys, _named_bytes, _tasks
from mcomp._errors import Error, FullError, KeyReusedError, partly_done
from mcomp._named_bytes import is_instance
from mcomp._shards import ANYWHERE
from mcomp._storage import _label, _transfer
from mcomp._storage._storage import Storage, add_draft
from mcomp._write import _sources
from mcomp._write._sources import Source, source_of
from mcomp._write._write import Copy, Write, write_to_draft

if TYPE_CHECKING:
    from mcomp._write._chunks import Plan


def run(copies: Sequence[Copy], also: Sequence[Any] = ()) -> list[Any]:
    """Write all sources, as if they had been copied first. A shared Dask task runs only once.

    `also` has further Dask arrays for the same computation, whose values we return.
    """
    results: list[Any] = []
    with ExitStack() as cleanup:
        lazy = []
        small = []
        others = []
        for copy in _isolated(copies, cleanup):
            if _runs_on_dask(copy):
                lazy.append(copy)
            elif len(copies) > 1 and is_loaded(copy.source) and not _is_large(copy):
                small.append(copy)
            else:
                others.append(copy)
        names = [write.target.name for write, _ in copies if write.is_visible]
        if lazy or also:
            from mcomp._write import _chunks

            plans = [_isolated_plan(_chunks.plan(copy, cleanup), cleanup) for copy in lazy]
            with _reporting_partial(names):
                results = _chunks.run(plans, also)
        if small:
            with _reporting_partial(names if lazy else []):
                _write_batch(small)
        with _reporting_partial(names if len(copies) > 1 else []):
            for copy in others:
                _write_here(copy)
    return results


def is_loaded(source: Source) -> bool:
    """Return whether a source's elements already occupy this process's memory."""
    return source.is_in_memory and not isinstance(source.data, np.memmap)


def _is_large(copy: Copy) -> bool:
    itemsize = max(copy.source.dtype.itemsize, copy.write.view.dtype.itemsize)
    return math.prod(copy.source.shape) * itemsize > _transfer.SLAB_BYTES


def _runs_on_dask(copy: Copy) -> bool:
    write, source = copy
    if write.operation.accumulates:
        return write.has_lazy_index or source.is_dask
    # We simply fetch a scalar, unless it might share its tasks with the rest of a new dataset.
    is_fetched = not source.shape and write.is_visible
    return source.is_dask and not is_fetched and source.can_stream_to(write.view)


def _needs_slabs(copy: Copy) -> bool:
    write, source = copy
    if _keys.is_key(write.key) or not (_is_large(copy) and source.can_stream_to(write.view)):
        return False
    if not source.is_in_memory:
        return True
    # `Write.apply` casts an assigned ndarray in slabs by itself, and keeps each block atomic.
    # Nobody reads the blocks of an invisible write, whose exact cast would need a whole copy.
    accumulates_file = write.operation.accumulates and not is_loaded(source)
    return source.dtype != write.view.dtype and (accumulates_file or not write.is_visible)


def _write_here(copy: Copy) -> None:
    """Read a source in this process, and write it."""
    write, source = copy
    if not _needs_slabs(copy):
        write.apply(source.load(), write.target.handle)
        return
    source = source.in_order_for(write.view, write.target.order)
    if write.operation.accumulates and _is_worth_a_trial(copy):
        # A partial accumulation can't be repeated, so we first look for bad values.
        for box in source.slabs():
            write.convert(source.read(box))
    write = replace(write, view=_transfer.with_private_lookups(write.view))
    with _display.progress(write.target.name, source.nbytes, writes=write.is_visible) as advance:
        for box in source.slabs():
            # A slab covers the whole of each axis along which the source is broadcast.
            place = [slice(None)] * len(write.view.shape)
            for axis in range(-min(len(place), len(box)), 0):
                if source.shape[axis] > 1:
                    place[axis] = box[axis]
            write.piece(tuple(place)).apply(source.read(box), write.target.handle)
            advance(math.prod(part.stop - part.start for part in box) * source.dtype.itemsize)


def _is_worth_a_trial(copy: Copy) -> bool:
    """Return whether a source is cheap to read twice or often has gaps, and might be refused."""
    if copy.source.is_in_memory:
        return copy.write.casting == "in_range" or _transfer.might_overflow_raise()
    return is_instance(copy.source.base, "netCDF4", "Variable") and copy.source.base.mask


def _write_batch(copies: Sequence[Copy]) -> None:
    items = []
    for write, source in copies:
        items.append(write.batch_item(source.data, write.target.handle, copy=False))
    first = copies[0].write
    _tasks.note_write(first.target.name, may_repeat=not first.is_visible)
    run_batch(first.target.handle, items, first.is_visible)


def run_batch(
    client: _core.Cluster, items: list[_core._BatchItem], is_visible: bool = False
) -> None:
    """Run native operations with the fencing token of `client`, and raise the first error.

    `is_visible` means that readers can see the effects, so an error must admit to a partial one.
    """
    errors = [result for result in client.batch(items) if isinstance(result, Error)]
    if not errors:
        return
    has_no_effect = len(errors) == len(items) and all(each.outcome == "fail" for each in errors)
    if has_no_effect or not is_visible:
        raise errors[0]
    text = f"{errors[0]}; some of the values might have been written"
    raise partly_done(errors[0], text) from errors[0]


@contextmanager
def _reporting_partial(names: Sequence[str]) -> Iterator[None]:
    """Report a failure as a partial write to the arrays with these names, if there are any."""
    try:
        yield
    except BaseException as error:
        if not names:
            raise
        arrays = ", ".join(map(repr, dict.fromkeys(names)))
        text = f"other chunks might have been written to {arrays}"
        # An unknown outcome invites a retry, which can't help if a key was reused.
        if isinstance(error, Error) and not isinstance(error, KeyReusedError):
            raise partly_done(
                error, "; ".join([str(error), text, *getattr(error, "__notes__", ())])
            ) from error
        error.add_note(text)
        raise


# Copies of sources


def loaded(copies: Sequence[Copy]) -> list[Copy]:
    """Read and convert sources into this process. All Dask arrays are computed together."""
    lazy = [source.data for _, source in copies if source.is_dask]
    computed = iter(sys.modules["dask"].compute(*lazy) if lazy else ())
    results = []
    for write, source in copies:
        if source.is_dask:
            source = replace(source, data=np.asanyarray(next(computed)))
        elements = write.to_ndarray(source.load())
        # A mapping might be of an array that we overwrite.
        if _transfer.is_mapped(elements):
            elements = _transfer.copy_of(elements)
        results.append(Copy(replace(write, form=None), source_of(elements)))
    return results


def staged(copies: Sequence[Copy], cleanup: ExitStack) -> list[Copy]:
    """Convert each source that isn't loaded into a temporary array, which `cleanup` frees."""
    results = []
    fills = []
    first = copies[0].write.target
    drafts = cleanup.enter_context(_named_bytes.Drafts(first.handle, replace=True))
    for write, source in copies:
        if not is_loaded(source):
            layout = _label.new_layout(write.view.dtype, source.shape, "C")
            draft = add_draft(drafts, write.target.name, layout, [], ANYWHERE)
            fills.append(Copy(write_to_draft(draft, write.casting, write.form), source))
            write = replace(write, form=None)
            source = _sources.of_storage(draft)
        results.append(Copy(write, source))
    with _named_bytes.filling(first.name):
        run(fills)
    return results


def _isolated(copies: Sequence[Copy], cleanup: ExitStack) -> Sequence[Copy]:
    """Replace sources that read a target with temporary arrays.

    Otherwise ``a[::-1] = a`` or ``a[...] = a.to_dask().T`` would read what it has overwritten.
    """
    writes = [write for write, _ in copies if write.is_visible]
    if not writes or not (len(copies) > 1 or _runs_on_dask(copies[0]) or _needs_slabs(copies[0])):
        return copies
    if writes[0].operation.accumulates and _runs_on_dask(copies[0]):
        # We leave this to `_isolated_plan`.
        return copies
    if not any(_reads(source, writes) for _, source in copies):
        return copies
    if any(source.is_dask for _, source in copies):
        return _staged_for_dask(copies, cleanup)
    try:
        return staged(copies, cleanup)
    except FullError:
        # Our own memory is the only other place for the copy.
        return loaded(copies)


def _isolated_plan(plan: Plan, cleanup: ExitStack) -> Plan:
    """Like `_isolated`, for an accumulation, whose finished chunks we must not compute again."""
    from mcomp._write import _chunks

    write = plan.write
    if not write.operation.accumulates or not plan.tasks:
        return plan
    operands = list(plan.operands)
    for place, operand in enumerate(operands):
        if not _reads(source_of(operand), [write]):
            continue
        # A temporary array gets the dtype of its write's view, but an index must keep its own.
        dtype = write.view.dtype if place == len(operands) - 1 else operand.dtype
        staging = replace(write, view=replace(write.view, dtype=dtype), form=None)
        copy = Copy(staging, source_of(_chunks.needed_part(plan, place)))
        operands[place] = _staged_for_dask([copy], cleanup)[0].source.data
    return plan._replace(operands=operands)


def _staged_for_dask(copies: Sequence[Copy], cleanup: ExitStack) -> list[Copy]:
    """Like `staged`, but Dask arrays keep their chunks, so that the workers still write them."""
    from mcomp._write import _chunks

    copies = [
        Copy(w, source_of(_chunks.with_known_chunks(s.data)) if s.is_dask else s) for w, s in copies
    ]
    results = staged(copies, cleanup)
    for (_, original), (_, source) in zip(copies, results, strict=True):
        if original.is_dask:
            source.data = _chunks.from_array(source.data, original.data.chunks)
    return results


def _reads(source: Source, writes: Sequence[Write]) -> bool:
    """Return whether a source might read bytes that one of the writes changes."""
    for array, write in itertools.product(source.inputs(), writes):
        if array is None:
            return True
        target = write.target
        # An array in a snapshot keeps the generation that it had in the cluster.
        if type(array) is Storage and array.allocation.generation == target.allocation.generation:
            start, end = target.bounds() if write.view.lookups else write.view.bounds()
            other_start, other_end = array.bounds()
            if start < other_end and other_start < end:
                return True
    return False
