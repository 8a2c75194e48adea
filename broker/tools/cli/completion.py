"""`odradek completion`: print the shell code for tab completion, and respond to that code's requests."""

from __future__ import annotations

import os
from argparse import ArgumentParser
from collections.abc import Sequence

import argcomplete

from odradek.broker.tools.cli.commands import COMMANDS, COMPLETION_VARIABLE, find_command
from odradek.broker.tools.cli.imports import fast_import
from odradek.broker.tools.cli.options import CommandParser, complete_arguments


def run(arguments: Sequence[str]) -> int:
    """Print the code that registers the completion."""
    parser = CommandParser("completion", 'To enable tab completion, run: eval "$(odradek completion bash)"')
    parser.add_argument("shell", choices=("bash", "zsh", "fish"), help="the shell to print the code for")
    print(argcomplete.shellcode(["odradek"], shell=parser.parse_args(arguments).shell))
    return 0


def complete_line() -> None:
    """Complete the shell's command line and exit. Only the command on that line is imported."""
    finished_words = os.environ["COMP_LINE"][: int(os.environ["COMP_POINT"])].rpartition(" ")[0].split()[1:]
    command, arguments = find_command(finished_words)
    if command is None:
        complete_arguments(ArgumentParser(), COMMANDS)
    else:
        os.environ[COMPLETION_VARIABLE] = str(1 + len(finished_words) - len(arguments))  # the words to skip
        fast_import(command.module).run([*arguments[:1], "--help"])  # its parser calls `complete_arguments`
