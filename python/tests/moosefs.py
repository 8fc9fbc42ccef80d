"""MooseFS, a real network file system, in a lab. Its processes and mounts vanish with the lab."""

import shutil
import socket
import subprocess
import time

import lab

FOLDER = lab.FOLDER / "moosefs"
PROGRAMS = ["mfsmaster", "mfschunkserver", "mfsmount"]


def is_installed():
    return all(map(shutil.which, PROGRAMS))


def start(storage, machines):
    """Runs the servers on the login node of jobs.py, with their data in the new folder `storage`.

    The login node and each of the first machines mount `FOLDER` separately, so they share no cache.
    """
    host = socket.gethostname()
    for folder in FOLDER, storage, storage / "chunks":
        folder.mkdir()
    (storage / "metadata.mfs").write_text("MFSM NEW")
    (storage / "exports").write_text("* / rw,alldirs,maproot=0\n")
    (storage / "disks").write_text(f"{storage}/chunks\n")
    settings = {
        "WORKING_USER": "root",
        "WORKING_GROUP": "root",
        "NICE_LEVEL": 0,
        "DATA_PATH": storage,
        "EXPORTS_FILENAME": storage / "exports",
        "TOPOLOGY_FILENAME": "/dev/null",
        "HDD_CONF_FILENAME": storage / "disks",
        "MASTER_HOST": host,
    }
    config = storage / "mfs.cfg"
    config.write_text("".join(f"{key} = {value}\n" for key, value in settings.items()))
    _start_daemon("mfsmaster", "-c", config, "start")
    _start_daemon("mfschunkserver", "-c", config, "start")
    mount = ["mfsmount", FOLDER, "-H", host, "-o", "mfsnice=0"]
    _start_daemon(*mount)
    for machine in range(machines):
        _start_daemon(*lab.command_on(machine, *mount))
    # There is no space until the chunk server has registered. The lab's time limit ends the wait.
    while shutil.disk_usage(FOLDER).free == 0:
        time.sleep(0.05)


def _start_daemon(*line):
    """Runs a program that detaches once it is ready, and shows its messages only if it fails."""
    path = lab.FOLDER / "moosefs.log"
    with open(path, "w") as log:
        if subprocess.call(line, stdin=subprocess.DEVNULL, stdout=log, stderr=log) != 0:
            raise ChildProcessError(path.read_text())
