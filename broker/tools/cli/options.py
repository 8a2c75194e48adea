"""Argument parsing and validation with one-line usage errors.

Option names match those of Kafka's tools. They cannot be abbreviated: `--delay` does not mean `--delay-ms`.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import NoReturn

from odradek._version import VERSION
from odradek.broker.tools.cli.errors import CommandError

HELP_WIDTH = 100
EXIT_TOOL_USAGE = 1
"""Exit status of Kafka's tools for a usage error."""
EXIT_SERVER_USAGE = 2
"""Exit status of `serve` and `config` for a usage error. It differs from 1, which means that startup failed."""

MAX_DIGITS = 100
"""Number of significant digits that `parse_non_negative_int` parses, because int() rejects very long input.

Truncation is safe: the truncated number still fails range checks.
"""


class _FixedWidthHelpFormatter(argparse.HelpFormatter):
    """A help formatter that does not detect the terminal width.

    Detection needs a slow import. Every command would pay for it, because argparse creates a formatter whenever an
    option is added.
    """

    def __init__(self, prog: str) -> None:
        super().__init__(prog, width=HELP_WIDTH)


class CommandParser(argparse.ArgumentParser):
    """Argument parser for one subcommand."""

    def __init__(self, name: str, description: str, *, usage_error_status: int = EXIT_TOOL_USAGE) -> None:
        super().__init__(
            prog=f"odradek {name}",
            description=description,
            formatter_class=_FixedWidthHelpFormatter,
            allow_abbrev=False,
        )
        self._usage_error_status = usage_error_status
        self.add_argument("--version", action="version", version=VERSION, help="print the version and exit")

    def error(self, message: str) -> NoReturn:
        """Raise CommandError instead of printing the usage and exiting."""
        if "--zookeeper" in message:
            message = "--zookeeper is not supported, as in Kafka 4; use --bootstrap-server with the broker's address"
        raise CommandError(f"{message} (see `{self.prog} --help`)", status=self._usage_error_status)


def option_dest(option: str) -> str:
    """Return the namespace attribute that stores an option's value."""
    return option.replace("-", "_")


def has_option(options: argparse.Namespace, name: str) -> bool:
    """Return whether a flag is set or an option has a value."""
    value = getattr(options, option_dest(name))
    return value is not None and value is not False and value != []


def parse_key_values(option: str, entries: Sequence[str]) -> dict[str, str]:
    """Parse the values of a repeatable `key=value` option, raising CommandError if malformed."""
    pairs = {}
    for entry in entries:
        name, equals, value = entry.partition("=")
        if not equals or not name.strip():
            raise CommandError(f"Invalid value {entry[:80]!r} for option {option}: expected key=value")
        pairs[name.strip()] = value
    return pairs


def require_one_action(parser: CommandParser, options: argparse.Namespace, *actions: str) -> str:
    """Require exactly one of the actions and return it."""
    selected = [action for action in actions if has_option(options, action)]
    if len(selected) != 1:
        *leading, last = (f"--{action}" for action in actions)
        parser.error(f"Command must include exactly one action: {', '.join(leading)} or {last}")
    return selected[0]


def check_allowed_options(
    parser: CommandParser, options: argparse.Namespace, action: str, allowed_actions: dict[str, tuple[str, ...]]
) -> None:
    """Report a usage error if an option was given that `action` does not accept.

    `allowed_actions` maps an option name to the actions that accept it, e.g. `{"add-config": ("alter",)}`.
    """
    for name, actions in allowed_actions.items():
        if has_option(options, name) and action not in actions:
            parser.error(f'Option "[{name}]" can\'t be used with option "[{action}]"')


def check_required(parser: CommandParser, options: argparse.Namespace, *names: str) -> None:
    """Report a usage error if any of the options is missing."""
    for name in names:
        if not has_option(options, name):
            parser.error(f'Missing required argument "[{name}]"')


def check_mutually_exclusive(parser: CommandParser, options: argparse.Namespace, name: str, *others: str) -> None:
    """Report a usage error if `name` is combined with any of `others`."""
    for other in others:
        if has_option(options, name) and has_option(options, other):
            parser.error(f'Option "[{name}]" can\'t be used with option "[{other}]"')


def parse_non_negative_int(text: str) -> int | None:
    """Parse a string of decimal digits, keeping MAX_DIGITS significant digits. Return None for any other input."""
    return int(text.lstrip("0")[:MAX_DIGITS] or "0") if text.isdecimal() else None


def option_name(name: str) -> str:
    """Return an option as the user types it, given its attribute name."""
    return "--" + name.replace("_", "-")
