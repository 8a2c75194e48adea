"""Requests to the share coordinator, for one share-partition at a time."""

from __future__ import annotations

import base64
from typing import Any

from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.wire import Struct

STATE_TOPIC = "__share_group_state"
NOT_READY_ERRORS = (14, 15, 16)
_APIS = {
    "initialize": ("initialize_share_group_state", 0),
    "read": ("read_share_group_state", 0),
    "write": ("write_share_group_state", 1),
    "delete": ("delete_share_group_state", 0),
    "summary": ("read_share_group_state_summary", 1),
}


def state_batches(*rows: tuple[int, int, int, int]) -> list[dict[str, int]]:
    """Build state batches from their first offset, last offset, delivery state and delivery count."""
    return [
        dict(zip(("first_offset", "last_offset", "delivery_state", "delivery_count"), row, strict=True)) for row in rows
    ]


def find_share_coordinator(client: RawClient, group: str, topic_id: bytes, partition: int = 0) -> Struct:
    """Wait for the coordinator of a share-partition, and return its node id, host and port."""
    key = f"{group}:{base64.urlsafe_b64encode(topic_id).decode().rstrip('=')}:{partition}"

    def find() -> Struct:
        [coordinator] = client.request("find_coordinator", 6, key_type=2, coordinator_keys=[key]).coordinators
        assert coordinator.error_code == 0, coordinator
        return coordinator

    return eventually(find, timeout_s=60)


def call_state_api(
    client: RawClient, operation: str, group: str, topic_id: bytes, partition: int = 0, **fields: Any
) -> Struct:
    """Send a request to the share-partition's coordinator once that is ready, and return the partition's result."""
    topics = [{"topic_id": topic_id, "partitions": [{"partition": partition, **fields}]}]

    def call() -> Struct:
        coordinator = find_share_coordinator(client, group, topic_id, partition)
        with RawClient((coordinator.host, coordinator.port)) as connection:
            [result] = connection.request(*_APIS[operation], group_id=group, topics=topics).results[0].partitions
        assert result.error_code not in NOT_READY_ERRORS, result
        return result

    return eventually(call, timeout_s=60)


def read_share_state(client: RawClient, group: str, topic_id: bytes) -> Struct:
    """Return the state of partition 0 with the latest leader epoch that has read it, which fences no leader."""
    leader_epoch = call_state_api(client, "summary", group, topic_id).leader_epoch
    return call_state_api(client, "read", group, topic_id, leader_epoch=max(0, leader_epoch))
