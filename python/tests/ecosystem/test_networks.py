"""Jobs on machines with several networks, and the recipes of networks.md for a client outside.

networks.py has the programs.
"""

import subprocess
import sys
from pathlib import Path

import lab
import pytest
import schedulers
from schedulers import as_user, remains, run_in_lab
from support import wait_until

pytestmark = schedulers.MARKS

HERE = Path(__file__).parent
PYTHON = ["env", f"PYTHONPATH={HERE.parent}", sys.executable]
PROGRAMS = HERE / "networks.py"


def shell(machine, script):
    subprocess.check_call(lab.command_on(machine, "sh", "-ec", script))


def run(*lines):
    """Runs commands side by side, and checks that they succeed and leave nothing."""
    with schedulers.logs_on_failure():
        processes = [subprocess.Popen(line, stdin=subprocess.DEVNULL) for line in lines]
        assert [process.wait() for process in processes] == [0] * len(lines)
        wait_until(lambda: not remains(), interval=0.1)


def use_workers_from_outside_and_from_a_login_node(framework):
    schedulers.create_user()
    if framework == "dask":
        schedulers.start_dask(workers=(0, 1))
    else:
        schedulers.start_ray()
        # The head node's own server for ray:// forks for each client, which sometimes fails.
        server = ["-m", "ray.util.client.server", "--mode=legacy", "--address=192.0.2.1:6379"]
        schedulers.start(as_user(0, *PYTHON, *server, "--host=192.0.2.1", "--port=10000"))
    # Of the framework's two machines, m2 reaches only the one with the scheduler.
    shell(2, "ip route add unreachable 192.0.2.2")
    run(as_user(2, *PYTHON, PROGRAMS, f"{framework}_outside"))

    # The default route of m0 now leads to a campus network, which the workers can't reach.
    shell(0, "ip address add 203.0.113.9 dev lo; ip route replace default dev wire src 203.0.113.9")
    run(as_user(0, *PYTHON, PROGRAMS, f"{framework}_on_login_node"))


@pytest.mark.parametrize("framework", ["dask", "ray"])
def test_a_client_outside_runs_its_job_as_a_task_and_a_login_node_finds_its_network(framework):
    run_in_lab(use_workers_from_outside_and_from_a_login_node, framework)


def run_torch_ranks():
    schedulers.create_user()
    schedulers.add_cable()
    ranks = []
    # On its own machine, the master's name often resolves to loopback.
    for rank, master in enumerate(["localhost", "198.51.100.1"]):
        variables = [f"RANK={rank}", "WORLD_SIZE=2", f"MASTER_ADDR={master}", "MASTER_PORT=29500"]
        ranks.append(as_user(rank, "env", *variables, *PYTHON, PROGRAMS, "torch_rank"))
    run(*ranks)


def test_torch_ranks_use_the_network_of_their_job():
    run_in_lab(run_torch_ranks, machines=2)


def run_mpi_ranks():
    schedulers.create_user()
    schedulers.start_ssh()
    schedulers.configure_mpi()
    schedulers.add_cable()
    mpiexec = ["mpiexec", "--host", "m0,m1", "--mca", "btl_tcp_if_include", "198.51.100.0/24"]
    run(as_user(0, *mpiexec, *PYTHON, "-m", "mpi4py", PROGRAMS, "mpi_rank"))


def test_mpi_ranks_use_the_network_of_their_job_and_only_the_given_ports():
    run_in_lab(run_mpi_ranks)
