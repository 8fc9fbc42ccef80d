"""Changes the outcome of a command's system calls in one folder. See seccomp_unotify(2)."""

import contextlib
import ctypes
import fcntl
import os
import struct
import subprocess
import threading

from old_kernel import NUMBERS, PR_SET_NO_NEW_PRIVS, instructions, prctl

SET_MODE_FILTER, NEW_LISTENER, USER_NOTIF = 1, 8, 0x7FC00000
NOTIF_RECV, NOTIF_SEND, CONTINUE = 0xC0502100, 0xC0182101, 1


def run_intercepted(command, folder, calls, error_for):
    """Runs a command, and returns its exit status.

    Each of `calls` is a list of conditions, as in old_kernel.py, for a system call whose first
    argument is a descriptor. If that refers to `folder` or a file in it, we call `error_for` with
    the system call's number and the descriptor's link in /proc. The system call fails with the
    result, or goes on to the kernel if that is 0.

    The filter also applies to our own process, so `error_for` must not make any of these calls.
    """
    listener = _install_filter(calls)
    threading.Thread(target=_serve, args=[listener, folder, error_for], daemon=True).start()
    return subprocess.call(command)


def _install_filter(calls):
    """Returns a descriptor that receives the calls of this process and its descendants."""
    program = instructions([(0, conditions) for conditions in calls], USER_NOTIF)
    packed = [struct.pack("HBBI", *instruction) for instruction in program]
    code = ctypes.create_string_buffer(b"".join(packed))
    header = struct.pack("HP", len(packed), ctypes.addressof(code))
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    listener = ctypes.CDLL(None).syscall(NUMBERS["seccomp"], SET_MODE_FILTER, NEW_LISTENER, header)
    assert listener >= 0, "cannot install the seccomp filter"
    return listener


def _serve(listener, folder, error_for):
    while True:
        # The caller can be interrupted or killed at any moment.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            request = fcntl.ioctl(listener, NOTIF_RECV, bytes(80))
            request_id, thread, number, descriptor = struct.unpack_from("QI4xi12xi", request)
            link = f"/proc/{thread}/fd/{descriptor}"
            error = error_for(number, link) if _leads_into(link, folder) else 0
            reply = struct.pack("QqiI", request_id, 0, -error, 0 if error else CONTINUE)
            fcntl.ioctl(listener, NOTIF_SEND, reply)


def _leads_into(link, folder):
    try:
        return os.readlink(link).startswith(folder)
    except OSError:
        # The argument can be AT_FDCWD, which has no link.
        return False
