"""Asks the user before a command destroys records."""

from __future__ import annotations

import sys
from argparse import Namespace

from odradek.broker.tools.cli.errors import CommandError


def should_ask(options: Namespace) -> bool:
    """Return whether a user can see a question and reply. Kafka's spelling of a command never asks."""
    return options.is_short_form and not options.yes and sys.stdin.isatty() and sys.stderr.isatty()


def confirm(loss: str, question: str, recovery: str = "This cannot be undone.") -> None:
    """Show what will be destroyed, and raise CommandError unless the user agrees."""
    print(f"{recovery} {loss}\n{question} [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandError("Nothing was changed")
