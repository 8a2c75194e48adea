"""A transactional producer over a raw connection, with control over request versions and field values."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from tests.support.clients.raw_client import RawClient, eventually, produce_values
from tests.support.clients.transactions import is_abort
from tests.support.clients.wire import Struct
from tests.support.formats import batches

CONCURRENT_TRANSACTIONS = 51
RETRIABLE_TXN_ERRORS = (14, 15, 16, CONCURRENT_TRANSACTIONS)
"""The coordinator is loading or unavailable, or is still completing the previous transaction."""


class RawProducer:
    """A producer that owns a transactional id."""

    def __init__(self, client: RawClient, transactional_id: str, *, timeout_ms: int = 60_000):
        self.client = client
        self.transactional_id = transactional_id
        self.timeout_ms = timeout_ms
        self.producer_id = -1
        self.epoch = -1
        self.sequences: dict[tuple[str, int], int] = {}

    def init(self) -> RawProducer:
        """Initialize the producer id, fencing any previous owner. FindCoordinator creates the state topic."""

        find_transaction_coordinator(self.client, self.transactional_id)
        response = init_producer_id(self.client, self.transactional_id, timeout_ms=self.timeout_ms)
        assert response.error_code == 0, response
        self.producer_id, self.epoch = response.producer_id, response.producer_epoch
        self.sequences.clear()
        return self

    def add_partitions(self, topic: str, *partitions: int, version: int = 3) -> list[int]:
        """Add partitions to the transaction and return one error code each."""

        def attempt() -> list[int] | None:
            response = self.client.request(
                "add_partitions_to_txn",
                version,
                v3_and_below_transactional_id=self.transactional_id,
                v3_and_below_producer_id=self.producer_id,
                v3_and_below_producer_epoch=self.epoch,
                v3_and_below_topics=[{"name": topic, "partitions": list(partitions)}],
            )
            [topic_result] = response.results_by_topic_v3_and_below
            codes = [row.partition_error_code for row in topic_result.results_by_partition]
            return None if set(codes) & set(RETRIABLE_TXN_ERRORS) else codes

        return eventually(attempt, what="partitions added")

    def add_group(self, group: str, *, version: int = 3) -> int:
        """Add a group's partition of the offsets topic to the transaction."""

        def attempt() -> Struct | None:
            response = self.client.request(
                "add_offsets_to_txn",
                version,
                transactional_id=self.transactional_id,
                producer_id=self.producer_id,
                producer_epoch=self.epoch,
                group_id=group,
            )
            return None if response.error_code in RETRIABLE_TXN_ERRORS else response

        return eventually(attempt, what="offsets added").error_code

    def batch(self, *values: str, sequence: int = 0, **options: Any) -> bytes:
        """Build a transactional batch."""
        fields = {
            "producer_id": self.producer_id,
            "producer_epoch": self.epoch,
            "base_sequence": sequence,
            "attributes": batches.TRANSACTIONAL,
            "timestamp": int(time.time() * 1000),
        }
        return batches.from_values(*values, **(fields | options))

    def produce(self, topic: str, batch: bytes, partition: int = 0, *, version: int = 9, **overrides: Any) -> Struct:
        """Send a batch in a Produce request that carries the transactional id."""
        return self.client.produce(
            topic,
            batch,
            partition,
            version=version,
            transactional_id=overrides.get("transactional_id", self.transactional_id),
        )

    def produce_with_retries(
        self,
        topic: str,
        batch: bytes,
        partition: int = 0,
        *,
        version: int,
        retriable_errors: Sequence[int] = RETRIABLE_TXN_ERRORS,
    ) -> Struct:
        """Like `produce`, but wait for the coordinator, which completes a transaction after its markers are visible."""

        def attempt() -> Struct | None:
            result = self.produce(topic, batch, partition, version=version)
            return None if result.error_code in retriable_errors else result

        return eventually(attempt, what="completion of the previous transaction")

    def send(self, topic: str, *values: str, partition: int = 0, version: int = 9) -> int:
        """Append the next batch to a partition, assert success and return the base offset.

        A broker waits only 100 ms for the previous transaction to complete. After that, the client must retry.
        """
        sequence = self.sequences.get((topic, partition), 0)
        batch = self.batch(*values, sequence=sequence)
        result = self.produce_with_retries(
            topic, batch, partition, version=version, retriable_errors=[CONCURRENT_TRANSACTIONS]
        )
        assert result.error_code == 0, result
        self.sequences[topic, partition] = sequence + len(values)
        return int(result.base_offset)

    def send_to_partitions(self, topic: str, records_by_partition: Mapping[int, bytes], version: int = 9) -> list[int]:
        """Send batches to several partitions in one request and return one error code each."""
        response = self.client.request(
            "produce", version, **produce_values(topic, records_by_partition, -1, self.transactional_id)
        )
        return [row.error_code for row in response.responses[0].partition_responses]

    def commit_offsets(
        self,
        group: str,
        offsets: Sequence[tuple[str, int, int]],
        *,
        version: int = 3,
        metadata: str | None = "",
        **member: Any,
    ) -> list[int]:
        """Commit (topic, partition, offset) entries in the transaction and return one error code each.

        The codes are sorted by topic and partition, because the response order differs between brokers.
        """
        if version >= 3:
            member = {"generation_id": -1, "member_id": "", "group_instance_id": None} | member
            member["generation_id_or_member_epoch"] = member.pop("generation_id")
        field, keys = "name", {topic: topic for topic, _, _ in offsets}
        if version >= 6:
            field, keys = "topic_id", {topic: self.client.topic(topic).topic_id for topic in keys}
        names = {key: topic for topic, key in keys.items()}
        response = self.client.request(
            "txn_offset_commit",
            version,
            transactional_id=self.transactional_id,
            group_id=group,
            producer_id=self.producer_id,
            producer_epoch=self.epoch,
            topics=[
                {
                    field: keys[topic],
                    "partitions": [
                        {"partition_index": partition, "committed_offset": offset, "committed_metadata": metadata}
                    ],
                }
                for topic, partition, offset in offsets
            ],
            **member,
        )
        codes = [
            (names[getattr(topic, field)], row.partition_index, row.error_code)
            for topic in response.topics
            for row in topic.partitions
        ]
        return [code for _, _, code in sorted(codes)]

    def end(self, *, commit: bool, version: int = 3) -> int:
        """Send EndTxn. From v5, adopt the producer id and epoch in the response."""
        response = self.client.request(
            "end_txn",
            version,
            transactional_id=self.transactional_id,
            producer_id=self.producer_id,
            producer_epoch=self.epoch,
            committed=commit,
        )
        if version >= 5 and response.error_code == 0:
            self.producer_id, self.epoch = response.producer_id, response.producer_epoch
            self.sequences.clear()
        return int(response.error_code)

    def finish(self, *, commit: bool, version: int = 3) -> int:
        """Send EndTxn, retrying on retriable errors, and return the error code."""

        def attempt() -> tuple[int] | None:
            code = self.end(commit=commit, version=version)
            return None if code in RETRIABLE_TXN_ERRORS else (code,)

        return eventually(attempt, what="end of the transaction")[0]


def find_transaction_coordinator(client: RawClient, transactional_id: str) -> None:
    """Wait until there is a coordinator for the id."""

    def is_available() -> bool:
        return bool(client.request("find_coordinator", 1, key=transactional_id, key_type=1).error_code == 0)

    eventually(is_available, what="transaction coordinator")


def init_producer_id(
    client: RawClient,
    transactional_id: str | None,
    version: int = 4,
    *,
    timeout_ms: int = 60_000,
    producer_id: int = -1,
    epoch: int = -1,
) -> Struct:
    """Send InitProducerId, retrying on retriable errors, and return the unchecked response."""
    producer_fields = {"producer_id": producer_id, "producer_epoch": epoch} if version >= 3 else {}

    def attempt() -> Struct | None:
        response = client.request(
            "init_producer_id",
            version,
            transactional_id=transactional_id,
            transaction_timeout_ms=timeout_ms,
            **producer_fields,
        )
        return None if response.error_code in RETRIABLE_TXN_ERRORS else response

    return eventually(attempt, what=f"producer id for {transactional_id}")


def stable_offset(client: RawClient, topic: str, partition: int = 0) -> int:
    """Return the last stable offset."""
    return int(client.list_offset(topic, -1, partition, isolation=1).offset)


class FetchedMarker(NamedTuple):
    """A transaction marker read from a log."""

    producer_id: int
    epoch: int
    is_commit: bool
    offset: int


def fetch_markers(client: RawClient, topic: str, partition: int = 0) -> list[FetchedMarker]:
    """Fetch all markers of a partition, in the order of the log."""
    fetched = batches.parse(client.fetch_all(topic, partition))
    return [
        FetchedMarker(batch.producer_id, batch.producer_epoch, not is_abort(batch), batch.base_offset)
        for batch in fetched
        if batch.attributes & batches.CONTROL
    ]


def fetch_offset(client: RawClient, group: str, topic: str, partition: int = 0, *, stable: bool) -> tuple[int, int]:
    """Return (committed offset, error code) for one partition."""
    response = client.request(
        "offset_fetch",
        7,
        group_id=group,
        topics=[{"name": topic, "partition_indexes": [partition]}],
        require_stable=stable,
    )
    assert response.error_code == 0, response
    [row] = response.topics[0].partitions
    return row.committed_offset, row.error_code


def wait_for_markers(client: RawClient, topic: str, partition: int = 0) -> int:
    """Wait until the partition has no open transaction and return its end offset.

    Markers are written after the EndTxn response.
    """

    def end_offset_if_stable() -> int | None:
        end = client.end_offset(topic, partition)
        return end if client.list_offset(topic, -1, partition, isolation=1).offset == end else None

    return eventually(end_offset_if_stable, what=f"transaction markers in {topic}-{partition}")


def write_marker(
    client: RawClient,
    topic: str,
    producer_id: int,
    epoch: int,
    *,
    commit: bool = False,
    partition: int = 0,
    coordinator_epoch: int = 0,
    transaction_version: int | None = None,
) -> int:
    """Send WriteTxnMarkers and return the error code. Uses v2 if `transaction_version` is given, otherwise v1."""
    marker: dict[str, Any] = {
        "producer_id": producer_id,
        "producer_epoch": epoch,
        "transaction_result": commit,
        "topics": [{"name": topic, "partition_indexes": [partition]}],
        "coordinator_epoch": coordinator_epoch,
    }
    version = 1
    if transaction_version is not None:
        marker["transaction_version"], version = transaction_version, 2
    response = client.request("write_txn_markers", version, markers=[marker])
    [[row]] = [topic_result.partitions for topic_result in response.markers[0].topics]
    assert response.markers[0].producer_id == producer_id and row.partition_index == partition
    return int(row.error_code)


def describe_producers(client: RawClient, topic: str, partition: int = 0) -> Struct:
    """Return the DescribeProducers result for a partition."""
    response = client.request("describe_producers", 0, topics=[{"name": topic, "partition_indexes": [partition]}])
    [[row]] = [topic_result.partitions for topic_result in response.topics]
    return row


def committed_records(client: RawClient, topic: str, partition: int = 0) -> list[batches.Record]:
    """Return a partition's committed and non-transactional records, based on the markers written so far."""
    visible: list[batches.Record] = []
    open_transactions: dict[int, list[batches.Record]] = {}
    for batch in batches.parse(client.fetch_all(topic, partition)):
        if batch.attributes & batches.CONTROL:
            records = open_transactions.pop(batch.producer_id, [])
            visible += [] if is_abort(batch) else records
        elif batch.attributes & batches.TRANSACTIONAL:
            open_transactions.setdefault(batch.producer_id, []).extend(batch.records())
        else:
            visible += batch.records()
    return visible
