"""The elements of a variable that `put`, `write` or `append` fills, piece by piece."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from numpy.typing import NDArray

from mcomp import _pickles
from mcomp._array import Array, _sources, _transfer
from mcomp._array._variable import Form
from mcomp._array._view import View


@dataclass
class Target:
    """A rectangle within an array of fixed size. It is pickled if Dask workers write to it."""

    array: Array
    form: Form
    corner: tuple[int, ...]

    @classmethod
    def whole(cls, array: Array, form: Form) -> Target:
        """Return the target for all of an array."""
        return cls(array, form, (0,) * array.ndim)

    @property
    def is_fenced(self) -> bool:
        """Whether the writes carry a lock's fencing token. See `_sources.Target`."""
        return self.array._handle.fence is not None

    def in_order(self, box: _sources.Box, elements: NDArray[Any]) -> tuple[View, NDArray[Any]]:
        """Select a part of the rectangle. Returns that and its elements, both in memory order."""
        pairs = zip(self.corner, box, strict=True)
        index = [slice(start + part.start, start + part.stop) for start, part in pairs]
        return self.array._whole.select((*index, ...)).in_memory_order(elements, self.array.order)

    def __setitem__(self, box: _sources.Box, values: NDArray[Any]) -> None:
        try:
            elements = self.form.encode(values)
        except (TypeError, ValueError, OverflowError) as error:
            error.add_note(f"while writing to {self.array.name!r}")
            raise
        _transfer.write(self.array._handle, *self.in_order(box, elements), self.array.name)

    def __dask_tokenize__(self) -> object:
        return _pickles.new_token()
