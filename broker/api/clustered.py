"""The differences of four handlers in cluster mode. A single node does not import this module.

Produce:

- A request for a partition that is not hosted first waits for fresh metadata, and for the partition if it is being
  opened. The connection's later requests wait too, which preserves their order.
- A batch that is out of order only because its predecessor got a retriable error gets one too. Kafka returns
  OUT_OF_ORDER_SEQUENCE_NUMBER, upon which librdkafka bumps its epoch and resends the unacknowledged batches of all
  partitions with new sequences. That duplicates those that a failed leader had committed.
- Without the lease, a batch that contradicts the producer state gets a retriable error too, because another broker may
  have accepted the batches before it.

DeleteRecords commits the offset to the database before any consumer can see it. It also accepts the end offset of
a damaged segment that keeps a partition offline, even for an internal topic.

AlterReplicaLogDirs cannot move a log. It accepts a log's current directory, which the rollback plan of
kafka-reassign-partitions.sh names.

WriteTxnMarkers rejects the delayed requests of other brokers; see `odradek.broker.cluster.peers.transactions`.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from odradek.broker.api.admin.partitions import DeleteRecordsApi
from odradek.broker.api.produce.append import FIRST_VERSION_WITH_TOPIC_IDS, ProduceBatch, copy_records
from odradek.broker.api.produce.handler import ProduceApi, ProduceResult
from odradek.broker.api.transactions.admin import PartitionTransactionsApi, WriteMarker
from odradek.broker.cluster.host import ClusterHosting
from odradek.broker.cluster.rejected_batches import PartitionRef
from odradek.broker.metadata.image import NO_LEADER, MetadataImage
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.errors import (
    DeleteRecordsTimeout,
    LeaseExpired,
    LogDirMoveUnsupported,
    NotEnoughReplicas,
    NotLeader,
    PartitionOffline,
    UnknownPartition,
    UnknownTopicId,
)
from odradek.broker.partition.manager import PartitionManager, to_timeout_s
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.transactions import LocalMarkerAppender
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.waiting import MaybeAwaitable, then
from odradek.broker.security.acl import CLUSTER_ACTION, TOPIC_DELETE, TOPIC_WRITE, TRANSACTIONAL_ID_WRITE
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.delete_records import DeleteRecordsRequest, DeleteRecordsResponse
from odradek.protocol.messages.describe_producers import PartitionResponse
from odradek.protocol.messages.produce import ProduceRequest
from odradek.protocol.messages.write_txn_markers import WritableTxnMarker, WriteTxnMarkersRequest
from odradek.protocol.records.batch import HEADER, MAGIC_V2, header_from_fields
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.disk import Disk
from odradek.storage.errors import OutOfOrderSequence, ProducerStateError, StorageFailure
from odradek.storage.types import TopicPartition

MAX_MARKER_SENDERS: Final = 10_000

_RETRIABLE_ERRORS: Final = (
    LeaseExpired,
    NotLeader,
    PartitionOffline,
    UnknownPartition,
    UnknownTopicId,
    NotEnoughReplicas,
    StorageFailure,
)


class ClusteredProduceApi:
    """Handles Produce. It wraps ProduceApi, because a compiled class cannot be subclassed.

    Args:
        api: Appends the batches. Its `on_rejected` must call `record_rejection`.
    """

    def __init__(
        self, api: ProduceApi, partitions: PartitionManager, hosting: ClusterHosting, image: Callable[[], MetadataImage]
    ) -> None:
        self._api = api
        self._partitions = partitions
        self._hosting = hosting
        self._image = image

    def produce(self, request: ProduceRequest, context: RequestContext) -> MaybeAwaitable[ProduceResult]:
        """See `ProduceApi.produce`."""
        missing: list[PartitionRef] = []
        for topic in request.topic_data:
            key = topic.topic_id if context.api_version >= FIRST_VERSION_WITH_TOPIC_IDS else topic.name
            missing += [(key, data.index) for data in topic.partition_data if self._must_wait(key, data.index, context)]
        if not missing:
            return self._api.produce(request, context)
        transactional_id = request.transactional_id
        if transactional_id is not None and not context.is_authorized(
            TRANSACTIONAL_ID_WRITE, transactional_id, audit=False
        ):
            return self._api.produce(request, context)
        context.continues_after_disconnect = True
        copy_records(request, context)
        opening = self._hosting.wait_for_missing(missing, to_timeout_s(request.timeout_ms))
        return then(opening, lambda _: self._api.produce(request, context))

    def _must_wait(self, name_or_id: str | bytes, index: int, context: RequestContext) -> bool:
        """Return whether a partition is not hosted, unless the client may not write to it."""
        if isinstance(name_or_id, str):
            name = name_or_id
        else:
            topic = self._image().topics_by_id.get(name_or_id)
            if topic is None:
                return context.could_be_authorized(TOPIC_WRITE)
            name = topic.name
        is_missing = self._partitions.find((name, index)) is None
        return is_missing and context.is_authorized(TOPIC_WRITE, name, audit=False)


def record_rejection(
    hosting: ClusterHosting,
    context: RequestContext,
    batch: ProduceBatch,
    records: memoryview | None,
    failure: Exception,
) -> Exception:
    """Record a rejection, because the producer's next batch may find the partition available."""
    if records is None or len(records) < HEADER.size:
        return failure
    if isinstance(failure, UnknownTopicId) and not context.could_be_authorized(TOPIC_WRITE):
        return failure
    header = header_from_fields(HEADER.unpack_from(records))
    if header.magic != MAGIC_V2 or header.producer_id < 0:
        return failure
    if isinstance(failure, ProducerStateError) and not hosting.has_lease():
        failure = LeaseExpired()
    elif isinstance(failure, OutOfOrderSequence) and hosting.follows_rejected_batch(_to_ref(batch), header):
        failure = NotEnoughReplicas("The producer's previous batch was rejected, and must be retried first.")
    if isinstance(failure, _RETRIABLE_ERRORS):
        hosting.on_produce_rejected(_to_ref(batch), header, context.principal)
    return failure


def _to_ref(batch: ProduceBatch) -> PartitionRef:
    return batch.topic_name if batch.topic_id is None else batch.topic_id, batch.index


async def reject_log_dir_move(log_manager: LogManager, tp: TopicPartition, path: str) -> None:
    """Raise LogDirMoveUnsupported unless no log has to move, in place of `AlterLogDirsManager.alter`."""
    current = log_manager.dir_for_partition(tp)
    if all(log_dir.path != path for log_dir in (log_manager.dirs if current is None else [current])):
        raise LogDirMoveUnsupported("The logs of a cluster member are a cache and cannot be moved.")


class ClusteredDeleteRecordsApi(DeleteRecordsApi):
    """Handles DeleteRecords. `hosting` commits the offsets; the other arguments are those of DeleteRecordsApi."""

    def __init__(
        self,
        partitions: PartitionManager,
        hosting: ClusterHosting,
        checkpoint_log_start_offsets: Callable[[], Awaitable[Mapping[Disk, StorageFailure] | None]],
        internal_topics: frozenset[str],
    ) -> None:
        super().__init__(partitions, checkpoint_log_start_offsets, internal_topics)
        self._hosting = hosting

    async def delete_records(self, request: DeleteRecordsRequest, context: RequestContext) -> DeleteRecordsResponse:
        """Also wait for the partitions that are being opened."""
        allowed = [t async for t in sliced(request.topics) if context.is_authorized(TOPIC_DELETE, t.name, audit=False)]
        await self._hosting.wait_until_open(
            ((topic.name, entry.partition_index) for topic in allowed for entry in topic.partitions), request.timeout_ms
        )
        return await super().delete_records(request, context)

    def _stage(self, partition: Partition, offset: int) -> int:
        return partition.plan_record_deletion(offset)

    async def _commit(self, offsets: Mapping[Partition, int], timeout_ms: int) -> Mapping[Partition, Exception]:
        advanced = set(await self._hosting.advance_log_starts(offsets, to_timeout_s(timeout_ms)))
        failures: dict[Partition, Exception] = {}
        for partition in offsets:
            if not partition.is_leader:
                failures[partition] = NotLeader(partition.leader_id, partition.leader_epoch)
            elif partition not in advanced:
                failures[partition] = DeleteRecordsTimeout()
        return failures


class ClusteredPartitionTransactionsApi(PartitionTransactionsApi):
    """Handles DescribeProducers, and WriteTxnMarkers from operators and from other brokers."""

    def __init__(
        self,
        partitions: PartitionManager,
        marker_appender: LocalMarkerAppender,
        image: Callable[[], MetadataImage],
        node_id: int,
    ) -> None:
        super().__init__(partitions, marker_appender)
        self._image = image
        self._node_id = node_id
        self._latest_sequences: OrderedDict[int, int] = OrderedDict()  # by sender token, least recently used first

    def _describe_partition_producers(
        self, topic: str, partition_index: int, context: RequestContext
    ) -> PartitionResponse:
        partition = self._image().partition(TopicPartition(topic, partition_index))
        if (
            partition is None
            or partition.leader in (self._node_id, NO_LEADER)
            or self._node_id not in partition.replicas
        ):
            return super()._describe_partition_producers(topic, partition_index, context)
        # A follower has no state, but `kafka-transactions find-hanging --broker-id` asks it and fails on any error.
        return PartitionResponse(partition_index=partition_index)

    def _authorize_markers(self, request: WriteTxnMarkersRequest, context: RequestContext) -> WriteMarker | None:
        token, sequence, latest = request.sender_token, request.sequence, self._latest_sequences
        if not token:
            return super()._authorize_markers(request, context)
        if not context.is_authorized(CLUSTER_ACTION):
            return None
        latest[token] = max(sequence, latest.pop(token, sequence))
        if len(latest) > MAX_MARKER_SENDERS:
            latest.popitem(last=False)
        # A sender that has missed the recreation of a topic would not record the outcome for the deleted one.
        topics, named = self._image().topics_by_name, (topic for marker in request.markers for topic in marker.topics)
        replaced = {
            t.name for t in named if t.name in topics and t.topic_id not in (ZERO_UUID, topics[t.name].topic_id)
        }

        async def write(marker: WritableTxnMarker, tp: TopicPartition, leader_epoch: int) -> ErrorCode:
            if sequence < latest.get(token, sequence):
                return ErrorCode.TRANSACTION_COORDINATOR_FENCED
            if tp.topic in replaced:
                return ErrorCode.NOT_LEADER_OR_FOLLOWER
            return await self._write_marker(context, marker, tp, leader_epoch, is_manual=False)

        return write
