"""Runs the `mcomp` command for `python -m mcomp`."""

import sys

from _mcomp_command import main

from mcomp import _command

if __name__ == "__main__":
    # `mcomp up` starts its servers by executing argv[0], so it must name the executable script
    # rather than this file.
    sys.argv[0] = _command.path()
    main()
