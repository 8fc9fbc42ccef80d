"""Entry point of the `mcomp` command, for both the installed script and `python -m mcomp`."""

import os
import signal
import sys

from mcomp import _command, _core


def main() -> None:
    """Run the command, and exit with its exit code."""
    # Python's SIGINT handler cannot run until the native command returns, so Ctrl-C would appear to
    # do nothing. Restore the default action.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    # An editable install lacks the preload library for `mcomp run`. In that case we leave the
    # variable unset, and the command explains how to build the library.
    library = os.path.join(os.path.dirname(__file__), "libmcomp_preload.so")
    if os.path.isfile(library):
        os.environ.setdefault("MCOMP_PRELOAD", library)
    sys.exit(_core.main(sys.argv))


if __name__ == "__main__":
    # `mcomp up` starts its servers by executing argv[0], so it must name the executable script
    # rather than this file.
    sys.argv[0] = _command.path()
    main()
