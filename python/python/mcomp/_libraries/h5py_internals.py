"""The private classes of the views that a data set's `astype`, `asstr` and `fields` return."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Any

import numpy as np

_VIEWS = "AbstractView", "AstypeWrapper", "AsStrWrapper", "FieldsWrapper"
"""The base class of all views, and the three unrelated classes that h5py 3.12 has instead."""


def is_view(value: Any) -> bool:
    """Return whether a value is a view of a data set."""
    module = sys.modules.get("h5py._hl.dataset")
    return module is not None and any(
        isinstance(value, getattr(module, name, ())) for name in _VIEWS
    )


@dataclass
class View:
    """Wraps a value that `is_view` accepts, because in h5py 3.12 it lacks `ndim` and `dtype`."""

    view: Any

    @property
    def dataset(self) -> Any:
        """The data set that the view reads."""
        return self.view._dset

    @property
    def ndim(self) -> int:
        return self.dataset.ndim

    @property
    def dtype(self) -> np.dtype[Any]:
        match type(self.view).__name__:
            case "AstypeWrapper":
                return self.view._dtype
            case "AsStrWrapper":
                return np.dtype(object)
            case "FieldsWrapper":
                field = self.view.extract_field
                return self.view.read_dtype if field is None else self.view.read_dtype[field]
        return self.view.dtype

    def __getitem__(self, index: Any) -> Any:
        return self.view[index]
