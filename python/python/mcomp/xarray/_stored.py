"""An open dataset: its own allocation, and the arrays of its variables.

The allocation ``NAME`` starts with one block for the state that changes, which is the length and
the changed flags. The immutable *manifest* follows. docs/internals/arrays.md specifies both.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

from mcomp import _core, _named_bytes
from mcomp._array._saved_array import FileHandle
from mcomp._errors import NotFoundError, UsageError, make
from mcomp._places import find, handle_of, no_such_name
from mcomp._snapshots import Snapshot
from mcomp._storage import _annotations, _variable
from mcomp._storage._storage import Storage
from mcomp._write._executor import run_batch

_OPEN_ATTEMPTS = 10
_MAX_CACHED = 16

_Recent = dict[str, tuple[object, "StoredDataset"]]

_cache: weakref.WeakKeyDictionary[_core.Cluster, _Recent] = weakref.WeakKeyDictionary()
"""The datasets that each client has recently written, each with what identifies its version."""


@dataclass
class StoredVariable:
    """A variable's array, and all that a dataset knows about it."""

    array: Storage
    dims: tuple[str, ...]
    attrs: dict[str, Any]
    encoding: dict[str, Any]
    is_coordinate: bool
    form: _variable.Form
    changed_flag: int | None


@dataclass
class StoredDataset:
    """One version of a dataset, in a cluster or in a snapshot."""

    name: str
    handle: _core.Cluster
    attrs: dict[str, Any]
    encoding: dict[str, Any]
    variables: dict[str, StoredVariable]

    growing_dim: str | None
    layout: _core.Layout
    """Describes the dataset's allocation as an array with empty rows, to which we can append."""

    _marked: set[int] = field(default_factory=set)
    """The changed flags that we have set. Nothing ever clears one."""

    def freeze(self) -> tuple[dict[str, Storage], set[str]]:
        """Return the arrays with the rows that exist now, and which packed ones have changed."""
        state = bytearray(_variable.CHANGED_FLAGS.start + len(self.variables))
        self.handle.read_into(0, state)
        length = self.layout.length_from(bytes(state[:8]), self.name)
        arrays = {}
        changed = set()
        for key, variable in self.variables.items():
            arrays[key] = variable.array
            # The length in a snapshot never changes, so its arrays agree by themselves.
            if self.growing_dim in variable.dims and type(variable.array) is Storage:
                arrays[key] = variable.array.part(slice(0, length))
            flag = variable.changed_flag
            if flag is not None and state[flag : flag + 1] != b"\0":
                changed.add(key)
        return arrays, changed

    def before_write(self, keys: Iterable[str]) -> None:
        """Like `Membership.before_write` for each of these variables, in one round trip."""
        flags = {self.variables[key].changed_flag for key in keys}
        unmarked = {flag for flag in flags if flag is not None} - self._marked
        if unmarked:
            run_batch(self.handle, [("write", self.handle, flag, b"\1") for flag in unmarked])
            self._marked |= unmarked


def open_saved(snapshot: Snapshot, name: str) -> StoredDataset:
    """Open a dataset in a snapshot."""
    allocation = snapshot._dataset.find(name)
    handle = cast(_core.Cluster, FileHandle(snapshot._dataset, name))
    manifest = _manifest_of(handle, allocation)
    arrays = {key: snapshot[f"{name}/{key}"]._storage for key in manifest["variables"]}
    return _assemble(handle, allocation, manifest, arrays)


def open_for_writing(core: _core.Cluster, name: str) -> StoredDataset:
    """Like `open_live`, but in one round trip if no variable has been replaced since the last call.

    We needn't look up the dataset itself, because every write also uses its handle.
    """
    recent = _cache.setdefault(core, {})
    listed = core.with_prefix(f"{name}/")
    # Unlike the generations, a handle also changes when the client reconnects.
    version = [each.generation for each in listed], listed and handle_of(core, listed[0])
    known_version, known = recent.get(name, (None, None))
    if known is not None and listed and version == known_version:
        return known
    dataset = open_live(core, name, "r+")
    if len(recent) >= _MAX_CACHED:
        recent.clear()
    recent[name] = version, dataset
    return dataset


def open_live(core: _core.Cluster, name: str, mode: str) -> StoredDataset:
    """Open one version of a dataset in the cluster."""
    allocation = find(core, name)
    for _ in range(_OPEN_ATTEMPTS):
        failure = None
        try:
            dataset = _open_version(core, allocation, mode)
        except (NotFoundError, UsageError) as error:
            failure = error
        # `put` and a restore replace a dataset together with its arrays. So if it is still the same
        # allocation, the arrays that we have listed belong to it.
        current = find(core, name)
        if current.generation != allocation.generation:
            allocation = current
            continue
        if failure is not None:
            raise failure
        return dataset
    raise make(
        "not_found",
        f"{name!r} was replaced {_OPEN_ATTEMPTS} times while it was being opened: "
        "replace it less often, or change it with mcomp.xarray.write()",
    )


def _manifest_of(handle: _core.Cluster, allocation: _core.Allocation) -> dict[str, Any]:
    """Read a dataset's manifest. We check the label first, so we never download a large array."""
    if _named_bytes.DATASET not in dict(allocation.labels):
        raise make(
            "usage", f"{allocation.name!r} is not a dataset: use mcomp.attach() or mcomp.get()"
        )
    return _variable.read_manifest(handle, allocation)


def _open_version(core: _core.Cluster, allocation: _core.Allocation, mode: str) -> StoredDataset:
    handle = handle_of(core, allocation)
    manifest = _manifest_of(handle, allocation)
    by_name = {each.name: each for each in core.with_prefix(f"{allocation.name}/")}
    arrays = {}
    for key in manifest["variables"]:
        name = f"{allocation.name}/{key}"
        if name not in by_name:
            raise no_such_name(name)
        arrays[key] = Storage(core, by_name[name], mode)
    return _assemble(handle, allocation, manifest, arrays)


def _assemble(
    handle: _core.Cluster,
    allocation: _core.Allocation,
    manifest: dict[str, Any],
    arrays: Mapping[str, Storage],
) -> StoredDataset:
    growing_dim, max_length = manifest["maxshape"] or (None, 0)
    dataset_id = dict(allocation.labels)[_named_bytes.DATASET]
    variables = {}
    sizes = {} if growing_dim is None else {growing_dim: max_length}
    for key, array in arrays.items():
        # A program can replace a variable with any array, which the manifest then doesn't describe.
        membership = array.membership
        is_original = membership is not None and membership.dataset_id == dataset_id
        variable = _variable_of(array, manifest["variables"][key], is_original)
        pairs = zip(variable.dims, array.maximal.shape, strict=True)
        fits = all(sizes.setdefault(dim, size) == size for dim, size in pairs)
        if growing_dim in variable.dims:
            fits = fits and is_original and array.layout.can_grow
        if not fits or (array.layout.can_grow and variable.dims[0] != growing_dim):
            raise make(
                "usage",
                f"{array.name!r} doesn't have the shape of its dataset, or doesn't grow with it, "
                "because a variable was replaced: put() the whole dataset again",
            )
        variables[key] = variable
    if growing_dim is not None and not any(array.layout.can_grow for array in arrays.values()):
        raise make("usage", f"the dataset {allocation.name!r} is damaged: put() it again")
    return StoredDataset(
        allocation.name or "",
        handle,
        manifest["attrs"],
        manifest["encoding"],
        variables,
        growing_dim,
        _variable.length_layout(max_length),
    )


def _variable_of(array: Storage, entry: dict[str, Any], is_original: bool) -> StoredVariable:
    allocation = array.allocation
    if is_original and entry["attrs"] is not None:
        attrs = dict(entry["attrs"])
    else:
        attrs = _annotations.attrs_of(allocation)
    return StoredVariable(
        array,
        array.dims or tuple(f"dim_{axis}" for axis in range(array.ndim)),
        attrs,
        entry["encoding"] if is_original else {},
        entry["is_coordinate"],
        array.form(),
        _variable.changed_flag_of(allocation) if is_original else None,
    )
