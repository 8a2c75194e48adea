"""The messages between an embedded broker and its parent. Each request and each response is one JSON line."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple, get_args

MAX_LINE_BYTES = 1 << 20
STOP_TIMEOUT_S = 40.0
"""Twice the broker's default shutdown timeout. A broker still running after this is considered stuck."""
COMMAND_TIMEOUT_S = 60.0
RESPONSE_TIMEOUT_S = COMMAND_TIMEOUT_S + 10
WAIT_TIMEOUT_S = 30.0
"""The default timeout of the helpers that wait for an application."""
POLL_INTERVAL_S = 0.02
HELPER_CLIENT_ID = "odradek-testing"
"""The client id of the helpers, which faults do not affect."""


class BrokerFailed(Exception):
    """The broker failed to start or shut down, is not running, or rejected the request of a helper."""


class StartRequest(NamedTuple):
    """The broker config, the directory to delete if the parent exits, and the state that outlives a restart."""

    properties: dict[str, str]
    temp_dir: str
    clock_offset_ms: int
    faults: Sequence[AddFault]
    min_producer_id: int = 0


class StartupInfo(NamedTuple):
    """The addresses and config warnings of a started broker."""

    bootstrap_servers: str
    http_port: int | None
    warnings: list[str]
    schema_registry_port: int | None = None


class StartupFailure(NamedTuple):
    """The reason why startup failed."""

    reason: str


class AddFault(NamedTuple):
    """A command that adds a fault. See `Faults` and `FaultFilter` for the fields.

    The file at `counter_path` identifies the fault. Its size is the number of attempts to apply the fault.
    """

    counter_path: str
    action: Literal["error", "delay", "disconnect", "drop_response"]
    api: str
    error: str | int | None = None
    delay_s: float | None = None
    topic: str | None = None
    partition: int | None = None
    group: str | None = None
    client_id: str | None = None
    nth: int | None = None
    times: int | None = None


class RemoveFault(NamedTuple):
    """A command that removes a fault, if it exists."""

    counter_path: str


class SetClock(NamedTuple):
    """A command that sets how far the broker's wall clock is ahead, and runs the work that has become due."""

    offset_ms: int


class Compact(NamedTuple):
    """A command that compacts the partitions of a topic that the broker leads."""

    topic: str


class ExpireMember(NamedTuple):
    """A command that ends the session of a group member, if the broker is its coordinator."""

    group: str
    member_id: str


class SampleLag(NamedTuple):
    """A command that adds a sample to the console's lag history."""


class WaitUntilSettled(NamedTuple):
    """A command that waits until the broker has applied all changes of its cluster."""


class CommandResult(NamedTuple):
    """The reason why a command has failed, if it has, and whether its arguments are to blame."""

    error: str | None = None
    is_invalid: bool = False


Command = AddFault | RemoveFault | SetClock | Compact | ExpireMember | SampleLag | WaitUntilSettled
Message = StartRequest | StartupInfo | StartupFailure | Command | CommandResult


def encode_message(message: Message) -> bytes:
    """Encode a message as one JSON line."""
    return json.dumps([type(message).__name__, *message]).encode() + b"\n"


def decode_message(line: bytes) -> Any:
    """Decode a message from one JSON line."""
    name, *fields = json.loads(line)
    return {message_type.__name__: message_type for message_type in get_args(Message)}[name](*fields)
