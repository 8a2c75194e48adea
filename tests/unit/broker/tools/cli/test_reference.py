"""The generated command-line reference is complete and current. test_doc_references.py checks its examples."""

from __future__ import annotations

from odradek.broker.tools.cli import backup, cluster_repair, cluster_restore, migration, users
from odradek.broker.tools.cli.commands import COMMANDS
from odradek.broker.tools.cli.docs import EXAMPLES, render_reference
from tests.support.brokers.process import ROOT


def test_reference_is_current():
    assert (ROOT / "docs/reference/cli.md").read_text() == render_reference(), "run: make docs"


def test_every_command_and_subcommand_has_an_example():
    actions = migration.DESCRIPTIONS | cluster_repair.DESCRIPTIONS | cluster_restore.DESCRIPTIONS
    subcommands = [f"cluster {action}" for action in actions] + [f"backup {action}" for action in backup.DESCRIPTIONS]
    subcommands += [f"users {action}" for action in users.DESCRIPTIONS]
    assert EXAMPLES.keys() == {*COMMANDS, *subcommands}
