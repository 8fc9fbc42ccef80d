"""The real sshd, Slurm, Dask and Ray on the machines m0 and m1 of a lab, for an ordinary user."""

import os
import stat
import subprocess
import sys
from pathlib import Path

import lab
from support import ROOT, wait_until

HOME = lab.FOLDER / "home"
LOGS = lab.FOLDER / "logs"
USER_ID = 54321
MACHINES = (0, 1)


def create_user():
    """Adds a user for the processes of the lab."""
    passwd = lab.FOLDER / "passwd"
    passwd.write_text(
        f"job:x:{USER_ID}:{USER_ID}::{HOME}:/bin/sh\n" + Path("/etc/passwd").read_text()
    )
    for machine in range(3):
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
    for machine in MACHINES:
        start(as_user(machine, "/usr/sbin/sshd", "-De", "-f", "/dev/null", *options))
        wait_until(lambda machine=machine: succeeds(2, "ssh", f"m{machine}", "true"))


def start_slurm():
    """Also makes an allocation that outlasts the controllers, so that Slurm does not clean up for
    them.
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
        SlurmctldPidFile={folder}/controller.pid
        MailProg=/bin/true
        ProctrackType=proctrack/linuxproc
        SelectType=select/cons_tres
        SelectTypeParameters=CR_CPU
        SlurmdParameters=config_overrides
        NodeName=m[0-1] CPUs=2
        PartitionName=all Nodes=ALL Default=YES
    """)
    os.environ["SLURM_CONF"] = str(folder / "slurm.conf")
    Path("/run/munge").mkdir()
    (folder / "key").write_bytes(os.urandom(64))
    files = [f"--{name}-file={folder}/{name}" for name in ["key", "pid", "seed"]]
    start(["/usr/sbin/munged", "--foreground", "--force", *files])
    wait_until(Path("/run/munge/munge.socket.2").exists)
    start(lab.command_on(0, "/usr/sbin/slurmctld", "-D"))
    for machine in MACHINES:
        start(lab.command_on(machine, "/usr/sbin/slurmd", "-D"))
    wait_until(lambda: succeeds(0, "sh", "-c", "sinfo -h -t idle -o %D | grep -qx 2"))
    output(0, "salloc", "--quiet", "--no-shell", "--nodes=2")
    os.environ |= {"SLURM_JOB_ID": "1", "SLURM_JOB_NODELIST": "m[0-1]"}


def start_dask():
    """m1 has two workers."""
    start(as_user(0, sys.executable, "-m", "distributed.cli.dask_scheduler", "--no-dashboard"))
    for machine in 0, 1, 1:
        start(
            as_user(
                machine,
                sys.executable,
                "-m",
                "distributed.cli.dask_worker",
                "--nthreads=1",
                "m0:8786",
            )
        )


def start_ray():
    # Even without statistics, Ray asks the metadata services of clouds where it runs. Nothing
    # listens at this proxy.
    os.environ |= {
        "RAY_USAGE_STATS_ENABLED": "0",
        "http_proxy": "http://127.0.0.1:9",
        "no_grpc_proxy": "192.0.2.0/24",
    }
    os.environ |= {"no_proxy": "127.0.0.1,192.0.2.1,192.0.2.2", "RAY_TMPDIR": str(LOGS)}
    os.environ["RAY_AUTH_TOKEN"] = os.urandom(32).hex()
    os.environ.pop("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", None)
    node = [
        sys.executable,
        "-m",
        "ray.scripts.scripts",
        "start",
        "--num-cpus=1",
        f"--object-store-memory={80 << 20}",
    ]
    for machine, role in (
        (0, ["--head", "--include-dashboard=false"]),
        (1, ["--address=192.0.2.1:6379"]),
    ):
        with open(LOGS / "daemons", "a") as log:
            subprocess.check_call(as_user(machine, *node, *role), stdout=log)
