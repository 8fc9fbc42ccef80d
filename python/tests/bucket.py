"""Runs a command as if a folder were a mounted bucket: `bucket.py FOLDER LACK COMMAND...`.

If LACK is "modes", a file has the mode 0644 whenever a Rust program looks at it. If it is "links",
there are neither hard links nor RENAME_NOREPLACE, and if it is "noreplace", only the latter is
missing, as on NFS.
"""

import errno
import os
import sys

from intercept import run_intercepted
from old_kernel import HAS_BIT, NUMBERS, argument, call

NOREPLACE = [call("renameat2"), argument(4, HAS_BIT, 1)]
CALLS = {
    "modes": [[call("statx")]],
    "links": [NOREPLACE, [call("linkat")]],
    "noreplace": [NOREPLACE],
}


def error_for(number, file):
    if number == NUMBERS["renameat2"]:
        return errno.EINVAL
    if number == NUMBERS["linkat"]:
        return errno.EPERM
    os.chmod(file, 0o755 if os.access(file, os.X_OK) else 0o644)
    return 0


if __name__ == "__main__":
    folder, lack, *command = sys.argv[1:]
    sys.exit(run_intercepted(command, folder, CALLS[lack], error_for))
