"""The summary that ends the startup output on a terminal."""

from __future__ import annotations

import os
import shlex
import sys

from odradek.config.listeners import format_local_address
from odradek.config.views import ListenerConfig


def format_banner(listener: ListenerConfig, console_url: str | None) -> str:
    """Return the bootstrap address, the console's URL unless it is disabled, and a command to try."""
    bootstrap = format_local_address(listener.advertised_host, listener.advertised_port)
    command = f"{_get_program()} topics create hello --bootstrap-server {shlex.quote(bootstrap)}"
    if listener.uses_tls or listener.uses_sasl:
        command += " --command-config client.properties"
    rows = {"Bootstrap server": bootstrap, "Console": console_url, "Try": command}
    lines = [f"  {name:<18}{value}\n" for name, value in rows.items() if value]
    return "\nOdradek is ready. Press Ctrl-C to stop it.\n" + "".join(lines)


def _get_program() -> str:
    """Return the shell command that runs this installation of Odradek."""
    program = sys.argv[0]
    if os.path.basename(program) != "odradek":
        return f"{shlex.quote(sys.executable)} -m odradek"
    return "odradek" if os.path.dirname(program) in os.get_exec_path() else shlex.quote(program)
