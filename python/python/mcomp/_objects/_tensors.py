"""Encoding and decoding the PyTorch tensors within a stored object.

Tensors that overlap in memory share one buffer and keep their strides, so tied weights are stored
once and are still tied after loading. We store only the part of a storage that the tensors use, so
one row of a large matrix costs just that row.
"""

from __future__ import annotations

import dataclasses
import importlib
import sys
from collections.abc import Iterator
from typing import Any

from mcomp._objects._buffers import (
    Buffers,
    Leaf,
    MissingDataError,
    NeedsPickleError,
    UnsupportedError,
)


def is_plain(value: Any) -> bool:
    """Return whether a value is an ordinary dense tensor or parameter on the CPU."""
    torch = sys.modules["torch"]
    # Another thread might still be importing PyTorch.
    if not issubclass(type(value), getattr(torch, "Tensor", ())):
        return False
    if type(value) not in (torch.Tensor, torch.nn.Parameter):
        return False
    is_dense = value.layout is torch.strided and not value.is_nested and not value.is_quantized
    return is_dense and value.device.type == "cpu" and not any(getattr(value, "names", ()))


def has_own_deepcopy(value: Any) -> bool:
    """Return whether a value is of a tensor subclass that defines how it is copied.

    Those of torchvision copy only their own elements, whereas `torch.Tensor` copies its storage.
    """
    tensor: Any = getattr(sys.modules["torch"], "Tensor", ())
    return issubclass(type(value), tensor) and type(value).__deepcopy__ is not tensor.__deepcopy__


def call_for_ndarray(tensor: Any) -> str:
    """Return the code that converts a tensor like this one to an ndarray, for an error message."""
    torch = sys.modules["torch"]
    call = "tensor.detach()"
    if tensor.layout is not torch.strided:
        call += ".to_dense()"
    if tensor.device.type != "cpu":
        call += ".cpu()"
    if tensor.is_floating_point() and tensor.dtype not in (torch.half, torch.float, torch.double):
        call += ".float()"
    return call + ".numpy()"


def describe(tensor: Any) -> Leaf:
    """Return a tensor's JSON description. `place` later adds its buffer, offset and strides."""
    if not is_plain(tensor):
        found = (
            f"{type(tensor).__name__} of {tensor.dtype} with layout {tensor.layout} on "
            f"{tensor.device}"
        )
        remedy = "convert it to a dense torch.Tensor on the CPU"
        if tensor.device.type == "cpu":
            raise NeedsPickleError(f"a {found} cannot be stored", remedy)
        raise UnsupportedError(f"a {found} cannot be stored: {remedy}")
    # Sharded training frees the storage of tensors that it does not currently need.
    end = (tensor.storage_offset() + _extent(tensor.shape, tensor.stride())) * tensor.element_size()
    if tensor.numel() > 0 and end > tensor.untyped_storage().nbytes():
        raise MissingDataError(
            f"a tensor of shape {tuple(tensor.shape)} extends past its storage, "
            "which was probably freed: gather the model first"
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
    """A tensor, and the byte range that it spans within the storage at address `storage`."""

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
        return cls(leaf, tensor, storage.data_ptr(), start, end)

    def layout(self) -> tuple[object, ...]:
        return self.start, self.tensor.dtype, self.tensor.shape, self.tensor.stride()


def place(tensors: list[tuple[Leaf, Any]], buffers: Buffers) -> None:
    """Add the tensors' memory to `buffers`, and record each location in the tensor's JSON leaf."""
    # PyTorch records conjugation and negation as flags. Apply them, since we only store the bytes.
    spans = [
        _Span.of(leaf, tensor.detach().resolve_conj().resolve_neg()) for leaf, tensor in tensors
    ]
    for group in _overlapping(spans):
        _add(_without_gaps(group), buffers)


def _overlapping(spans: list[_Span]) -> Iterator[list[_Span]]:
    """Group the spans that overlap, directly or through other spans. Groups are sorted by start."""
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
    """Replace a strided view, such as a column, by a compact copy.

    We only do this if all tensors in the group are the same view. Otherwise the copy would no
    longer share memory with the other tensors.
    """
    first = group[0]
    has_gaps = first.end - first.start > first.tensor.numel() * first.tensor.element_size()
    if not has_gaps or any(span.layout() != first.layout() for span in group):
        return group
    copy = first.tensor.contiguous()
    return [_Span.of(span.leaf, copy) for span in group]


def _add(group: list[_Span], buffers: Buffers) -> None:
    """Store a group of overlapping tensors in one buffer."""
    import numpy as np
    import torch

    # Storages created from one NumPy array can share an address but differ in length, so we read
    # through the one that reaches furthest.
    last = max(group, key=lambda span: span.end)
    start = group[0].start
    end = last.end
    # Offsets are counted in elements. If the views have different dtypes, pad the front so that
    # each one still starts at a multiple of its element size.
    padding = start % max(span.tensor.element_size() for span in group)
    memory = torch.empty(0, dtype=torch.uint8, device="cpu")
    memory.set_(last.tensor.untyped_storage(), start, (end - start,), (1,))
    # We use DLPack because `Tensor.numpy` would permanently make the caller's storage
    # non-resizable.
    index = buffers.add(bytes(padding), np.from_dlpack(memory))
    for span in group:
        offset = (span.start - start + padding) // span.tensor.element_size()
        span.leaf.update(buffer=index, offset=offset, strides=list(span.tensor.stride()))


def node_of(value: Any) -> list[Any] | None:
    """Return the JSON node for a size, dtype, device or version of PyTorch, or else None."""
    if sys.modules.get("torch") is None:
        return None
    # Unlike `sys.modules`, an import waits for another thread that is still loading the module.
    torch = importlib.import_module("torch")
    if type(value) is torch.Size:
        return ["torch", "size", list(value)]
    if type(value) is torch.dtype:
        return ["torch", "dtype", str(value).removeprefix("torch.")]
    if type(value) is torch.device:
        return ["torch", "device", str(value)]
    if type(value) is torch.torch_version.TorchVersion:
        return ["torch", "version", str(value)]
    return None


def value_of(kind: str, content: Any) -> Any:
    """Decode an untrusted node that `node_of` has returned."""
    import torch

    match kind, content:
        case "size", list():
            return torch.Size(content)
        case "dtype", str():
            return _dtype_of(content)
        case "device", str():
            return torch.device(content)
        case "version", str():
            return torch.torch_version.TorchVersion(content)
    raise ValueError(f"invalid PyTorch value {kind!r} with content {content!r:.80}")


def _dtype_of(name: str) -> Any:
    import torch

    # Avoid `getattr`, which would let an untrusted name trigger the import of a torch submodule.
    dtype = vars(torch).get(name)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"PyTorch {torch.__version__} has no dtype {name!r}")
    return dtype


def load(leaf: Leaf, buffers: Buffers) -> Any:
    """Decode the tensor that `leaf` describes, after validating its untrusted dtype and layout."""
    import torch

    dtype = _dtype_of(leaf["dtype"])
    if leaf["dtype"].startswith("q"):
        raise ValueError(f"a dense tensor cannot have the quantized dtype {dtype}")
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
    """Return how many elements a layout spans from its first to its last, including gaps."""
    last = sum((length - 1) * stride for length, stride in zip(shape, strides, strict=True))
    return 0 if 0 in shape else last + 1
