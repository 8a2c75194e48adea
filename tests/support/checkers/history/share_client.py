"""A share consumer of one partition, on a raw connection to its leader."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tests.support.clients.admin import SET, describe_configs, incremental_alter_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.routing_client import GROUP_KEY, RoutingClient
from tests.support.formats import batches

GROUP_RESOURCE = 32
OFFSET_RESET = "share.auto.offset.reset"


def join_share_group(client: RawClient, group: str, topic: str, partition_count: int = 1) -> int:
    """Create a group that starts at the earliest offset, with a member "member" that gets a topic. Return its epoch."""
    changes = [(OFFSET_RESET, SET, "earliest")]
    assert incremental_alter_configs(client, group, changes, resource_type=GROUP_RESOURCE).error_code == 0
    for broker in client.metadata([]).brokers:
        with RawClient((broker.host, broker.port)) as node:
            eventually(
                lambda node=node: (
                    describe_configs(node, group, OFFSET_RESET, resource_type=GROUP_RESOURCE)[OFFSET_RESET][0]
                    == "earliest"
                )
            )
    epoch = 0

    def heartbeat() -> bool:
        nonlocal epoch
        response = routing.request(
            "share_group_heartbeat",
            1,
            group_id=group,
            member_id="member",
            member_epoch=epoch,
            subscribed_topic_names=[topic],
        )
        assert response.error_code == 0, response
        epoch, rows = response.member_epoch, response.assignment.topic_partitions if response.assignment else []
        return sum(len(row.partitions) for row in rows) == partition_count

    with RoutingClient(client.address) as routing:
        eventually(heartbeat, timeout_s=60, interval_s=0.1)
    return epoch


def read_share_offsets(client: RawClient, group: str, topic: str) -> list[tuple[int, int]]:
    """Return the start offset and lag of each partition of a topic, or raise AssertionError."""
    with RoutingClient(client.address) as routing:
        coordinator = routing.find_coordinator(group, GROUP_KEY)
    with RawClient((coordinator.host, coordinator.port)) as connection:
        [result] = connection.request("describe_share_group_offsets", 1, groups=[{"group_id": group}]).groups
    rows = [row for entry in result.topics if entry.topic_name == topic for row in entry.partitions]
    assert rows and not any(row.error_code for row in (result, *rows)), result
    return [(row.start_offset, row.lag) for row in sorted(rows, key=lambda row: row.partition_index)]


class PartitionConsumer:
    """One share session. The group must have initialized the partition."""

    def __init__(self, client: RawClient, group: str, member_id: str, topic_id: bytes, partition: int = 0) -> None:
        self.client = client
        self.group = group
        self.member_id = member_id
        self.topic_id = topic_id
        self.partition = partition
        self._epoch = -1

    def fetch(
        self, *, max_records: int = 500, max_wait_ms: int = 500, is_strict: bool = False
    ) -> dict[int, int] | None:
        """Return the delivery counts of the acquired offsets, or None after an error."""
        limits = {"max_records": max_records, "batch_size": max_records, "max_wait_ms": max_wait_ms, "min_bytes": 1}
        response = self.client.request(
            "share_fetch", 2, **self._next_request(), **limits, share_acquire_mode=int(is_strict)
        )
        rows = [row for topic in response.responses for row in topic.partitions]
        if any(row.error_code for row in (response, *rows)):
            return None
        acquired = {
            offset: entry.delivery_count
            for row in rows
            for entry in row.acquired_records
            for offset in range(entry.first_offset, entry.last_offset + 1)
        }
        assert acquired.keys() <= {record.offset for row in rows for record in batches.parse_records(row.records)}
        return acquired

    def send_acknowledgements(self, types: Mapping[int, int | None]) -> None:
        """Send a ShareAcknowledge request with the type of each offset."""
        rows = [
            {"first_offset": offset, "last_offset": offset, "acknowledge_types": [types[offset]]}
            for offset in sorted(types)
        ]
        self.client.send("share_acknowledge", 2, **self._next_request(acknowledgement_batches=rows))

    def receive_acknowledgement(self) -> int:
        """Return the error code for `send_acknowledgements`."""
        response = self.client.receive("share_acknowledge", 2)[1]
        return response.error_code or response.responses[0].partitions[0].error_code

    def _next_request(self, **fields: Any) -> dict[str, Any]:
        self._epoch += 1
        topics = [{"topic_id": self.topic_id, "partitions": [{"partition_index": self.partition, **fields}]}]
        return {
            "group_id": self.group,
            "member_id": self.member_id,
            "share_session_epoch": self._epoch,
            "topics": topics,
        }
