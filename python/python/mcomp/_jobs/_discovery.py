"""How a Dask or Ray worker recognizes the scratch cluster of its job.

Ray starts workers at any time, and a running job cannot change their environment variables. So we
put a marker file, named after the Ray node and the job, into the scratch cluster's folder on each
node, and workers search for that file.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import sys
from pathlib import Path
from typing import Any


def is_private(config: str) -> bool:
    """Return whether a scratch cluster's `config` exists here, in a folder that our user owns.

    The owner matters because any user can reuse the folder's name once the cluster is gone.
    """
    try:
        return os.lstat(os.path.dirname(config)).st_uid == os.geteuid() and os.path.isfile(config)
    except OSError:
        return False


def import_ray() -> Any:
    """Import Ray on demand.

    A Ray worker's child process inherits the worker's environment and so looks like a worker, but
    it might never use Ray.
    """
    return importlib.import_module("ray")


def write_ray_marker(config: str) -> None:
    """Announce a scratch cluster to this job's workers on this node. Runs as a Ray task."""
    Path(config).with_name(_marker_name()).touch()


def config_of_ray_job() -> str | None:
    """Return the path to mcomp.cfg of the newest scratch cluster of this worker's job, if any."""
    if "ray" not in sys.modules or not import_ray().is_initialized():
        return None
    found = []
    for name in os.listdir("/dev/shm"):
        config = f"/dev/shm/{name}/mcomp.cfg"
        if name.startswith("mcomp-scratch-") and is_private(config):
            with contextlib.suppress(FileNotFoundError):
                marker = os.stat(f"/dev/shm/{name}/{_marker_name()}")
                found.append((marker.st_mtime_ns, config))
    return max(found)[1] if found else None


@functools.cache
def _marker_name() -> str:
    """Return the marker's file name. We can cache it because a worker serves only one job."""
    context = import_ray().get_runtime_context()
    return f"ray.{context.get_node_id()}.{context.get_job_id()}"
