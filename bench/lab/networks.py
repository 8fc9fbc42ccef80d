"""The checks of scripts/hosts/networks.

Each of three machines has a Dask worker. The first also runs the scheduler and the program. For
each network, the job runs with and without replicas, and with and without a shared folder.
"""

import itertools
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import mcomp
import numpy as np
from distributed import Client

import jobs
import lab

MACHINES = 3
README = Path(__file__).parents[2] / "README.md"
SAVED = lab.FOLDER / "saved"


def filter_input(rule):
    chain = f'type filter hook input priority 0; iifname "wire" {rule};'
    for machine in range(MACHINES):
        jobs.shell(machine, f"nft 'table inet lab {{ chain input {{ {chain} }}; }}'")


def close_ports():
    """Leaves Dask's ports open, and just enough for a node daemon and one server."""
    filter_input("tcp flags & (syn | ack) == syn tcp dport != { 8786, 8790, 9000-9002 } drop")
    return {"ports": "9000:9002"}


def lose_packets():
    filter_input("numgen random mod 100 < 2 drop")
    return {}


def fill_link():
    """Limits what m0 receives. Only outgoing packets can queue, so they pass an extra device."""
    script = """
        ip link add slow up type ifb
        tc qdisc add dev slow root tbf rate 10mbit burst 32k latency 200ms
        tc qdisc add dev wire ingress
        tc filter add dev wire ingress u32 match u32 0 0 action mirred egress redirect dev slow
    """
    jobs.shell(0, script)
    return {"servers": 18}


NETWORKS = {"ports": close_ports, "loss": lose_packets, "full-link": fill_link}


def readme_task():
    """Returns the function `count` of the README's count.py."""
    source = re.search(r"^# count\.py\n(.*?)^```", README.read_text(), re.DOTALL | re.MULTILINE)
    names = {"__name__": "readme"}
    exec(source[1], names)
    return names["count"]


def run_job(seeds, options):
    """Runs the README's tasks for these seeds, and returns the counts.

    The counts are too small to fill a link, so the job also keeps an incompressible table.
    """
    table = np.random.PCG64(0).random_raw(12 * jobs.MIB // 8)
    count = readme_task()
    with Client("m0:8786") as dask:
        dask.wait_for_workers(MACHINES)
        with mcomp.scratch(on=dask, resume=SAVED, **options) as cluster:
            hits = mcomp.create("hits", 100_000, "i8", split=True, exist_ok=True)
            dask.gather([dask.submit(count, hits, seed) for seed in seeds])
            if cluster.resumed is None:
                mcomp.create("table", table.shape, table.dtype, split=True)[:] = table
            else:
                assert np.array_equal(mcomp.attach("table")[:], table)
            return hits[:]


def start_dask():
    os.environ["DASK_LOGGING__DISTRIBUTED"] = "error"
    scheduler = [sys.executable, "-m", "distributed.cli.dask_scheduler", "--no-dashboard"]
    subprocess.Popen(lab.command_on(0, *scheduler), stdin=subprocess.DEVNULL)
    worker = [sys.executable, "-m", "distributed.cli.dask_worker", "m0:8786", "--no-dashboard"]
    worker += ["--no-nanny", "--nthreads=1", "--worker-port=8790"]
    for machine in range(MACHINES):
        subprocess.Popen(lab.command_on(machine, *worker), stdin=subprocess.DEVNULL)


def save_and_resume(network, replicas, is_shared):
    os.chdir(lab.FOLDER)
    SAVED.mkdir()
    for machine in range(MACHINES):
        # The lab's usual packets have 64 KiB, so few of them would be lost or queued.
        jobs.shell(machine, "ip link set wire mtu 1500")
        if not is_shared:
            jobs.hide(SAVED, machine)
    options = NETWORKS[network]() | {"replicas": replicas}
    if replicas > 1:
        options["size"] = "8MiB"
        # That warning is about killed workers, which we don't have.
        os.environ["PYTHONWARNINGS"] = "ignore:'hits' has replicas"
    start_dask()

    # The second job has to get the counts of seed 1 from the snapshot, and not repeat seed 2.
    lab.on(0, run_job, (1, 2), options).result()
    hits = lab.on(0, run_job, (2, 3), options).result()
    ids = [np.random.default_rng(seed).integers(len(hits), size=500_000) for seed in (1, 2, 3)]
    assert np.array_equal(hits, np.bincount(np.concatenate(ids), minlength=len(hits)))


def main(networks):
    if not set(networks) <= set(NETWORKS):
        return f"usage: scripts/hosts/networks [{'|'.join(NETWORKS)}]..."
    status = 0
    for network, replicas, is_shared in itertools.product(networks, (1, 3), (True, False)):
        began = time.monotonic()
        try:
            lab.run(save_and_resume, network, replicas, is_shared, machines=MACHINES)
            verdict = "ok"
        except ChildProcessError:
            verdict = "FAILED"
            status = 1
        folder = "a shared folder" if is_shared else "local folders"
        seconds = time.monotonic() - began
        print(f"{verdict}: {network}, replicas={replicas}, {folder} ({seconds:.0f} s)", flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or list(NETWORKS)))
