"""The pages of the manual that need PyTorch, MPI, Ray, Slurm or sshd work as they are written."""

import subprocess
import sys

import lab
import schedulers
from schedulers import as_user, remains, run_in_lab
from support import ROOT, wait_until

pytestmark = schedulers.MARKS


def follow(page, machine):
    """Runs the examples of a page as an ordinary user, and checks that they leave nothing."""
    runner = [sys.executable, ROOT / "python/tests/pages.py", ROOT / "docs/how-to" / page]
    with schedulers.logs_on_failure():
        subprocess.check_call(as_user(machine, *runner), stdin=subprocess.DEVNULL)
        wait_until(lambda: not remains(), interval=0.1)


def follow_dataloader():
    schedulers.create_user()
    follow("dataloader.md", machine=0)


def test_dataloader():
    run_in_lab(follow_dataloader, machines=1)


def follow_ragged():
    schedulers.create_user()
    follow("ragged.md", machine=0)
    follow("samples.md", machine=0)


def test_ragged():
    run_in_lab(follow_ragged, machines=1)


def follow_graphs_and_sparse_rows():
    schedulers.create_user()
    follow("graph-features.md", machine=0)
    follow("sparse-rows.md", machine=0)


def test_graphs_and_sparse_rows():
    run_in_lab(follow_graphs_and_sparse_rows, machines=1)


def follow_cache():
    schedulers.create_user()
    follow("cache.md", machine=0)


def test_cache():
    run_in_lab(follow_cache, machines=1)


def follow_torchrun_and_mpi():
    schedulers.create_user()
    schedulers.configure_mpi()
    follow("torchrun-and-mpi.md", machine=0)


def test_torchrun_and_mpi():
    run_in_lab(follow_torchrun_and_mpi, machines=1)


def follow_dask_and_ray():
    schedulers.create_user()
    # The page's `ray.init()` finds these two nodes, so a task can run on the wrong one.
    schedulers.start_ray()
    follow("dask-and-ray.md", machine=0)


def test_dask_and_ray():
    run_in_lab(follow_dask_and_ray, machines=2)


def follow_notebooks():
    schedulers.create_user()
    schedulers.start_slurm_daemons(nodes=2)
    for machine in 0, 1:
        script = f"ip address add 192.0.2.{machine + 1}/32 dev lo label eth0"
        subprocess.check_call(lab.command_on(machine, *script.split()))
    follow("notebooks.md", machine=2)


def test_notebooks():
    run_in_lab(follow_notebooks, machines=3)


def follow_slurm_and_ssh():
    schedulers.create_user()
    schedulers.start_slurm_daemons(nodes=2)
    schedulers.start_ssh()
    with open(schedulers.HOME / ".ssh/config", "a") as config:
        config.write("Host node1\nHostName m0\nHost node2\nHostName m1\n")
    # The page shows the output of ssh, and the greeting is not part of it.
    (schedulers.HOME / ".ssh/rc").unlink()
    follow("slurm-and-ssh.md", machine=2)


def test_slurm_and_ssh():
    run_in_lab(follow_slurm_and_ssh, machines=3)
