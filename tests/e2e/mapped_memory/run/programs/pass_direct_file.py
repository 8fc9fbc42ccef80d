"""Run a case of refusals.c, and pass it a file with O_DIRECT through its standard input."""

import os
import socket
import sys

command = sys.argv[1:]
file = os.open(__file__, os.O_RDONLY | os.O_DIRECT)
if command[-1] == "read_a_received_file":
    sender, receiver = socket.socketpair()
    socket.send_fds(sender, [b"!"], [file])
    file = receiver.fileno()
os.dup2(file, 0)
os.execvp(command[0], command)
