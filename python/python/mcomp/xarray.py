"""Store an `xarray.Dataset` as shared arrays, and open it again in any process.

Each variable becomes an ordinary `mcomp.Array` named ``NAME/VARIABLE``, with the variable's
dimension names and attributes. The object ``NAME`` holds the attributes of the whole dataset, and
lists its variables and coordinates. Delete all of them with ``mcomp.remove(NAME, recursive=True)``.

Examples
--------
>>> import xarray as xr
>>> weather = xr.Dataset({"rain": ("day", [0.0, 2.5])}, {"day": [1, 2]})
>>> mcomp.xarray.put("weather", weather)
>>> mcomp.ls("weather")
['weather', 'weather/day', 'weather/rain']
>>> mcomp.attach("weather/rain")[0] = 1
>>> float(mcomp.xarray.attach("weather").rain.sum())
3.5
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import numpy as np
import xarray as xr
from numpy.typing import NDArray

from mcomp import _array, _core, _store, _values
from mcomp._cluster import Cluster, default_cluster
from mcomp._errors import LockLostError, NotFoundError, UsageError, make
from mcomp._places import find
from mcomp._shards import Placement
from mcomp._snapshots import Snapshot

__all__ = ["attach", "put"]

_FORMAT = "mcomp.xarray 1"
"""Marks an object as the *manifest* of a dataset, which is a dict with these keys:

    "format"       this string
    "attrs"        the attributes of the dataset
    "variables"    maps each variable's name to how we store it: "plain", "cftime" or "strings"
    "encodings"    maps each variable's name to the part of its `encoding` that we keep
    "coords"       the names of the variables that are coordinates
"""

_LINK_KEYS = ("bounds", "cell_measures", "climatology", "formula_terms", "grid_mapping")
"""The CF attributes that name other variables, and that xarray can move to `encoding`."""

_TIME_KEYS = (
    "units", "calendar", "dtype", "scale_factor", "add_offset", "_FillValue", "missing_value",
)  # fmt: skip
"""The keys of `encoding` that say how a file stores times.

Without them, `to_netcdf` would choose different units for a time axis and its bounds, which other
programs would misread.
"""

_TIME_ENCODING = {"units": "microseconds since 1970-01-01", "dtype": np.dtype("i8")}
"""How we store cftime dates. This is their full resolution, and covers 292,000 years each way."""

_MISSING_KEY = "mcomp_missing_string"
"""The attribute of an array of strings that says which string stands for a missing value."""

_ATTACH_ATTEMPTS = 10


def put(
    name: str,
    dataset: xr.Dataset,
    *,
    split: bool | Iterable[int] = False,
    replace: bool = False,
    cluster: Cluster | None = None,
) -> None:
    """Copy a dataset into the cluster, as one shared array for each variable.

    Variables are streamed as by `mcomp.put`, so they need not fit in this process's memory. All
    names appear in one atomic step. The arrays hold the decoded values, such as kelvins instead of
    a file's packed integers. cftime dates are stored as integers with the attributes "units" and
    "calendar". Python strings are stored in a fixed-width string dtype that fits the longest one.
    A missing string is stored as the value of the attribute "mcomp_missing_string", and comes back
    as NaN. A variable's ``encoding`` keeps the format of its times, but not its compression, chunks
    or packing.

    Parameters
    ----------
    name : str
        The name of the dataset, and the prefix of its arrays' names.
    dataset : xarray.Dataset
        Its variables can be in memory, in a file, or Dask arrays.
    split : bool or iterable of int, default False
        Divide each data variable among servers, as in `mcomp.create`. Coordinates and scalars are
        never split.
    replace : bool, default False
        Atomically replace an existing dataset. The cluster briefly needs room for both. Variables
        that only the old dataset has are removed afterwards.
    cluster : mcomp.Cluster, optional
        The cluster to use instead of the default one.

    Raises
    ------
    FileExistsError
        If one of the names is taken and `replace` is false.
    MemoryError
        If there is not enough free memory.
    TypeError
        If a variable's values or attributes cannot be stored.
    ValueError
        If the variables' names and attributes exceed the :doc:`/docs/reference/limits`. Nothing has
        been copied in that case.

    Examples
    --------
    >>> import xarray as xr
    >>> ocean = xr.Dataset({"sst": (("time", "x"), np.ones((6, 1024), "f4"))})
    >>> mcomp.xarray.put("ocean", ocean, split=True)
    >>> sst = mcomp.attach("ocean/sst")
    >>> sst.dims, len(sst.shards)
    (('time', 'x'), 3)
    """
    _values.check_name(name)
    if not isinstance(dataset, xr.Dataset):
        raise TypeError(
            f"expected an xarray.Dataset, not a {type(dataset).__name__}: open a file with "
            "xarray.open_dataset(), convert a DataArray with to_dataset(), or use mcomp.put() for "
            "other values"
        )
    cluster = cluster or default_cluster
    divided = Placement.of(None, split)
    anywhere = Placement.of(None, False)
    obsolete = _obsolete_arrays(cluster, name, dataset) if replace else []

    # We allocate everything before we copy anything, so that most errors show up at once.
    with _values.Drafts(cluster._core, replace) as drafts:
        drafts.take_turn(name)
        forms = {}
        copies = []
        for key, variable in dataset.variables.items():
            is_divided = key in dataset.data_vars and variable.ndim > 0
            try:
                if not isinstance(key, str):
                    raise TypeError(f"the variable name {key!r} is not a string: rename() it")
                forms[key], encoded = _encode(variable)
                placement = divided if is_divided else anywhere
                copies.append(_array.add_draft(drafts, f"{name}/{key}", encoded, placement))
            except (TypeError, ValueError) as error:
                error.add_note(f"while storing the variable {key!r} of {name!r}")
                raise
        manifest = {
            "format": _FORMAT,
            "attrs": dict(dataset.attrs),
            "variables": forms,
            "encodings": {key: _kept_encoding(dataset.variables[key]) for key in forms},
            "coords": list(dataset.coords),
        }
        _store.add_object(drafts, name, manifest, False, anywhere, [_values.DATASET])
        drafts.check_size()
        for copy in copies:
            copy()
        drafts.publish_all()
    # We identify the obsolete arrays by address and generation (an ID that is never reused),
    # because a later version of the dataset might reuse their names.
    for allocation in obsolete:
        # If the array is gone and its address has been reused, the error is `LockLostError`.
        with suppress(NotFoundError, LockLostError):
            cluster._core.free(allocation.addr, allocation.generation)


def attach(
    name: str, *, chunks: Any = "auto", cluster: Cluster | Snapshot | None = None
) -> xr.Dataset:
    """Open a dataset that `put` has stored.

    The data variables are Dask arrays, which read the shared arrays each time they are computed.
    The coordinates are loaded now. Assigning to the result changes nothing in the cluster: write
    to ``mcomp.attach("NAME/VARIABLE")`` instead.

    Parameters
    ----------
    name : str
        The name of the dataset.
    chunks : int, str or dict, default "auto"
        The chunks of the data variables, as in `mcomp.Array.to_xarray`.
    cluster : mcomp.Cluster or mcomp.Snapshot, optional
        The cluster to use instead of the default one, or a snapshot to read the dataset from.

    Returns
    -------
    xarray.Dataset
        One version of the dataset. Once it is replaced, computing a variable raises
        `FileNotFoundError`.

    Raises
    ------
    FileNotFoundError
        If the dataset or one of its variables does not exist.
    ValueError
        If the name does not refer to a dataset, or `chunks` names an unknown dimension.

    Examples
    --------
    >>> import xarray as xr
    >>> mcomp.xarray.put("weather", xr.Dataset({"rain": ("day", np.ones(4))}))
    >>> mcomp.xarray.attach("weather", chunks={"day": 3}).rain.chunks
    ((3, 1),)
    """
    if isinstance(cluster, Snapshot):
        return _open(cluster, name, chunks)
    cluster = cluster or default_cluster
    # `put` replaces the manifest together with the arrays. So if the manifest is still the same
    # allocation after we have opened all arrays, they belong to one version.
    generation = find(cluster._core, name, 0).generation
    for _ in range(_ATTACH_ATTEMPTS):
        failure = None
        try:
            dataset = _open(cluster, name, chunks)
        except (NotFoundError, ValueError) as error:
            failure = error
        current = find(cluster._core, name, 0).generation
        if current != generation:
            generation = current
        elif failure is not None:
            raise failure
        else:
            return dataset
    raise make(
        "not_found",
        f"{name!r} was replaced {_ATTACH_ATTEMPTS} times while it was being opened: "
        "replace it less often, or write to its arrays instead",
    )


def _obsolete_arrays(cluster: Cluster, name: str, new: xr.Dataset) -> list[_core.Allocation]:
    """Find the arrays of the dataset `name` whose variables are missing from its new version."""
    try:
        old_keys = _manifest(cluster, name)["variables"]
    except (NotFoundError, UsageError):
        return []
    names = {f"{name}/{key}" for key in old_keys if key not in new.variables}
    return [each for each in cluster._core.with_prefix(f"{name}/") if each.name in names]


def _open(cluster: Cluster | Snapshot, name: str, chunks: Any) -> xr.Dataset:
    manifest = _manifest(cluster, name)
    arrays = {}
    for key in manifest["variables"]:
        if isinstance(cluster, Snapshot):
            arrays[key] = cluster[f"{name}/{key}"]
        else:
            arrays[key] = cluster.attach(f"{name}/{key}", mode="r")
    if isinstance(chunks, dict):
        _array.check_dims(chunks, {dim for array in arrays.values() for dim in array.dims or ()})
    variables = {}
    for key, array in arrays.items():
        dims = array.dims or ()
        if key in manifest["coords"]:
            variable = xr.Variable(dims, array.read(), dict(array.attrs))
        elif isinstance(chunks, dict):
            variable = array.to_xarray({dim: chunks[dim] for dim in dims if dim in chunks}).variable
        else:
            variable = array.to_xarray(chunks).variable
        variables[key] = _decode(manifest["variables"][key], variable)
        variables[key].encoding = manifest["encodings"].get(key, {})
    return xr.Dataset(variables, attrs=manifest["attrs"]).set_coords(manifest["coords"])


def _manifest(cluster: Cluster | Snapshot, name: str) -> dict[str, Any]:
    """Load and validate a dataset's manifest, which any client could have written."""
    if isinstance(cluster, Snapshot):
        allocation = cluster._dataset.find(name)
    else:
        allocation = find(cluster._core, name, 0)
    # Check the label first, so that we don't download a large array by mistake.
    if _values.OBJECT in dict(allocation.labels):
        manifest = cluster.get(name)
        match manifest:
            case {
                "attrs": dict(),
                "variables": dict(),
                "encodings": dict(),
                "coords": list(),
            } if manifest.get("format") == _FORMAT:
                return manifest
    raise make("usage", f"{name!r} is not a dataset: use mcomp.attach() or mcomp.get()")


def _kept_encoding(variable: xr.Variable) -> dict[str, Any]:
    """Return the part of a variable's `encoding` that matters for the meaning of its values."""
    encoding = variable.encoding
    # "units" in the encoding marks a time variable, because xarray only moves that attribute there
    # when it decodes times.
    keys = _LINK_KEYS + _TIME_KEYS if "units" in encoding else _LINK_KEYS
    kept = {key: encoding[key] for key in keys if key in encoding}
    if "dtype" in kept:
        kept["dtype"] = np.dtype(kept["dtype"]).name
    return kept


def _encode(variable: xr.Variable) -> tuple[str, xr.Variable]:
    """Convert a variable to a dtype of fixed size, which an array can store.

    Returns a tag that tells `_decode` how to convert it back ("plain", "cftime" or "strings"), and
    the converted variable.
    """
    if variable.dtype.kind not in "OT":
        return "plain", variable
    if not isinstance(variable.dtype, np.dtype) and variable.dtype.type is not str:
        raise TypeError(f"pandas dtype {variable.dtype} cannot be stored: convert it with astype()")
    variable = variable.to_base_variable()
    variable.encoding = dict(_TIME_ENCODING)
    encoded = xr.coders.CFDatetimeCoder().encode(variable)
    if encoded.dtype.kind == "i":
        return "cftime", encoded
    # The fixed-width dtype must fit the longest string, so we have to load all values.
    values = variable.values.astype(object)
    is_missing = xr.Variable(variable.dims, values).isnull().values
    present = values[~is_missing]
    kinds = set(map(type, present))
    if kinds <= {str, np.str_} or kinds <= {bytes, np.bytes_}:
        strings = np.array(present.tolist(), None if kinds else str)
        # NumPy's fixed-width strings drop trailing NULs, so check that the conversion lost nothing.
        if strings.tolist() == present.tolist():
            return "strings", _with_gaps(variable, strings, is_missing)
    raise TypeError(
        f"Python objects of the types {sorted(kind.__name__ for kind in kinds)} cannot be stored, "
        "only cftime dates and strings without trailing NULs: convert them with astype(), or a "
        "MultiIndex with reset_index()"
    )


def _with_gaps(
    variable: xr.Variable, strings: NDArray[Any], is_missing: NDArray[Any]
) -> xr.Variable:
    """Arrange `strings` in the variable's shape, with an unused string in each missing element."""
    if not is_missing.any():
        return xr.Variable(variable.dims, strings.reshape(variable.shape), variable.attrs)
    marker = ""
    while np.array(marker, strings.dtype.kind) in strings:
        marker += "?"
    dtype = np.result_type(strings, np.array(marker, strings.dtype.kind))
    values = np.full(variable.shape, marker, dtype)
    values[~is_missing] = strings
    return xr.Variable(variable.dims, values, {**variable.attrs, _MISSING_KEY: marker})


def _decode(form: str, variable: xr.Variable) -> xr.Variable:
    if form == "strings":
        attrs = dict(variable.attrs)
        strings = variable.data.astype(object)
        if _MISSING_KEY in attrs:
            marker = np.array(attrs.pop(_MISSING_KEY), variable.dtype)
            strings = np.where(variable.data == marker, np.nan, strings)
        return xr.Variable(variable.dims, strings, attrs)
    if form == "cftime":
        decoded = xr.coders.CFDatetimeCoder(use_cftime=True).decode(variable)
        return xr.Variable(decoded.dims, decoded.data, decoded.attrs)
    return variable
