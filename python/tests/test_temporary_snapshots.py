"""A scratch cluster without a folder takes only snapshots that are called temporary.

test_capi.py covers C and Fortran, whose functions call those of Rust.
"""

import json
import os
import shutil
import subprocess
import sys
import uuid

import mcomp
import pytest
from playwright.sync_api import expect, sync_playwright
from support import TIMEOUT, command, run

MCOMP = sys.executable, "-m", "mcomp"

REFUSAL = "has no snapshot folder"


@pytest.fixture(scope="module", autouse=True)
def cluster():
    with mcomp.scratch(1, "1MiB") as cluster:
        mcomp.put("result", b"kept")
        yield cluster


def files():
    return json.loads(command("--json", "snapshot", "ls"))["snapshots"]


@pytest.mark.parametrize("options", [{}, {"keep": 1}, {"incremental": True}])
def test_python(options):
    before = files()
    with pytest.raises(mcomp.errors.UsageError, match=f"{REFUSAL}.*resume=.*temporary=True"):
        mcomp.snapshot(**options)
    assert files() == before
    assert mcomp.snapshot(**options, temporary=True).get("result") == b"kept"


@pytest.mark.parametrize("flags", [[], ["--timeout=60s"]], ids=["step of a job", "command"])
def test_the_command(flags):
    line = [*MCOMP, *flags, "snapshot", "create"]
    refused = subprocess.run(line, capture_output=True, text=True, check=False)
    assert (refused.returncode, refused.stdout) == (64, "")
    assert REFUSAL in refused.stderr
    assert mcomp.open_snapshot(run(*line, "--temporary")).get("result") == b"kept"


def test_the_shell():
    lines = '{"op":"snapshot"}\n{"op":"snapshot","temporary":true}\n'
    shell = subprocess.run(
        [*MCOMP, "shell"], input=lines, capture_output=True, text=True, check=False
    )
    refused, taken = shell.stdout.splitlines()
    assert REFUSAL in refused
    assert mcomp.open_snapshot(json.loads(taken)["path"]).get("result") == b"kept"


def test_the_web_page():
    chromium = shutil.which("chromium") or pytest.skip("chromium is not installed")
    only_loopback = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    line = [*MCOMP, "--json", "gateway", "--listen=127.0.0.1:0", "--allow=snapshots"]
    before = len(files())
    with subprocess.Popen(line, stdout=subprocess.PIPE) as gateway, sync_playwright() as playwright:
        try:
            browser = playwright.chromium.launch(executable_path=chromium, args=[only_loopback])
            page = browser.new_page()
            page.set_default_timeout(TIMEOUT * 1000)
            page.goto(json.loads(gateway.stdout.readline())["url"])
            page.get_by_role("button", name="Take a snapshot").click()
            expect(page.locator("#result")).to_contain_text(REFUSAL, timeout=TIMEOUT * 1000)
            assert len(files()) == before
            page.get_by_role("button", name="Take a temporary snapshot").click()
            expect(page.locator("#result")).to_contain_text("Created", timeout=TIMEOUT * 1000)
            assert len(files()) == before + 1
        finally:
            gateway.terminate()


def test_a_named_cluster():
    named = mcomp.scratch(1, "1MiB", name=f"t{uuid.uuid4().hex[:8]}")
    try:
        with pytest.raises(mcomp.errors.UsageError, match=REFUSAL):
            named.snapshot()
    finally:
        named.stop()


def test_a_temporary_file_ends_with_its_cluster_unless_it_is_copied(tmp_path):
    with mcomp.scratch(1, "1MiB"):
        mcomp.put("result", b"copied")
        path = mcomp.snapshot(temporary=True).path
        copy = shutil.copy(path, tmp_path)
    assert not os.path.exists(path)
    code = "import mcomp, sys; print(mcomp.open_snapshot(sys.argv[1]).get('result'))"
    assert run("env", "-u", "MCOMP_CONFIG", sys.executable, "-c", code, copy) == "b'copied'"


@pytest.mark.parametrize("temporary", [False, True])
@pytest.mark.parametrize("option", ["snapshots", "resume"])
def test_a_folder_keeps_every_snapshot(tmp_path, option, temporary):
    with mcomp.scratch(1, "1MiB", **{option: tmp_path}):
        mcomp.put("result", b"saved")
        path = mcomp.snapshot(temporary=temporary).path
    assert mcomp.open_snapshot(path).get("result") == b"saved"
