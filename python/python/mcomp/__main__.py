"""The command `mcomp`, as `python -m mcomp` and as a script."""

import signal
import sys

from mcomp import _command, _core


def main() -> None:
    """Runs the command, and exits with its code."""
    # The handler of Python would only run after the command.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    sys.exit(_core.main(sys.argv))


if __name__ == "__main__":
    # `mcomp up` starts its servers with the first argument.
    sys.argv[0] = _command.path()
    main()
