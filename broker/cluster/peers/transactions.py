"""Routes transaction markers to partition leaders, and verifications (KIP-890) to transaction coordinators.

Each call goes to the broker that the metadata names at that time, and the caller retries. Calls for one broker are
batched, with one request of each API in flight.

A delayed marker must not end the producer's next transaction. With an epoch bump, the log rejects it (KIP-1228).
Without one, the next transaction can start only after another attempt to write the same marker has succeeded:

- If a later coordinator made that attempt, the log rejects the older coordinator epoch.
- If it reached the partition in a later leader epoch, the delayed request has the wrong leader epoch.
- Otherwise the same two brokers exchanged it, and the receiver rejects a sequence number below the sender's latest.

Kafka has only the first check. The other two use tagged fields of WriteTxnMarkers. A sender identifies itself with
a random token instead of its node id, so that no client can raise its latest sequence number and block its markers. A
restarted sender has a new token, and also a later coordinator epoch.

Mirrors Kafka's TransactionMarkerChannelManager and AddPartitionsToTxnManager.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from itertools import count
from typing import NamedTuple

from odradek.broker.cluster.peers.batcher import PeerBatcher
from odradek.broker.cluster.peers.client import PeerClient
from odradek.broker.coordinator.errors import ApiError
from odradek.broker.coordinator.transaction.markers import MarkerAppender
from odradek.broker.coordinator.transaction.records import group_by_topic
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.partition.errors import UnknownPartition
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.partition.transactions import AppendedMarker, VerifyPartitions
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.waiting import MaybeAwaitable, resolve
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.add_partitions_to_txn import (
    AddPartitionsToTxnRequest,
    AddPartitionsToTxnTopic,
    AddPartitionsToTxnTransaction,
)
from odradek.protocol.messages.write_txn_markers import (
    WritableTxnMarker,
    WritableTxnMarkerTopic,
    WriteTxnMarkersRequest,
)
from odradek.storage.env.clock import Rng
from odradek.storage.segment.names import MAX_TOPIC_LENGTH
from odradek.storage.types import TopicPartition

ADD_PARTITIONS_VERSION = 5
WRITE_MARKERS_VERSION = 2

_STALE_METADATA_ERRORS = (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.OPERATION_NOT_ATTEMPTED)
"""The coordinator has not seen a new partition yet."""


class _MarkerWrite(NamedTuple):
    marker: TransactionMarker
    leader_epoch: int


class MarkerRouter:
    """A MarkerAppender for partitions on any broker.

    Args:
        write_locally: Writes a marker to a partition that this broker leads.
        rng: Draws the token that identifies this router's requests.
    """

    def __init__(
        self,
        *,
        node_id: int,
        write_locally: MarkerAppender,
        peers: PeerClient,
        image: Callable[[], MetadataImage],
        tasks: TaskOwner,
        rng: Rng,
    ) -> None:
        self._node_id = node_id
        self._write_locally = write_locally
        self._peers = peers
        self._image = image
        self._token = int.from_bytes(rng.random_bytes(8)) >> 1 | 1
        self._sequences = count()
        self._batcher = PeerBatcher(tasks, self._send)

    def __call__(self, tp: TopicPartition, marker: TransactionMarker) -> MaybeAwaitable[AppendedMarker | None]:
        """See `LocalMarkerAppender.append_marker`. Errors of another broker are raised as ApiError."""
        partition = self._image().partition(tp)
        if partition is None:
            raise UnknownPartition(f"Partition {tp} was deleted.")
        if partition.leader == self._node_id:
            return self._write_locally(tp, marker)
        return self._write_remotely(partition.leader, tp, _MarkerWrite(marker, partition.leader_epoch))

    async def _write_remotely(self, node_id: int, tp: TopicPartition, write: _MarkerWrite) -> None:
        producer_id = write.marker.producer_id
        code = await self._batcher.call(node_id, (producer_id, tp), write, source=str(producer_id))
        if code is not ErrorCode.NONE:
            raise ApiError(code or ErrorCode.NETWORK_EXCEPTION, f"broker {node_id} did not write a marker")

    async def _send(
        self, node_id: int, writes: dict[tuple[int, TopicPartition], _MarkerWrite]
    ) -> dict[tuple[int, TopicPartition], ErrorCode]:
        topics_by_marker: dict[TransactionMarker, dict[str, WritableTxnMarkerTopic]] = {}
        for (_, tp), (marker, leader_epoch) in writes.items():
            topic = topics_by_marker.setdefault(marker, {}).setdefault(tp.topic, WritableTxnMarkerTopic(name=tp.topic))
            topic.partition_indexes.append(tp.partition)
            topic.leader_epochs.append(leader_epoch)
            if (known := self._image().topics_by_name.get(tp.topic)) is not None:
                topic.topic_id = known.topic_id
        markers = [
            WritableTxnMarker(
                producer_id=marker.producer_id,
                producer_epoch=marker.producer_epoch,
                transaction_result=marker.is_commit,
                topics=list(topics.values()),
                coordinator_epoch=marker.coordinator_epoch,
                transaction_version=marker.transaction_version,
            )
            for marker, topics in topics_by_marker.items()
        ]
        request = WriteTxnMarkersRequest(markers=markers, sender_token=self._token, sequence=next(self._sequences))
        response = await self._peers.request(node_id, request, WRITE_MARKERS_VERSION)
        codes = {
            (result.producer_id, TopicPartition(topic.name, row.partition_index)): ErrorCode.for_code(row.error_code)
            for result in response.markers
            for topic in result.topics
            for row in topic.partitions
        }
        if ErrorCode.CLUSTER_AUTHORIZATION_FAILED in codes.values():
            self._peers.report_denied(node_id)
        return codes


class VerificationRouter:
    """A VerifyPartitions for transactional ids on any broker.

    Args:
        verify_locally: Asks this broker's transaction coordinator.
        find_coordinator: Returns the node id of a transactional id's coordinator, or NO_LEADER.
    """

    def __init__(
        self,
        *,
        node_id: int,
        verify_locally: VerifyPartitions,
        find_coordinator: Callable[[str], int],
        peers: PeerClient,
        tasks: TaskOwner,
    ) -> None:
        self._node_id = node_id
        self._verify_locally = verify_locally
        self._find_coordinator = find_coordinator
        self._peers = peers
        self._batcher = PeerBatcher(tasks, self._send)

    async def __call__(
        self,
        transactional_id: str,
        producer_id: int,
        producer_epoch: int,
        partitions: Collection[TopicPartition],
        *,
        add: bool,
        principal: str = ANONYMOUS_PRINCIPAL,
    ) -> Mapping[TopicPartition, ErrorCode]:
        """Verify like `TransactionCoordinator.verify`. Without a response, return COORDINATOR_NOT_AVAILABLE."""
        node_id = self._find_coordinator(transactional_id)
        if node_id == self._node_id:
            producer = transactional_id, producer_id, producer_epoch
            return await resolve(self._verify_locally(*producer, partitions, add=add, principal=principal))
        transaction = AddPartitionsToTxnTransaction(
            transactional_id=transactional_id,
            producer_id=producer_id,
            producer_epoch=producer_epoch,
            verify_only=not add,
            client_principal=principal,
            topics=[
                AddPartitionsToTxnTopic(name=topic, partitions=indexes)
                for topic, indexes in group_by_topic(partitions).items()
            ],
        )
        size = len(partitions) + len(transactional_id.encode()) // MAX_TOPIC_LENGTH
        codes = (
            await self._batcher.call(node_id, transactional_id, transaction, source=transactional_id, size=size) or {}
        )
        return {tp: codes.get(tp, ErrorCode.COORDINATOR_NOT_AVAILABLE) for tp in partitions}

    async def _send(
        self, node_id: int, transactions: dict[str, AddPartitionsToTxnTransaction]
    ) -> dict[str, dict[TopicPartition, ErrorCode]]:
        request = AddPartitionsToTxnRequest(transactions=list(transactions.values()))
        response = await self._peers.request(node_id, request, ADD_PARTITIONS_VERSION)
        if response.error_code == ErrorCode.CLUSTER_AUTHORIZATION_FAILED:
            self._peers.report_denied(node_id)
        return {
            result.transactional_id: {
                TopicPartition(topic.name, row.partition_index): ErrorCode.for_code(row.partition_error_code)
                for topic in result.topic_results
                for row in topic.results_by_partition
                if row.partition_error_code not in _STALE_METADATA_ERRORS
            }
            for result in response.results_by_transaction
        }
