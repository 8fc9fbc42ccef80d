"""Scratch clusters on the machines of a lab, through the real sshd, Slurm, Dask and Ray. Each end
leaves nothing.
"""

import os
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import lab
import pytest
import schedulers
from schedulers import SCRATCH, as_user, output, remains, run_in_lab, started
from support import TIMEOUT, wait_for_exit, wait_until

pytestmark = schedulers.MARKS

MCOMP = [sys.executable, "-m", "mcomp"]
OWNER = Path(__file__).with_name("owner.py")
KILLED_SERVERS = Path(__file__).with_name("killed_servers.py")


def prepare(launcher):
    schedulers.create_user()
    getattr(schedulers, f"start_{launcher}")()


def kill(machine, name, target):
    output(machine, "sh", "-c", f"kill -s {name} -- {target}")


def end_in_each_way(launcher):
    prepare(launcher)
    for end in "normal", "Ctrl-C", "kill -9":
        with started(0, sys.executable, OWNER, launcher) as (owner, (pid, secret)):
            assert remains([1])
            assert not schedulers.is_public(secret)
            if end == "normal":
                owner.stdin.close()
                assert owner.wait(TIMEOUT) == 0
                assert not remains()
            elif end == "Ctrl-C":
                kill(0, "INT", f"-{pid}")
            else:
                kill(0, "KILL", pid)
            wait_until(lambda: not remains())


@pytest.mark.parametrize("launcher", ["ssh", "slurm", "dask", "ray"])
def test_each_end_of_a_program_leaves_nothing(launcher):
    run_in_lab(end_in_each_way, launcher)


def end_the_command(launcher, on):
    prepare(launcher)
    job = f"{sys.executable} -m mcomp write 0x100000 x -q && echo $PPID && exec cat"
    for name, target, code in [(None, None, 0), ("INT", "-{}", 130), ("KILL", "{}", None)]:
        with started(2, *SCRATCH, "--on", on, "--", "sh", "-c", job) as (controller, (pid,)):
            if name is None:
                controller.stdin.close()
            else:
                kill(2, name, target.format(pid))
            assert controller.stdout.read() == ""
            if code is not None:
                assert (controller.wait(TIMEOUT), remains()) == (code, [])
            wait_until(lambda: not remains())


@pytest.mark.parametrize(("launcher", "on"), [("ssh", "m0,m1"), ("slurm", "slurm")])
def test_each_end_of_the_command_leaves_nothing_on_a_machine_without_a_server(launcher, on):
    run_in_lab(end_the_command, launcher, on)


def work_beside_kills():
    prepare("ssh")
    with schedulers.logs_on_failure():
        return output(0, sys.executable, KILLED_SERVERS), remains()


def test_a_job_whose_servers_are_killed_ten_times_has_the_exact_result():
    assert run_in_lab(work_beside_kills) == ("exact\n", [])


def mount_own_folder(machine, size):
    """Hides the folder `saved` on one machine behind an empty file system."""
    options = f"size={size},uid={schedulers.USER_ID},mode=700"
    mount = ["mount", "--mkdir", "-t", "tmpfs", "-o", options, "own", schedulers.HOME / "saved"]
    subprocess.check_call(lab.command_on(machine, *mount))


def resume_and_read():
    return output(0, *SCRATCH, "--resume=saved", "--", *MCOMP, "add", "0", "0")


def end_on_a_full_disk(launcher, on):
    prepare(launcher)
    mount_own_folder(0, "4m")
    job = f"{' '.join(MCOMP)} add 0 7 -q >/dev/null; cat /dev/zero >saved/filler 2>&-; "
    # Under Slurm, SIGTERM can be an early warning, which leaves time to wait.
    job += "kill $$" if launcher == "slurm" else "exit 143"
    line = as_user(0, *SCRATCH, "-q", "--on", on, "--resume=saved", "--", "sh", "-c", job)
    # If this fails, the controller ends with the lab.
    controller = subprocess.Popen(line, stderr=subprocess.PIPE, text=True)
    said = controller.stderr.readline()
    assert "keeps its memory" in said, said
    output(0, "rm", "saved/filler")
    controller.communicate(timeout=TIMEOUT)
    return controller.returncode, resume_and_read(), remains()


@pytest.mark.parametrize(("launcher", "on"), [("ssh", "m0,m1"), ("slurm", "slurm")])
def test_a_job_that_ends_on_a_full_disk_waits_for_room(launcher, on):
    assert run_in_lab(end_on_a_full_disk, launcher, on) == (143, "7\n", [])


def end_without_the_master():
    prepare("ssh")
    output(0, "mkdir", "saved")
    mount_own_folder(1, "4m")
    mcomp = " ".join(MCOMP)
    # An earlier job on the other machine has left a key there.
    output(1, *SCRATCH, "--resume=saved", "--", "true")
    job = f"{mcomp} add 0 7 -q && {mcomp} kill 0 --snapshotter && ! {mcomp} snapshot create 2>&1"
    # With replicas, the other snapshot processes can copy all memory.
    cluster = ["--on=m0,m1", "--servers=3", "--replicas=3", "--resume=saved"]
    said = output(0, *SCRATCH, *cluster, "--", "sh", "-c", job)
    assert "this machine doesn't share" in said, said
    return resume_and_read(), remains()


def test_a_snapshot_in_the_folder_of_another_machine_does_not_count():
    assert run_in_lab(end_without_the_master) == ("7\n", [])


def run_batch_jobs():
    prepare("slurm")
    with started(0, *SCRATCH, "--on=slurm", "--", "sh", "-c", "echo; exec cat"):
        pids = output(1, "pgrep", "-f", "/mcom[p] ").split()
        output(1, "pkill", "-KILL", "-f", "/mcom[p] ")
        lab.on(1, wait_for_exit, *pids).result()
    assert all("mcomp" in name and " " not in name for name in remains())
    assert remains([1])
    output(0, "scancel", "1")
    del os.environ["SLURM_JOB_ID"], os.environ["SLURM_JOB_NODELIST"]
    mcomp = f"{sys.executable} -m mcomp"
    # Slurm delivers the signal after scancel has returned. The servers' steps ignore it, so
    # only the log of each node shows that it has arrived.
    sent = f"Sent signal {signal.SIGUSR1:d} to StepId=$SLURM_JOB_ID."
    await_signal = " && ".join(
        f'until grep -qF "{sent}" {lab.FOLDER}/slurm/m{node}.log; do sleep 0.05; done'
        for node in range(2)
    )
    job = (
        f"scancel --signal=USR1 $SLURM_JOB_ID && {await_signal} && "
        f"srun {mcomp} add 0 1 && {mcomp} add 0 0 && {mcomp} snapshot create"
    )
    wrapped = f"{' '.join(SCRATCH)} --on slurm --snapshots saved -- sh -c '{job}'"
    output(
        2, "sh", "-c", 'sbatch --wait --nodes=2 --output=said --wrap "$0" || cat said >&2', wrapped
    )
    *counts, snapshot, _exit_snapshot = (schedulers.HOME / "said").read_text().splitlines()
    return sorted(counts), Path(snapshot).exists(), remains()


def test_a_batch_job_uses_all_nodes_and_removes_what_a_killed_step_has_left():
    assert run_in_lab(run_batch_jobs) == (["0", "1", "2"], True, [])


def fail_and_find_addresses():
    prepare("ssh")
    failed = subprocess.run(
        as_user(0, *SCRATCH, "--on=m1,m2", "--", "true"),
        capture_output=True,
        text=True,
        check=False,
    )
    assert (failed.returncode, remains()) == (69, [])
    assert "on m2: ssh: connect to host m2" in failed.stderr
    subprocess.check_call(lab.command_on(1, "mount", "-o", "remount,size=4k", "/dev/shm"))
    failed = subprocess.run(
        as_user(0, *SCRATCH, "--on=m0,m1", "--", "true"),
        capture_output=True,
        text=True,
        check=False,
    )
    assert (failed.returncode, remains()) == (69, [])
    assert "on m1: " in failed.stderr
    subprocess.check_call(lab.command_on(1, "mount", "-o", "remount,size=1g", "/dev/shm"))

    # The default route leads away from the other machines.
    script = (
        "ip address add 198.51.100.1/24 dev lo && ip route replace default dev lo src 198.51.100.1"
    )
    subprocess.check_call(lab.command_on(1, "sh", "-c", script))
    return output(
        0,
        *SCRATCH,
        "--on=m1,localhost",
        "--servers=3",
        "--replicas=3",
        "--",
        "sh",
        "-c",
        'cat "$MCOMP_CONFIG"',
    )


def test_a_failed_start_names_the_machine_and_addresses_lead_to_other_machines():
    config = tomllib.loads(run_in_lab(fail_and_find_addresses))
    assert [server["address"].split(":")[0] for server in config["server"]] == [
        "192.0.2.2",
        "192.0.2.1",
        "192.0.2.2",
    ]
    assert config["snapshot"]["master"] == 1


def use_launchers_and_interfaces():
    prepare("ssh")
    schedulers.start_slurm()
    schedulers.add_cable()

    def server_hosts(*flags):
        # The write crosses from the first server to the second one.
        job = f'{sys.executable} -m mcomp write 0xfffff xy -q && cat "$MCOMP_CONFIG"'
        config = tomllib.loads(output(0, *SCRATCH, *flags, "--", "sh", "-c", job))
        assert not remains()
        return [server["address"].split(":")[0] for server in config["server"]]

    # ssh joins its arguments for a remote shell, whereas srun executes them as they are.
    for launcher in "ssh -T", "srun --overlap --nodes=1 --ntasks=1 --nodelist={host}":
        assert server_hosts("--on=m1,m0", "--launcher", launcher) == ["192.0.2.2", "192.0.2.1"]
    for on in ["--on=m0,m1"], ["--on=slurm"], ["--on=m0,m1", "--launcher=ssh"]:
        assert server_hosts(*on, "--interface=ib0") == ["198.51.100.1", "198.51.100.2"]

    for flag, words in [("--interface=ib7", ["ib7", "ib0"]), ("--launcher=blaunch", ["blaunch"])]:
        line = as_user(0, *SCRATCH, "--on=m1", flag, "--", "true")
        failed = subprocess.run(line, capture_output=True, text=True, check=False)
        assert (failed.returncode, remains()) == (69, [])
        assert all(word in failed.stderr for word in ["on m1: ", *words]), failed.stderr


def test_a_site_chooses_its_launcher_and_its_network():
    run_in_lab(use_launchers_and_interfaces)


# Keeps connecting to every listening port except sshd's, and holds 300 connections to each open.
FLOODS_ALL_PORTS = """
import collections, resource, socket
resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
held = collections.defaultdict(lambda: collections.deque(maxlen=300))
print(flush=True)
while True:
    for line in open("/proc/net/tcp"):
        _, local, _, state, *_ = line.split()
        ip, _, port = local.partition(":")
        if state == "0A" and int(port, 16) != 2222:
            address = socket.inet_ntoa(bytes.fromhex(ip)[::-1]), int(port, 16)
            for _ in range(100):
                connection = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
                connection.connect_ex(address)
                held[address].append(connection)
"""


def save_over_a_long_distance():
    prepare("ssh")
    output(0, "timeout", str(TIMEOUT), *SCRATCH, "--on=m0,m1", "--resume=saved", "--", "true")


def test_a_cut_that_takes_longer_than_usual_does_not_prevent_the_exit_snapshot():
    run_in_lab(save_over_a_long_distance, round_trip_us=80_000)


def start_beside_a_stranger():
    prepare("ssh")
    # The stranger runs as root, so it is another user. It ends with the lab.
    line = lab.command_on(0, sys.executable, "-c", FLOODS_ALL_PORTS)
    stranger = subprocess.Popen(line, stdout=subprocess.PIPE)
    stranger.stdout.readline()
    mcomp = f"{sys.executable} -m mcomp"
    job = f"{mcomp} write 0xfffff xy -q && {mcomp} snapshot create --temporary"
    for flags in ["--servers=2"], ["--on=m0,m1", "--servers=3", "--replicas=3"]:
        output(0, *SCRATCH, *flags, "--", "sh", "-c", job)
    assert stranger.poll() is None


def test_another_user_cannot_prevent_a_start_by_connecting():
    run_in_lab(start_beside_a_stranger)


def stop_one_controller_and_lose_another():
    prepare("ssh")
    os.environ["MCOMP_TEST_OUTAGE"] = "3s"
    job = ["--", "sh", "-c", f"echo $PPID && cat && {sys.executable} -m mcomp write 0 x"]
    with (
        started(0, *SCRATCH, "--on=m0", *job) as (stopped, (pid,)),
        started(2, *SCRATCH, "--on=m1", *job) as (lost, _),
    ):
        kill(0, "STOP", f"-{pid}")
        # nsenter stops itself once its child, the controller, has stopped.
        os.waitpid(stopped.pid, os.WUNTRACED)
        lab.link(2, "cut")
        # The first controller has then been stopped for longer than the second one was silent.
        wait_until(lambda: not output(1, "ls", "/dev/shm"))
        kill(0, "CONT", f"-{pid}")
        stopped.send_signal(signal.SIGCONT)
        stopped.stdin.close()
        assert stopped.wait(TIMEOUT) == 0
    assert lost.returncode != 0
    wait_until(lambda: not remains())


def test_keepalive_finds_a_dead_machine_and_spares_a_stopped_controller():
    run_in_lab(stop_one_controller_and_lose_another)
