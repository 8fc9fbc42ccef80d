"""The private names of PyTorch."""

from __future__ import annotations

import sys
from typing import Any


def collate_functions() -> dict[Any, Any]:
    """Return the table in which `default_collate` looks up types. It is empty without PyTorch."""
    module = sys.modules.get("torch.utils.data._utils.collate")
    return getattr(module, "default_collate_fn_map", {})


def default_store() -> Any:
    """Return the key-value store of the default process group, which must exist."""
    return sys.modules["torch.distributed"].distributed_c10d._get_default_store()
