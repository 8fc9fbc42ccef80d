"""Values for the elements of a `View`, converted and broadcast by the rules of NumPy. All errors
come before a request.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mcomp._array._index import Kind
from mcomp._array._transfer import is_plain
from mcomp._array._view import View, is_element


def elements(view: View, index: Any, value: Any) -> NDArray[Any]:
    """The elements that `array[index] = value` stores. `view` is that of the index."""
    if is_plain(value) and value.dtype == view.dtype and value.shape == view.shape:
        return np.asarray(value)
    is_record = view.dtype.names is not None
    # Only the shape of the target tells a sequence of records from one of fields.
    is_ambiguous = is_record and not isinstance(value, np.ndarray)
    if view.kind is Kind.MASK or (view.kind is Kind.ARRAYS and not is_ambiguous):
        value = _fitted(view, np.asarray(value, view.dtype))
        # The padding of converted records has old bytes of the heap.
        if not is_record:
            return value
    data = np.zeros(view.shape, view.dtype)
    data[() if is_element(index, view) else ...] = value
    return data


def _fitted(view: View, value: NDArray[Any]) -> NDArray[Any]:
    """Broadcasts a value for an index with arrays. It may have further leading dimensions of length
    1.
    """
    if view.kind is Kind.MASK and value.ndim > 1:
        raise TypeError(
            f"too many dimensions ({value.ndim}) for assignment through a boolean mask: "
            "pass a scalar or a 1-dimensional value"
        )
    try:
        return np.broadcast_to(value.reshape(value.shape[-len(view.shape) :]), view.shape)
    except ValueError:
        text = (
            f"value array of shape {value.shape} could not be broadcast to indexing result of "
            f"shape {view.shape}"
        )
        raise ValueError(f"shape mismatch: {text}") from None
