"""The command that runs this copy of Odradek, for unit files and for hints."""

from __future__ import annotations

import os
import shlex
import sys


def get_program() -> list[str]:
    """Return the command with an absolute path. A symbolic link is not resolved, because an upgrade changes it."""
    if os.path.basename(sys.argv[0]) == "odradek":
        return [os.path.abspath(sys.argv[0])]
    return [sys.executable, "-P", "-m", "odradek"]


def format_program() -> str:
    """Return the command as a user would type it."""
    program = get_program()
    return "odradek" if program in ([f"{path}/odradek"] for path in os.get_exec_path()) else shlex.join(program)
