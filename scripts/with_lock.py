"""Runs a command while it holds a file lock, like flock(1), which macOS lacks: with_lock.py FILE COMMAND..."""

import fcntl
import os
import signal
import sys

if __name__ == "__main__":
    path, *command = sys.argv[1:]
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.makedirs(os.path.dirname(path), exist_ok=True)
    lock = os.open(path, os.O_CREAT | os.O_RDWR, 0o666)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        print(f"odradek: waiting for a make in another terminal, which holds {path}", file=sys.stderr, flush=True)
        fcntl.flock(lock, fcntl.LOCK_EX)
    os.set_inheritable(lock, True)
    os.execvp(command[0], command)
