"""Tensors of PyTorch as leaves of an object.

Tensors whose memory overlaps get one buffer, and keep their strides. So tied weights are stored
once, and return tied. The rest of a storage is left out: a row of a large matrix costs one row.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterator
from typing import Any

from mcomp._objects._buffers import Buffers, Leaf, UnsupportedError


def is_plain(value: Any) -> bool:
    """Whether a value is a dense tensor in the memory of the CPU."""
    torch = sys.modules["torch"]
    if type(value) not in (torch.Tensor, torch.nn.Parameter):
        return False
    is_dense = value.layout is torch.strided and not value.is_nested and not value.is_quantized
    return is_dense and value.device.type == "cpu" and not any(getattr(value, "names", ()))


def describe(tensor: Any) -> Leaf:
    """The leaf of a tensor. `place` completes it."""
    if not is_plain(tensor):
        found = (
            f"{type(tensor).__name__} of {tensor.dtype} with layout {tensor.layout} on "
            f"{tensor.device}"
        )
        raise UnsupportedError(
            f"a {found} cannot be stored: convert it to a dense torch.Tensor on the CPU"
        )
    return {
        "kind": "tensor",
        "dtype": str(tensor.dtype).removeprefix("torch."),
        "shape": list(tensor.shape),
        "requires_grad": tensor.requires_grad,
        "is_parameter": type(tensor) is sys.modules["torch"].nn.Parameter,
    }


@dataclasses.dataclass
class _Span:
    """A tensor, and the bytes of its storage from its first element to its last one."""

    leaf: Leaf
    tensor: Any
    storage: int
    start: int
    end: int

    @classmethod
    def of(cls, leaf: Leaf, tensor: Any) -> _Span:
        storage = tensor.untyped_storage()
        size = tensor.element_size()
        if tensor.numel() == 0:
            return cls(leaf, tensor, 0, 0, 0)
        start = tensor.storage_offset() * size
        end = start + _extent(tensor.shape, tensor.stride()) * size
        # Sharded training frees the storages of tensors that it does not need at present.
        if end > storage.nbytes():
            raise ValueError(
                f"a tensor of shape {tuple(tensor.shape)} extends past its storage, "
                "which was probably freed: gather the model first"
            )
        return cls(leaf, tensor, storage.data_ptr(), start, end)

    def layout(self) -> tuple[object, ...]:
        return self.start, self.tensor.dtype, self.tensor.shape, self.tensor.stride()


def place(tensors: list[tuple[Leaf, Any]], buffers: Buffers) -> None:
    """Adds the memory of all tensors of an object to its buffers, and their positions to their
    leaves.
    """
    # PyTorch conjugates and negates lazily, with a flag.
    spans = [
        _Span.of(leaf, tensor.detach().resolve_conj().resolve_neg()) for leaf, tensor in tensors
    ]
    for group in _overlapping(spans):
        _add(_without_gaps(group), buffers)


def _overlapping(spans: list[_Span]) -> Iterator[list[_Span]]:
    group: list[_Span] = []
    end = 0
    for span in sorted(spans, key=lambda span: (span.storage, span.start, -span.end)):
        if group and (span.storage != group[0].storage or span.start >= end):
            yield group
            group = []
            end = 0
        group.append(span)
        end = max(end, span.end)
    if group:
        yield group


def _without_gaps(group: list[_Span]) -> list[_Span]:
    """Replaces a view such as a column by a copy, unless another view shares its memory."""
    first = group[0]
    has_gaps = first.end - first.start > first.tensor.numel() * first.tensor.element_size()
    if not has_gaps or any(span.layout() != first.layout() for span in group):
        return group
    copy = first.tensor.contiguous()
    return [_Span.of(span.leaf, copy) for span in group]


def _add(group: list[_Span], buffers: Buffers) -> None:
    import numpy as np
    import torch

    # Storages of one NumPy array have the same address, but may differ in their lengths.
    last = max(group, key=lambda span: span.end)
    start = group[0].start
    end = last.end
    # Views of several types need a start at which an element of each could begin.
    padding = start % max(span.tensor.element_size() for span in group)
    memory = torch.empty(0, dtype=torch.uint8, device="cpu")
    memory.set_(last.tensor.untyped_storage(), start, (end - start,), (1,))
    # `Tensor.numpy` would forbid the program to resize its storage.
    index = buffers.add(bytes(padding), np.from_dlpack(memory))
    for span in group:
        offset = (span.start - start + padding) // span.tensor.element_size()
        span.leaf.update(buffer=index, offset=offset, strides=list(span.tensor.stride()))


def load(leaf: Leaf, buffers: Buffers) -> Any:
    """A tensor in its buffer."""
    import torch

    # `getattr` would import the submodule with this name.
    dtype = vars(torch).get(leaf["dtype"])
    if not isinstance(dtype, torch.dtype) or leaf["dtype"].startswith("q"):
        raise ValueError(f"PyTorch {torch.__version__} has no dense type {leaf['dtype']!r}")
    storage = buffers.share(leaf["buffer"], _storage_of)
    offset = leaf["offset"]
    shape = leaf["shape"]
    strides = leaf["strides"]
    if any(type(number) is not int or number < 0 for number in (offset, *shape, *strides)):
        raise ValueError(
            f"invalid tensor layout with offset {offset}, shape {shape} and strides {strides}"
        )
    tensor = torch.empty(0, dtype=dtype, device="cpu")
    if (offset + _extent(shape, strides)) * tensor.element_size() > storage.nbytes():
        raise ValueError(
            f"a tensor of shape {shape} does not fit in its buffer ({storage.nbytes()} bytes)"
        )
    tensor.set_(storage, offset, shape, strides)
    if leaf["is_parameter"]:
        return torch.nn.Parameter(tensor, leaf["requires_grad"])
    return tensor.requires_grad_(leaf["requires_grad"])


def _storage_of(memory: memoryview) -> Any:
    import torch

    if len(memory) == 0:
        return torch.empty(0, device="cpu").untyped_storage()
    return torch.frombuffer(
        bytearray(memory) if memory.readonly else memory, dtype=torch.uint8
    ).untyped_storage()


def _extent(shape: Any, strides: Any) -> int:
    """Number of elements from the first one to the last one."""
    last = sum((length - 1) * stride for length, stride in zip(shape, strides, strict=True))
    return 0 if 0 in shape else last + 1
