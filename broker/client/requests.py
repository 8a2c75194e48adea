"""Builds requests and interprets responses, without I/O, for the APIs that several of the clients use.

A request identifies a topic by name unless its builder takes a topic id. The `MAX_*_VERSION` constants are the last
versions that have names.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from odradek.broker.client.cluster import PartitionResult, TopicPartition, group_by_topic
from odradek.broker.client.errors import single_result
from odradek.protocol.messages import fetch, list_offsets, offset_fetch, produce
from odradek.protocol.messages import offset_commit as commit
from odradek.protocol.uuids import ZERO_UUID

if TYPE_CHECKING:  # imported on first use, so that `produce` and `consume` start faster
    from odradek.protocol.messages import alter_share_group_offsets as alter_share
    from odradek.protocol.messages import create_topics, delete_records, describe_acls, describe_configs
    from odradek.protocol.messages import describe_share_group_offsets as describe_share
    from odradek.protocol.messages import incremental_alter_configs as alter_configs

MAX_FETCH_VERSION = 12
MAX_PRODUCE_VERSION = 12
MAX_OFFSET_FETCH_VERSION = 9
MAX_OFFSET_COMMIT_VERSION = 9

READ_UNCOMMITTED, READ_COMMITTED = 0, 1
ACKS_ALL, ACKS_NONE = -1, 0
FETCH_MAX_BYTES = 50 << 20
ACL_ANY = 1
TOPIC_RESOURCE = 2
BROKER_RESOURCE = 4
GROUP_RESOURCE = 32
DEFAULT_CONFIG_SOURCE = 5
BROKER_DEFAULT = -1
"""As a partition count or replication factor, selects the broker's setting."""
_SET_CONFIG, _DELETE_CONFIG = 0, 1


class OffsetAndMetadata(NamedTuple):
    """A committed offset. The leader epoch is -1 if none was committed."""

    offset: int
    leader_epoch: int
    metadata: str


class SharePartitionInfo(NamedTuple):
    """A share group's progress in one partition. None means unknown."""

    leader_epoch: int | None
    start_offset: int | None
    lag: int | None


# --- records


def build_delete_records(
    offsets: Mapping[TopicPartition, int], *, timeout_ms: int, topic_ids: Mapping[str, bytes] | None = None
) -> delete_records.DeleteRecordsRequest:
    """Return a request that deletes the records before `offsets`. The offset -1 stands for the high watermark.

    Odradek rejects a topic whose id differs from its entry in `topic_ids`. This needs version 2, and Kafka ignores it.
    """
    from odradek.protocol.messages import delete_records

    topics = [
        delete_records.DeleteRecordsTopic(
            name=name,
            expected_topic_id=ZERO_UUID if topic_ids is None else topic_ids[name],
            partitions=[
                delete_records.DeleteRecordsPartition(partition_index=i, offset=offsets[TopicPartition(name, i)])
                for i in indexes
            ],
        )
        for name, indexes in group_by_topic(offsets).items()
    ]
    return delete_records.DeleteRecordsRequest(topics=topics, timeout_ms=timeout_ms)


def build_list_offsets(
    partitions: Iterable[tuple[str, int]],
    timestamp: int,
    *,
    timeout_ms: int,
    isolation_level: int = READ_UNCOMMITTED,
    replica_id: int = list_offsets.CONSUMER_REPLICA_ID,
) -> list_offsets.ListOffsetsRequest:
    """Return a request for one offset of each partition.

    Args:
        timestamp: Epoch milliseconds, or a special value such as LATEST.
        timeout_ms: How long the broker may search.
        isolation_level: READ_COMMITTED makes LATEST return the last stable offset.
        replica_id: DEBUGGING_REPLICA_ID includes the records that consumers cannot see yet.
    """
    topics = [
        list_offsets.ListOffsetsTopic(
            name=name,
            partitions=[list_offsets.ListOffsetsPartition(partition_index=i, timestamp=timestamp) for i in indexes],
        )
        for name, indexes in group_by_topic(partitions).items()
    ]
    return list_offsets.ListOffsetsRequest(
        replica_id=replica_id, isolation_level=isolation_level, topics=topics, timeout_ms=timeout_ms
    )


def parse_list_offsets(response: list_offsets.ListOffsetsResponse) -> Iterator[PartitionResult[int]]:
    """Yield each partition with its error code and offset."""
    for topic in response.topics:
        for result in topic.partitions:
            yield TopicPartition(topic.name, result.partition_index), result.error_code, result.offset


def build_fetch(
    offsets: Mapping[TopicPartition, int],
    *,
    partition_max_bytes: int,
    max_wait_ms: int = 0,
    isolation_level: int = READ_UNCOMMITTED,
    replica_id: int = list_offsets.CONSUMER_REPLICA_ID,
) -> fetch.FetchRequest:
    """Return a request without a fetch session, which the broker completes as soon as it has any records."""
    topics = [
        fetch.FetchTopic(
            topic=name,
            partitions=[
                fetch.FetchPartition(
                    partition=i, fetch_offset=offsets[TopicPartition(name, i)], partition_max_bytes=partition_max_bytes
                )
                for i in indexes
            ],
        )
        for name, indexes in group_by_topic(offsets).items()
    ]
    return fetch.FetchRequest(
        replica_id=replica_id,
        max_wait_ms=max_wait_ms,
        min_bytes=1,
        max_bytes=FETCH_MAX_BYTES,
        isolation_level=isolation_level,
        topics=topics,
    )


def parse_fetch(response: fetch.FetchResponse) -> dict[TopicPartition, fetch.PartitionData]:
    """Return the result of each partition. There are none if the client's fetch quota is exceeded."""
    return {
        TopicPartition(topic.topic, result.partition_index): result
        for topic in response.responses
        for result in topic.partitions
    }


def build_produce(
    topic: str,
    batches: Mapping[int, bytes | bytearray],
    *,
    timeout_ms: int,
    topic_id: bytes = ZERO_UUID,
    acks: int = ACKS_ALL,
) -> produce.ProduceRequest:
    """Return a request that appends one batch to each of some partitions, given the batches by partition index."""
    partitions = [produce.PartitionProduceData(index=index, records=batch) for index, batch in batches.items()]
    data = produce.TopicProduceData(name=topic, topic_id=topic_id, partition_data=partitions)
    return produce.ProduceRequest(acks=acks, timeout_ms=timeout_ms, topic_data=[data])


def parse_produce(response: produce.ProduceResponse) -> list[produce.PartitionProduceResponse]:
    """Return the result of each partition."""
    return [result for topic in response.responses for result in topic.partition_responses]


# --- consumer group offsets


def build_offset_fetch(*group_ids: str) -> offset_fetch.OffsetFetchRequest:
    """Return a request for all committed offsets of groups. Below version 8, it covers only the first one."""
    groups = [offset_fetch.OffsetFetchRequestGroup(group_id=group_id, topics=None) for group_id in group_ids]
    return offset_fetch.OffsetFetchRequest(group_id=group_ids[0], topics=None, groups=groups)


def get_group_result(response: Any) -> Any:
    """Return the only group of a response. Older versions of OffsetFetch have its fields at the top level."""
    return single_result(response.groups) if response.groups else response


def parse_committed_offsets(group: Any) -> dict[TopicPartition, OffsetAndMetadata]:
    """Return the offsets in a group's OffsetFetch result, sorted by partition. Omits partitions with an error."""
    committed = {
        TopicPartition(topic.name, result.partition_index): OffsetAndMetadata(
            result.committed_offset, result.committed_leader_epoch, result.metadata or ""
        )
        for topic in group.topics
        for result in topic.partitions
        if not result.error_code and result.committed_offset >= 0
    }
    return dict(sorted(committed.items()))


def build_offset_commit(
    group_id: str,
    offsets: Mapping[TopicPartition, int],
    *,
    topic_ids: Mapping[str, bytes] | None = None,
    member_id: str = "",
    member_epoch: int = -1,
) -> commit.OffsetCommitRequest:
    """Return a request that commits offsets.

    Args:
        offsets: Next offset to consume, by partition.
        topic_ids: By topic name. Without them, the version must not exceed MAX_OFFSET_COMMIT_VERSION.
        member_id: Id of the committing member. Empty for a group without members.
        member_epoch: Epoch of the committing member. -1 for a group without members.
    """
    topics = [
        commit.OffsetCommitRequestTopic(
            name=name,
            topic_id=ZERO_UUID if topic_ids is None else topic_ids[name],
            partitions=[
                commit.OffsetCommitRequestPartition(
                    partition_index=i, committed_offset=offsets[TopicPartition(name, i)], committed_metadata=""
                )
                for i in indexes
            ],
        )
        for name, indexes in group_by_topic(offsets).items()
    ]
    return commit.OffsetCommitRequest(
        group_id=group_id, member_id=member_id, generation_id_or_member_epoch=member_epoch, topics=topics
    )


def parse_offset_commit(response: commit.OffsetCommitResponse) -> list[Any]:
    """Return the result of each partition."""
    return [result for topic in response.topics for result in topic.partitions]


# --- share group offsets


def build_describe_share_offsets(group_id: str) -> describe_share.DescribeShareGroupOffsetsRequest:
    """Return a request for all partitions that a share group has state for."""
    from odradek.protocol.messages import describe_share_group_offsets as describe_share

    group = describe_share.DescribeShareGroupOffsetsRequestGroup(group_id=group_id, topics=None)
    return describe_share.DescribeShareGroupOffsetsRequest(groups=[group])


def parse_share_offsets(group: Any) -> dict[TopicPartition, SharePartitionInfo]:
    """Return the partitions in a group's DescribeShareGroupOffsets result, in order."""
    offsets = {
        TopicPartition(topic.topic_name, each.partition_index): SharePartitionInfo(
            *(None if min(n, each.start_offset) < 0 else n for n in (each.leader_epoch, each.start_offset, each.lag))
        )
        for topic in group.topics
        for each in topic.partitions
    }
    return dict(sorted(offsets.items()))


def build_alter_share_offsets(
    group_id: str, offsets: Mapping[TopicPartition, int]
) -> alter_share.AlterShareGroupOffsetsRequest:
    """Return a request that sets the first offset to deliver in each partition."""
    from odradek.protocol.messages import alter_share_group_offsets as alter_share

    topics = [
        alter_share.AlterShareGroupOffsetsRequestTopic(
            topic_name=name,
            partitions=[
                alter_share.AlterShareGroupOffsetsRequestPartition(
                    partition_index=i, start_offset=offsets[TopicPartition(name, i)]
                )
                for i in indexes
            ],
        )
        for name, indexes in group_by_topic(offsets).items()
    ]
    return alter_share.AlterShareGroupOffsetsRequest(group_id=group_id, topics=topics)


def parse_alter_share_offsets(response: alter_share.AlterShareGroupOffsetsResponse) -> list[Any]:
    """Return the result of each partition, or only the response if the whole request failed."""
    return [response] if response.error_code else [each for topic in response.responses for each in topic.partitions]


# --- topics and configs


def build_create_topic(
    name: str,
    *,
    timeout_ms: int,
    partition_count: int = BROKER_DEFAULT,
    replication_factor: int = BROKER_DEFAULT,
    assignment: Sequence[list[int]] = (),
    configs: Iterable[tuple[str, str]] = (),
) -> create_topics.CreateTopicsRequest:
    """Return a request that creates one topic. An `assignment` lists the broker ids of each partition."""
    from odradek.protocol.messages import create_topics

    topic = create_topics.CreatableTopic(
        name=name,
        num_partitions=partition_count,
        replication_factor=replication_factor,
        assignments=[
            create_topics.CreatableReplicaAssignment(partition_index=index, broker_ids=broker_ids)
            for index, broker_ids in enumerate(assignment)
        ],
        configs=[create_topics.CreatableTopicConfig(name=key, value=value) for key, value in configs],
    )
    return create_topics.CreateTopicsRequest(topics=[topic], timeout_ms=timeout_ms)


def build_describe_acls(
    resource_type: int = ACL_ANY, name: str | None = None, pattern_type: int = ACL_ANY, principal: str | None = None
) -> describe_acls.DescribeAclsRequest:
    """Return a request for the matching ACLs with any host, operation and permission type. None matches all."""
    from odradek.protocol.messages import describe_acls

    return describe_acls.DescribeAclsRequest(
        resource_type_filter=resource_type,
        resource_name_filter=name,
        pattern_type_filter=pattern_type,
        principal_filter=principal,
        host_filter=None,
        operation=ACL_ANY,
        permission_type=ACL_ANY,
    )


def build_describe_configs(
    resource_type: int, names: Iterable[str], *, keys: list[str] | None = None, include_synonyms: bool = False
) -> describe_configs.DescribeConfigsRequest:
    """Return a request for the configs of some resources of one type. Without `keys`, it requests all configs."""
    from odradek.protocol.messages import describe_configs

    resources = [
        describe_configs.DescribeConfigsResource(
            resource_type=resource_type, resource_name=name, configuration_keys=keys
        )
        for name in names
    ]
    return describe_configs.DescribeConfigsRequest(resources=resources, include_synonyms=include_synonyms)


def build_alter_configs(
    resource_type: int, name: str, changes: Iterable[tuple[str, str | None]]
) -> alter_configs.IncrementalAlterConfigsRequest:
    """Return a request that changes the configs of one resource atomically. The value None deletes a key."""
    from odradek.protocol.messages import incremental_alter_configs as alter_configs

    configs = [
        alter_configs.AlterableConfig(
            name=key, config_operation=_DELETE_CONFIG if value is None else _SET_CONFIG, value=value
        )
        for key, value in changes
    ]
    resource = alter_configs.AlterConfigsResource(resource_type=resource_type, resource_name=name, configs=configs)
    return alter_configs.IncrementalAlterConfigsRequest(resources=[resource])
