"""Command-line errors."""

from __future__ import annotations


class CommandError(Exception):
    """A command failure, with a one-line message and the process exit status."""

    def __init__(self, message: str, *, status: int = 1) -> None:
        super().__init__(message)
        self.message = message
        self.status = status
