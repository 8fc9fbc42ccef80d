"""Puts mcomp.shared_memory in the place of the standard module. Python imports this file at its
start.
"""

import multiprocessing.shared_memory
import sys

import mcomp.shared_memory

# The tests use these names of the standard module.
mcomp.shared_memory._SHM_NAME_PREFIX = multiprocessing.shared_memory._SHM_NAME_PREFIX
mcomp.shared_memory._USE_POSIX = True

sys.modules["multiprocessing.shared_memory"] = multiprocessing.shared_memory = mcomp.shared_memory

import multiprocessing.managers  # noqa: E402

multiprocessing.managers.shared_memory = mcomp.shared_memory
