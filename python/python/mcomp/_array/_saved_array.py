"""`SavedArray`, an array in a snapshot file.

It is a read-only `Array` whose handle reads from the file instead of the servers, so both share one
implementation of indexing. Anything that needs a server or an address raises.
"""

from __future__ import annotations

from typing import Any, NoReturn, SupportsIndex, cast

import numpy as np
from numpy.typing import NDArray

from mcomp import _core, _display, _pickles
from mcomp._array._operators import XARRAY_ATTRIBUTES
from mcomp._array._shared_array import Array
from mcomp._errors import make
from mcomp._storage import _label, _transfer, _variable
from mcomp._storage._storage import Storage, read_only
from mcomp._storage._view import View


class FileHandle:
    """Stands in for a native handle, and serves its reads from one name in a snapshot."""

    def __init__(self, dataset: _core.Dataset, name: str) -> None:
        self._dataset = dataset
        self._name = name

    def open(self, allocation: _core.Allocation) -> FileHandle:
        """Return the handle for another name in the same snapshot."""
        return FileHandle(self._dataset, allocation.name or "")

    def dataset_of(self, variable: _core.Allocation) -> _core.Allocation:
        return self._dataset.dataset_of(variable)

    def read_into(self, offset: int, into: Any) -> None:
        self._dataset.read_into(self._name, offset, into)

    def read_strided(self, selection: _core._Selection, into: Any) -> None:
        offsets, (run, axes) = selection
        is_short_runs = isinstance(offsets, np.ndarray) and not axes and run <= 16
        if not (is_short_runs and self._read_dense_list(np.asarray(offsets), run, into)):
            self._dataset.read_strided(self._name, selection, into)

    def read_ranges(self, starts: NDArray[Any], lengths: NDArray[Any], into: NDArray[Any]) -> None:
        rest = _transfer.bytes_of(into)
        if len(rest) > 0 and (lengths == lengths[0]).all():
            self.read_strided((starts.view("u8"), (int(lengths[0]), ())), rest)
            return
        for start, length in zip(starts.tolist(), lengths.tolist(), strict=True):
            self.read_into(start, rest[:length])
            rest = rest[length:]

    def _read_dense_list(self, offsets: NDArray[np.uint64], run: int, into: Any) -> bool:
        """Read `run` bytes at each offset by reading the whole span that contains them.

        That is much faster for a mask. Does nothing and returns False if the gaps are large.
        """
        first = int(offsets.min())
        last = int(offsets.max())
        if last - first >= len(offsets) * (run + 8):
            return False
        span = np.empty(last + run - first, "u1")
        self.read_into(first, span)
        at_each_byte = np.ndarray(last - first + 1, f"V{run}", span, 0, (1,))
        np.ndarray(len(offsets), f"V{run}", into)[...] = at_each_byte[offsets.view("i8") - first]
        return True

    def __getattr__(self, name: str) -> NoReturn:
        raise _not_in_memory("usage", self._name)


class SavedStorage(Storage):
    """The storage of a `SavedArray`."""

    __slots__ = ()

    def __init__(self, dataset: _core.Dataset, name: str) -> None:
        self.name = name
        self.mode = "r"
        self.rows = None
        self.reference = None
        self._open(dataset)
        self._set_layout(_label.layout_of(self.allocation))

    def _open(self, dataset: _core.Dataset) -> None:
        self.allocation = dataset.find(self.name)
        self.handle = FileHandle(dataset, self.name)  # type: ignore[assignment]
        self.membership = _variable.Membership.of(self.handle, self.allocation)

    def _connect(self, reference: _pickles.Reference) -> None:
        self._open(_pickles.reopen_snapshot(*reference.location))

    def _current_rows(self, capacity: View) -> View:
        # The length in a file never changes, so we fill the slot and read it only once.
        self.whole = super()._current_rows(capacity)
        return self.whole

    def frozen(self) -> SavedStorage:
        return self

    def _location(self) -> tuple[Any, ...]:
        dataset = cast(FileHandle, self.handle)._dataset
        return str(dataset.path), dataset.fingerprint

    def _facts(self) -> dict[str, object]:
        path, _ = self._location()
        return {
            "shape": self.shape,
            **self._label_facts(),
            "file": repr(path),
            "size": _display.size(self.whole.nbytes),
        }

    def _reduce_to_reference(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        return _unpickle, (*self.to_reference(), self.name)

    def __dask_tokenize__(self) -> tuple[object, ...]:
        _, fingerprint = self.to_reference().location
        return "mcomp.Snapshot", fingerprint, self.name

    def check_writable(self) -> NoReturn:
        raise make(
            "usage", f"{self.name!r} is in a snapshot, which is read-only: restore() it to write"
        )

    def shards(self) -> list[tuple[int, slice]]:
        return []

    def view_or_copy(self, index: Any) -> NDArray[Any]:
        return read_only(self[index])


class SavedArray(Array):
    """An immutable array in a `Snapshot`."""

    __slots__ = ()

    def mapped(self, mode: str = "r+", *, prefetch: bool = False) -> NoReturn:
        """Raise `mcomp.errors.MapError`. A snapshot file is compressed, so it cannot be mapped."""
        raise _not_in_memory("map", self.name)

    map = mapped

    @property
    def shards(self) -> NoReturn:
        """Not available. Python falls back to `__getattr__`, which supplies the error message."""
        raise AttributeError

    local = shards

    def __getattr__(self, name: str) -> Any:
        if name in XARRAY_ATTRIBUTES:
            return super().__getattr__(name)  # type: ignore[misc]
        if name in ("shards", "local"):
            raise AttributeError(
                f"{self.name!r} is in a snapshot file, so it has no {name}: restore() it"
            )
        raise AttributeError(
            f"a saved array has no attribute {name!r}: compute with a[...], which is a copy, "
            "or use a.to_dask() if the array is large"
        )


def _not_in_memory(kind: str, name: str) -> Exception:
    return make(
        kind, f"{name!r} is in a snapshot file, not in a server's memory: read() or restore() it"
    )


def _unpickle(location: tuple[str, str], label: str, name: str) -> SavedStorage:
    """Load a pickled `SavedStorage`. Stored pickles refer to this function by module and name."""
    return SavedStorage.unconnected(_pickles.Reference(location, label), name, "r", None)
