"""Runs a command, and all its descendants, with the gaps of gVisor: `sandbox.py COMMAND...`."""

import errno
import fcntl
import mmap

from old_kernel import EQUALS, RULES, argument, call, run_under

# With the error 0, a call returns 0 without doing anything.
GAPS = [
    (0, [call("setsid")]),
    (0, [call("fallocate"), argument(1, EQUALS, 0)]),
    (errno.EOPNOTSUPP, [call("fallocate")]),
    (errno.ENOSYS, [call("madvise"), argument(2, EQUALS, mmap.MADV_REMOVE)]),
    (errno.EINVAL, [call("fcntl"), argument(1, EQUALS, fcntl.F_OFD_GETLK)]),
    (errno.EINVAL, [call("fcntl"), argument(1, EQUALS, fcntl.F_OFD_SETLK)]),
    (errno.EINVAL, [call("fcntl"), argument(1, EQUALS, fcntl.F_OFD_SETLKW)]),
]

if __name__ == "__main__":
    run_under(GAPS + RULES)
