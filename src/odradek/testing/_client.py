"""The record helpers of `EmbeddedBroker` with the client of the command-line tools. Imported on first use."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import islice

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.config import ClientConfig
from odradek.broker.client.consumer import fetch
from odradek.broker.client.errors import ClientError, format_error_code, is_retriable, raise_for_error
from odradek.broker.client.groups import fetch_committed_offsets
from odradek.broker.client.offsets import list_offsets, require_offsets
from odradek.broker.client.requests import (
    BROKER_DEFAULT,
    MAX_PRODUCE_VERSION,
    READ_COMMITTED,
    READ_UNCOMMITTED,
    build_create_topic,
    build_produce,
    parse_produce,
)
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.partitioner import partition_for_key
from odradek.testing._messages import HELPER_CLIENT_ID, POLL_INTERVAL_S, BrokerFailed
from odradek.testing.records import Record, Topic, format_config

BATCH_BYTES = 64 * 1024
RECORD_OVERHEAD_BYTES = 32
FETCH_WAIT_MS = 100


@contextmanager
def connect(bootstrap_servers: str, security: Mapping[str, str]) -> Iterator[HelperClient]:
    """Provide a client with the given Java security properties, and report its failures as BrokerFailed."""
    config = ClientConfig(client_id=HELPER_CLIENT_ID)
    try:
        if security:
            from odradek.broker.client.security import with_security  # slow to import

            config = with_security(config, security)
        with ClusterClient(bootstrap_servers, config) as client:
            yield HelperClient(client)
    except ClientError as error:
        raise BrokerFailed(error.message) from None


class HelperClient:
    """See the methods of the same names in `EmbeddedBroker`."""

    def __init__(self, client: ClusterClient) -> None:
        self._client = client
        self._timeout_ms = int(client.config.request_timeout_s * 1000)

    def create_topic(self, topic: Topic) -> None:
        request = build_create_topic(
            topic.name,
            timeout_ms=self._timeout_ms,
            partition_count=BROKER_DEFAULT if topic.partitions is None else topic.partitions,
            configs=format_config(topic.config).items(),
        )
        (result,) = self._client.request(request).topics
        raise_for_error(result.error_code, result.error_message)

    def produce(self, topic: str, records: Sequence[Record]) -> list[Record]:
        partition_count = len(self._find_partitions(topic, allow_auto_create=True))
        now_ms = time.time_ns() // 1_000_000
        copies = []
        by_partition: dict[int, list[Record]] = {}
        for record in records:
            index = record.partition
            if index is None:
                index = 0 if record.key is None else partition_for_key(record.key, partition_count)
            if not 0 <= index < partition_count:
                raise ClientError(f"topic {topic} has no partition {index}")
            timestamp_ms = now_ms if record.timestamp_ms is None else record.timestamp_ms
            copy = Record(
                record.value, key=record.key, headers=record.headers, partition=index, timestamp_ms=timestamp_ms
            )
            copies.append(copy)
            by_partition.setdefault(index, []).append(copy)
        for index, partition_records in by_partition.items():
            for batch in _split_into_batches(partition_records):
                self._append(TopicPartition(topic, index), batch)
        return copies

    def _append(self, partition: TopicPartition, records: list[Record]) -> None:
        """Append records that have the same timestamp, and set their offsets."""
        batch = build_batch([(r.key, r.value, r.headers) for r in records], timestamp=records[0].timestamp_ms or 0)
        request = build_produce(partition.topic, {partition.partition: batch}, timeout_ms=self._timeout_ms)
        leader = self._client.fetch_metadata([partition.topic]).leader(partition)
        response = self._client.request(request, broker=leader, max_version=MAX_PRODUCE_VERSION)
        (result,) = parse_produce(response)
        raise_for_error(result.error_code, result.error_message)
        for offset, record in enumerate(records, result.base_offset):
            record.offset = offset
            if result.log_append_time_ms >= 0:
                record.timestamp_ms = result.log_append_time_ms

    def read(self, topic: str, at_least: int, timeout_s: float, uncommitted: bool) -> list[Record]:
        isolation_level = READ_UNCOMMITTED if uncommitted else READ_COMMITTED
        deadline_s = time.monotonic() + timeout_s
        records: list[Record] = []
        positions: dict[TopicPartition, int] = {}
        while True:
            # The application may be about to create the topic.
            partitions = self._find_partitions(topic, must_exist=not at_least)
            for partition, offsets in self._find_remaining(partitions, positions, isolation_level).items():
                records += self._fetch(partition, offsets, isolation_level)
                positions[partition] = offsets.stop
            if len(records) >= at_least:
                return sorted(records, key=lambda record: (record.partition, record.offset))
            if time.monotonic() >= deadline_s:
                found = f"has {len(records)}" if partitions else "does not exist"
                raise TimeoutError(f"expected {at_least} or more records within {timeout_s:g} s, but {topic} {found}")
            time.sleep(POLL_INTERVAL_S)

    def wait_for_group(self, group: str, topics: Sequence[str], timeout_s: float) -> None:
        deadline_s = time.monotonic() + timeout_s
        partitions = [partition for topic in topics for partition in self._find_partitions(topic)]
        targets = self._find_remaining(partitions, {}, READ_COMMITTED)
        while True:
            committed = {tp: entry.offset for tp, entry in fetch_committed_offsets(self._client, group).items()}
            behind = [
                f"{tp} (committed offset {committed.get(tp, 'none')}, end offset {offsets.stop})"
                for tp, offsets in self._find_remaining(partitions, committed, READ_COMMITTED).items()
                # Consumers need not commit past transaction markers and aborted records.
                if any(islice(self._fetch(tp, range(offsets.start, targets[tp].stop), READ_COMMITTED), 1))
            ]
            if not behind:
                return
            if time.monotonic() >= deadline_s:
                raise TimeoutError(f"group {group} did not catch up within {timeout_s:g} s: {', '.join(behind)}")
            time.sleep(POLL_INTERVAL_S)

    def _find_partitions(
        self, topic: str, *, allow_auto_create: bool = False, must_exist: bool = True
    ) -> list[TopicPartition]:
        metadata = self._client.fetch_metadata([topic], allow_auto_create=allow_auto_create)
        if allow_auto_create and not metadata.partitions_for_topic(topic):
            metadata = self._client.fetch_metadata([topic])  # the response that creates a topic does not describe it
        code = metadata.topics[topic].error_code
        if code and (must_exist or code != ErrorCode.UNKNOWN_TOPIC_OR_PARTITION):
            raise ClientError(f"topic {topic}: {format_error_code(code)}")
        return metadata.partitions_for_topic(topic)

    def _find_remaining(
        self, partitions: list[TopicPartition], positions: Mapping[TopicPartition, int], isolation_level: int
    ) -> dict[TopicPartition, range]:
        """Return each partition's offsets from its position, or from its log start offset, to its end."""
        starts, ends = (
            require_offsets(list_offsets(self._client, partitions, bound, isolation_level=isolation_level))
            for bound in (EARLIEST, LATEST)
        )
        return {tp: range(max(starts[tp], positions.get(tp, 0)), ends[tp]) for tp in partitions}

    def _fetch(self, partition: TopicPartition, offsets: range, isolation_level: int) -> Iterator[Record]:
        """Yield the visible records in a range of offsets."""
        position, backoff = offsets.start, self._client.new_backoff()
        while position < offsets.stop:
            (result,) = fetch(
                self._client, {partition: position}, max_wait_ms=FETCH_WAIT_MS, isolation_level=isolation_level
            )
            if not is_retriable(result.error_code):
                raise_for_error(result.error_code)
            for record in (consumed.record for consumed in result.records if consumed.record.offset < offsets.stop):
                yield Record(
                    record.value,
                    key=record.key,
                    headers=record.headers,
                    partition=partition.partition,
                    offset=record.offset,
                    timestamp_ms=record.timestamp,
                )
            if result.next_offset == position:
                if not backoff.can_retry():
                    raise ClientError(f"{partition} cannot be read at offset {position}")
                backoff.sleep()
            position = result.next_offset


def _split_into_batches(records: list[Record]) -> Iterator[list[Record]]:
    """Split by size, and by timestamp because scheduled delivery applies to whole batches."""
    batch: list[Record] = []
    batch_bytes = 0
    for record in records:
        size = RECORD_OVERHEAD_BYTES + len(record.key or b"") + len(record.value or b"")
        size += sum(len(name) + len(value or b"") for name, value in record.headers)
        if batch and (batch_bytes + size > BATCH_BYTES or record.timestamp_ms != batch[0].timestamp_ms):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(record)
        batch_bytes += size
    yield batch
