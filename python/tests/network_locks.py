"""Runs a command as if a folder were on a file server: `network_locks.py FOLDER ERRNO COMMAND...`.

Every flock(2) in the folder fails with ERRNO. If that is 0, we apply the rule of NFS instead: an
exclusive lock needs a file that is open for writing. See seccomp_unotify(2) for the mechanism.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import platform
import stat
import struct
import subprocess
import sys
import threading

from old_kernel import ALLOW, EQUALS, LOAD, PR_SET_NO_NEW_PRIVS, RETURN, prctl

SECCOMP, FLOCK = {"x86_64": (317, 73), "aarch64": (277, 32)}[platform.machine()]
SET_MODE_FILTER, NEW_LISTENER, USER_NOTIF = 1, 8, 0x7FC00000
NOTIF_RECV, NOTIF_SEND, CONTINUE = 0xC0502100, 0xC0182101, 1


def intercept_flock():
    """Returns a descriptor that receives the calls of this process and its descendants."""
    instructions = [
        (LOAD, 0, 0, 0),
        (EQUALS, 0, 1, FLOCK),
        (RETURN, 0, 0, USER_NOTIF),
        (RETURN, 0, 0, ALLOW),
    ]
    packed = [struct.pack("HBBI", *instruction) for instruction in instructions]
    code = ctypes.create_string_buffer(b"".join(packed))
    header = struct.pack("HP", len(packed), ctypes.addressof(code))
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    listener = ctypes.CDLL(None).syscall(SECCOMP, SET_MODE_FILTER, NEW_LISTENER, header)
    assert listener >= 0, "cannot install the seccomp filter"
    return listener


def error_for(link, operation):
    if not os.readlink(link).startswith(sys.argv[1]):
        return 0
    if error := int(sys.argv[2]):
        return error
    is_writable = os.lstat(link).st_mode & stat.S_IWUSR
    return errno.EBADF if operation & fcntl.LOCK_EX and not is_writable else 0


def serve(listener):
    while True:
        # The caller can be interrupted or killed at any moment.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            request = fcntl.ioctl(listener, NOTIF_RECV, bytes(80))
            number, thread, descriptor, operation = struct.unpack_from("QI20xQQ", request)
            error = error_for(f"/proc/{thread}/fd/{descriptor}", operation)
            reply = struct.pack("QqiI", number, 0, -error, 0 if error else CONTINUE)
            fcntl.ioctl(listener, NOTIF_SEND, reply)


if __name__ == "__main__":
    threading.Thread(target=serve, args=[intercept_flock()], daemon=True).start()
    sys.exit(subprocess.call(sys.argv[3:]))
