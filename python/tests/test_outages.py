"""A restart is a delay: every call waits for a server that is away, and takes effect once."""

import contextlib
import ctypes
import os
import random
import re
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from ctypes import byref, c_char, c_int, c_size_t, c_uint32, c_uint64, c_void_p
from pathlib import Path

import mcomp
import mcomp.shared_memory
import mcomp.xarray
import numpy as np
import pytest
import xarray
from support import ROOT, TIMEOUT, program, run, stop, wait_until

# The outage must outlast the users' pause, so that each of them begins a call in it.
RESTART = """
import ctypes, os, select, sys, time
pid, how, *line = sys.argv[1:]
has_exited = ctypes.CDLL(None).syscall(434, int(pid), 0)  # conda-forge's Python lacks os.pidfd_open
os.kill(int(pid), int(how))
select.select([has_exited], [], [])
time.sleep(0.5)
print(flush=True)
os.execv(line[0], line)
"""


class Servers:
    """A cluster whose processes only the test starts and stops."""

    def __init__(self, folder, n):
        # With an address of our own, no other program takes a port while its server is away.
        host = "127." + ".".join(str(random.randint(1, 254)) for _ in range(3))
        with contextlib.ExitStack() as stack:
            listeners = [socket.create_server((host, 0)) for _ in range(2 * n)]
            ports = [stack.enter_context(each).getsockname()[1] for each in listeners]
        self.config = folder / "mcomp.cfg"
        self.addresses = [f"{host}:{port}" for port in ports]
        text = f'[cluster]\nname = "t{uuid.uuid4().hex}"\nk = "8MiB"\nn = {n}\nreplicas = {n}\n'
        for address, snapshot in zip(self.addresses[:n], self.addresses[n:], strict=True):
            text += f'[[server]]\naddress = "{address}"\nsnapshot = "{snapshot}"\n'
        self.config.write_text(text)
        self.line = [sys.executable, "-m", "mcomp", "--config", self.config]
        self.n = n
        self.processes = {}

    def __enter__(self):
        for role in "server", "snapshotter":
            for server in range(self.n):
                self.start(role, server)
        with mcomp.connect(self.config) as client:
            wait_until(lambda: all(each.get("state") == "serving" for each in client.status()))
        return self

    def __exit__(self, *_):
        for process in self.processes.values():
            process.kill()
            process.communicate()
        run(*self.line, "purge")

    def start(self, role, server):
        line = [*self.line, role, "--id", str(server)]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        self.processes[role, server] = subprocess.Popen(line, **quiet)

    def end(self, how):
        self.processes["server", 0].send_signal(how)
        self.processes["server", 0].wait()

    def restart(self, how):
        """Ends server 0 with a signal, and starts it again after half a second.

        Another process must do that. A thread of ours that touches mapped memory in the outage
        holds the GIL until the server is back.
        """
        old = self.processes["server", 0]
        line = [sys.executable, "-c", RESTART, str(old.pid), str(int(how))]
        line += [*self.line, "server", "--id", "0"]
        new = subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.processes["server", 0] = new
        assert new.stdout.readline()
        old.wait()


class User:
    """Makes one kind of call again and again, with a client and an array of its own.

    The array has three blocks, so that a kill can hit the middle of a request. Each step gets the
    number of earlier steps as `self.count`, and checks that those have taken effect exactly once.
    """

    def __init__(self, servers, name):
        self.client = mcomp.connect(servers.config)
        self.name = name
        self.other = name + "/other"
        self.array = self.client.create(name, 1536, "i8", server=0)
        self.growing = self.client.create(name + "/rows", 0, "i8", maxshape=10_000, server=0)
        self.raw = self.client.raw
        self.count = 0

    def expect(self, found, expected):
        assert np.all(found == expected), f"{found} instead of {expected}"

    def changes(self, change, index=...):
        """`change` must add 1 to the selected elements, or store `count + 1` there."""
        change()
        self.expect(self.array[index], self.count + 1)

    def leaves_a_name(self, create):
        """The name must not exist before `create`, so a second execution would fail."""
        create()
        self.client.remove(self.other, recursive=True)


def add_once(u):
    for _ in range(2):
        u.changes(lambda: u.array.add_at(..., 1, once="key"))
    assert u.array.pending(["key", "other"]) == ["other"]
    u.array.forget()


def append(u):
    u.expect(u.growing.append(u.count).start, u.count)


def resize(u):
    u.growing.resize(u.count + 1)
    u.expect((len(u.growing), u.growing.shape[0]), (u.count + 1,) * 2)


def batch(u):
    with u.client.batch() as batch:
        batch.add_at(u.array, [0, 600, 1200], 1)
        batch.set(u.array, 1, u.count)
        batch.raw.write((u.name, 16), bytes(8))
        batch.get(u.array, [0, 600, 1200])
        batch.raw.read((u.name, 8), 8)
    *_, sums, word = batch.results
    u.expect(sums, u.count + 1)
    u.expect(int.from_bytes(word, "little"), u.count)


def lock(u):
    with u.client.lock(u.name) as held:
        array = held.attach(u.name)
        array[0] += 1
    u.expect(u.array[0], u.count + 1)


def signal_write(u):
    u.array.write(slice(1, None), u.count, signal=(u.array, 0))
    u.expect(u.array[0], u.count + 1)


def put_object(u):
    u.client.put(u.other, {"step": u.count, "weights": np.ones(1000)}, replace=True)
    u.expect(u.client.get(u.other)["step"], u.count)


def restore(u):
    saved = u.client.open_snapshot(u.client.snapshot().path)
    u.leaves_a_name(lambda: saved.restore(u.name + "/rows", to=u.other))


def mapping(u):
    with u.array.map() as memory:
        memory[0] += 1
    u.expect(u.array[0], u.count + 1)


def mapped_copy(u):
    with u.array.map_copy() as memory:
        memory[0] += 1
    u.expect(u.array[0], u.count + 1)


def shared_memory(u):
    memory = mcomp.shared_memory.SharedMemory(u.other, create=True, size=8, cluster=u.client)
    memory.close()
    memory.unlink()


def dataset(u):
    data = xarray.Dataset({"v": ("x", [u.count])})
    mcomp.xarray.put(u.other, data * 0, maxshape={"x": 2}, replace=True, cluster=u.client)
    mcomp.xarray.write(u.other, data, cluster=u.client)
    mcomp.xarray.append(u.other, data, cluster=u.client)
    u.expect(mcomp.xarray.attach(u.other, cluster=u.client).v.sum().values, 2 * u.count)


def times_out(wait, notify, place):
    with pytest.raises(mcomp.errors.TimedOutError, match="is still 0"):
        wait(place, 0, 0.05)
    notify(place)


def word(value):
    return value.to_bytes(8, "little")


# The keys name the public calls that a step makes.
PYTHON = {
    "Cluster.create Cluster.remove": lambda u: u.leaves_a_name(lambda: u.client.create(u.other, 9)),
    "Cluster.put": lambda u: u.leaves_a_name(lambda: u.client.put(u.other, np.ones(9), split=True)),
    "Cluster.get": put_object,
    "Cluster.attach": lambda u: u.expect(u.client.attach(u.name).size, 1536),
    "Cluster.ls": lambda u: u.expect(len(u.client.ls(u.name + "/")), 1),
    "Cluster.size Cluster.local_server": lambda u: (u.client.size, u.client.local_server()),
    "Cluster.batch": batch,
    "Cluster.lock": lock,
    "Cluster.barrier": lambda u: u.client.barrier(u.name, 1),
    "Cluster.snapshot Cluster.open_snapshot Snapshot.restore": restore,
    "Array.read": lambda u: u.expect(u.array.read(slice(None, None, 3)) + u.array[[1]], 0),
    "Array.write": lambda u: u.changes(lambda: u.array.write(..., np.full(1536, u.count + 1))),
    "Array.write with a signal": signal_write,
    "Array.__setitem__": lambda u: u.changes(lambda: u.array.__setitem__(..., u.count + 1)),
    "Array.add_at": lambda u: u.changes(lambda: u.array.add_at(..., 1)),
    "Array.pending Array.forget": add_once,
    "Array.max_at": lambda u: u.changes(lambda: u.array.max_at([0, 999], u.count + 1), [0, 999]),
    "Array.min_at": lambda u: u.array.min_at([0, 999], -1),
    "Array.fetch_add": lambda u: u.expect(u.array.fetch_add(0, 1), u.count),
    "Array.compare_exchange": lambda u: u.expect(
        u.array.compare_exchange(0, u.count, u.count + 1), True
    ),
    "Array.wait Array.notify": lambda u: times_out(u.array.wait, u.array.notify, 0),
    "Array.barrier": lambda u: u.expect(u.array.barrier(0, 1), u.count + 1),
    "Array.append": append,
    "Array.resize": resize,
    "Array.to_dask Array.to_xarray": lambda u: u.expect(u.array.to_xarray().sum().values, 0),
    "Array.sum Array.mean Array.var Array.std Array.min Array.max Array.any Array.all": lambda u: (
        u.expect(u.array.sum(), 0)
    ),
    "Array.map_copy": mapped_copy,
    "Raw.alloc Raw.free": lambda u: u.raw.free(u.raw.alloc(8, u.other)),
    "Raw.read Raw.read_into": lambda u: u.raw.read_into(u.name, bytearray(u.raw.read(u.name))),
    "Raw.write": lambda u: u.changes(lambda: u.raw.write(u.name, word(u.count + 1)), 0),
    "Raw.fill": lambda u: u.raw.fill(u.name, byte=1),
    "Raw.add": lambda u: u.expect(u.raw.add(u.name, 1), u.count),
    "Raw.compare_exchange": lambda u: u.changes(
        lambda: u.raw.compare_exchange(u.name, u.count, u.count + 1), 0
    ),
    "Raw.wait Raw.notify": lambda u: times_out(u.raw.wait, u.raw.notify, u.name),
    "xarray": dataset,
}
PYTHON_WITHOUT_REPLICAS = {
    "Array.map": mapping,
    "Array.mapped": lambda u: u.expect(u.array.mapped("r")[0], 0),
    "shared_memory": shared_memory,
}
# `status` reports an outage, `close` never waits, and the others send nothing.
PYTHON_EXEMPT = """
    Cluster.status Cluster.close Cluster.reconnect Cluster.name Cluster.config Cluster.raw
    Array.name Array.order Array.dtype Array.shape Array.maxshape Array.dims Array.attrs
    Array.fill_value Array.ndim Array.size Array.nbytes Array.shards Array.local
"""


class CUser(User):
    """Makes the calls through the C library instead, and checks them in Python."""

    def __init__(self, servers, name):
        super().__init__(servers, name)
        folder = Path(os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug"))
        self.library = ctypes.CDLL(folder / "libmcomp.so")
        self.library.mcomp_error.restype = ctypes.c_char_p
        self.cluster = self.opens("connect", bytes(servers.config))
        self.handle = self.opens("open", self.cluster, name.encode())
        self.rows = self.opens("open", self.cluster, self.growing.name.encode())
        self.result = c_uint64()

    def call(self, function, *arguments, allowed=(0,)):
        # All plain integers are passed in 64-bit registers, which suits the narrower types too.
        arguments = [c_uint64(each) if isinstance(each, int) else each for each in arguments]
        code = getattr(self.library, "mcomp_" + function)(*arguments)
        assert code in allowed, self.library.mcomp_error()

    def opens(self, function, *arguments):
        handle = c_void_p()
        self.call(function, *arguments, byref(handle))
        return handle

    def open_and_close(self, function, *arguments):
        self.library.mcomp_close(self.opens(function, self.cluster, *arguments))

    def named(self, create):
        create(self.other.encode())
        self.call("free", self.cluster, self.other.encode())

    def returns_count(self, function, *arguments):
        self.call(function, self.handle, *arguments, byref(self.result))
        self.expect(self.result.value, self.count)

    def appends(self):
        self.call("append", self.rows, *ARRAY, words(1), self.next(), None, byref(self.result))
        self.expect(self.result.value, self.count)

    def appends_once(self):
        key = str(self.count).encode()
        row = words(1), self.next(), None
        for _ in range(2):
            self.call("append_once", self.rows, key, 1, *ARRAY, *row, byref(self.result))
            self.expect(self.result.value, self.count)

    def adds_once(self, function):
        def add_twice():
            for _ in range(2):
                self.call(function, self.handle, b"key", 1, *PATCH, words(1), None)

        self.changes(add_twice, 0)
        is_pending = c_int()
        self.call("pending", self.handle, byref(ctypes.c_char_p(b"key")), 1, byref(is_pending))
        self.expect(is_pending.value, 0)
        self.call("forget", self.handle)

    def stores(self, function, *arguments, index=0):
        self.changes(lambda: self.call(function, self.handle, *arguments), index)

    def maps(self, function, *start):
        mapping, data, pinned = c_void_p(), c_void_p(), c_void_p()
        outputs = byref(mapping), byref(data), byref(c_size_t())
        self.call(function, self.cluster, self.name.encode(), *start, *outputs)
        self.call("prefetch", mapping, 0, 8)
        if function == "map":
            self.call("pin", mapping, 0, 8, byref(pinned))
            # A pin can expire, which tells the caller to repeat its system call.
            self.call("unpin", pinned, allowed=(0, 75))
        self.call("sync", mapping)
        self.library.mcomp_unmap(mapping)

    def next(self):
        return word(self.count + 1)


def words(*values):
    return (c_uint64 * len(values))(*values)


ARRAY = b"<i8", c_char(b"C"), 1
PATCH = *ARRAY, words(0), words(1)
ENDS = words(0, 8192), 2, 8
ADD, INT64 = c_int(1), c_int(4)
C = {
    "open size": lambda u: (
        u.open_and_close("open", u.name.encode()),
        u.library.mcomp_size(u.cluster),
    ),
    "open_array": lambda u: u.open_and_close("open_array", u.name.encode(), *ARRAY, words(0)),
    "find": lambda u: u.call("find", u.cluster, u.name.encode(), words(0), words(0)),
    "local_server": lambda u: u.call("local_server", u.cluster, byref(c_uint32())),
    "alloc free": lambda u: u.named(lambda name: u.call("alloc", u.cluster, name, 8, words(0))),
    "alloc_on": lambda u: u.named(lambda name: u.call("alloc_on", u.cluster, name, 9, 8, None, 0)),
    "create_array": lambda u: u.named(
        lambda name: u.open_and_close(
            "create_array", name, *ARRAY, words(2), words(9), None, None, 0, 0
        )
    ),
    "append": CUser.appends,
    "append_once": CUser.appends_once,
    "accumulate_patch_once pending forget": lambda u: u.adds_once("accumulate_patch_once"),
    "accumulate_rows_once": lambda u: u.adds_once("accumulate_rows_once"),
    "snapshot": lambda u: u.call("snapshot", u.cluster, None),
    "read": lambda u: u.call("read", u.handle, 0, words(0), 8),
    "gather": lambda u: u.call("gather", u.handle, *ENDS, words(0, 0)),
    "get_patch": lambda u: u.call("get_patch", u.handle, *PATCH, words(0), None),
    "write": lambda u: u.stores("write", 0, u.next() * 1536, 8 * 1536, index=...),
    "fill": lambda u: u.call("fill", u.handle, 0, 8 * 1536, 1),
    "scatter": lambda u: u.stores("scatter", *ENDS, u.next() * 2),
    "accumulate": lambda u: u.stores("accumulate", ADD, INT64, *ENDS, words(1, 1)),
    "put_patch": lambda u: u.stores("put_patch", *PATCH, u.next(), None),
    "accumulate_patch": lambda u: u.stores("accumulate_patch", ADD, *PATCH, words(1), None),
    "fetch_add": lambda u: u.returns_count("fetch_add", 0, 1),
    "compare_exchange": lambda u: u.returns_count("compare_exchange", 0, u.count, u.count + 1),
    "write_signal": lambda u: u.stores("write_signal", 8, b"data", 4, u.handle, 0),
    "wait": lambda u: u.call("wait", u.handle, 0, 1, 50, words(0)),
    "wait_at_least": lambda u: u.call("wait_at_least", u.handle, 0, 0, 50, words(0)),
    "notify": lambda u: u.call("notify", u.handle, 0, allowed=(0, 1)),
    "barrier": lambda u: u.call("barrier", u.handle, 0, 1, 60_000),
}
C_WITHOUT_REPLICAS = {
    "map prefetch pin unpin sync unmap": lambda u: u.maps("map"),
    "map_read_only": lambda u: u.maps("map_read_only"),
    "map_at": lambda u: u.maps("map_at", 0x6000_0000_0000),
}
# A new client fails at once, a fork has rules of its own, a temporary snapshot is an ordinary one
# in this cluster, and the others send nothing.
C_EXEMPT = """
    connect connect_seeds renew_after_fork close reconnect cancel error error_kind usage_error
    abi_version shard_count shard describe_array dim_name local_patch server_patch
    temporary_snapshot
"""


def test_the_tables_have_every_public_call():
    tested = " ".join([*PYTHON, *PYTHON_WITHOUT_REPLICAS, PYTHON_EXEMPT]).split()
    for cls in mcomp.Cluster, mcomp._cluster.Raw, mcomp.Array:
        public = {f"{cls.__name__}.{name}" for name in vars(cls) if not name.startswith("_")}
        assert public <= set(tested)
    header = (ROOT / "capi/include/mcomp.h").read_text()
    declared = set(re.findall(r"^\w[\w *]*mcomp_(\w+)\(", header, re.MULTILINE))
    assert declared == set(" ".join([*C, *C_WITHOUT_REPLICAS, C_EXEMPT]).split())


@pytest.mark.parametrize("pause", [0, 0.25])
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM], ids=["SIGKILL", "SIGTERM"])
@pytest.mark.parametrize("replicas", [1, 3])
def test_every_call_survives_a_restart(tmp_path, replicas, how, pause):
    tables = [(User, PYTHON), (CUser, C)]
    if replicas == 1:
        tables += [(User, PYTHON_WITHOUT_REPLICAS), (CUser, C_WITHOUT_REPLICAS)]
    failures = {}
    is_over = threading.Event()

    def repeat(label, user, step):
        try:
            while not is_over.is_set():
                step(user)
                user.count += 1
                is_over.wait(pause)
        except BaseException as error:  # noqa: BLE001 (the test reports all of them)
            failures[label] = error

    def await_steps(steps):
        goals = [(user, user.count + steps) for user in users]
        wait_until(lambda: failures or all(user.count >= goal for user, goal in goals))

    with Servers(tmp_path, replicas) as servers, contextlib.ExitStack() as stack:
        users, threads = [], []
        for cls, table in tables:
            for label, step in table.items():
                user = cls(servers, f"u{len(users):02}")
                stack.enter_context(user.client)
                users.append(user)
                threads.append(threading.Thread(target=repeat, args=(label, user, step)))
        for thread in threads:
            thread.start()
            stack.callback(thread.join)
        stack.callback(is_over.set)

        await_steps(1)
        servers.restart(how)
        await_steps(2)
    assert not failures, "\n".join(f"{label}: {error!r}" for label, error in failures.items())


def test_a_long_wait_says_why_and_obeys_ctrl_c(tmp_path):
    code = (
        "cluster = mcomp.connect(sys.argv[1], timeout=3600)\n"
        "array = cluster.create(sys.argv[2], 1, 'i8')\n"
        "with cluster.lock(sys.argv[2]):\n array[0] = 1\n print()\n input()\n array[0] = 2"
    )
    with Servers(tmp_path, 1) as servers:
        outages = {
            "does not reply": lambda: stop(servers.processes["server", 0]),
            "is unavailable": lambda: servers.end(signal.SIGKILL),
        }
        for reason, begin in outages.items():
            with program(code, servers.config, reason, stderr=subprocess.PIPE) as process:
                process.stdout.readline()
                begin()
                print(file=process.stdin, flush=True)
                notice = process.stderr.readline()
                assert "waiting for up to 3600s" in notice
                assert f"server 0 at {servers.addresses[0]} {reason}" in notice
                process.send_signal(signal.SIGINT)
                assert "KeyboardInterrupt\n" in process.stderr
                servers.processes["server", 0].send_signal(signal.SIGCONT)
                assert process.wait(TIMEOUT) == -signal.SIGINT


def test_a_session_outlives_a_long_freeze_of_the_only_server(tmp_path):
    with Servers(tmp_path, 1) as servers, mcomp.connect(servers.config) as client:
        array = client.create("array", 1, lifetime="process")
        with client.lock("lock"):
            stop(servers.processes["server", 0])
            # This outlasts a session without heartbeats. There is no event to wait for.
            time.sleep(11)
            servers.processes["server", 0].send_signal(signal.SIGCONT)
        assert array[0] == 0


def test_calls_do_not_wait_for_a_scratch_cluster_that_has_ended():
    with mcomp.scratch(1, "1MiB"):
        array = mcomp.create("array", 1)
    began = time.monotonic()
    with pytest.raises(ConnectionError):
        array[0] = 1
    assert time.monotonic() - began < 15
