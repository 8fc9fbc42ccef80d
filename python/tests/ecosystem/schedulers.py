"""The real sshd, Slurm, MPI, Dask and Ray on the machines of a lab, for an ordinary user."""

import contextlib
import os
import stat
import subprocess
import sys
from pathlib import Path

import lab
import pytest
from support import ROOT, wait_until

HOME = lab.FOLDER / "home"
LOGS = lab.FOLDER / "logs"
USER_ID = 54321
SCRATCH = [sys.executable, "-m", "mcomp", "scratch", "--size=1MiB"]

MARKS = [pytest.mark.root("a lab needs root")]
"""The `pytestmark` of a module whose tests run in labs."""

KILL_WAIT_S = 12
"""The time between Slurm's SIGTERM and SIGKILL at the end of a job."""


def run_in_lab(function, *arguments, **options):
    """Calls a function in a new lab, and returns its result. The options are `lab.start`'s."""
    built = os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(built), prepend=os.pathsep)
        return lab.run(function, *arguments, **options)


def all_machines():
    return range(len(list(lab.FOLDER.glob("m*.pid"))))


def create_user():
    """Adds a user for the processes of the lab."""
    passwd = lab.FOLDER / "passwd"
    passwd.write_text(
        f"job:x:{USER_ID}:{USER_ID}::{HOME}:/bin/sh\n" + Path("/etc/passwd").read_text()
    )
    for machine in all_machines():
        script = "\n".join([f"mount --bind {passwd} /etc/passwd", *mounts_for_python()])
        subprocess.check_call(lab.command_on(machine, "sh", "-ec", script))
    for folder in HOME, LOGS:
        folder.mkdir()
        os.chown(folder, USER_ID, USER_ID)
    os.chdir(HOME)
    os.environ["HOME"] = str(HOME)
    os.environ.pop("MCOMP_CONFIG", None)


def mounts_for_python():
    """Python and the repository may lie in a closed folder, such as /root. An open one with only
    them hides it.
    """
    needed = sorted({Path(sys.base_prefix).resolve(), Path(sys.prefix).resolve(), ROOT.resolve()})
    closed = {
        parent
        for part in needed
        for parent in part.parents
        if not parent.stat().st_mode & stat.S_IXOTH
    }
    for folder in sorted(closed):
        yield f"mount --mkdir -t tmpfs -o mode=755 open {lab.FOLDER}/open"
        for part in filter(lambda part, folder=folder: folder in part.parents, needed):
            yield f"mount --mkdir --bind {part} {lab.FOLDER}/open/{part.relative_to(folder)}"
        yield f"mount --rbind {lab.FOLDER}/open {folder}"


def as_user(machine, *words):
    """The command line that runs a program of the user, in a session of its own."""
    user = [f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups"]
    return lab.command_on(machine, "setpriv", *user, "setsid", *words)


def output(machine, *words):
    return subprocess.check_output(as_user(machine, *words), text=True, stdin=subprocess.DEVNULL)


def succeeds(machine, *words):
    return (
        subprocess.run(as_user(machine, *words), capture_output=True, check=False).returncode == 0
    )


def start(line):
    """Starts a daemon, which ends with the lab."""
    with open(LOGS / "daemons", "a") as log:
        subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def contents(pattern, folder=Path("/proc")):
    """The bytes of all files that can still be read."""
    for path in folder.glob(pattern):
        with contextlib.suppress(OSError):
            yield path.read_bytes() if path.is_file() else b""


def is_public(secret):
    """Whether a command line, an environment or a file that the machines share has the secret."""
    public = [*contents("*/cmdline"), *contents("*/environ"), *contents("**/*", lab.FOLDER)]
    return any(secret.encode() in text for text in public)


def remains(machines=None):
    """The processes and files of mcomp on these machines, or else in the whole lab."""
    found = [] if machines else [path.name for path in lab.FOLDER.glob("mcomp*")]
    for machine in machines or all_machines():
        script = "ls /dev/shm | grep mcomp; pgrep -af '/mcom[p] | --node-daemo[n]'; true"
        found += subprocess.check_output(
            lab.command_on(machine, "sh", "-c", script), text=True
        ).splitlines()
    return found


@contextlib.contextmanager
def logs_on_failure():
    """Prints the ends of all logs if the block fails, because they vanish with the lab."""
    try:
        yield
    except BaseException:
        for path in sorted(LOGS.iterdir()):
            if path.is_file():
                print(f"--- {path.name}", path.read_text()[-5000:], sep="\n")
        print("--- remains", *remains(), sep="\n", flush=True)
        raise


@contextlib.contextmanager
def started(machine, *words):
    """Runs a program, and waits for its first line. The value of the block is the process and the
    words of that line.
    """
    with subprocess.Popen(
        as_user(machine, *words), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            with logs_on_failure():
                yield process, process.stdout.readline().split()
        except BaseException:
            process.kill()
            raise


def add_cable():
    """Joins m0 and m1 by a second network, ib0, to which no host name or default route leads."""
    first, second = ((lab.FOLDER / f"m{machine}.pid").read_text() for machine in (0, 1))
    cable = f"ip link add ib0 netns {first} type veth peer ib0 netns {second}"
    subprocess.check_call(cable.split())
    for machine in 0, 1:
        script = f"ip address add 198.51.100.{machine + 1}/24 dev ib0 && ip link set ib0 up"
        subprocess.check_call(lab.command_on(machine, "sh", "-c", script))


def start_ssh():
    """The login prints a word without a newline, as careless profiles do."""
    output(0, "sh", "-c", "mkdir -m 700 .ssh && ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519")
    output(
        0,
        "sh",
        "-c",
        "cd .ssh && cp id_ed25519.pub authorized_keys && echo 'printf Welcome >&2' >rc",
    )
    output(
        0,
        "sh",
        "-c",
        "printf 'Port 2222\\nStrictHostKeyChecking no\\nLogLevel ERROR\\n' >.ssh/config",
    )
    Path("/run/sshd").mkdir()
    options = ["-o", "StrictModes=no", "-o", f"SetEnv=TMPDIR={lab.FOLDER}", "-o", "PidFile=none"]
    options += ["-p", "2222", "-h", HOME / ".ssh/id_ed25519"]
    for machine in 0, 1:
        start(as_user(machine, "/usr/sbin/sshd", "-De", "-f", "/dev/null", *options))
        wait_until(lambda machine=machine: succeeds(2, "ssh", f"m{machine}", "true"))


def configure_mpi():
    """Open MPI must share the few cores with other tests, and a lab has only TCP."""
    os.environ |= {
        "OMPI_MCA_rmaps_base_oversubscribe": "1",
        "OMPI_MCA_mpi_yield_when_idle": "1",
        "OMPI_MCA_pml": "ob1",
        "OMPI_MCA_btl": "self,tcp",
    }


def start_slurm():
    """Also makes an allocation that outlasts the controllers, so that Slurm does not clean up for
    them.
    """
    start_slurm_daemons(nodes=2)
    output(0, "salloc", "--quiet", "--no-shell", "--nodes=2")
    os.environ |= {"SLURM_JOB_ID": "1", "SLURM_JOB_NODELIST": "m[0-1]"}


def start_slurm_daemons(nodes, grace_time_s=0):
    """Runs Slurm on the first machines. A job in the partition `urgent` preempts those in
    `preemptible`, which are requeued if they allow it.

    Most sites track processes with cgroups, but a lab has no cgroups of its own. Our
    proctrack/linuxproc follows parent IDs instead, so it sends each signal to all descendants of a
    task, and misses the processes that have detached.
    """
    folder = lab.FOLDER / "slurm"
    folder.mkdir()
    (folder / "slurm.conf").write_text(f"""
        ClusterName=lab
        SlurmctldHost=m0
        SlurmUser=root
        StateSaveLocation={folder}/state
        SlurmdSpoolDir={folder}/spool-%n
        SlurmdPidFile={folder}/%n.pid
        SlurmdLogFile={folder}/%n.log
        SlurmdDebug=verbose
        SlurmctldPidFile={folder}/controller.pid
        MailProg=/bin/true
        ProctrackType=proctrack/linuxproc
        SelectType=select/cons_tres
        SelectTypeParameters=CR_CPU
        SlurmdParameters=config_overrides
        SchedulerParameters=sched_interval=1,batch_sched_delay=0
        KillWait={KILL_WAIT_S}
        PreemptType=preempt/partition_prio
        PreemptMode=REQUEUE
        NodeName=m[0-{nodes - 1}] CPUs=8 RealMemory=4096
        PartitionName=all Nodes=ALL Default=YES PreemptMode=OFF
        PartitionName=preemptible Nodes=ALL GraceTime={grace_time_s}
        PartitionName=urgent Nodes=ALL PriorityTier=2 PreemptMode=OFF
    """)
    os.environ["SLURM_CONF"] = str(folder / "slurm.conf")
    Path("/run/munge").mkdir()
    (folder / "key").write_bytes(os.urandom(64))
    files = [f"--{name}-file={folder}/{name}" for name in ["key", "pid", "seed"]]
    start(["/usr/sbin/munged", "--foreground", "--force", *files])
    wait_until(Path("/run/munge/munge.socket.2").exists)
    start(lab.command_on(0, "/usr/sbin/slurmctld", "-D"))
    for machine in range(nodes):
        # Jobs read this log, which slurmd would create for root alone.
        (folder / f"m{machine}.log").touch(0o644)
        start(lab.command_on(machine, "/usr/sbin/slurmd", "-D"))
    wait_until(lambda: succeeds(0, "sh", "-c", f"sinfo -h -p all -t idle -o %D | grep -qx {nodes}"))


def start_dask(workers=(0, 1, 1)):
    """Runs a scheduler on m0. `workers` lists the machine of each worker."""
    start(as_user(0, sys.executable, "-m", "distributed.cli.dask_scheduler", "--no-dashboard"))
    for machine in workers:
        start_dask_worker(machine)


def start_dask_worker(machine):
    """Runs a worker as if each machine were a batch job of its own, as with dask-jobqueue."""
    worker = [sys.executable, "-m", "distributed.cli.dask_worker", "--nthreads=1", "m0:8786"]
    start(as_user(machine, "env", f"PBS_JOBID={machine}", *worker))


def start_ray(workers=(1,)):
    """Runs the head node on m0, and a further node on each machine of `workers`."""
    # Even without statistics, Ray asks the metadata services of clouds where it runs. Nothing
    # listens at this proxy.
    os.environ |= {
        "RAY_USAGE_STATS_ENABLED": "0",
        "http_proxy": "http://127.0.0.1:9",
        "no_grpc_proxy": "192.0.2.0/24",
    }
    addresses = [f"192.0.2.{machine + 1}" for machine in all_machines()]
    os.environ |= {"no_proxy": ",".join(["127.0.0.1", *addresses]), "RAY_TMPDIR": str(LOGS)}
    os.environ["RAY_AUTH_TOKEN"] = os.urandom(32).hex()
    os.environ.pop("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", None)
    start_ray_node(0, ["--head", "--include-dashboard=false"])
    for machine in workers:
        start_ray_node(machine)


def start_ray_node(machine, role=("--address=192.0.2.1:6379",)):
    node = [sys.executable, "-m", "ray.scripts.scripts", "start", "--num-cpus=1"]
    node.append(f"--object-store-memory={80 << 20}")
    with open(LOGS / "daemons", "a") as log:
        subprocess.check_call(as_user(machine, *node, *role), stdout=log)
