"""The topics and records that tests pass to an embedded broker and get back from it."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from datetime import timedelta
from typing import Any

from odradek._json import parse_number

ConfigValue = str | int | float | bool | timedelta
Data = bytes | str | None

_CONFIG_UNITS = {
    "ms": timedelta(milliseconds=1),
    "seconds": timedelta(seconds=1),
    "minutes": timedelta(minutes=1),
    "hours": timedelta(hours=1),
}


@dataclass(frozen=True)
class Topic:
    """A topic to create.

    Attributes:
        name: The topic name.
        partitions: The partition count. None uses the broker's num.partitions.
        replication_factor: Any value is accepted, and capped at the number of brokers. None uses the default.
        config: Topic configs, such as {"cleanup.policy": "compact"}.
    """

    name: str
    partitions: int | None = None
    _: KW_ONLY
    replication_factor: int | None = None
    config: Mapping[str, ConfigValue] = field(default_factory=dict)


@dataclass(frozen=True)
class GroupMember:
    """A member of a group, and its assignment as sorted (topic, partition) pairs."""

    member_id: str
    client_id: str
    partitions: list[tuple[str, int]]


@dataclass(init=False)
class Record:
    """A record. Strings are encoded as UTF-8.

    Records are equal if their value, key and headers are, so a record that was read equals the one that was produced.

    Args:
        value: The value. None is a tombstone.
        key: The key, which selects the same partition as in the Java client.
        headers: A mapping, or (name, value) pairs if a name is repeated.
        partition: Overrides the partition. A record with neither key nor partition is written to partition 0.
        offset: Assigned by the broker, and ignored when producing.
        timestamp_ms: Epoch milliseconds. None uses the broker's current time when producing.
    """

    value: bytes | None
    key: bytes | None
    headers: list[tuple[str, bytes | None]]
    partition: int | None = field(compare=False)
    offset: int | None = field(compare=False)
    timestamp_ms: int | None = field(compare=False)

    def __init__(
        self,
        value: Data,
        *,
        key: Data = None,
        headers: Mapping[str, Data] | Iterable[tuple[str, Data]] = (),
        partition: int | None = None,
        offset: int | None = None,
        timestamp_ms: int | None = None,
    ) -> None:
        self.value = _to_bytes(value)
        self.key = _to_bytes(key)
        pairs = headers.items() if isinstance(headers, Mapping) else headers
        self.headers = [(name, _to_bytes(data)) for name, data in pairs]
        self.partition = partition
        self.offset = offset
        self.timestamp_ms = timestamp_ms

    @property
    def text(self) -> str | None:
        """The value decoded as UTF-8, or None for a tombstone."""
        return None if self.value is None else self.value.decode()

    def json(self) -> Any:
        """Return the value parsed as JSON, or None for a tombstone. `str` gives all digits of a long fraction."""
        return None if self.value is None else json.loads(self.value, parse_float=parse_number)


def format_config(config: Mapping[str, ConfigValue]) -> dict[str, str]:
    """Format config values as in a properties file."""
    return {name: _format_config_value(name, value) for name, value in config.items()}


def _format_config_value(name: str, value: ConfigValue) -> str:
    if not isinstance(value, timedelta):
        return str(value).lower() if isinstance(value, bool) else str(value)
    unit = name.rpartition(".")[2]
    if unit not in _CONFIG_UNITS or value % _CONFIG_UNITS[unit]:
        raise ValueError(f"{name} cannot hold the duration {value}")
    return str(value // _CONFIG_UNITS[unit])


def _to_bytes(data: Data) -> bytes | None:
    if data is None or isinstance(data, bytes):
        return data
    if isinstance(data, str):
        return data.encode()
    raise TypeError(f"expected bytes, str or None, not {type(data).__name__}")
