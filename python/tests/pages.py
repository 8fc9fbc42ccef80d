"""Runs the examples of one page of the manual, and compares their output with the page.

    python python/tests/pages.py docs/how-to/append.md

The fenced blocks of the page run in order, in an empty folder, the way a reader would run them:

- A ``pycon`` block is a doctest. All blocks of a page share one namespace.
- A block that starts with a comment such as ``# count.py`` is saved under that name.
- In a ``console`` block, each line that starts with ``$`` is a command, which must succeed and
  print the lines below it. All commands of a page share one shell.
- A ``text`` block is no example.
- A block that can't run like this, for example because it needs several hosts, is preceded by the
  line ``<!-- tested by PATH -->``, which names the test that runs it.

In expected output, ``...`` stands for any text.
"""

import contextlib
import dataclasses
import doctest
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import textwrap
import types
import warnings
from pathlib import Path

# pytest kills us after 330 s, and we need time to clean up before that.
TIMEOUT_S = 300
CLEANUP_STEP_TIMEOUT_S = 10

# The start of PyTorch's warning about a read-only ndarray.
READ_ONLY = "The given NumPy array is not writable"

BLOCK = re.compile(
    r"^(?: *<!-- tested by (?P<tester>\S+) -->\n+)?"
    r"(?P<indent> *)```(?P<language>.*)\n(?P<code>(?s:.*?))^(?P=indent)```$",
    re.MULTILINE,
)
FILE_NAME = re.compile(r"(?:#!.*\n)?(?:#|//|!) ([\w./-]+\.\w+)\n")


@dataclasses.dataclass
class Block:
    """A fenced block of a page."""

    language: str
    code: str
    line: int
    tester: str | None
    """The path of the test that runs this block instead of us."""

    @property
    def file_name(self):
        """The name under which the reader saves this block, if any."""
        match = FILE_NAME.match(self.code)
        return match[1] if match else None


def blocks(text):
    found = []
    for match in BLOCK.finditer(text):
        line = text.count("\n", 0, match.start("code"))
        code = textwrap.dedent(match["code"])
        found.append(Block(match["language"], code, line, match["tester"]))
    return found


def commands(code):
    """Splits a console block into pairs of a command and its expected output."""
    pairs = []
    lines = code.splitlines()
    while lines:
        command = lines.pop(0)
        assert command.startswith("$ "), f"expected a command, found {command!r}"
        while command.endswith("\\"):
            command += "\n" + lines.pop(0)
        if heredoc := re.search(r"<<\s*['\"]?(\w+)", command.replace("<<<", "")):
            while not command.endswith("\n" + heredoc[1]):
                command += "\n" + lines.pop(0)

        expected = ""
        while lines and not lines[0].startswith("$ "):
            expected += lines.pop(0) + "\n"
        pairs.append((command.removeprefix("$ "), expected))
    return pairs


def compare(command, expected, found):
    """Checks the output of a command, ignoring spaces at the end of a line."""
    expected, found = (re.sub(r" +$", "", text.rstrip(), flags=re.M) for text in (expected, found))
    matches = doctest.OutputChecker().check_output(expected, found, doctest.ELLIPSIS)
    assert matches, f"$ {command}\nexpected:\n{expected}\nfound:\n{found}"


class Terminal:
    """The reader's shell. `cleanup` stops everything that its commands have started."""

    def __init__(self, cleanup, address):
        self.cleanup = cleanup
        self.address = address
        self.folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.shell = self.start(["bash"], stdin=subprocess.PIPE, start_new_session=True)
        cleanup.callback(os.killpg, self.shell.pid, signal.SIGKILL)

    def start(self, arguments, **options):
        process = subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True, **options)
        return self.cleanup.enter_context(process)

    def run(self, command, expected):
        if command == "mcomp up":
            self.cleanup.callback(purge, Path.cwd())
            self.run_in_background(command, expected)
        elif command.startswith("mcomp gateway") and "--help" not in command:
            if "--listen" not in command:
                command += f" --listen {self.address}:8080"
            self.run_in_background(command, expected)
        else:
            self.run_in_shell(command, expected)

        if command.startswith("mcomp config init") and Path("mcomp.cfg").exists():
            config = Path("mcomp.cfg")
            config.write_text(config.read_text().replace("127.0.0.1", self.address))

    def run_in_background(self, command, expected):
        """Starts a command that the reader leaves running in another terminal."""
        process = self.start(shlex.split(command))
        self.cleanup.callback(interrupt, process)
        compare(command, expected, process.stdout.readline())

    def run_in_shell(self, command, expected):
        # Each command gets a new output file, because a background job keeps writing to its own.
        output, variables = self.folder / "output", self.folder / "variables"
        output.unlink(missing_ok=True)
        script = f"{{ {command}\n}} >{output} 2>&1 </dev/null; s=$?; env -0 >{variables}; echo $s"
        print(script, file=self.shell.stdin, flush=True)
        status = self.shell.stdout.readline().strip()
        assert status, f"$ {command}\nthe shell has exited"
        found = output.read_text(errors="replace")
        assert status == "0", f"$ {command}\nexit code {status}:\n{found}"
        compare(command, expected, found)

        # Python examples continue with the shell's variables and working directory.
        for variable in variables.read_text().split("\0")[:-1]:
            name, _, value = variable.partition("=")
            os.environ[name] = value
        os.chdir(os.environ["PWD"])


def interrupt(process):
    """Presses Ctrl-C, and checks that the command ends without an error."""
    process.send_signal(signal.SIGINT)
    try:
        status = process.wait()
    finally:
        process.kill()
    assert status == 0, f"$ {shlex.join(process.args)}\nexit code {status}"


def purge(folder):
    """Removes the memory that `mcomp up` leaves behind."""
    subprocess.run(["mcomp", "purge", "--yes"], cwd=folder, check=True, stdout=subprocess.DEVNULL)


def install_c_library(home):
    """Does what `capi/install ~/.local` does for the reader, with libraries that are built."""
    repository = Path(__file__).resolve().parents[2]
    built = os.environ.get("MCOMP_TEST_LIBRARIES", repository / "target/debug")
    subprocess.run([repository / "capi/install", f"{home}/.local", built], check=True)
    os.environ["HOME"] = home


def run_doctest(block, page, namespace):
    test = doctest.DocTestParser().get_doctest(block.code, {}, page.name, str(page), block.line)
    test.globs = namespace
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS | doctest.FAIL_FAST)
    results = runner.run(test, clear_globs=False)
    assert results.attempted > 0, f"{page}:{block.line}: the block has no example"
    assert results.failed == 0, f"{page}:{block.line}: an example failed"


def run(page, cleanup):
    folder = cleanup.enter_context(tempfile.TemporaryDirectory())
    os.chdir(folder)
    os.environ["DASK_TEMPORARY_DIRECTORY"] = folder
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    # Another program may be using the port of Dask's dashboard.
    os.environ["PYTHONWARNINGS"] = f"ignore:Port 8787,error::RuntimeWarning,error:{READ_ONLY}"
    # No example may cause one of our warnings, or `READ_ONLY`, here or in a worker.
    warnings.simplefilter("error", RuntimeWarning)
    warnings.filterwarnings("error", READ_ONLY)
    # A Dask worker logs an error if its heartbeat coincides with the shutdown of its scheduler.
    os.environ["DASK_LOGGING"] = repr({"distributed.worker": "critical"})
    # The reader has no cluster yet. An inherited variable could make us purge a real one.
    for name in list(os.environ):
        if name.startswith("MCOMP_") and not name.startswith("MCOMP_TEST_"):
            del os.environ[name]

    # Other clusters may be using the default ports, so we move the page to an address of its own.
    text = page.read_text()
    address = "127.0.0.1"
    if "$ mcomp config init" in text:
        address = "127." + ".".join(str(byte) for byte in (os.getpid() + 0x800000).to_bytes(3))
        text = text.replace("127.0.0.1", address)

    if "$(pkg-config " in text:
        install_c_library(folder)

    # As in an interactive session, examples run in a `__main__` module that has no file.
    session = types.ModuleType("__main__")
    sys.modules["__main__"] = session
    sys.path.insert(0, "")

    terminal = Terminal(cleanup, address)
    for block in blocks(text):
        if block.file_name:
            Path(block.file_name).parent.mkdir(parents=True, exist_ok=True)
            Path(block.file_name).write_text(block.code)
        elif block.tester or block.language == "text":
            continue
        elif block.language == "pycon":
            run_doctest(block, page, vars(session))
        elif block.language == "console":
            for command, expected in commands(block.code):
                terminal.run(command, expected)


def time_out(_signal, _frame):
    # An example could catch an ordinary exception and carry on.
    raise KeyboardInterrupt(f"the page has not finished after {TIMEOUT_S} s")


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGALRM, time_out)
    # The timer repeats, because the cleanup and Python's wait for threads at exit can hang too.
    signal.setitimer(signal.ITIMER_REAL, TIMEOUT_S, CLEANUP_STEP_TIMEOUT_S)
    with contextlib.ExitStack() as stack:
        run(Path(sys.argv[1]).resolve(), stack)
