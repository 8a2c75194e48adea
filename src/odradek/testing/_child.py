"""Entry point of an embedded broker's child process.

Standard input is a socket to the parent. The arguments name further modules to import before the start request arrives.
"""

from __future__ import annotations

import socket
import sys

from odradek.broker.runtime.gc_tuning import load_modules
from odradek.testing._messages import MAX_LINE_BYTES, decode_message


def main() -> int:
    """Read the start request, run the broker and return the exit status."""
    server, *_ = load_modules("odradek.testing._server", *sys.argv[1:])
    with socket.socket(fileno=0) as channel:
        with channel.makefile("rb") as incoming:
            line = incoming.readline(MAX_LINE_BYTES)
        if not line:
            return 1  # the parent has already exited
        status: int = server.run(decode_message(line), channel)
        return status


if __name__ == "__main__":
    sys.exit(main())
