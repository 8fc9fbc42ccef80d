"""Runs a command as if a folder were on a file server: `network_locks.py FOLDER ERRNO COMMAND...`.

Every request for an open file description lock in the folder fails with ERRNO. If that is 0, the
kernel decides, which applies the same rule as NFS: an exclusive lock needs a file that is open for
writing.
"""

import fcntl
import sys

from intercept import run_intercepted
from old_kernel import EQUALS, argument, call

LOCKS = [
    [call("fcntl"), argument(1, EQUALS, command)]
    for command in (fcntl.F_OFD_SETLK, fcntl.F_OFD_SETLKW)
]

if __name__ == "__main__":
    folder, error, *command = sys.argv[1:]
    sys.exit(run_intercepted(command, folder, LOCKS, lambda _call, _file: int(error)))
