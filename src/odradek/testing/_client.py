"""The helpers of `EmbeddedKafka`, which use the client of the command-line tools. Imported on first use."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.config import ClientConfig
from odradek.broker.client.consumer import MAX_PARTITION_FETCH_BYTES, fetch
from odradek.broker.client.errors import (
    BrokerConnectionError,
    ClientError,
    ResponseError,
    format_error_code,
    is_retriable,
    raise_for_error,
)
from odradek.broker.client.groups import describe_group, fetch_committed_offsets
from odradek.broker.client.offsets import list_offsets, require_offsets
from odradek.broker.client.reassignments import alter_partition_reassignments
from odradek.broker.client.requests import (
    BROKER_DEFAULT,
    MAX_FETCH_VERSION,
    MAX_PRODUCE_VERSION,
    READ_COMMITTED,
    READ_UNCOMMITTED,
    build_create_topic,
    build_delete_records,
    build_describe_configs,
    build_fetch,
    build_produce,
    parse_fetch,
    parse_produce,
)
from odradek.broker.client.share_groups import describe_share_group
from odradek.broker.client.streams_groups import describe_streams_group
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.elect_leaders import ElectLeadersRequest, TopicPartitions
from odradek.protocol.messages.find_coordinator import GROUP_KEY_TYPE, TRANSACTION_KEY_TYPE
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from odradek.protocol.messages.metadata import MetadataResponsePartition
from odradek.protocol.records.batch import BatchHeader, iter_batches
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.partitioner import partition_for_key
from odradek.storage.segment.names import CONSUMER_OFFSETS_TOPIC, TRANSACTION_STATE_TOPIC
from odradek.testing._awaitable import sleep_between_polls
from odradek.testing._messages import HELPER_CLIENT_ID, BrokerFailed
from odradek.testing._time import monotonic_s
from odradek.testing.records import GroupMember, Record, Topic, format_config

BATCH_BYTES = 64 * 1024
RECORD_OVERHEAD_BYTES = 32
FETCH_WAIT_MS = 100
MIN_RETRY_TIME_S = 5.0
"""Even a check that does not wait must give a new coordinator time to load."""
TOPIC_RESOURCE_TYPE = 2
STALE_METADATA_ERRORS = (ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)


@contextmanager
def connect(bootstrap_servers: str, security: Mapping[str, str], timeout_s: float) -> Iterator[HelperClient]:
    """Provide a client with the given Java security properties, and report its failures as BrokerFailed.

    Args:
        timeout_s: After this time, the client raises TimeoutError instead of retrying a request.
    """
    deadline_s = monotonic_s() + max(timeout_s, MIN_RETRY_TIME_S)

    def sleep_before_retry(backoff_s: float) -> None:
        if monotonic_s() >= deadline_s:
            raise TimeoutError(f"a leader or coordinator did not become available within {timeout_s:g} s")
        sleep_between_polls(backoff_s)

    config = ClientConfig(client_id=HELPER_CLIENT_ID, now_s=monotonic_s, sleep=sleep_before_retry)
    try:
        if security:
            from odradek.broker.client.security import with_security  # slow to import

            config = with_security(config, security)
        with ClusterClient(bootstrap_servers, config) as client:
            yield HelperClient(client)
    except ClientError as error:
        raise BrokerFailed(error.message) from None


class HelperClient:
    """See the methods of the same names in `EmbeddedKafka` and `EmbeddedCluster`."""

    def __init__(self, client: ClusterClient) -> None:
        self._client = client
        self._timeout_ms = int(client.config.request_timeout_s * 1000)

    def create_topic(self, topic: Topic) -> None:
        request = build_create_topic(
            topic.name,
            timeout_ms=self._timeout_ms,
            partition_count=BROKER_DEFAULT if topic.partitions is None else topic.partitions,
            replication_factor=BROKER_DEFAULT if topic.replication_factor is None else topic.replication_factor,
            configs=format_config(topic.config).items(),
        )
        (result,) = self._client.request(request).topics
        raise_for_error(result.error_code, result.error_message)

    def produce(self, topic: str, records: Sequence[Record], now_ms: int) -> list[Record]:
        partition_count = len(self._find_partitions(topic, allow_auto_create=True))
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
        result = self._request_from_leader(
            partition, request, lambda r: next(iter(parse_produce(r))), MAX_PRODUCE_VERSION
        )
        for offset, record in enumerate(records, result.base_offset):
            record.offset = offset
            if result.log_append_time_ms >= 0:
                record.timestamp_ms = result.log_append_time_ms

    def read(self, topic: str, at_least: int, timeout_s: float, uncommitted: bool) -> list[Record]:
        isolation_level = READ_UNCOMMITTED if uncommitted else READ_COMMITTED
        deadline_s = monotonic_s() + timeout_s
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
            if monotonic_s() >= deadline_s:
                found = f"has {len(records)}" if partitions else "does not exist"
                raise TimeoutError(f"expected {at_least} or more records within {timeout_s:g} s, but {topic} {found}")
            sleep_between_polls()

    def wait_for_group(self, group: str, topics: Sequence[str], timeout_s: float) -> None:
        deadline_s = monotonic_s() + timeout_s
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
            if monotonic_s() >= deadline_s:
                raise TimeoutError(f"group {group} did not catch up within {timeout_s:g} s: {', '.join(behind)}")
            sleep_between_polls()

    def committed_offsets(self, group: str) -> dict[tuple[str, int], int]:
        committed = fetch_committed_offsets(self._client, group)
        return {(topic, index): entry.offset for (topic, index), entry in committed.items()}

    def wait_for_stable_group(self, group: str, member_count: int | None, timeout_s: float) -> list[GroupMember]:
        deadline_s = monotonic_s() + timeout_s
        while True:
            state, members = self.describe_group(group)
            if state == "Stable" and members and member_count in (None, len(members)):
                return sorted(members, key=lambda member: (member.client_id, member.member_id))
            if monotonic_s() >= deadline_s:
                found = f"is {state} with {len(members)}" if state else "does not exist"
                raise TimeoutError(
                    f"expected a stable group with {member_count or 'any'} members within {timeout_s:g} s, "
                    f"but {group} {found}"
                )
            sleep_between_polls()

    def describe_group(self, group: str) -> tuple[str, list[GroupMember]]:
        """Return the state and the members of a group of any type. The state is empty if there is no such group."""
        for describe in (describe_group, describe_share_group, describe_streams_group):
            try:
                found: Any = describe(self._client, group)
            except ResponseError as error:
                if error.code not in (ErrorCode.GROUP_ID_NOT_FOUND, ErrorCode.UNSUPPORTED_VERSION):
                    raise
                continue
            members = []
            for member in found.members:
                is_streams = describe is describe_streams_group
                partitions = found.find_partitions(member.assignment.active_tasks) if is_streams else member.partitions
                members.append(GroupMember(member.member_id, member.client_id, sorted((t, i) for t, i in partitions)))
            # A share group is "Stable" as soon as it has members. In the end, each of them shares a partition.
            is_reconciling = describe is describe_share_group and not all(
                member.epoch == found.epoch and member.partitions for member in found.members
            )
            return "Reconciling" if is_reconciling else found.state, members
        return "", []

    def require_cleanup_policy(self, topic: str, policy: str) -> dict[str, str]:
        """Return a topic's configs, or raise ClientError if its cleanup.policy lacks `policy`."""
        self._find_partitions(topic)
        (result,) = self._client.request_results(build_describe_configs(TOPIC_RESOURCE_TYPE, [topic]), "results")
        raise_for_error(result.error_code, result.error_message)
        configs = {entry.name: entry.value for entry in result.configs}
        if policy not in configs["cleanup.policy"]:
            raise ClientError(f"the cleanup.policy of topic {topic} does not include {policy}")
        return configs

    def run_retention(self, topic: str, now_ms: int) -> None:
        """Apply the broker's rules to each batch, so that the result does not depend on rolls, uploads and merges."""
        from odradek.storage.segment.retention_limits import RetentionLimits

        configs = self.require_cleanup_policy(topic, "delete")
        values = (int(configs[name]) for name in ("retention.ms", "retention.bytes"))
        limits = RetentionLimits(*(None if value < 0 else value for value in values))
        for partition, offsets in self._find_remaining(self._find_partitions(topic), {}, READ_UNCOMMITTED).items():
            batches = list(self._fetch_headers(partition, offsets))
            start_offset, later_bytes = offsets.start, sum(batch.size_bytes for batch in batches)
            for batch in batches:
                later_bytes -= batch.size_bytes
                is_expired = batch.max_timestamp >= 0 and limits.is_expired(batch.max_timestamp, now_ms)
                if not is_expired and not limits.is_excess(later_bytes):
                    break
                start_offset = batch.next_offset
            if start_offset > offsets.start:
                request = build_delete_records({partition: start_offset}, timeout_ms=self._timeout_ms)
                self._request_from_leader(partition, request, lambda response: response.topics[0].partitions[0])

    def _fetch_headers(self, partition: TopicPartition, offsets: range) -> Iterator[BatchHeader]:
        position, backoff = offsets.start, self._client.new_backoff()
        while position < offsets.stop:
            request = build_fetch(
                {partition: position}, partition_max_bytes=MAX_PARTITION_FETCH_BYTES, max_wait_ms=FETCH_WAIT_MS
            )
            result = self._request_from_leader(
                partition, request, lambda r: parse_fetch(r)[partition], MAX_FETCH_VERSION
            )
            if not result.records and not backoff.can_retry():
                raise ClientError(f"{partition} cannot be read at offset {position}")
            for _, header in iter_batches(result.records or b""):
                position = header.next_offset
                yield header

    def describe_partition(self, topic: str, index: int) -> MetadataResponsePartition:
        if (found := self._client.fetch_metadata([topic]).partition(TopicPartition(topic, index))) is None:
            raise ClientError(f"partition {topic}-{index} does not exist")
        return found

    def find_coordinator_partition(self, group: str | None, transactional_id: str) -> TopicPartition:
        """Return the internal partition whose leader is the coordinator. Creates its topic if necessary."""
        from odradek.broker.coordinator.runtime.internal_topics import partition_for

        if group is None:
            key_type, key, topic = TRANSACTION_KEY_TYPE, transactional_id, TRANSACTION_STATE_TOPIC
        else:
            key_type, key, topic = GROUP_KEY_TYPE, group, CONSUMER_OFFSETS_TOPIC
        self._client.find_coordinator(key_type, key)
        return TopicPartition(topic, partition_for(key, len(self._find_partitions(topic))))

    def move_leader(self, topic: str, index: int, node_id: int) -> None:
        """Make a broker the preferred leader, without changing the replication factor, and elect it."""
        old = self.describe_partition(topic, index).replica_nodes
        replicas = [node_id, *(replica for replica in old if replica != node_id)][: len(old)]
        for message in alter_partition_reassignments(
            self._client, {TopicPartition(topic, index): replicas}, allow_replication_factor_change=True
        ).values():
            raise ClientError(message)
        request = ElectLeadersRequest(topic_partitions=[TopicPartitions(topic=topic, partitions=[index])])
        response = self._client.request_with_retries(request)
        raise_for_error(response.error_code)
        (result,) = response.replica_election_results[0].partition_result
        if result.error_code != ErrorCode.ELECTION_NOT_NEEDED:
            raise_for_error(result.error_code, result.error_message)

    def _request_from_leader(
        self, partition: TopicPartition, request: Any, get_result: Callable[[Any], Any], max_version: int | None = None
    ) -> Any:
        """Return a partition's successful result. The request is repeated only if it has reached the wrong broker."""
        backoff = self._client.new_backoff()
        while True:
            leader = self.describe_partition(*partition).leader_id
            result = get_result(self._client.request(request, broker=leader, max_version=max_version))
            if result.error_code not in STALE_METADATA_ERRORS or not backoff.can_retry():
                raise_for_error(result.error_code, getattr(result, "error_message", None))
                return result
            backoff.sleep()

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
            try:
                (result,) = fetch(
                    self._client, {partition: position}, max_wait_ms=FETCH_WAIT_MS, isolation_level=isolation_level
                )
            except BrokerConnectionError:  # the test may kill the leader during a wait
                if not backoff.can_retry():
                    raise
                backoff.sleep()
                continue
            if result.error_code == ErrorCode.OFFSET_OUT_OF_RANGE:
                start_offset = self._find_remaining([partition], {}, isolation_level)[partition].start
                if start_offset > position:  # retention has deleted records since the lookup
                    position = start_offset
                    continue
            if not is_retriable(result.error_code):
                raise_for_error(result.error_code)
            for record in result.before(offsets.stop).records:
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
