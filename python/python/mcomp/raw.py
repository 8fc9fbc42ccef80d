"""Raw bytes and 64-bit integers in the default cluster. `Cluster.raw` has the same calls.

These calls ignore the dtype and shape of an array: given its name, they work on its bytes. To
access elements, use `mcomp.attach`.

Most calls take a *place*, which is one of:

- a name or an `Allocation`, meaning the first byte of that allocation;
- a pair of either one and a byte offset into the allocation;
- an integer address in the cluster's address space. Unlike the other forms, an address is not
  checked against any allocation, and remains usable after the memory has been freed.

Memory is divided into blocks of 4 KiB. An access within one block is atomic, and a longer access is
atomic only block by block.

Examples
--------
>>> buffer = mcomp.raw.alloc(16, "buffer")
>>> mcomp.raw.write((buffer, 8), b"hi")
>>> mcomp.raw.read(("buffer", 8), 2)
b'hi'
"""

from mcomp._cluster import default_cluster
from mcomp._core import Allocation

_default = default_cluster.raw

alloc = _default.alloc
free = _default.free
read = _default.read
read_into = _default.read_into
write = _default.write
fill = _default.fill
add = _default.add
compare_exchange = _default.compare_exchange
wait = _default.wait
notify = _default.notify

__all__ = [
    "Allocation", "add", "alloc", "compare_exchange", "fill", "free", "notify", "read", "read_into",
    "wait", "write",
]  # fmt: skip
