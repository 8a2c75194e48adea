"""Generation of the kafka-*.sh wrapper scripts."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from odradek.broker.tools.cli.commands import COMMANDS, Command
from odradek.broker.tools.cli.scripts import write_scripts


def test_wrapper_passes_arguments_unchanged(tmp_path: Path) -> None:
    program = tmp_path / "program"
    program.write_text('#!/bin/sh\nfor word; do echo "[$word]"; done\n', encoding="utf-8")
    program.chmod(0o755)
    commands = [Command("topics", "", "kafka-topics.sh"), Command("verify", "")]
    write_scripts(tmp_path / "bin", commands, program)
    assert sorted(os.listdir(tmp_path / "bin")) == ["kafka-topics", "kafka-topics.sh"]
    for name in os.listdir(tmp_path / "bin"):
        result = subprocess.run(
            [tmp_path / "bin" / name, "--list", "a b", ""], capture_output=True, text=True, check=True
        )
        assert result.stdout.splitlines() == ["[topics]", "[--list]", "[a b]", "[]"]


def test_script_names_are_unique_and_follow_kafka_convention() -> None:
    scripts = [command.script for command in COMMANDS.values() if command.script]
    assert all(re.fullmatch(r"kafka-[a-z-]+\.sh", script) for script in scripts)
    assert len(set(scripts)) == len(scripts)
