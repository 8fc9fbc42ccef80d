"""Entry point of the `mcomp` command, which is native code in the extension `mcomp._core`.

This module is outside the package, because importing any module of a package imports the package
first. That takes several times as long as starting Python, and every server and every other process
of a cluster would pay for it. For the same reason, import as little as possible here.
"""

# `signal` only wraps this module's numbers in enums, and `enum` is slow to import.
import _signal as signal
import os
import sys
from importlib.machinery import PathFinder
from types import ModuleType

PACKAGE = os.path.join(os.path.dirname(__file__), "mcomp")


def load_extension() -> ModuleType:
    """Load `mcomp._core` without running the package's `__init__.py`."""
    spec = PathFinder.find_spec("mcomp._core", [PACKAGE])
    if spec is None or spec.loader is None:
        raise ImportError(f"the native module _core is missing from {PACKAGE}: reinstall mcomp")
    extension = spec.loader.create_module(spec)
    assert extension is not None
    spec.loader.exec_module(extension)
    return extension


def main() -> None:
    """Run the command, and exit with its exit code."""
    # Python's SIGINT handler cannot run until the native command returns, so Ctrl-C would appear to
    # do nothing. Restore the default action.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    # An editable install lacks the preload library for `mcomp run`. In that case we leave the
    # variable unset, and the command explains how to build the library.
    library = os.path.join(PACKAGE, "libmcomp_preload.so")
    if os.path.isfile(library):
        os.environ.setdefault("MCOMP_PRELOAD", library)
    sys.exit(load_extension().main(sys.argv))
