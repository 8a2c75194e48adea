"""Suggestions for mistyped words, and for the syntax of rpk, kcat and kaf. Imported only after a usage error."""

from __future__ import annotations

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
        "start": "odradek serve",
        "version": "odradek --version",
    },
    "odradek topics": {
        "add-partitions": "odradek topics alter TOPIC -p TOTAL",
        "alter-config add-config set-config": "odradek configs alter -t TOPIC --add-config KEY=VALUE",
        "trim trim-prefix": "odradek delete-records",
    },
    "odradek groups": {
        "seek commit": "odradek groups reset-offsets GROUP -t TOPIC --to-earliest",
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


def suggest(command: str, words: Sequence[str], choices: Iterable[str]) -> str:
    """Return the end of an error message about unknown `words`, or an empty string if there is no suggestion."""
    matches = [text for known, text in EQUIVALENTS.get(command, {}).items() if set(known.split()) & set(words)]
    by_name = {choice.lstrip("-"): choice for choice in choices}
    matches += [by_name[name] for word in words for name in get_close_matches(word.lstrip("-"), by_name, 1)]
    return f"; did you mean `{matches[0]}`?" if matches else ""
