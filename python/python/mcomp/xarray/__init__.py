"""Store an `xarray.Dataset` as shared arrays, and fill or read it from any number of processes.

`put` stores a dataset, `write` and `append` change it, and `attach` opens it with Dask.
``xarray.open_dataset(name, engine="mcomp")`` opens it without Dask, and then reads only the
elements that you select, also with lists and points. That call takes `drop_variables`, `chunks`,
and the `cluster` of `attach`. With ``chunks={}``, the chunks follow the largest variable's shards.

Each variable is an ordinary `mcomp.Array` named ``NAME/VARIABLE``, with the variable's dimension
names and attributes. Delete a dataset with ``mcomp.remove(NAME, recursive=True)``.

Examples
--------
>>> import xarray as xr
>>> weather = xr.Dataset({"rain": ("day", [0.0, 2.5])}, {"day": [1, 2]})
>>> mcomp.xarray.put("weather", weather)
>>> mcomp.ls("weather")
['weather', 'weather/day', 'weather/rain']
>>> float(xr.open_dataset("weather", engine="mcomp").rain.sel(day=2))
2.5
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal, TypeVar

import xarray as xr

from mcomp import _keys, _named_bytes, _tasks
from mcomp._client import reports_change
from mcomp._cluster import Cluster, default_cluster
from mcomp._shards import Placement
from mcomp._snapshots import Snapshot
from mcomp.xarray import _backend, _put, _stored, _update

__all__ = ["append", "attach", "forget", "pending", "put", "write"]

_T = TypeVar("_T")


def put(
    name: str,
    dataset: xr.Dataset,
    *,
    maxshape: Mapping[str, int] | None = None,
    split: bool | Iterable[int] = False,
    replace: bool = False,
    exist_ok: bool = False,
    cluster: Cluster | None = None,
) -> None:
    """Copy a dataset into the cluster, as one shared array for each variable.

    Variables are streamed as by `mcomp.put`, so they need not fit in this process's memory, and
    those in Dask are computed together. All names appear in one atomic step.

    Parameters
    ----------
    name : str
        The name of the dataset, and the prefix of its arrays' names.
    dataset : xarray.Dataset
        Its variables can be in memory, in a file, or Dask arrays.
    maxshape : dict, optional
        Lets the dataset grow with `append`, along one dimension and up to this length, as in
        ``{"time": 366}``. That dimension must come first in its variables, and can be empty now.
        The memory for the full length is reserved at once.
    split : bool or iterable of int, default False
        Divide each data variable among servers, as in `mcomp.create`. Coordinates and scalars are
        never split.
    replace : bool, default False
        Atomically replace an existing dataset. The cluster briefly needs room for both. Variables
        that only the old dataset has are removed afterwards. The new dataset has no keys,
        so this raises `ValueError` if the old one has any: call `forget` first.
    exist_ok : bool, default False
        If the dataset exists, keep it with its keys, and don't read the values of `dataset`. It
        must have the same variables, dimensions, dtypes and `maxshape`, and can have grown.
    cluster : mcomp.Cluster, optional
        The cluster to use instead of the default one.

    Raises
    ------
    FileExistsError
        If one of the names is taken, unless `replace` or `exist_ok` allows that.
    MemoryError
        If there is not enough free memory.
    TypeError
        If a variable's values or attributes cannot be stored.
    ValueError
        If `maxshape` does not fit the dataset, or the variables exceed the
        :doc:`/docs/reference/limits`. Nothing has been copied in that case.

    Notes
    -----
    The arrays hold the decoded values, such as kelvins instead of a file's packed integers.

    **Strings** get a dtype of fixed width that fits the longest one, or a wider one if you ask for
    it, as in ``dataset["site"].encoding["dtype"] = "U32"``. A longer string is refused later.

    **Python objects** can be strings or cftime dates, and are loaded into this process. Dates are
    stored as integers with the attributes "units" and "calendar". A missing object is stored as the
    array's `mcomp.Array.fill_value`, and comes back as NaN.

    **A variable's encoding** keeps the type, packing, fill value, time units and compression that
    it has in a file, but not its chunks. Once Python has written to a variable, it is opened
    without a narrower type or packing, with which ``to_netcdf`` could alter it. The fill value of
    floats then becomes NaN. A dataset that was already open raises `ValueError` if it reads a new
    number that its packing can't hold.

    Examples
    --------
    >>> import xarray as xr
    >>> ocean = xr.Dataset({"sst": (("time", "x"), np.ones((6, 1024), "f4"))})
    >>> mcomp.xarray.put("ocean", ocean, split=True)
    >>> sst = mcomp.attach("ocean/sst")
    >>> sst.dims, len(sst.shards)
    (('time', 'x'), 3)
    """
    _check_arguments(name, dataset)
    core = (cluster or default_cluster)._core
    _put.put(core, name, dataset, Placement.of(None, split), maxshape, replace, exist_ok)


@reports_change
def append(
    name: str,
    dataset: xr.Dataset,
    *,
    once: Any = _keys.UNSET,
    check_values: bool = True,
    cluster: Cluster | None = None,
) -> slice:
    """Add steps to the end of a dataset that was stored with `maxshape`.

    The call is atomic: readers and snapshots see the new steps in all variables or in none. Any
    number of threads and processes can append, one after another, as with `mcomp.Array.append`.

    Parameters
    ----------
    name : str
        The name of the stored dataset.
    dataset : xarray.Dataset
        The new steps of every variable that has the growing dimension. Other variables are
        optional, and must equal the stored ones. Dimensions are matched by name, and a scalar
        coordinate counts as one step. Attributes are checked as in `write`, but not stored.
    once : int, str, bytes, path or tuple of these, optional
        An idempotency key, such as the name of the input file. Only the first call with this key
        adds its steps, and all of them return the same slice. A Dask or Ray task must pass a key,
        or False if a rerun may append again.
    check_values : bool, default True
        If false, a repetition only needs as many steps as the key's first call, whose values stay.
    cluster : mcomp.Cluster, optional
        The cluster to use instead of the default one.

    Returns
    -------
    slice
        The positions of the new steps.

    Raises
    ------
    FileNotFoundError
        If the dataset does not exist.
    TypeError, ValueError or OverflowError
        If the variables do not match the stored ones, a value would change in the stored dtype, or
        the dataset has no room to grow. Floats can be rounded to a narrower type.
    mcomp.errors.KeyReusedError
        If the key belongs to a call with other values.
    mcomp.errors.UnknownOutcomeError
        If a server failed at the last step, so that the steps may or may not have been added. After
        any other error, they were not.

    Notes
    -----
    Steps are stored in the order of the calls, and their labels can repeat. To store each step at
    its own place, `put` all steps first, and `write` them.

    A call takes seven round trips, if no variable has more than 8 MiB. Variables in Dask or in a
    file are loaded into this process if they have up to 64 MiB together. Otherwise they are first
    copied into temporary arrays, so the cluster needs room for that.

    Examples
    --------
    >>> import xarray as xr
    >>> def day(number, rain):
    ...     return xr.Dataset({"rain": ("day", [rain])}, {"day": [number]})
    ...
    >>> mcomp.xarray.put("weather", day(1, 0.0), maxshape={"day": 366})
    >>> mcomp.xarray.append("weather", day(2, 2.5), once="tuesday.nc")
    slice(1, 2, None)
    >>> mcomp.xarray.attach("weather").rain.values
    array([0. , 2.5])
    """
    _check_arguments(name, dataset)
    _keys.check_key(once, "append")
    return _update.append((cluster or default_cluster)._core, name, dataset, once, check_values)


@reports_change
def pending(name: str, keys: Iterable[_T], *, cluster: Cluster | None = None) -> list[_T]:
    """Return the keys whose `append` has not finished, so that a job can skip the rest.

    Parameters
    ----------
    name : str
        The name of the stored dataset.
    keys : iterable
        Keys as for `once`. They need not have been used.
    cluster : mcomp.Cluster, optional
        The cluster to use instead of the default one.

    Returns
    -------
    list
        Those of `keys` with which no steps have been added, in their order.

    Raises
    ------
    FileNotFoundError
        If the dataset does not exist.
    TypeError
        If a key has an unsupported type, or `keys` is a single string.

    Examples
    --------
    >>> import xarray as xr
    >>> day = xr.Dataset({"rain": ("day", [2.5])})
    >>> mcomp.xarray.put("weather", day.isel(day=[]), maxshape={"day": 366})
    >>> _ = mcomp.xarray.append("weather", day, once="monday.nc")
    >>> mcomp.xarray.pending("weather", ["monday.nc", "tuesday.nc"])
    ['tuesday.nc']
    """
    _named_bytes.check_name(name)
    stored = _stored.open_for_writing((cluster or default_cluster)._core, name)
    return _keys.pending(stored.handle, stored.layout, keys)


@reports_change
def forget(name: str, *, cluster: Cluster | None = None) -> None:
    """Drop the keys of a dataset's appends and of its variables, like `mcomp.Array.forget`.

    The steps stay, so an `append` with an old key then adds its steps a second time.

    Parameters
    ----------
    name : str
        The name of the stored dataset.
    cluster : mcomp.Cluster, optional
        The cluster to use instead of the default one.

    Raises
    ------
    FileNotFoundError
        If the dataset does not exist.

    Examples
    --------
    >>> import xarray as xr
    >>> day = xr.Dataset({"rain": ("day", [2.5])})
    >>> mcomp.xarray.put("weather", day.isel(day=[]), maxshape={"day": 366})
    >>> _ = mcomp.xarray.append("weather", day, once="latest.nc")
    >>> mcomp.xarray.forget("weather")
    >>> mcomp.xarray.append("weather", day, once="latest.nc")
    slice(1, 2, None)
    """
    _named_bytes.check_name(name)
    stored = _stored.open_for_writing((cluster or default_cluster)._core, name)
    _tasks.note_write(name)
    _keys.keys_of(stored.handle, stored.layout).forget()
    for variable in stored.variables.values():
        _keys.keys_of(variable.array.handle, variable.array.layout).forget()


@reports_change
def write(
    name: str,
    dataset: xr.Dataset,
    region: Mapping[str, slice | Literal["auto"]] | Literal["auto"] | None = None,
    *,
    cluster: Cluster | None = None,
) -> None:
    """Overwrite a region of a stored dataset, like ``to_zarr(region=...)``.

    Regions need not be aligned with anything, and processes that write different regions need no
    lock. The call is not atomic, so a reader can see a part of it.

    Parameters
    ----------
    name : str
        The name of the stored dataset.
    dataset : xarray.Dataset
        Some or all of the variables, in memory, in a file, or in Dask. Dimensions are matched by
        name, and a scalar coordinate counts as a dimension of length 1. Coordinates must equal
        the stored ones in the region, up to rounding, and only fill their missing values. A
        variable that has none of the dimensions which the region divides must also be equal, and is
        not written. A growing dimension always counts as divided.
    region : dict or "auto", optional
        Maps a dimension to a slice of positions, or to "auto" in order to look up the labels of its
        coordinate. These must be adjacent and in the stored order. "auto" alone applies to all
        dimensions. The default for a dimension is its whole length.
    cluster : mcomp.Cluster, optional
        The cluster to use instead of the default one.

    Raises
    ------
    FileNotFoundError
        If the dataset does not exist.
    TypeError, ValueError or OverflowError
        If a variable has other dimensions, coordinates, units, grid mapping or packing than the
        stored one, or a value would change in the stored dtype. Floats can be rounded to a narrower
        type.
    mcomp.errors.UnknownOutcomeError
        If a server failed, so that some values might have been written. Repeat the call.

    Notes
    -----
    A refused call changes nothing, with one exception. If the variables in Dask or in a file have
    more than 64 MiB, they are copied piece by piece, by Dask's workers if there are any. A value
    that is refused then leaves the other pieces written.

    If such variables read the stored dataset, they are first copied into temporary arrays, as in
    `mcomp.Array.write`.

    Examples
    --------
    >>> import xarray as xr
    >>> unknown = np.full(3, np.nan)
    >>> week = xr.Dataset({"rain": ("day", unknown)}, {"day": [1, 2, 3]})
    >>> mcomp.xarray.put("weather", week)
    >>> tuesday = xr.Dataset({"rain": ("day", [2.5])}, {"day": [2]})
    >>> mcomp.xarray.write("weather", tuesday, region="auto")
    >>> mcomp.xarray.attach("weather").rain.values
    array([nan, 2.5, nan])
    """
    _check_arguments(name, dataset)
    _update.write(
        (cluster or default_cluster)._core, name, dataset, {} if region is None else region
    )


def attach(
    name: str, *, chunks: Any = "auto", cluster: Cluster | Snapshot | None = None
) -> xr.Dataset:
    """Open a stored dataset with Dask.

    The data variables read the shared arrays each time they are computed, preferably on the
    machines that hold them. The coordinates are loaded now, and the dataset keeps its current
    length. Assigning to the result changes nothing in the cluster: use `write`.

    Parameters
    ----------
    name : str
        The name of the dataset.
    chunks : int, str or dict, default "auto"
        As in `mcomp.Array.to_dask`. The largest variable that has a dimension decides its chunks,
        so those of all variables agree. With "auto", variables of up to a million times or
        strings are read without Dask, so that ``to_netcdf`` can fit their encoding to the values.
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
    return _backend.attach(cluster, name, chunks)


def _check_arguments(name: str, dataset: xr.Dataset) -> None:
    _named_bytes.check_name(name)
    if not isinstance(dataset, xr.Dataset):
        raise TypeError(
            f"expected an xarray.Dataset, not a {type(dataset).__name__}: open a file with "
            "xarray.open_dataset(), convert a DataArray with to_dataset(), or use mcomp.put() for "
            "other values"
        )
