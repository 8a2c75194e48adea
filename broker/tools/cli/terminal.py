"""Keeps a terminal from executing control characters in the names, records and errors that commands print."""

from __future__ import annotations

import re
from typing import Any, TextIO

_CONTROL_CHARACTER = r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\udc80-\udcff]|\r(?!\n)"
"""Allows tabs and line ends. The surrogates stand for bytes that are not UTF-8."""


def escape_controls(text: str) -> str:
    """Escape control characters. JSON stays valid, because those that it may contain get JSON's escapes."""
    return re.sub(_CONTROL_CHARACTER, lambda match: (r"\x%02x" if match[0] < " " else r"\u%04x") % ord(match[0]), text)


class TerminalStream:
    """Replaces standard output or standard error, and escapes the text that is written to it.

    Attributes:
        unescaped: The original stream, for output that moves the cursor.
    """

    def __init__(self, stream: TextIO) -> None:
        self.unescaped = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self.unescaped, name)

    def write(self, text: str) -> int:
        """Write text with its control characters escaped."""
        self.unescaped.write(escape_controls(text))
        return len(text)


def protect_terminal(stream: TextIO) -> Any:
    """Wrap a terminal in a TerminalStream. Return a pipe or a file as it is."""
    return TerminalStream(stream) if stream.isatty() else stream
