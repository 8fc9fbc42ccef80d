"""Runs a command, and all its descendants, as if on Linux 4.18: `old_kernel.py COMMAND...`.

A seccomp filter rejects the newer system calls, flags and options with that kernel's errors.
With $OLD_PROFILE set, new calls fail with EPERM, as under the profile of an old container runtime.
That includes clone3 only if the variable's value is `clone3`.
"""

import ctypes
import errno
import os
import platform
import socket
import struct
import sys

NUMBERS = {
    "x86_64": {"ioctl": 16, "madvise": 28, "setsockopt": 54, "getsockopt": 55, "prctl": 157,
               "memfd_create": 319, "userfaultfd": 323, "fcntl": 72, "waitid": 247,
               "fallocate": 285, "setsid": 112, "seccomp": 317, "statx": 332, "linkat": 265,
               "renameat2": 316},
    "aarch64": {"ioctl": 29, "madvise": 233, "setsockopt": 208, "getsockopt": 209, "prctl": 167,
                "memfd_create": 279, "userfaultfd": 282, "fcntl": 25, "waitid": 95,
                "fallocate": 47, "setsid": 157, "seccomp": 277, "statx": 291, "linkat": 37,
                "renameat2": 276},
}[platform.machine()]  # fmt: skip

# Instructions of classic BPF, and the results of a filter; see seccomp(2).
LOAD, RETURN = 0x20, 0x06
EQUALS, AT_LEAST, HAS_BIT = 0x15, 0x35, 0x45
ALLOW, ERRNO = 0x7FFF0000, 0x00050000
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2


def call(name):
    return (0, EQUALS, NUMBERS[name])


def argument(index, comparison, value):
    return (16 + 8 * index, comparison, value)


NEW_SOCKET_OPTION = [argument(1, EQUALS, socket.SOL_SOCKET), argument(2, AT_LEAST, 61)]

# Each rule is an error, and the conditions on `struct seccomp_data` that must all hold for it.
RULES = [
    # clone3. With any other error, glibc can't start threads.
    (errno.EPERM if os.getenv("OLD_PROFILE") == "clone3" else errno.ENOSYS, [(0, EQUALS, 435)]),
    # Since Linux 5.1, all architectures number their new system calls from 424.
    (errno.EPERM if "OLD_PROFILE" in os.environ else errno.ENOSYS, [(0, AT_LEAST, 424)]),
    # MADV_COLD and all later advice, including MADV_POPULATE_WRITE and MADV_DONTNEED_LOCKED.
    (errno.EINVAL, [call("madvise"), argument(2, AT_LEAST, 20)]),
    # UFFD_USER_MODE_ONLY.
    (errno.EINVAL, [call("userfaultfd"), argument(0, HAS_BIT, 1)]),
    # USERFAULTFD_IOC_NEW stands in for /dev/userfaultfd, which is missing.
    (errno.ENOENT, [call("ioctl"), argument(1, EQUALS, 0xAA00)]),
    # UFFDIO_API. A filter can't read the requested features, but mcomp always asks for new ones.
    (errno.EINVAL, [call("ioctl"), argument(1, EQUALS, 0xC018AA3F)]),
    # MFD_NOEXEC_SEAL and MFD_EXEC.
    (errno.EINVAL, [call("memfd_create"), argument(1, HAS_BIT, 0x18)]),
    # F_ADD_SEALS with F_SEAL_FUTURE_WRITE or F_SEAL_EXEC.
    (errno.EINVAL, [call("fcntl"), argument(1, EQUALS, 1033), argument(2, HAS_BIT, 0x30)]),
    # PR_PAC_RESET_KEYS and all later operations.
    (errno.EINVAL, [call("prctl"), argument(0, AT_LEAST, 54)]),
    # P_PIDFD.
    (errno.EINVAL, [call("waitid"), argument(0, EQUALS, 3)]),
    # SO_TXTIME and all later options, including SO_RCVTIMEO_NEW and SO_PEERPIDFD.
    (errno.ENOPROTOOPT, [call("setsockopt"), *NEW_SOCKET_OPTION]),
    (errno.ENOPROTOOPT, [call("getsockopt"), *NEW_SOCKET_OPTION]),
]


def instructions(rules, action=ERRNO):
    for error, conditions in rules:
        for index, (offset, comparison, value) in enumerate(conditions):
            to_next_rule = 2 * (len(conditions) - index) - 1
            yield LOAD, 0, 0, offset
            yield comparison, 0, to_next_rule, value
        yield RETURN, 0, 0, action | error
    yield RETURN, 0, 0, ALLOW


def prctl(*arguments):
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(*map(ctypes.c_ulong, arguments)) != 0:
        raise OSError(ctypes.get_errno(), "cannot install the seccomp filter")


def run_under(rules):
    packed = [struct.pack("HBBI", *instruction) for instruction in instructions(rules)]
    code = ctypes.create_string_buffer(b"".join(packed))
    header = ctypes.create_string_buffer(struct.pack("HP", len(packed), ctypes.addressof(code)))
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, ctypes.addressof(header), 0, 0)
    os.execvp(sys.argv[1], sys.argv[1:])


if __name__ == "__main__":
    run_under(RULES)
