"""A handle, a pickle and a token stand for one allocation of one cluster."""

import os
import pickle
import shutil
from concurrent.futures import ThreadPoolExecutor
from operator import attrgetter
from pathlib import Path

import joblib
import mcomp
import numpy as np
import pytest
from support import TIMEOUT, command, wait_until

SIZE = 100_000


def in_batch(operation, *arguments):
    with mcomp.batch() as batch:
        attrgetter(operation)(batch)(*arguments)


@pytest.mark.parametrize("replicas", [1, 3])
def test_old_handles_leave_the_next_array_alone(replicas):
    with mcomp.scratch(replicas, "1MiB", replicas=replicas), mcomp.lock("lock") as held:
        old = mcomp.create("grid", SIZE, "i8")
        allocation, fenced = mcomp._default._core.find("grid"), held.attach("grid")
        assert (old[0], mcomp.raw.read(allocation, 1)) == (0, b"\0")
        release, batch = old.map_copy(), mcomp.batch().__enter__()
        release.__enter__()[5] = 1
        batch.set(old, 5, 1)
        batch.raw.write("grid", b"\1")
        command("free", "grid")
        # One of the arrays has the same address.
        successors = [mcomp.put(name, np.full(SIZE, 7)) for name in ["grid", "b", "c"][:replicas]]
        assert allocation.addr in [array._storage.allocation.addr for array in successors]

        uses = [
            old.read, lambda: old[0], lambda: old[::2], lambda: old[::100],
            lambda: old.__setitem__(0, 1), lambda: old.__setitem__(slice(None, None, 100), 1),
            lambda: old.fetch_add(0, 1), lambda: old.compare_exchange(0, 7, 1),
            lambda: old.wait(0, 7, TIMEOUT), old.map_copy().__enter__,
            lambda: release.__exit__(None, None, None), lambda: batch.__exit__(None),
            lambda: fenced[0], lambda: fenced.__setitem__(0, 1), lambda: joblib.hash(old),
            lambda: mcomp.raw.read(allocation), lambda: mcomp.raw.read_into(allocation, np.ones(1)),
            lambda: mcomp.raw.fill(allocation), lambda: mcomp.raw.write((allocation, 8), b"\1"),
            lambda: mcomp.raw.add(allocation, 1), lambda: held.raw.add(allocation, 1),
            lambda: mcomp.raw.wait(allocation, 7, TIMEOUT),
            lambda: in_batch("raw.read", allocation, 8),
            lambda: in_batch("raw.add", allocation, 1),
            *([old.map().__enter__] if replicas == 1 else []),
        ]  # fmt: skip
        for use in uses:
            with pytest.raises(FileNotFoundError, match="grid"):
                use()
        assert all((array[...] == 7).all() for array in successors)


def test_a_removal_ends_a_wait_and_new_mappings(name):
    array = mcomp.create(name, 1, "i8")
    writing = array.map()
    with ThreadPoolExecutor(1) as pool, array.map("r") as memory:
        writing.__enter__()
        waiting = pool.submit(array.wait, 0, 0, TIMEOUT)
        wait_until(lambda: array.notify(0))
        mcomp.put(name, [5], replace=True)
        assert isinstance(waiting.exception(), FileNotFoundError)
        with pytest.raises(FileNotFoundError, match=name), array.map():
            pass
        assert memory[0] == 0
    with pytest.raises(FileNotFoundError, match="replaced during the `with` block"):
        writing.__exit__(None, None, None)


def test_an_open_array_needs_no_majority():
    with mcomp.scratch(3, "1MiB"):
        array = mcomp.create("counts", 10, "i8")
        for server in {0, 1, 2} - {shard.server for shard in array.shards}:
            command("kill", str(server))
        array[1] = 5
        in_batch("set", array, 2, 6)
        with array.map_copy() as copy:
            copy[3] = 7
        assert (array.fetch_add(0, 4), array[:4].tolist()) == (0, [4, 5, 6, 7])


def test_a_batch_keeps_the_token_of_a_lock(name):
    mcomp.create(name, 1)
    with mcomp.lock(name) as held:
        fenced, batch = held.attach(name), held.batch().__enter__()
        fenced[0] = 1
        batch.set(mcomp.attach(name), 0, 2)
        with pytest.raises(ValueError, match="lock"):
            in_batch("set", fenced, 0, 2)
        with pytest.raises(TypeError, match="lock"):
            pickle.dumps(fenced)
    with mcomp.lock(name) as successor:
        successor.attach(name)[0] = 3
        with pytest.raises(mcomp.errors.LockLostError), batch:
            pass


def test_names_work_after_a_reconnect(name):
    with mcomp.connect() as client:
        client.put(name, [1])
        client.reconnect()
        assert (client.attach(name)[0], client.raw.read(name, 1)) == (1, b"\1")


def test_the_hash_of_joblib_changes_with_the_contents(name):
    token = joblib.hash
    array = mcomp.put(name, np.array([1, 2]))
    tokens = [token(array)]
    assert token(mcomp.attach(name)) == token(pickle.loads(pickle.dumps(array))) == tokens[0]
    array[0] = 3
    tokens.append(token(array))
    with array.map() as memory:
        memory[0] = 4
    tokens.append(token(array))
    tokens.append(token(mcomp.put(name, np.array([7, 8]), replace=True)))
    assert len(set(tokens)) == 4


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_a_pickle_is_small_and_ends_with_its_array(name, protocol):
    array = mcomp.put(name, np.zeros((100, 100)))
    pickled = pickle.dumps(array, protocol)
    assert len(pickled) < 260 + len(name) + len(mcomp._default.config)
    pickle.loads(pickled)[1, 1] = 5
    assert array[1, 1] == 5
    mcomp.put(name, array, replace=True)
    with pytest.raises(FileNotFoundError, match="replaced"):
        pickle.loads(pickled)[0]


def test_a_pickle_names_its_cluster(name, cluster, tmp_path):
    outer = mcomp.put(name, [1])
    pickles = pickle.dumps(outer), pickle.dumps(mcomp.attach)
    with mcomp.scratch(1, "1MiB"):
        inner = pickle.dumps(mcomp.put(name, [2]))
        assert (
            pickle.loads(pickles[0])[0]
            == pickle.loads(pickles[1])(name)[0]
            == pickle.loads(pickle.dumps(outer))[0]
            == 1
        )
    with pytest.raises(ValueError, match="has ended"):
        pickle.loads(inner)[0]

    # The receiver does not have the sender's file.
    config = shutil.copy(cluster.config, tmp_path / "sender.cfg")
    moved = pickle.dumps(mcomp.connect(config).attach(name))
    config.unlink()
    assert pickle.loads(moved)[0] == 1


def test_foreign_text_drives_no_terminal(name):
    array = mcomp.create(f"{name}\u202e", 1, [("\x1b[2J\n\u202e", "i8")])
    status = mcomp._display.Status([{"error": "\x1b[2J\u202e"}])
    error = mcomp._errors.of_library("usage", "\x1b[2J\n\u202e", False)
    for text in (
        repr(array),
        array._repr_html_(),
        repr(status).split("\n")[1],
        status._repr_html_(),
        str(error),
    ):
        assert text.isprintable(), text
        assert "202e" in text, text
    assert array.name == f"{name}\u202e"
    mcomp.remove(array.name)


def test_a_scratch_cluster_has_a_private_secret(name, cluster, tmp_path):
    config = Path(cluster.config)
    secret = config.with_name("mcomp.secret")
    assert secret.stat().st_mode & 0o777 == 0o600
    pickled = pickle.dumps(mcomp.put(name, [1]))
    assert not any(
        line.split()[1].encode() in pickled for line in secret.read_text().splitlines()[1:]
    )
    without = tmp_path / "mcomp.cfg"
    without.write_text(config.read_text().replace("secret_file", "#secret_file"))
    with pytest.raises(mcomp.errors.DeniedError):
        mcomp.connect(without).raw.read(0, 1)


@pytest.mark.root("only root can give a file to another user")
def test_a_pickle_obeys_no_file_that_another_user_has_planted(cluster, tmp_path):
    shared = tmp_path / "tmp"
    shared.mkdir()
    shared.chmod(0o1777)
    config = shutil.copy(cluster.config, shared)
    pickled = pickle.dumps(mcomp.connect(config))
    os.chown(config, 54321, -1)
    assert pickle.loads(pickled).config != config
