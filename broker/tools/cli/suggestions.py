"""Suggestions for mistyped words, and for the syntax of rpk, kcat and kaf. Imported only after a usage error."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from difflib import get_close_matches

EQUIVALENTS = {
    "odradek": {
        "-C -G tail": "odradek consume TOPIC",
        "-P": "odradek produce TOPIC",
        "-L": "odradek topics describe",
        "-Q offsets": "odradek get-offsets TOPIC",
        "brokers node nodes": "odradek cluster describe",
        "registry": "odradek schemas",
        "purge": "odradek topics purge TOPIC",
        "start": "odradek serve",
        "version": "odradek --version",
    },
    "odradek topics": {
        "add-partitions": "odradek topics alter TOPIC -p TOTAL",
        "alter-config add-config set-config": "odradek topics alter TOPIC -c KEY=VALUE",
        "--set --add-config --topic-config": "--config",
        "clear empty truncate": "purge",
        "trim trim-prefix": "odradek delete-records",
    },
    "odradek groups": {
        "lag": "odradek groups describe GROUP",
        "offset-delete": "delete-offsets",
    },
    "odradek acls": {"create": "add", "delete": "remove"},
    "odradek consume": {
        "-c --num --limit-messages": "-n",
        "-f --format -J --output": "--json",
        "-G": "-g",
        "-K": "--property print.key=true",
        "-r --regex": "--include",
        "--tail": "--last",
    },
    "odradek produce": {
        "-K": "--property parse.key=true --property key.separator=:",
        "-f --format": "--json",
        "-Z --tombstone": "--property null.marker=",
    },
}
"""By command, the words of other tools (separated by spaces) and their replacement."""

RESET_OPTIONS = {
    "start beginning earliest oldest": "--to-earliest",
    "end latest newest": "--to-latest",
    "time timestamp date datetime": "--to-datetime DATETIME",
    "file": "--from-file FILE",
}
"""The positions that follow `--to` or `--offset` in other tools, and their option of `reset-offsets`."""


def suggest(command: str, words: Sequence[str], choices: Iterable[str], unparsed: Sequence[str] = ()) -> str:
    """Return the end of an error message about unknown `words`, or an empty string if there is no suggestion.

    Args:
        unparsed: The arguments that the parser did not recognize, including the values of unknown options.
    """
    if command.endswith("groups") and (hint := _suggest_reset(command, words, unparsed)):
        return hint
    matches = [text for known, text in EQUIVALENTS.get(command, {}).items() if set(known.split()) & set(words)]
    by_name = {choice.lstrip("-"): choice for choice in choices}
    matches += [by_name[name] for word in words for name in get_close_matches(word.lstrip("-"), by_name, 1)]
    return f"; did you mean `{matches[0]}`?" if matches else ""


def _suggest_reset(command: str, words: Sequence[str], unparsed: Sequence[str]) -> str:
    """Suggest how to reset offsets. The position is never guessed, because a wrong one skips or repeats records."""
    positions = set(re.findall(r"(?<!\S)(?:--to|--offset|-o)[ =-](\S+)", " ".join(unparsed).lower()))
    option = next((text for known, text in RESET_OPTIONS.items() if positions & set(known.split())), "")
    if words[0] in ("seek", "commit"):
        prefix = f"{command} reset-offsets GROUP {'--input-topic' if 'streams' in command else '-t'} TOPIC "
    elif positions and words[0].startswith("-"):
        prefix = ""
    else:
        return ""
    if option:
        return f"; did you mean `{prefix}{option}`?"
    alternatives = "--to-earliest, --to-latest, --to-offset or --to-datetime"
    return f"; use `{prefix.strip()}` with {alternatives}" if prefix else f"; use {alternatives}"
