"""Machines join and leave the real Dask and Ray, while a scratch cluster runs there."""

import sys
from pathlib import Path

import schedulers
from schedulers import output, remains, run_in_lab, started
from support import TIMEOUT, wait_until

pytestmark = schedulers.MARKS

JOB = Path(__file__).with_name("changing_workers.py")


def change_dask_workers():
    schedulers.create_user()
    schedulers.start_dask(workers=(1, 2, 3))
    with started(0, sys.executable, JOB, "dask") as (job, event):
        assert event == ["join"]
        schedulers.start_dask_worker(4)
        print(file=job.stdin, flush=True)

        assert job.stdout.readline() == "leave\n"
        # This is how a batch system ends the job of a worker.
        output(3, "sh", "-c", "kill -s TERM -- -1")
        wait_until(lambda: not remains([3]), interval=0.1)
        job.stdin.close()

        assert job.wait(TIMEOUT) == 0
        wait_until(lambda: not remains(), interval=0.1)


def test_a_late_dask_worker_is_a_client_and_only_replicas_outlast_a_machine():
    run_in_lab(change_dask_workers, machines=5)


def add_a_ray_node():
    schedulers.create_user()
    schedulers.start_ray(workers=())
    with started(0, sys.executable, JOB, "ray") as (job, event):
        assert event == ["join"]
        schedulers.start_ray_node(1)
        job.stdin.close()

        assert job.wait(TIMEOUT) == 0
        wait_until(lambda: not remains(), interval=0.1)


def test_a_late_ray_node_is_a_client():
    run_in_lab(add_a_ray_node, machines=2)
