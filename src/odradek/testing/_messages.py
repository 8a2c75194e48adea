"""The messages between an embedded broker and its parent. Each request and each response is one JSON line."""

from __future__ import annotations

import json
from typing import Any, Literal, NamedTuple, get_args

MAX_LINE_BYTES = 1 << 20
STOP_TIMEOUT_S = 40.0
"""Twice the broker's default shutdown timeout. A broker still running after this is considered stuck."""
COMMAND_TIMEOUT_S = 30.0
WAIT_TIMEOUT_S = 30.0
"""The default timeout of the helpers that wait for an application."""
POLL_INTERVAL_S = 0.02
HELPER_CLIENT_ID = "odradek-testing"
"""The client id of the helpers, which faults do not affect."""


class BrokerFailed(Exception):
    """The broker failed to start or shut down, is not running, or rejected the request of a helper."""


class StartRequest(NamedTuple):
    """The broker config, and the directory to delete if the parent exits."""

    properties: dict[str, str]
    temp_dir: str


class StartupInfo(NamedTuple):
    """The addresses and config warnings of a started broker."""

    bootstrap_servers: str
    http_port: int | None
    warnings: list[str]
    schema_registry_port: int | None = None


class StartupFailure(NamedTuple):
    """The reason why startup failed."""

    reason: str


class FaultRule(NamedTuple):
    """A command that adds a fault. See `Faults` for the fields."""

    action: Literal["error", "delay", "disconnect", "drop_response"]
    api: str
    topic: str | None
    client_id: str | None
    times: int | None
    error: str | int | None = None
    delay_s: float | None = None


class FaultQuery(NamedTuple):
    """A command that returns the status of a fault, and may remove it."""

    fault_id: int
    should_remove: bool


class FaultStatus(NamedTuple):
    """The number of requests that a fault has affected, or the reason why its rule is invalid."""

    fault_id: int
    request_count: int
    error: str | None = None


FaultCommand = FaultRule | FaultQuery
Message = StartRequest | StartupInfo | StartupFailure | FaultCommand | FaultStatus


def encode_message(message: Message) -> bytes:
    """Encode a message as one JSON line."""
    return json.dumps([type(message).__name__, *message]).encode() + b"\n"


def decode_message(line: bytes) -> Any:
    """Decode a message from one JSON line."""
    name, *fields = json.loads(line)
    return {message_type.__name__: message_type for message_type in get_args(Message)}[name](*fields)
