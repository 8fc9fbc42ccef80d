"""Runs the tests of CPython that are about shared memory: shared_memory.py fork|spawn|forkserver
[-v] [-k PATTERN]
"""

import sys
import unittest

# Processes that the tests start import this file too, without the argument.
method = sys.argv.pop(1) if len(sys.argv) > 1 and not sys.argv[1].startswith("-") else "spawn"
import test._test_multiprocessing as suite  # noqa: E402

assert suite.shared_memory.__name__ == "mcomp.shared_memory"
if sys.version_info >= (3, 12):
    suite.install_tests_in_module_dict(globals(), method, only_type="processes")
else:
    suite.install_tests_in_module_dict(globals(), method)

# These are about the resource tracker, which removes memory when its creator ends. mcomp keeps it.
TRACKER = (
    "cleaned_after_process_termination",
    "test_shared_memory_tracking",
    "reuses_resource_tracker",
)
for name, case in list(globals().items()):
    if isinstance(case, type) and issubclass(case, unittest.TestCase):
        if "SharedMemory" not in name:
            del globals()[name]
        for test in dir(case):
            if any(part in test for part in TRACKER):
                setattr(
                    case, test, unittest.skip("about the resource tracker")(getattr(case, test))
                )
case = None

if __name__ == "__main__":
    unittest.main()
