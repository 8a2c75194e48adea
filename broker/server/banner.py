"""The summary that ends the startup output on a terminal."""

from __future__ import annotations

import shlex

from odradek._program import format_program
from odradek.config.listeners import format_local_address
from odradek.config.views import ListenerConfig


def format_banner(listener: ListenerConfig, console_url: str | None) -> str:
    """Return the bootstrap address, the console's URL unless it is disabled, and a command to try."""
    bootstrap = format_local_address(listener.advertised_host, listener.advertised_port)
    command = f"{format_program()} topics create hello --bootstrap-server {shlex.quote(bootstrap)}"
    if listener.uses_tls or listener.uses_sasl:
        command += " --command-config client.properties"
    rows = {"Bootstrap server": bootstrap, "Console": console_url, "Try": command}
    lines = [f"  {name:<18}{value}\n" for name, value in rows.items() if value]
    return "\nOdradek is ready. Press Ctrl-C to stop it.\n" + "".join(lines)
