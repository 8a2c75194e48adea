"""Consumer group (KIP-848) members over raw connections, and a reader for their stored records."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.stored import consumer_group, streams_group
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient
from tests.support.formats.batches import CONTROL
from tests.support.formats.segment_files import stored_batches

RECORD_TYPES = {
    cls.RECORD_TYPE: (name.partition("Group")[2].removesuffix("Key"), cls, getattr(module, f"{name[:-3]}Value"))
    for module in (consumer_group, streams_group)
    for name, cls in vars(module).items()
    if name.endswith("Key") and hasattr(cls, "RECORD_TYPE")
}
"""The short name, key class and value class of each record of consumer groups and streams groups."""

Partitions = Mapping[bytes, Sequence[int]]


@dataclasses.dataclass(slots=True)
class RawConsumerMember:
    """A test-driven group member that tracks its epoch and assignment."""

    client: RawClient
    group: str
    member_id: str
    instance: str | None = None
    epoch: int = 0
    version: int = 1
    assigned: dict[bytes, list[int]] = dataclasses.field(default_factory=dict)

    def heartbeat(self, **fields: Any) -> Any:
        """Send one heartbeat and apply the response."""
        response = self.client.request(
            "consumer_group_heartbeat",
            self.version,
            **{
                "group_id": self.group,
                "member_id": self.member_id,
                "member_epoch": self.epoch,
                "instance_id": self.instance,
                "rack_id": None,
                "rebalance_timeout_ms": -1,
                "subscribed_topic_names": None,
                "server_assignor": None,
                "topic_partitions": None,
                **({"subscribed_topic_regex": None} if self.version >= 1 else {}),
                **fields,
            },
        )
        if response.error_code == 0:
            self.epoch = response.member_epoch
            self.member_id = response.member_id or self.member_id
            if response.assignment is not None:
                self.assigned = {part.topic_id: list(part.partitions) for part in response.assignment.topic_partitions}
        return response

    def join(self, *topics: str, **fields: Any) -> Any:
        """Join or rejoin the group."""
        self.epoch, self.assigned = 0, {}
        names = list(topics) if topics or "subscribed_topic_regex" not in fields else None
        return self.heartbeat(
            **{"rebalance_timeout_ms": 60_000, "subscribed_topic_names": names, "topic_partitions": [], **fields}
        )

    def report_owned(self, partitions: Partitions | None = None, **fields: Any) -> Any:
        """Report the owned partitions, by default the current assignment."""
        owned = self.assigned if partitions is None else partitions
        return self.heartbeat(
            topic_partitions=[{"topic_id": topic_id, "partitions": list(ps)} for topic_id, ps in owned.items()],
            **fields,
        )

    def leave(self, epoch: int = -1) -> Any:
        """Leave the group permanently (epoch -1) or temporarily (epoch -2)."""
        self.epoch = epoch
        return self.heartbeat()


def stored_group_records(broker: BrokerProcess, group: str) -> list[tuple[str, Any, Any]]:
    """Return a group's decoded (type, key, value) records. Assumes a single offsets partition."""
    records = []
    for batch in stored_batches(broker.data_directory, "__consumer_offsets"):
        for record in batch.records():
            record_type = int.from_bytes(record.key[:2], "big")
            if batch.attributes & CONTROL or record_type not in RECORD_TYPES:
                continue
            kind, key_type, value_type = RECORD_TYPES[record_type]
            key = decode(key_type, 0, record.key, 2)
            if key.group_id != group:
                continue
            value = None
            if record.value is not None:
                assert record.value[:2] == b"\x00\x00"
                value = decode(value_type, 0, record.value, 2)
                assert encode_bytes(value, 0) == record.value[2:], "re-encoding the value produced different bytes"
            records.append((kind, key, value))
    return records
