"""Another user of the machine can neither pose as an ended cluster nor forge a job's result."""

import os
import pickle
import shutil
import subprocess
import sys
from pathlib import Path

import mcomp
import pytest
from support import TIMEOUT, run

STRANGER = 54321
KEY = "mcomp.snapshot-key"
NO_SECRET = """
cluster = { name = "other", k = "1MiB", n = 1 }
snapshot = { dir = "snapshots" }
server = [{ address = "127.0.0.1:1" }]
"""
OPEN = "import mcomp, sys; mcomp.open_snapshot(sys.argv[1], unsigned='--unsigned' in sys.argv)"

needs_root = pytest.mark.root("only root can act as another user")


def python(*arguments, **variables):
    """Runs Python without a default cluster. Returns its error, or "" if it succeeds."""
    inherited = {name: text for name, text in os.environ.items() if not name.startswith("MCOMP_")}
    ended = subprocess.run(
        [sys.executable, *arguments],
        env=inherited | variables,
        cwd="/",
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    return f"failed: {ended.stderr}" if ended.returncode else ""


def read(file, *flags, **variables):
    """Returns the errors of `open_snapshot`, `verify` and `export`."""
    snapshot = ["-m", "mcomp", "snapshot"]
    image = file.with_name("image")
    image.unlink(missing_ok=True)
    return [
        python("-c", OPEN, file, *flags, **variables),
        python(*snapshot, "verify", file, *flags, **variables),
        python(*snapshot, "export", file, "-o", image, *flags, **variables),
    ]


def assert_refused(errors, text):
    assert all(text in error for error in errors), errors


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """The snapshot folder, mcomp.cfg and a pickled array of a job that ran with umask 0."""
    folder = tmp_path_factory.mktemp("job") / "new"
    umask = os.umask(0)
    try:
        with mcomp.scratch(1, "1MiB", resume=folder) as cluster:
            return folder, Path(cluster.config), pickle.dumps(mcomp.create("result", 1, "i8"))
    finally:
        os.umask(umask)


@pytest.fixture
def result(job, tmp_path):
    (file,) = shutil.copytree(job[0], tmp_path / "snapshots").glob("*.mcs")
    return file


def test_a_new_folder_is_private(job):
    assert job[0].stat().st_mode & 0o777 == 0o700


@needs_root
@pytest.mark.parametrize(
    "plant",
    [
        'mkdir "$0" && echo "$2" >"$0/mcomp.cfg"',
        'mkdir "$0" && mkfifo "$0/mcomp.cfg"',
        'mkdir "$0" && ln -s "$1/mcomp.cfg" "$0"',
        'ln -s "$1" "$0"',
    ],
    ids=["file", "pipe", "link to our file", "link to our folder"],
)
def test_an_ended_cluster_is_not_impersonated(job, tmp_path, plant):
    _, config, pickled = job
    folder = config.parent
    text = NO_SECRET.replace("other", folder.name.removeprefix("mcomp-"))
    (tmp_path / "mcomp.cfg").write_text(text)
    (tmp_path / "file").symlink_to(config)
    (tmp_path / "mcomp").symlink_to(os.path.relpath(folder, tmp_path))
    refusal = f"belongs to user {STRANGER}"
    show = ["-m", "mcomp", "config", "show"]
    try:
        run("sh", "-c", plant, folder, tmp_path, text, user=STRANGER, cwd="/")
        assert refusal in python(*show, "--config", config)
        assert refusal in python(*show, MCOMP_CONFIG=config)
        for path in os.path.relpath(config), tmp_path / "file", tmp_path / "mcomp/mcomp.cfg":
            with pytest.raises(mcomp.Error, match=f"has ended.*{refusal}"):
                mcomp.connect(path)
        with pytest.raises(mcomp.Error, match="has ended"):
            pickle.loads(pickled)[0] = 1
    finally:
        run("rm", "-rf", folder)


def test_our_key_beside_a_file_is_used_without_a_cluster(result):
    result.chmod(0o660)
    assert not any(read(result))
    result.chmod(0o600)
    result.with_name(KEY).write_text("1" * 64)
    assert_refused(read(result), "a key that is not known here")


def test_without_a_key_nobody_else_may_write_to_our_file(result):
    result.with_name(KEY).unlink()
    assert not any(read(result))
    result.chmod(0o660)
    assert_refused(read(result), "mode 0660")


@needs_root
def test_the_file_of_another_user_needs_our_signature_or_the_option(result):
    os.chown(result, STRANGER, -1)
    assert not any(read(result))
    os.chown(result.with_name(KEY), STRANGER, -1)
    assert_refused(read(result), f"belongs to user {STRANGER}")
    assert not any(read(result, "--unsigned"))


@needs_root
def test_a_cluster_without_a_secret_trusts_the_owner_of_its_folder(result, tmp_path):
    config = tmp_path / "mcomp.cfg"
    config.write_text(NO_SECRET)
    result.with_name(KEY).unlink()
    os.chown(result, STRANGER, -1)
    restore = python("-m", "mcomp", "restore", result, MCOMP_CONFIG=config)
    assert_refused([restore, *read(result, MCOMP_CONFIG=config)], f"belongs to user {STRANGER}")
    os.chown(result.parent, STRANGER, -1)
    assert not any(read(result, MCOMP_CONFIG=config))


def test_the_remedy_for_an_exposed_key_has_a_condition(result):
    result.with_name(KEY).chmod(0o660)
    with pytest.raises(mcomp.Error, match=r"forged.*chmod 600.*only if you trust"):
        mcomp.scratch(1, "1MiB", resume=result.parent)
