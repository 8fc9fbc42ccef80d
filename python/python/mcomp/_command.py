"""The command `mcomp`, with which this package starts servers and pagers."""

from __future__ import annotations

import functools
import os
import sys


@functools.cache
def path() -> str:
    """The script that was installed with this package. Without one, the name for a search in $PATH."""
    packages = os.path.dirname(os.path.dirname(__file__))
    # pip installs into PREFIX/lib/pythonX.Y/site-packages, or into the folder of --target. An editable package is elsewhere.
    prefix = f"{packages}/../../.." if packages.endswith("-packages") else packages
    folders = f"{prefix}/bin", f"{packages}/bin", os.path.dirname(sys.executable)
    scripts = (os.path.abspath(f"{folder}/mcomp") for folder in folders)
    return next(filter(os.path.isfile, scripts), "mcomp")
