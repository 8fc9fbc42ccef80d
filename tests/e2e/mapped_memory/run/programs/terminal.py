"""terminal.py COMMAND...: runs a command as the job of a shell on a new terminal. Without one, it is that job."""

import os
import pty
import signal
import sys


def job():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGCONT])
    print("interrupt me")
    signal.sigwait([signal.SIGINT])
    print("stop me")
    signal.sigwait([signal.SIGCONT])
    print("got", input("answer me"))
    sys.exit(1 if signal.sigpending() else 7)


def shell():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
    if (pid := os.fork()) == 0:
        os.setpgrp()
        os.tcsetpgrp(0, os.getpid())
        os.execvp(sys.argv[1], sys.argv[1:])
    assert os.WIFSTOPPED(os.waitpid(pid, os.WUNTRACED)[1])
    os.killpg(pid, signal.SIGCONT)
    print("exit code", os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
    os._exit(0)


def user(terminal):
    shown = b""
    for prompt, keys in (b"interrupt me", b"\x03"), (b"stop me", b"\x1a"), (b"answer me", b"yes\n"), (b"exit code 7", b""):
        while prompt not in shown:
            shown += os.read(terminal, 4096)
        os.write(terminal, keys)
    assert b"got yes" in shown, shown


if len(sys.argv) == 1:
    job()
pid, terminal = pty.fork()
user(terminal) if pid else shell()
