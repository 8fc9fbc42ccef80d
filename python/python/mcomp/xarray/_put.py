"""Storing a new dataset. We fill drafts for all its parts, and publish them in one step."""

from __future__ import annotations

import operator
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import xarray as xr
from numpy.typing import NDArray

from mcomp import _core, _named_bytes
from mcomp._errors import make
from mcomp._named_bytes import is_instance
from mcomp._shards import ANYWHERE, Placement
from mcomp._storage import _annotations, _label, _variable
from mcomp._storage._storage import add_draft, check_dims
from mcomp._write import _executor, _key_checks, _sources
from mcomp._write._write import Copy, write_to_draft
from mcomp.xarray import _encoding, _stored

_LABEL_BUDGET = 48 << 10
"""How much of the 64 KiB for publishing we plan to use for names and labels."""

_OTHER_LABELS = 256
"""About how many bytes a variable needs of that budget, apart from its attributes."""


def put(
    core: _core.Cluster,
    name: str,
    dataset: xr.Dataset,
    placement: Placement,
    maxshape: Mapping[str, int] | None,
    replace: bool,
    exist_ok: bool,
) -> None:
    """Implement `mcomp.xarray.put`."""
    growth = None if maxshape is None else _check_maxshape(dataset, maxshape)
    old = _old_variables(core, name) if replace else {}
    obsolete = [allocation for key, allocation in old.items() if key not in dataset.variables]

    # We allocate everything before we copy anything, so that most errors show up at once. Only
    # Python objects in Dask must wait, because their values decide how we store them.
    def publish(drafts: _named_bytes.Drafts) -> _core.Allocation:
        drafts.take_turn(name)
        builder = _Builder(drafts, name, dataset, placement, growth)
        copies = []
        deferred = {}
        for key in builder.keys:
            variable = dataset.variables[key]
            if variable.dtype.kind in "OT" and variable.chunks is not None:
                deferred[key] = variable.data
            else:
                copies.append(builder.add_variable(key))
        manifest = builder.add_manifest()
        drafts.check_size()
        if replace:
            _key_checks.check_replacement(core, name, old.values())
        with _named_bytes.filling(name):
            computed = _executor.run(copies, also=list(deferred.values()))
        copies = list(map(builder.add_variable, deferred, computed))
        with _named_bytes.filling(name):
            _executor.run(copies)
        drafts.publish_all()
        return manifest

    existing, is_new = _named_bytes.create(core, name, publish, replace, exist_ok)
    if not is_new and (problem := _difference(core, existing, dataset, growth)):
        raise _named_bytes.mismatch(existing, problem)
    _named_bytes.free_all(core, obsolete)


def _difference(
    core: _core.Cluster, existing: _core.Allocation, new: xr.Dataset, growth: tuple[str, int] | None
) -> str | None:
    """Say why an existing value can't stand in for a new dataset, as `exist_ok` asks."""
    if _named_bytes.DATASET not in dict(existing.labels):
        return "is not a dataset"
    stored = _stored.open_live(core, existing.name or "", "r")
    if set(stored.variables) != set(new.variables):
        return f"has the variables {list(stored.variables)}, not {list(new.variables)}"
    maxshape = {} if stored.growing_dim is None else {stored.growing_dim: stored.layout.maxshape[0]}
    if maxshape != dict([growth] if growth else []):
        return f"has the maxshape {maxshape or None}"
    arrays, _ = stored.freeze()
    for key, own in stored.variables.items():
        variable = new.variables[key]
        shape = arrays[key].shape
        # Other processes might have appended steps already.
        if own.dims == variable.dims and stored.growing_dim in own.dims:
            shape = min(shape[0], variable.shape[0]), *shape[1:]
        if (own.dims, shape) != (variable.dims, variable.shape):
            return f"its {key!r} has the dimensions {own.dims} and the shape {arrays[key].shape}"
        dtype = np.dtype(object) if _holds_objects(variable) else variable.dtype
        if own.form.value_dtype != _widened(dtype, variable.encoding):
            return f"its {key!r} has dtype {own.form.value_dtype}, not {dtype}"
    return None


def _check_maxshape(dataset: xr.Dataset, maxshape: Mapping[str, int]) -> tuple[str, int]:
    """Return the dimension along which a dataset is to grow, and its greatest length."""
    if not isinstance(maxshape, Mapping) or len(maxshape) != 1 or None in maxshape.values():
        raise make(
            "usage",
            f"invalid maxshape {maxshape!r}: name the one dimension that grows, with the length to "
            "reserve memory for, as in {'time': 366}",
        )
    [(dim, length)] = maxshape.items()
    if dim in dataset.coords and dim not in dataset.dims:
        raise make("usage", f"{dim!r} is no dimension yet: call expand_dims({dim!r}) first")
    check_dims([dim], [str(each) for each in dataset.dims])
    if not dataset.sizes[dim] <= operator.index(length) < 2**63:
        raise make(
            "usage",
            f"{dim!r} already has the length {dataset.sizes[dim]}, so its maxshape cannot be "
            f"{length}: reserve at least as much as it has",
        )
    for key, variable in dataset.variables.items():
        if dim in variable.dims[1:]:
            raise make(
                "usage",
                f"the variable {key!r} has the dimensions {variable.dims}, but only the first can "
                f"grow: call transpose({dim!r}, ...) first",
            )
    return dim, operator.index(length)


def _old_variables(core: _core.Cluster, name: str) -> dict[str, _core.Allocation]:
    """Find the variables of any earlier version of the dataset, by their keys."""
    variables = {}
    for allocation in core.with_prefix(f"{name}/"):
        membership = _variable.Membership.of(core, allocation)
        # A dataset can have another one below its name.
        if membership is not None and allocation.name == f"{name}/{membership.key}":
            variables[membership.key] = allocation
    return variables


class _Builder:
    """Allocates the drafts of one dataset."""

    def __init__(
        self,
        drafts: _named_bytes.Drafts,
        name: str,
        dataset: xr.Dataset,
        placement: Placement,
        growth: tuple[str, int] | None,
    ) -> None:
        self.keys: list[str] = []
        for key in dataset.variables:
            if not isinstance(key, str):
                raise TypeError(f"the variable name {key!r} is not a string: rename() it")
            self.keys.append(key)
        self._drafts = drafts
        self._name = name
        self._dataset = dataset
        self._placement = placement
        self._growth = growth
        self._id = os.urandom(8).hex()
        # The attributes that don't fit into their variable's label.
        self._large_attrs = {key for key in self.keys if not self._fit_label(key)}

    def _fit_label(self, key: str) -> bool:
        attrs = self._dataset.variables[key].attrs
        with self._naming(key):
            size = len(_annotations.to_json(attrs).encode())
        share = min(_LABEL_BUDGET // len(self.keys), _annotations.MAX_LABEL)
        return not attrs or size + _OTHER_LABELS <= share

    @contextmanager
    def _naming(self, key: str) -> Iterator[None]:
        try:
            yield
        except (TypeError, ValueError) as error:
            error.add_note(f"while storing the variable {key!r} of {self._name!r}")
            raise

    def add_variable(self, key: str, computed: Any = None) -> Copy:
        """Allocate a variable's array. `computed` replaces its values if it isn't None."""
        variable = self._dataset.variables[key]
        with self._naming(key):
            if not _holds_objects(variable):
                source = _sources.source_of(variable)
                source.check_shape_is_known()
                dtype = _widened(source.dtype, variable.encoding)
                return self._allocate(key, source, _variable.Form(dtype))
            values = variable.values if computed is None else computed
            objects = _variable.to_objects(values)
            form = _form_for(objects, variable.encoding, self._grows(variable))
            return self._allocate(key, _sources.source_of(form.encode(objects)), form)

    def _grows(self, variable: xr.Variable) -> bool:
        return self._growth is not None and self._growth[0] in variable.dims

    def _allocate(self, key: str, source: _sources.Source, form: _variable.Form) -> Copy:
        variable = self._dataset.variables[key]
        name = f"{self._name}/{key}"
        if self._growth is not None and self._grows(variable):
            maxshape = self._growth[1], *source.shape[1:]
            layout = _label.new_layout(form.dtype, maxshape, "C").with_shared_length()
        else:
            layout = _label.new_layout(form.dtype, source.shape, "C")
        is_small = key in self._dataset.coords or variable.ndim == 0
        placement = ANYWHERE if is_small else self._placement
        draft = add_draft(self._drafts, name, layout, self._labels(key, layout, form), placement)
        if layout.can_grow:
            draft = draft.part(slice(0, source.shape[0]))
        return Copy(write_to_draft(draft, "exact", _variable.Form(form.dtype)), source)

    def _labels(
        self, key: str, layout: _core.Layout, form: _variable.Form
    ) -> list[tuple[str, str]]:
        variable = self._dataset.variables[key]
        labels = [(_named_bytes.VARIABLE, f"{self._id}/{key}")]
        attrs = dict(variable.attrs)
        fill = np.zeros((), form.dtype)
        if isinstance(form, _variable.Objects):
            labels.append(form.label())
            fill[()] = form.missing
        if key in self._large_attrs:
            labels.append(_annotations.ATTRS_IN_DATASET)
            attrs = {}
        if _encoding.is_packed(variable.encoding, form.value_dtype):
            flag = _variable.CHANGED_FLAGS.start + self.keys.index(key)
            labels.append((_variable.PACKED, str(flag)))
        dims: Any = variable.dims
        return labels + _annotations.encode(layout, dims, attrs, fill)

    def add_manifest(self) -> _core.Allocation:
        """Allocate and fill the dataset's own allocation."""
        dataset = self._dataset
        entries = {}
        for key in self.keys:
            variable = dataset.variables[key]
            entries[key] = {
                "is_coordinate": key in dataset.coords,
                "encoding": _encoding.to_manifest(variable.encoding),
                "attrs": variable.attrs if key in self._large_attrs else None,
            }
        encoding = {}
        unlimited = dataset.encoding.get("unlimited_dims")
        if unlimited is not None:
            encoding["unlimited_dims"] = [unlimited] if isinstance(unlimited, str) else [*unlimited]
        manifest = {
            "attrs": dataset.attrs,
            "encoding": encoding,
            "maxshape": self._growth,
            "variables": entries,
        }
        length = 0 if self._growth is None else dataset.sizes[self._growth[0]]
        state = length.to_bytes(_variable.MANIFEST_OFFSET, "little")
        contents = state + _annotations.to_json(manifest, "dataset").encode()
        draft = self._drafts.add(self._name, len(contents), [(_named_bytes.DATASET, self._id)])
        _named_bytes.write(self._drafts.core.open(draft), contents, self._name)
        return draft


def _holds_objects(variable: xr.Variable) -> bool:
    dtype = variable.dtype
    if isinstance(dtype, np.dtype) or dtype.type is str:
        return dtype.kind in "OT"
    raise TypeError(f"pandas dtype {dtype} cannot be stored: convert it with astype()")


def _form_for(objects: NDArray[Any], encoding: Mapping[str, Any], grows: bool) -> _variable.Objects:
    """Choose how to store these Python objects."""
    present = objects[~_variable.find_missing(objects)].tolist()
    integers = np.dtype("<i8")
    no_date = np.iinfo(integers).min
    if present and is_instance(present[0], "cftime", "datetime"):
        return _variable.Dates(integers, no_date, present[0].calendar, present[0].has_year_zero)
    if not present and "calendar" in encoding:
        import cftime

        date = cftime.datetime(1970, 1, 1, calendar=encoding["calendar"])
        return _variable.Dates(integers, no_date, date.calendar, date.has_year_zero)

    requested = np.dtype(encoding.get("dtype") or object)
    has_width = requested.kind in "SU" and _variable.width_of(requested) > 1
    if grows and not present and not has_width:
        raise ValueError(
            "the variable has no values yet that show what it will hold: include one step, or set "
            "a calendar or a dtype such as 'U32' in its encoding"
        )
    kinds = set(map(type, present))
    marker: Any
    if kinds and kinds <= {bytes, np.bytes_} or not kinds and has_width and requested.kind == "S":
        marker = b"\xff"
    elif kinds <= {str, np.str_}:
        # Unicode reserves this noncharacter for such internal uses.
        marker = "\uffff"
    else:
        raise TypeError(
            f"Python objects of the types {sorted(kind.__name__ for kind in kinds)} cannot be "
            "stored, only cftime dates and strings: convert them with astype(), or a MultiIndex "
            "with reset_index()"
        )
    while marker in present:
        marker += marker[:1]
    dtype = np.array([marker, max(present, key=len, default=marker)]).dtype
    return _variable.Strings(_widened(dtype, encoding), marker)


def _widened(dtype: np.dtype[Any], encoding: Mapping[str, Any]) -> np.dtype[Any]:
    """Return a dtype with room for as many characters as the encoding asks for."""
    requested = np.dtype(encoding.get("dtype") or dtype)
    if dtype.kind in "SU" and requested.kind in "SU":
        width = _variable.width_of(requested)
        return np.result_type(dtype, f"{dtype.kind}{width}") if width > 1 else dtype
    return dtype
