"""The startup handshake between an embedded broker and its parent: one JSON line in each direction."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

MAX_LINE_BYTES = 1 << 20
STOP_TIMEOUT_S = 40.0
"""Twice the broker's default shutdown timeout. A broker still running after this is considered stuck."""


class BrokerFailed(Exception):
    """The broker failed to start or shut down. The message has the cause and the tail of the broker log."""


class StartRequest(NamedTuple):
    """The broker config, and the directory to delete if the parent exits."""

    properties: dict[str, str]
    temp_dir: str


class StartupInfo(NamedTuple):
    """The addresses and config warnings of a started broker."""

    bootstrap_servers: str
    http_port: int | None
    warnings: list[str]


class StartupFailure(NamedTuple):
    """The reason why startup failed."""

    reason: str


def encode_message(message: StartRequest | StartupInfo | StartupFailure) -> bytes:
    """Encode a message as one JSON line."""
    return json.dumps([type(message).__name__, *message]).encode() + b"\n"


def decode_message(line: bytes) -> Any:
    """Decode a message from one JSON line."""
    name, *fields = json.loads(line)
    return {message_type.__name__: message_type for message_type in (StartRequest, StartupInfo, StartupFailure)}[name](
        *fields
    )
