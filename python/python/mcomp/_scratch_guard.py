"""The process that runs a scratch cluster. It removes the cluster after SIGTERM, and also if its parent is killed."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path


def reset_signals() -> None:
    """The parent may block or ignore any signal, and the servers would inherit that."""
    for number in signal.valid_signals():
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def main(command: str, config: Path, parent: int) -> None:
    """Runs `mcomp up` as long as the process `parent` exists."""
    reset_signals()
    name = tomllib.loads(config.read_text(encoding="utf-8"))["cluster"]["name"]
    try:
        with subprocess.Popen([command, "--config", config, "up"]) as up:
            signal.signal(signal.SIGTERM, lambda *_: up.terminate())
            while up.poll() is None and os.getppid() == parent:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    up.wait(0.2)
            up.terminate()
    finally:
        # `mcomp purge` would keep segments that the parent still maps.
        for segment in Path("/dev/shm").glob(f"mcomp.{name}.*"):
            segment.unlink(missing_ok=True)
        shutil.rmtree(config.parent)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
