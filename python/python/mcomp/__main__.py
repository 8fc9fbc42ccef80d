"""The command `mcomp`, as `python -m mcomp` and as a script."""

import os
import signal
import sys

from mcomp import _command, _core


def main() -> None:
    """Runs the command, and exits with its code."""
    # The handler of Python would only run after the command.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    # An editable package has no library for `mcomp run`. The command then says how to build it.
    library = os.path.join(os.path.dirname(__file__), "libmcomp_preload.so")
    if os.path.isfile(library):
        os.environ.setdefault("MCOMP_PRELOAD", library)
    sys.exit(_core.main(sys.argv))


if __name__ == "__main__":
    # `mcomp up` starts its servers with the first argument.
    sys.argv[0] = _command.path()
    main()
