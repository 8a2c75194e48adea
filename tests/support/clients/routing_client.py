"""A RawClient for a cluster, which sends each request to the partition's leader or to the coordinator."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from tests.support.clients.raw_client import ConnectionClosed, RawClient, eventually
from tests.support.clients.wire import Struct

GROUP_KEY, TRANSACTION_KEY = 0, 1
LEADER_ERRORS = (3, 5, 6, 78)
"""UNKNOWN_TOPIC_OR_PARTITION, LEADER_NOT_AVAILABLE, NOT_LEADER_OR_FOLLOWER and OFFSET_NOT_AVAILABLE.

A leader may learn of a new partition later than the broker whose metadata names it.
"""
TIMEOUT_S = 60.0

_PARTITION_FIELDS = {
    # API: the request's topics, topic name, partitions and partition index; the response's topics and partitions
    "produce": ("topic_data", "name", "partition_data", "index", "responses", "partition_responses"),
    "fetch": ("topics", "topic", "partitions", "partition", "responses", "partitions"),
    "list_offsets": ("topics", "name", "partitions", "partition_index", "topics", "partitions"),
    "delete_records": ("topics", "name", "partitions", "partition_index", "topics", "partitions"),
}
_COORDINATOR_FIELDS = {
    "group_id": GROUP_KEY,
    "transactional_id": TRANSACTION_KEY,
    "v3_and_below_transactional_id": TRANSACTION_KEY,
}


class RoutingClient(RawClient):
    """Routes `request`. A request may name only one partition, and is repeated while that has no leader."""

    def __init__(self, address: tuple[str, int], **options: Any) -> None:
        super().__init__(address, **options)
        self._connections: dict[tuple[str, int], RawClient] = {}

    def close(self) -> None:
        super().close()
        for connection in self._connections.values():
            connection.close()

    def request(self, api: str, version: int, /, **values: Any) -> Struct:
        if api in _PARTITION_FIELDS:
            return eventually(partial(self._request_from_leader, api, version, values), timeout_s=TIMEOUT_S)
        if api == "describe_groups" and len(groups := values["groups"]) == 1:
            return self._request_from(self.find_coordinator(groups[0], GROUP_KEY), api, version, values)
        for field, key_type in _COORDINATOR_FIELDS.items():
            if values.get(field):
                coordinator = self.find_coordinator(values[field], key_type)
                return self._request_from(coordinator, api, version, values)
        return super().request(api, version, **values)

    def wait_for_topic(self, name: str, partitions: int) -> bytes:
        for index in range(partitions):
            self.end_offset(name, index)
        return self.topic(name).topic_id

    def find_coordinator(self, key: str, key_type: int) -> Struct:
        """Wait for the coordinator of a group or transactional id, and return its node id, host and port."""

        def find() -> Struct:
            response = self.request("find_coordinator", 1, key=key, key_type=key_type)
            assert response.error_code == 0, response
            return response

        return eventually(find, timeout_s=TIMEOUT_S)

    def find_leader(self, topic: str, partition: int = 0) -> Struct:
        """Wait for the leader of a partition, and return its node id, host and port."""

        def find() -> list[Struct]:
            metadata = self.metadata([topic])
            leaders = [row.leader_id for row in metadata.topics[0].partitions if row.partition_index == partition]
            return [broker for broker in metadata.brokers if broker.node_id in leaders]

        return eventually(find, timeout_s=TIMEOUT_S, what=f"a leader of {topic}-{partition}")[0]

    def _request_from_leader(self, api: str, version: int, values: Mapping[str, Any]) -> Struct:
        topics, name, partitions, index, response_topics, response_partitions = _PARTITION_FIELDS[api]
        [topic] = values[topics]
        [partition] = topic[partitions]
        response = self._request_from(self.find_leader(topic[name], partition[index]), api, version, values)
        [result] = getattr(getattr(response, response_topics)[0], response_partitions)
        assert result.error_code not in LEADER_ERRORS, result
        return response

    def _request_from(self, broker: Struct, api: str, version: int, values: Mapping[str, Any]) -> Struct:
        address = broker.host, broker.port
        if address not in self._connections:
            self._connections[address] = RawClient(address, client_id=self.client_id)
        try:
            return self._connections[address].request(api, version, **values)
        except (ConnectionClosed, OSError):
            self._connections.pop(address).close()
            raise
