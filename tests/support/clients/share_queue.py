"""A share consumer that sends raw ShareFetch and ShareAcknowledge requests, valid or not."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import SET, describe_configs, incremental_alter_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.wire import Struct
from tests.support.formats import batches

GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
GROUP_RESOURCE = 32
DEAD_LETTER_TOPIC = {"errors_deadletterqueue_group_enable": "true"}

Acknowledgement = tuple[int, ...]
"""The first offset, the last offset, and then the acknowledge types."""


class Brokers(Protocol):
    """A single node or a whole cluster. One node of a cluster does not reach every leader and coordinator."""

    @property
    def nodes(self) -> Sequence[BrokerProcess]: ...

    def connect(self) -> RawClient: ...

    def leader_of(self, topic: str, partition: int = 0) -> BrokerProcess: ...


class ShareResult(NamedTuple):
    """The part of a response that concerns one partition.

    Attributes:
        acquired: (first offset, last offset, delivery count). Adjacent ranges are joined.
        error: The top-level error, or else the partition's fetch error.
    """

    acquired: Sequence[tuple[int, int, int]] = ()
    error: int = 0
    acknowledge_error: int = 0


def set_group_configs(brokers: Brokers, group: str, **configs: object) -> None:
    """Set group configs, and wait until every node has them. Keys omit `share.`, and have underscores for dots."""
    values = {
        ("errors.deadletterqueue" + key[3:] if key.startswith("dlq_") else "share." + key).replace("_", "."): str(value)
        for key, value in configs.items()
    }
    with brokers.connect() as client:
        changes = [(key, SET, value) for key, value in values.items()]
        result = incremental_alter_configs(client, group, changes, resource_type=GROUP_RESOURCE)
        assert result.error_code == 0, result

    def is_applied(client: RawClient) -> bool:
        described = describe_configs(client, group, *values, resource_type=GROUP_RESOURCE)
        return {key: value for key, (value, _) in described.items()} == values

    for node in brokers.nodes:
        with RawClient((node.host, node.port)) as client:
            eventually(lambda: is_applied(client))


def enable_dead_letter_queues(client: RawClient) -> None:
    """Upgrade `share.version` to 2, which Kafka selects by itself only with the metadata version of 4.4."""
    updates = [{"feature": "share.version", "max_version_level": 2, "upgrade_type": 1}]
    assert client.request("update_features", 1, timeout_ms=30_000, feature_updates=updates).error_code == 0

    def is_applied() -> bool:
        response = client.request("api_versions", 3, client_software_name="test", client_software_version="1")
        return ("share.version", 2) in [(row.name, row.max_version_level) for row in response.finalized_features]

    eventually(is_applied)


def read_dead_letters(client: RawClient, topic: str, count: int) -> list[batches.Record]:
    """Wait for `count` different dead letters, and return all of them in the order of their source offsets."""

    def read() -> list[batches.Record]:
        records = batches.parse_records(client.fetch_all(topic, 0))
        assert len(set(map(source_offset, records))) >= count, records
        return sorted(records, key=source_offset)

    return eventually(read, timeout_s=60)


def source_offset(dead_letter: batches.Record) -> int:
    return int(dict(dead_letter.headers)[b"__dlq.errors.offset"])


def join_share_group(client: RawClient, group: str, topic: str, member_id: str = "joiner") -> None:
    """Send heartbeats until the member has an assignment, at which point the topic's share state is initialized."""
    client.request("find_coordinator", 1, key=group, key_type=0)
    epoch = 0

    def is_assigned() -> bool:
        nonlocal epoch
        values = {"group_id": group, "member_id": member_id, "member_epoch": epoch, "subscribed_topic_names": [topic]}
        response = client.request("share_group_heartbeat", 1, **values)
        assert response.error_code == 0, response
        epoch = response.member_epoch
        return bool(response.assignment and response.assignment.topic_partitions)

    eventually(is_assigned, timeout_s=60, what=f"an assignment in share group {group}")


class ShareSessionClient:
    """One member's share session for one partition, on its own connection to the leader.

    Attributes:
        epoch: The epoch of the next request. It advances unless a request gets a top-level error.
        response: The last response.
    """

    def __init__(self, brokers: Brokers, group: str, topic: str, member_id: str = "a", version: int = 2) -> None:
        leader = brokers.leader_of(topic)
        self.client = RawClient((leader.host, leader.port))
        self.topic_id = self.client.topic(topic).topic_id
        self.group, self.member_id, self.version = group, member_id, version
        self.partition = self.epoch = 0
        self.response = Struct()

    def __enter__(self) -> ShareSessionClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.client.close()

    def fetch(self, *acknowledgements: Acknowledgement, **fields: Any) -> ShareResult:
        """Send a ShareFetch that waits for records."""
        self.send_fetch(*acknowledgements, **fields)
        return self.receive()

    def poll(self, *acknowledgements: Acknowledgement, **fields: Any) -> ShareResult:
        """Send a ShareFetch that is not expected to get records."""
        return self.fetch(*acknowledgements, **{"max_wait_ms": 30, **fields})

    def acknowledge(self, *acknowledgements: Acknowledgement, **fields: Any) -> int:
        """Send a ShareAcknowledge and return its error code."""
        self.client.send("share_acknowledge", self.version, **self._build_request(acknowledgements) | fields)
        return self.receive("share_acknowledge").error

    def send_fetch(self, *acknowledgements: Acknowledgement, **fields: Any) -> None:
        limits = {"max_wait_ms": 10_000, "min_bytes": 1, "max_bytes": 1 << 24, "max_records": 500, "batch_size": 500}
        self.client.send("share_fetch", self.version, **self._build_request(acknowledgements) | limits | fields)

    def receive(self, api: str = "share_fetch") -> ShareResult:
        self.response = response = self.client.receive(api, self.version)[1]
        if response.error_code:
            return ShareResult(error=response.error_code)
        self.epoch += 1
        row = self._find_partition()
        if row is None:
            return ShareResult()
        acquired: list[tuple[int, int, int]] = []
        for entry in getattr(row, "acquired_records", ()):
            is_adjacent = acquired and acquired[-1][1:] == (entry.first_offset - 1, entry.delivery_count)
            first = acquired.pop()[0] if is_adjacent else entry.first_offset
            acquired.append((first, entry.last_offset, entry.delivery_count))
        return ShareResult(acquired or (), row.error_code, getattr(row, "acknowledge_error_code", 0))

    def received_offsets(self) -> list[int]:
        """Return the offsets of the last response's records that were acquired for this member."""
        row = self._find_partition()
        if row is None:
            return []
        return [
            record.offset
            for record in batches.parse_records(row.records)
            if any(entry.first_offset <= record.offset <= entry.last_offset for entry in row.acquired_records)
        ]

    def _find_partition(self) -> Struct | None:
        rows = (row for topic in self.response.responses if topic.topic_id == self.topic_id for row in topic.partitions)
        return next((row for row in rows if row.partition_index == self.partition), None)

    def _build_request(self, acknowledgements: Sequence[Acknowledgement]) -> dict[str, Any]:
        rows = [
            {"first_offset": first, "last_offset": last, "acknowledge_types": types}
            for first, last, *types in acknowledgements
        ]
        partition = {"partition_index": self.partition, "acknowledgement_batches": rows}
        return {
            "group_id": self.group,
            "member_id": self.member_id,
            "share_session_epoch": self.epoch,
            "topics": [{"topic_id": self.topic_id, "partitions": [partition]}],
        }


class ShareQueue:
    """A new topic, a share group of the same name that starts at its earliest record, and the group's consumers."""

    def __init__(
        self, brokers: Brokers, name: str, topic_configs: dict[str, str] | None = None, **group_configs: object
    ) -> None:
        self.brokers, self.name = brokers, name
        self.client = brokers.connect()
        self.client.create_topic(name, 1, **{"retention_ms": "-1"} | (topic_configs or {}))
        set_group_configs(
            brokers, name, **{"auto_offset_reset": "earliest", "assignment_interval_ms": 0} | group_configs
        )
        join_share_group(self.client, name, name)
        self._consumers: list[ShareSessionClient] = []

    def __enter__(self) -> ShareQueue:
        return self

    def __exit__(self, *_: object) -> None:
        for client in (self.client, *(consumer.client for consumer in self._consumers)):
            client.close()

    def append(self, *batch_sizes: int, **options: Any) -> None:
        """Append one batch for each record count."""
        for size in batch_sizes:
            self.client.append(self.name, batches.from_values(*["value"] * size, **options))

    def consumer(self, member_id: str = "a", version: int = 2) -> ShareSessionClient:
        self._consumers.append(ShareSessionClient(self.brokers, self.name, self.name, member_id, version))
        return self._consumers[-1]
