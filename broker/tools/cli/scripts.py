"""Generates kafka-*.sh wrapper scripts that call the equivalent `odradek` commands.

Run this module with `python -m` and the target directory as its argument. Each script gets two names, for example
`kafka-topics.sh` as in Apache Kafka and `kafka-topics` as in vendor packages. Like Kafka's scripts, they wait for a
broker that is still starting, which init containers rely on.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path

from odradek.broker.tools.cli.client_options import WAIT_VARIABLE
from odradek.broker.tools.cli.commands import COMMANDS, Command

EXECUTABLE_MODE = 0o755


def write_scripts(directory: Path, commands: Iterable[Command], program: Path) -> None:
    """Write a wrapper that calls `program` for each command that has an equivalent Kafka script."""
    directory.mkdir(parents=True, exist_ok=True)
    for command in commands:
        if not command.script:
            continue
        script = directory / command.script
        script.write_text(f'#!/bin/sh\n{WAIT_VARIABLE}=1 exec {program} {command.name} "$@"\n', encoding="utf-8")
        script.chmod(EXECUTABLE_MODE)
        script.with_suffix("").symlink_to(script.name)


if __name__ == "__main__":
    write_scripts(Path(sys.argv[1]), COMMANDS.values(), Path(sys.executable).with_name("odradek"))
