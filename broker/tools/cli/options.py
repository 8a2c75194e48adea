"""Argument parsing and validation with one-line usage errors.

Option names match those of Kafka's tools. They cannot be abbreviated: `--delay` does not mean `--delay-ms`.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Collection, Iterable, Sequence
from typing import Any, NoReturn

from odradek._version import VERSION
from odradek.broker.tools.cli.commands import COMPLETION_VARIABLE
from odradek.broker.tools.cli.errors import CommandError

HELP_WIDTH = 100
EXIT_TOOL_USAGE = 1
"""Exit status of Kafka's tools for a usage error."""
EXIT_SERVER_USAGE = 2
"""Exit status of `serve` and `config` for a usage error. It differs from 1, which means that startup failed."""

SHORT_OPTIONS = {"--topic": "-t", "--partition": "-p", "--partitions": "-p", "--group": "-g"}
"""Every command that has one of these options also accepts its short form."""
VERB_ALIASES = {"ls": "list", "rm": "delete"}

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
        self.color = False  # Python 3.14 colours the help, and TerminalStream would escape the codes
        self._usage_error_status = usage_error_status
        self._verbs: tuple[str, ...] = ()
        self._name_option = ""
        self._accepts_many = False
        self.add_argument("--version", action="version", version=VERSION, help="print the version and exit")

    def add_argument(self, *names: str, **settings: Any) -> argparse.Action:
        """Add an option together with its short form."""
        short_names = [SHORT_OPTIONS[name] for name in names if name in SHORT_OPTIONS]
        return super().add_argument(*names, *short_names, **settings)

    def accept_positionals(self, verbs: Iterable[str] = (), *, name_option: str = "", many: bool = False) -> None:
        """Accept `VERB NAME` for `--VERB --<name_option> NAME`.

        The parsed options then have `positional_names`, and `is_short_form` if there is a verb or such a name.

        Args:
            many: Accept several names even though the option is not repeatable.
        """
        self._verbs, self._name_option, self._accepts_many = tuple(verbs), name_option, many
        self.set_defaults(positional_names=[], is_short_form=False)
        parts = (" | ".join(self._verbs), name_option.upper(), "options")
        self.usage = " ".join([self.prog, *(f"[{part}]" for part in parts if part)])

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> tuple[Any, list[str]]:
        """Parse the options, and then the verb and the names among the remaining words."""
        if COMPLETION_VARIABLE in os.environ:
            complete_arguments(self, self._verbs)
        options, words = super().parse_known_args(args, namespace)
        if getattr(options, "command_property", None) and any("=" in word for word in words if word[:1] != "-"):
            # The words are not reported, because they may be the rest of an unquoted sasl.jaas.config.
            self.error("each client property needs its own -X, and quotes if it contains spaces")
        expanded = self._take_verb(options, words)
        if unknown := [
            word.partition("=")[0] if word[:2] == "--" else word[:2] for word in words if word.startswith("-")
        ]:
            self._reject(f"unrecognized arguments: {' '.join(unknown)}", unknown, self._option_string_actions, words)
        if words and self._name_option and not has_option(options, self._name_option):
            if len(words) > 1 and not self._accepts_many and not isinstance(getattr(options, self._name_option), list):
                self.error(f"expected one {self._name_option}, but got {len(words)}: {' '.join(words)}")
            expanded += [f"--{self._name_option}={name}" for name in words]
            options.positional_names, words = words, []
        if expanded:
            options.is_short_form = True
            super().parse_known_args(expanded, options)
        return options, words

    def _take_verb(self, options: argparse.Namespace, words: list[str]) -> list[str]:
        """Remove the verb and its value, if it takes one, from `words`. Return them in the form of an option."""
        needs_verb = self._verbs and not any(has_option(options, verb) for verb in self._verbs)
        if not needs_verb or not words or words[0].startswith("-"):
            return []
        word = words.pop(0)
        if (verb := VERB_ALIASES.get(word, word)) not in self._verbs:
            self._reject(f"unknown action {word[:40]!r}: expected {', '.join(self._verbs)}", [verb], self._verbs, words)
        has_value = words and self._option_string_actions[f"--{verb}"].nargs is None
        return [f"--{verb}", words.pop(0)] if has_value else [f"--{verb}"]

    def _reject(self, message: str, words: Sequence[str], choices: Iterable[str], unparsed: Sequence[str]) -> NoReturn:
        from odradek.broker.tools.cli.suggestions import suggest

        self.error(message + suggest(self.prog, words, choices, unparsed))

    def error(self, message: str) -> NoReturn:
        """Raise CommandError instead of printing the usage and exiting."""
        if "--zookeeper" in message:
            message = "--zookeeper is not supported, as in Kafka 4; use --bootstrap-server with the broker's address"
        raise CommandError(f"{message} (see `{self.prog} --help`)", status=self._usage_error_status)


def complete_arguments(parser: argparse.ArgumentParser, verbs: Collection[str]) -> None:
    """Complete a verb or one of a parser's options, and exit."""
    import argcomplete

    completer = argparse.ArgumentParser(parents=[parser], add_help=False)
    if verbs:
        completer.add_argument("verb", choices=list(verbs))
    argcomplete.autocomplete(completer, always_complete_options=False)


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
    for number, entry in enumerate(entries, 1):
        name, equals, value = entry.partition("=")
        if not equals or not name.strip():  # the entry may contain a secret
            raise CommandError(f"Invalid value for option {option} number {number}: expected key=value")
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


def parse_port(text: str) -> int:
    """Parse a port number, as the `type` of an option."""
    if not text.isdecimal() or int(text) > 65535:
        raise argparse.ArgumentTypeError("expected a port between 0 and 65535")
    return int(text)


def option_name(name: str) -> str:
    """Return an option as the user types it, given its attribute name."""
    return "--" + name.replace("_", "-")
