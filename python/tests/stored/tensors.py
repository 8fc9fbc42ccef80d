"""The values of PyTorch, in a job of their own because most environments of our tests lack it.

Its only file is also our sample of a snapshot without compression.
"""

import argparse
import collections

import mcomp
import torch

from stored import DATA, assert_same

JOB = DATA / "version-1/tensors"
COMPRESS = False

DTYPES = "bool uint8 int8 int16 int32 int64 float16 bfloat16 float32 float64 complex64 complex128"


def checkpoint():
    matrix = torch.arange(12.0).reshape(3, 4)
    weights = collections.OrderedDict(first=matrix, tied=matrix.t(), part=matrix[1:, 2:])
    weights._metadata = collections.OrderedDict({"": {"version": 1}})
    return {
        "weights": weights,
        "dtypes": [torch.arange(3).to(getattr(torch, name)) for name in DTYPES.split()],
        "scalar": torch.tensor(2.5),
        "empty": torch.zeros(0, 3),
        "expanded": torch.arange(2).expand(3, 2),
        "requires_grad": torch.ones(2, requires_grad=True),
        "parameter": torch.nn.Parameter(torch.tensor([1.0, -2.0])),
        "frozen": torch.nn.Parameter(torch.tensor([3.0]), requires_grad=False),
        "size": torch.Size([2, 3]),
        "dtype": torch.bfloat16,
        "device": torch.device("cuda:1"),
        "version": torch.torch_version.TorchVersion("2.5.1"),
    }


def pickled():
    """The pickle refers to its tensor by a persistent ID."""
    return argparse.Namespace(bias=torch.tensor([0.5, 1.5]), step=7)


def fill():
    mcomp.put("checkpoint", checkpoint())
    mcomp.put("pickled", pickled(), allow_pickle=True)
    mcomp.snapshot()


@assert_same.register
def _(expected: torch.Tensor, found):
    assert type(found) is type(expected)
    assert (found.dtype, found.shape) == (expected.dtype, expected.shape)
    assert (found.stride(), found.requires_grad) == (expected.stride(), expected.requires_grad)
    assert found.tolist() == expected.tolist()
