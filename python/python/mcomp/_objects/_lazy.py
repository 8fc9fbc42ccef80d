"""Values whose elements are in a file or another process, or have not been computed yet.

The pickle of such a value only holds a path or a recipe. An object that contained it would change
along with the file, and a snapshot would lack the data, so we refuse it even with `allow_pickle`.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

from mcomp._libraries import xarray_internals
from mcomp._named_bytes import is_instance

_PUT_ARRAYS = "put() each array under a name of its own, or use mcomp.xarray.put()"
_READ_ROWS = 'store with_format("arrow")[:] of each Dataset'

_REMEDIES = {
    ("dask.array", "Array"): _PUT_ARRAYS,
    ("h5py", "HLObject"): _PUT_ARRAYS,
    ("netCDF4", "Dataset"): _PUT_ARRAYS,
    ("netCDF4", "Variable"): _PUT_ARRAYS,
    ("zarr", "Array"): _PUT_ARRAYS,
    ("zarr", "Group"): _PUT_ARRAYS,
    ("xarray", "Dataset"): _PUT_ARRAYS,
    ("xarray", "DataArray"): _PUT_ARRAYS,
    ("xarray", "Variable"): _PUT_ARRAYS,
    ("distributed", "Future"): "store its result()",
    ("polars", "LazyFrame"): "store its collect().to_arrow()",
    ("pyarrow.dataset", "Dataset"): "store its to_table()",
    ("pyarrow.dataset", "Fragment"): "store its to_table()",
    ("pyarrow.dataset", "Scanner"): "store its to_table()",
    ("pyarrow.parquet", "ParquetDataset"): "store its read()",
    # Many programs have a module of their own that is called "datasets", so we name submodules.
    ("datasets.arrow_dataset", "Dataset"): _READ_ROWS,
    ("datasets.dataset_dict", "DatasetDict"): _READ_ROWS,
    ("datasets.table", "MemoryMappedTable"): _READ_ROWS,
    ("datasets.iterable_dataset", "IterableDataset"): "convert it with list()",
    ("ray", "ObjectRef"): "store the result of ray.get()",
    ("ray.data", "Dataset"): "store its take_all()",
}
"""What to store in place of each type that can be lazy, by the package and name of that type."""


def refuse(value: Any) -> None:
    """Raise `TypeError` if a value only refers to its data."""
    kind: type = type(value)
    remedy = _remedy_for(kind)
    if remedy is not None and not _is_loaded(value):
        package = kind.__module__.partition(".")[0]
        raise TypeError(
            f"this {package} {kind.__name__} only refers to its data, so it cannot be part of an "
            f"object: {remedy}"
        )


# A pickler asks about each of its objects, which can be millions.
@functools.lru_cache(256)
def _remedy_for(kind: type) -> str | None:
    for (package, name), remedy in _REMEDIES.items():
        if issubclass(kind, getattr(sys.modules.get(package), name, ())):
            return remedy
    return "store the result of its compute()" if hasattr(kind, "__dask_graph__") else None


def _is_loaded(value: Any) -> bool:
    """Return whether an instance of a type that can be lazy holds its data after all."""
    if is_instance(value, "xarray", "Dataset"):
        return all(map(xarray_internals.is_in_memory, value.variables.values()))
    if is_instance(value, "xarray", "DataArray") or is_instance(value, "xarray", "Variable"):
        return xarray_internals.is_in_memory(value)
    if hasattr(type(value), "__dask_graph__"):
        # The quantities of pint have this method whatever array they wrap.
        return value.__dask_graph__() is None
    if is_instance(value, "datasets.dataset_dict", "DatasetDict"):
        return not any(value.cache_files.values())
    return is_instance(value, "datasets.arrow_dataset", "Dataset") and not value.cache_files
