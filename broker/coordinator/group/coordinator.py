"""Group coordinator service: the entry point that routes each group request to its shard.

A shard holds the groups and offsets of one partition of `__consumer_offsets`. Until that topic exists, requests are
handled as if there were no groups. The first request that needs the topic creates it, such as FindCoordinator, a join
or an offset commit.

Mirrors Kafka's GroupCoordinatorService.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from operator import methodcaller
from typing import TYPE_CHECKING, ClassVar, Final, Protocol, TypeVar

from odradek.broker.coordinator.errors import (
    CoordinatorError,
    CoordinatorLoadInProgress,
    CoordinatorNotAvailable,
    GroupIdNotFound,
    InvalidGroupId,
    InvalidSessionTimeout,
    NotCoordinator,
    TransactionVerificationFailed,
    UnknownMemberId,
    WriteFailed,
)
from odradek.broker.coordinator.group.classic.requests import (
    JoinRequest,
    JoinResult,
    LeaveResult,
    LeavingMember,
    SyncRequest,
    SyncResult,
)
from odradek.broker.coordinator.group.commits import CommitRequest
from odradek.broker.coordinator.group.consumer.context import ConsumerGroupContext
from odradek.broker.coordinator.group.consumer.requests import (
    JOIN_GROUP_MEMBER_EPOCH,
    ConsumerHeartbeatRequest,
    ConsumerHeartbeatResult,
)
from odradek.broker.coordinator.group.limits import AnyGroup
from odradek.broker.coordinator.group.offsets import OffsetMetadataManager
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.coordinator.group.shard import GroupCoordinatorShard
from odradek.broker.coordinator.runtime.base import Coordinator
from odradek.broker.coordinator.runtime.context import TransactionalWrite
from odradek.broker.coordinator.runtime.interfaces import CoordinatorLog, CoordinatorResult, TaskSpawner
from odradek.broker.coordinator.runtime.internal_topics import InternalTopicCreator, partition_for
from odradek.broker.coordinator.runtime.timers import TimeSource
from odradek.broker.metadata.image import GROUP_RESOURCE, NO_LEADER, MetadataDelta, MetadataImage
from odradek.broker.metadata.retained_topics import RetainedTopic
from odradek.broker.partition.errors import NotLeader, PartitionError
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.partition.transactions import NO_SEQUENCE, TransactionalProducer, VerificationResults
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.lifecycle import noop
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.slicing import TimeSlice
from odradek.broker.runtime.state_budget import StateKind, StateSource
from odradek.broker.runtime.waiting import MaybeAwaitable, catch, then
from odradek.config.builders import build_per_group_config
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.config.views import ConsumerGroupConfig, GroupCoordinatorConfig, PerGroupConfig
from odradek.protocol.errors import ErrorCode
from odradek.storage.env.clock import Rng
from odradek.storage.errors import StorageError
from odradek.storage.segment.names import CONSUMER_OFFSETS_TOPIC
from odradek.storage.types import TopicPartition

if TYPE_CHECKING:
    from odradek.broker.coordinator.group.share.manager import ShareGroupManager
    from odradek.broker.coordinator.group.share.service import ListEndOffsets, ShareGroupService
    from odradek.broker.coordinator.group.streams.requests import StreamsHeartbeatRequest, StreamsHeartbeatResult
    from odradek.broker.coordinator.share.persister import Persister
    from odradek.config.share_groups import ShareGroupConfig
    from odradek.config.streams_groups import StreamsGroupConfig

R = TypeVar("R")

GROUPS_PER_DELETION: Final = 200
MAX_INLINE_TOPIC_HASHES: Final = 1000

NO_LEADER_EPOCH: Final = -1


class Verifier(Protocol):
    """Verifies transactional writes. Implemented by `TransactionVerifier`."""

    def verify(
        self, producer: TransactionalProducer, sequences: dict[TopicPartition, int], /
    ) -> MaybeAwaitable[VerificationResults]:
        """Return a guard or an error code for each partition."""


def random_member_uuid(rng: Rng) -> str:
    """Return a random UUID for use in a member id."""
    return str(uuid.UUID(bytes=rng.random_bytes(16), version=4))


class GroupCoordinator(Coordinator[GroupCoordinatorShard]):
    """Coordinates the groups whose `__consumer_offsets` partitions this broker leads.

    Besides the errors that they list, request methods can raise CoordinatorLoadInProgress, NotCoordinator,
    CoordinatorNotAvailable and, if they write, WriteFailed.

    Args:
        log: Access to `__consumer_offsets`.
        verifier: Verifies transactional offset commits with the transaction coordinator.
        now_ms: Returns the time in epoch milliseconds.
        expiry_now_ms: Replaces `now_ms` for the expiration of offsets.
        new_uuid: Generates the unique part of member ids.
        list_end_offsets: Provides the end offsets for the lag of share groups.
        run_in_executor: Computes large assignments and matches regexes off the event loop.
        limits: Memory limits. None disables them.
        max_batch_bytes: Size limit of a record batch written to `__consumer_offsets`.
        shards_move: Whether shards move between brokers, and so may miss the deletion of a topic.
        refresh_metadata: Catches up with the changes that other brokers have made.
    """

    NAME: ClassVar[str] = "group-coordinator"
    TOPIC: ClassVar[str] = CONSUMER_OFFSETS_TOPIC

    def __init__(
        self,
        *,
        node_id: int,
        log: CoordinatorLog,
        tasks: TaskSpawner,
        time_source: TimeSource,
        config: GroupCoordinatorConfig,
        internal_topics: InternalTopicCreator,
        verifier: Verifier,
        now_ms: Callable[[], int],
        new_uuid: Callable[[], str],
        image: Callable[[], MetadataImage],
        consumer_config: Callable[[], ConsumerGroupConfig],
        share_config: Callable[[], ShareGroupConfig],
        streams_config: Callable[[], StreamsGroupConfig],
        persister: Persister,
        list_end_offsets: ListEndOffsets,
        run_in_executor: RunInExecutor,
        expiry_now_ms: Callable[[], int] | None = None,
        limits: ResourceLimits | None = None,
        max_batch_bytes: int = 1_000_000,
        shards_move: bool = False,
        refresh_metadata: Callable[[], Awaitable[None]] = noop,
    ) -> None:
        self._refresh_metadata = refresh_metadata
        self._retained_topics: Mapping[bytes, RetainedTopic] = {}  # as of the previous image
        # Set before the base class is initialized, because shards depend on them.
        self._shards_move = shards_move
        self._expiry_now_ms = expiry_now_ms or now_ms
        self._config = config
        self._image = image
        self._consumer_config = consumer_config
        self._share_config = share_config
        self._streams_config = streams_config
        self._persister = persister
        self._share_groups: ShareGroupService | None = None
        self._list_end_offsets = list_end_offsets
        self._context = ConsumerGroupContext(
            config=config,
            image=image,
            get_group_config=self.get_group_config,
            run_in_executor=run_in_executor,
            now_ms=now_ms,
            new_uuid=new_uuid,
            limits=limits,
        )
        self._verifier = verifier
        self._new_uuid = new_uuid
        super().__init__(
            node_id,
            log,
            tasks,
            time_source,
            internal_topics,
            now_ms=now_ms,
            max_batch_bytes=max_batch_bytes,
            limits=self._context.limits,
        )
        self.group_stats = self._context.stats
        self._expiration_timer = self._timers.create_timer(self._expire_periodically)

    # -- lifecycle --------------------------------------------------------------------------------------------------

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Apply a metadata change: update shards, and delete or move the offsets of deleted and undeleted topics."""
        super().on_metadata_update(delta, image)
        deleted_ids = {topic.name: topic.topic_id for topic in delta.deleted_topics}
        if erased_ids := image.find_erased_ids(delta):
            retained = (self._retained_topics[each] for each in sorted(erased_ids) if each in self._retained_topics)
            self.on_topics_deleted({name: each for name, each in deleted_ids.items() if each in erased_ids}, erased_ids)
            for topic in retained:  # an offset may not have moved yet, or is pending in a transaction
                self.on_topics_deleted({topic.name: topic.topic_id})
        self._retained_topics = image.retained_topics
        if any(topic.topic_id in image.retained_topics for topic in (*delta.deleted_topics, *delta.created_topics)):
            for partition in self.led_partitions():
                self._move_retained_offsets(partition, deleted_ids)
        if delta.created_topics or delta.changed_acl_ids or self._context.regex_refresh_offset < 0:
            self._context.regex_refresh_offset = image.end_offset - 1
        self._notify_topic_changes(delta)

    def _notify_topic_changes(self, delta: MetadataDelta) -> None:
        """Request a metadata refresh in the groups whose topics were created, deleted or expanded."""
        topic_names = {entry.topic.name for entry in delta.created_partitions}
        for topic in delta.deleted_topics:
            topic_names.add(topic.name)
            self._context.topic_hashes.evict(topic.name)
        if topic_names:
            for shard in self.shards():
                shard.on_topics_changed(frozenset(topic_names))

    def partition_for(self, group_id: str) -> int:
        """Return the `__consumer_offsets` partition for a group.

        Args:
            group_id: The group id to hash. The group does not have to exist.

        Returns:
            The partition index, which also identifies the shard.

        Raises:
            GroupIdNotFound: The offsets topic does not exist.
        """
        return self._resolve_partition(group_id, lambda: GroupIdNotFound(group_id))

    def _start_periodic_tasks(self) -> None:
        self._expiration_timer.start(self._config.offsets_retention_check_interval_ms)

    def _new_shard(self, partition: int) -> GroupCoordinatorShard:
        def submit(operation: Callable[[], CoordinatorResult[None]]) -> None:
            # Background work of an unloaded shard must not write to the log of its successor.
            self._runtime.submit(
                partition, lambda current: operation() if current is shard else CoordinatorResult(None)
            )

        shard = GroupCoordinatorShard(
            config=self._config,
            timers=self._timers,
            now_ms=self._now_ms,
            new_uuid=self._new_uuid,
            submit=submit,
            context=self._context,
            spawn=self._tasks.spawn,
            share_config=self._share_config,
            streams_config=self._streams_config,
        )
        return shard

    def _on_shard_loaded(self, partition: int, shard: GroupCoordinatorShard) -> None:
        """Complete the deletions of topics that an outage or a change of the leader has interrupted.

        Like Kafka, a single node keeps the offsets of missing topics. Its metadata log may have been rolled back.
        """
        if self._image().retained_topics or shard.retained_offsets.by_group:
            self._move_retained_offsets(partition, {})
        if self._shards_move:
            self._remove_share_topics(partition, lambda topic_id: not self._image().has_data(topic_id))
            self._submit_with_retries(partition, lambda current: current.delete_orphaned_offsets(self._image()))

    def list_state_sources(self) -> list[StateSource]:
        """Return the sources through which the state budget measures the loaded shards."""
        return [
            self._build_state_source(StateKind.GROUPS, lambda shard: shard.measure_groups()),
            self._build_state_source(StateKind.MEMBERS, lambda shard: shard.measure_members()),
            self._build_state_source(StateKind.OFFSETS, lambda shard: shard.measure_offsets()),
            self._build_state_source(StateKind.OPEN_TRANSACTIONS, lambda shard: shard.offsets.measure_pending()),
        ]

    def get_group_config(self, group_id: str) -> PerGroupConfig:
        """Return a consumer group's effective config: broker defaults plus group overrides.

        Args:
            group_id: The group to look up. It does not have to exist.

        Returns:
            The config according to the current metadata image.
        """
        return build_per_group_config(
            self._consumer_config(), self._image().configs.get((GROUP_RESOURCE, group_id), {})
        )

    async def _create_topic(self) -> None:
        if self._is_closed or not await self.ensure_topic():
            raise CoordinatorNotAvailable

    # -- membership -------------------------------------------------------------------------------------------------

    async def join(self, request: JoinRequest) -> JoinResult:
        """Handle JoinGroup, waiting until the join phase completes.

        Args:
            request: The join request; its member id is empty for a new member.

        Returns:
            The member's generation, or a membership error code.

        Raises:
            InvalidGroupId: The group id is empty.
            InvalidSessionTimeout: The session timeout is outside the configured range.
        """
        _validate_group_id(request.group_id)
        if not self._config.min_session_timeout_ms <= request.session_timeout_ms <= self._config.max_session_timeout_ms:
            raise InvalidSessionTimeout
        if self.is_internal_topic_missing:
            await self._create_topic()
        group_id = request.group_id
        partition = self.partition_for(group_id)
        while self._runtime.get_shard(partition).has_replaceable_group(group_id):
            await self._runtime.execute(
                partition,
                lambda shard: shard.delete_replaceable_group(group_id),
                tenant=request.principal,
                request=group_id,
            )
        return await self._execute_and_await_response(
            partition,
            lambda shard, respond: shard.join(request, respond),
            lambda code: JoinResult(code, request.member_id),
            request,
        )

    async def sync(self, request: SyncRequest) -> SyncResult:
        """Handle SyncGroup, waiting until the leader has sent the assignment.

        Returns:
            The member's assignment, or a membership error code.

        Raises:
            InvalidGroupId: The group id is empty.
            UnknownMemberId: The offsets topic does not exist.
        """
        _validate_group_id(request.group_id)
        partition = self._resolve_partition(request.group_id, UnknownMemberId)
        return await self._execute_and_await_response(
            partition, lambda shard, respond: shard.sync(request, respond), SyncResult, request
        )

    async def _execute_and_await_response(
        self,
        partition: int,
        operation: Callable[[GroupCoordinatorShard, Callable[[R], None]], CoordinatorResult[None]],
        build_error_response: Callable[[ErrorCode], R],
        request: JoinRequest | SyncRequest,
    ) -> R:
        """Run `operation` on the shard for a JoinGroup or SyncGroup request and wait for its response.

        `operation` receives the shard and a response callback, and returns the records to write. If the write fails, or
        the operation is queued and later raises CoordinatorError, return `build_error_response(error_code)` instead.
        """
        response_future: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        try:
            write_future = self._runtime.schedule(
                partition,
                lambda shard: operation(shard, partial(_complete_future, response_future)),
                tenant=request.principal,
                request=request,
            )
        except WriteFailed as error:
            _complete_future(response_future, build_error_response(error.error_code))
            write_future = None
        if write_future is not None:
            write_future.add_done_callback(
                lambda done: self._propagate_failure(response_future, done, build_error_response)
            )
        return await response_future

    def _propagate_failure(
        self,
        response_future: asyncio.Future[R],
        write_future: asyncio.Future[None],
        build_error_response: Callable[[ErrorCode], R],
    ) -> None:
        error = None if write_future.cancelled() else write_future.exception()
        if isinstance(error, CoordinatorError):
            _complete_future(response_future, build_error_response(error.error_code))
        elif error is not None and not response_future.done():
            response_future.set_exception(error)

    def heartbeat(
        self,
        group_id: str,
        member_id: str,
        group_instance_id: str | None,
        generation_id: int,
        principal: str = ANONYMOUS_PRINCIPAL,
    ) -> MaybeAwaitable[ErrorCode]:
        """Handle a classic Heartbeat and reset the member's session timeout.

        Args:
            group_instance_id: Static instance id, or None for a dynamic member.

        Returns:
            REBALANCE_IN_PROGRESS if the member must rejoin, otherwise NONE. Also NONE while the shard is loading,
            because every member's session timeout restarts when loading finishes.

        Raises:
            CoordinatorError: The group id, member id, instance id or generation is invalid.
        """
        _validate_group_id(group_id)
        partition = self._resolve_partition(group_id, UnknownMemberId)
        try:
            return self._runtime.schedule(
                partition,
                lambda shard: shard.heartbeat(group_id, member_id, group_instance_id, generation_id),
                tenant=principal,
                request=(group_id, member_id, group_instance_id),
            )
        except CoordinatorLoadInProgress:
            return ErrorCode.NONE

    async def leave(
        self, group_id: str, leaving: Sequence[LeavingMember], principal: str = ANONYMOUS_PRINCIPAL
    ) -> list[LeaveResult]:
        """Handle LeaveGroup.

        Returns:
            One result per member, in request order.

        Raises:
            InvalidGroupId: The group id is empty.
        """
        _validate_group_id(group_id)
        if self.is_internal_topic_missing:
            return [LeaveResult(m.member_id, m.group_instance_id, ErrorCode.UNKNOWN_MEMBER_ID) for m in leaving]
        partition = self.partition_for(group_id)
        return await self._runtime.execute(
            partition, lambda shard: shard.leave(group_id, leaving), tenant=principal, request=(group_id, leaving)
        )

    async def expire_member(self, group_id: str, member_id: str) -> None:
        """Remove a member as a session timeout does. Only `odradek.testing` calls this."""
        await self._runtime.execute(
            self.partition_for(group_id), lambda shard: shard.expire_member(group_id, member_id)
        )

    def consumer_group_heartbeat(self, request: ConsumerHeartbeatRequest) -> MaybeAwaitable[ConsumerHeartbeatResult]:
        """Handle ConsumerGroupHeartbeat. A joining member creates the group if necessary.

        Args:
            request: A heartbeat that has passed `validate_heartbeat`.

        Returns:
            The member's epoch and, unless the member already knows it, its assignment.

        Raises:
            CoordinatorError: The heartbeat is rejected; see `ConsumerMembershipHandler.heartbeat`.
        """
        return self._schedule_heartbeat(
            request, request.topic_names, lambda shard: shard.consumer_group_heartbeat(request), request
        )

    def share_group_heartbeat(self, request: ConsumerHeartbeatRequest) -> MaybeAwaitable[ConsumerHeartbeatResult]:
        """Handle ShareGroupHeartbeat. A joining member creates the group if necessary.

        Args:
            request: A heartbeat that has passed `validate_share_heartbeat`.

        Returns:
            The member's epoch and, unless the member already knows it, its assignment.

        Raises:
            CoordinatorError: The heartbeat is rejected; see `ShareGroupManager.heartbeat`.
        """
        return then(
            self._prepare_heartbeat(request, request.topic_names), lambda _: self.share_groups.heartbeat(request)
        )

    def streams_group_heartbeat(self, request: StreamsHeartbeatRequest) -> MaybeAwaitable[StreamsHeartbeatResult]:
        """Handle StreamsGroupHeartbeat. A joining member creates the group if necessary.

        Args:
            request: A heartbeat from `parse_heartbeat`.

        Returns:
            The response, and the internal topics that the topology lacks.

        Raises:
            CoordinatorError: The heartbeat is rejected; see `StreamsGroupManager.heartbeat`.
        """
        topic_names = None if request.topology is None else request.topology.required_topics
        return self._schedule_heartbeat(
            request.common, topic_names, lambda shard: shard.streams_manager.heartbeat(request), request
        )

    def _schedule_heartbeat(
        self,
        heartbeat: ConsumerHeartbeatRequest,
        topic_names: frozenset[str] | None,
        operation: Callable[[GroupCoordinatorShard], CoordinatorResult[R]],
        request: object,
    ) -> MaybeAwaitable[R]:
        return then(
            self._prepare_heartbeat(heartbeat, topic_names),
            lambda partition: self._runtime.schedule(partition, operation, tenant=heartbeat.principal, request=request),
        )

    def _prepare_heartbeat(
        self, request: ConsumerHeartbeatRequest, topic_names: frozenset[str] | None
    ) -> MaybeAwaitable[int]:
        """Return the group's partition, once the offsets topic exists and a large subscription has been hashed."""
        if request.epoch == JOIN_GROUP_MEMBER_EPOCH and self.is_internal_topic_missing:
            return then(self._create_topic(), lambda _: self._prepare_heartbeat(request, topic_names))
        partition = self.partition_for(request.group_id)
        if topic_names and len(topic_names) > MAX_INLINE_TOPIC_HASHES:
            return then(self._context.topic_hashes.preload(topic_names, self._image), lambda _: partition)
        return partition

    @property
    def share_groups(self) -> ShareGroupService:
        """The requests that change or read the state of share-partitions, imported on first use."""
        if self._share_groups is None:
            from odradek.broker.coordinator.group.share.service import ShareGroupService

            self._share_groups = ShareGroupService(
                schedule=self._schedule_share_operation,
                flush=self._flush,
                tasks=self._tasks,
                persister=self._persister,
                list_end_offsets=self._list_end_offsets,
            )
        return self._share_groups

    def _schedule_share_operation(
        self,
        group_id: str,
        operation: Callable[[ShareGroupManager], CoordinatorResult[R]],
        principal: str,
        request: object = None,
    ) -> MaybeAwaitable[R]:
        partition = self.partition_for(group_id)
        return self._runtime.schedule(
            partition, lambda shard: operation(shard.share_manager), tenant=principal, request=request or group_id
        )

    async def _flush(self, group_id: str) -> None:
        try:
            await self._log.flush(self.partition_for(group_id))
        except (PartitionError, StorageError) as failure:
            raise CoordinatorNotAvailable from failure

    # -- offsets ----------------------------------------------------------------------------------------------------

    def commit_offsets(self, request: CommitRequest) -> MaybeAwaitable[list[ErrorCode]]:
        """Handle OffsetCommit, returning once the records are committed.

        Returns:
            One error code per offset, in request order.

        Raises:
            CoordinatorError: The group or member fails validation.
        """
        if not self._partition_count:
            if request.generation_id >= 0 and self.is_internal_topic_missing:
                raise GroupIdNotFound(request.group_id)
            return then(self._create_topic(), lambda _: self.commit_offsets(request))
        return self._runtime.schedule(
            partition_for(request.group_id, self._partition_count),
            methodcaller("commit_offsets", request),
            is_batchable=True,
            tenant=request.principal,
            request=request,
        )

    def commit_transactional_offsets(
        self, request: CommitRequest, producer: TransactionalProducer
    ) -> MaybeAwaitable[list[ErrorCode]]:
        """Handle TxnOffsetCommit. The offsets take effect when the transaction commits.

        The transaction coordinator checks that the group's `__consumer_offsets` partition is part of the transaction,
        or adds it. The member is validated after that.

        Returns:
            One error code per offset, in request order.

        Raises:
            TransactionVerificationFailed: The transaction could not be verified.
            CoordinatorError: The group or member fails validation.
        """
        _validate_group_id(request.group_id)
        if self.is_internal_topic_missing:
            return then(self._create_topic(), lambda _: self.commit_transactional_offsets(request, producer))
        tp = TopicPartition(CONSUMER_OFFSETS_TOPIC, self.partition_for(request.group_id))
        shard = self._runtime.get_shard(tp.partition)
        return then(
            self._verifier.verify(producer, {tp: NO_SEQUENCE}),
            partial(self._commit_verified, request, producer, tp, shard),
        )

    def _commit_verified(
        self,
        request: CommitRequest,
        producer: TransactionalProducer,
        tp: TopicPartition,
        shard: GroupCoordinatorShard,
        verifications: VerificationResults,
    ) -> MaybeAwaitable[list[ErrorCode]]:
        verification = verifications[tp]
        if isinstance(verification, ErrorCode):
            raise TransactionVerificationFailed(verification)
        if self._runtime.get_shard(tp.partition) is not shard:
            raise NotCoordinator  # a reopened log would reject the guard with a fatal error
        return self._runtime.schedule(
            tp.partition,
            lambda current: current.commit_offsets(request, is_transactional=True),
            transaction=TransactionalWrite(producer.producer_id, producer.producer_epoch, verification),
            tenant=request.principal,
            request=request,
        )

    def end_transaction(self, partition: int, marker: TransactionMarker) -> MaybeAwaitable[None]:
        """Write a transaction marker, then apply or discard the transaction's pending offsets.

        Partition and storage errors from the append propagate unchanged.

        Args:
            partition: Partition of `__consumer_offsets`.

        Raises:
            NotLeader: The partition has no active shard on this broker.
        """
        command = partial(self._prepare_marker, partition, marker.producer_id)
        write_marker = partial(self._runtime.schedule, partition, command, transaction=marker)
        return catch(CoordinatorError, write_marker, _raise_not_leader)

    def _prepare_marker(
        self, partition: int, producer_id: int, shard: GroupCoordinatorShard
    ) -> CoordinatorResult[None]:
        image = self._image()
        if image.retained_topics and shard.retained_offsets.awaits_transaction(producer_id, image):
            self._timers.create_timer(self._move_retained_offsets, partition, {}).start(0)  # queued behind the marker
        return CoordinatorResult(None)

    def fetch_offsets(
        self,
        group_id: str,
        *,
        require_stable: bool,
        member_id: str | None = None,
        member_epoch: int = -1,
        principal: str = ANONYMOUS_PRINCIPAL,
        request: object = None,
    ) -> MaybeAwaitable[OffsetMetadataManager]:
        """Validate an OffsetFetch for one group, and return the offsets of the group's shard for reading.

        Args:
            require_stable: Whether to wait for the writes in flight.
            member_id: Consumer group member to validate, or None.
            member_epoch: That member's epoch, or -1.
            request: The data that the caller keeps while it waits.

        Raises:
            CoordinatorError: The member is unknown or its epoch is not current.
        """
        if self.is_internal_topic_missing:
            return OffsetMetadataManager()
        partition = self.partition_for(group_id)
        current = self._runtime.get_shard(partition)
        has_retained = group_id in current.retained_offsets.by_group
        if not require_stable and not has_retained:
            return current.get_offsets(group_id, member_id, member_epoch)
        read = partial(
            self._runtime.schedule,
            partition,
            lambda shard: CoordinatorResult(shard.get_offsets(group_id, member_id, member_epoch)),
            tenant=principal,
            request=request,
        )
        # The consumer may know of an undeletion before this broker does, and would reset its position.
        return then(self._refresh_metadata(), lambda _: read()) if has_retained else read()

    async def delete_offsets(
        self, group_id: str, partitions: Sequence[tuple[str, int]], principal: str = ANONYMOUS_PRINCIPAL
    ) -> list[ErrorCode]:
        """Handle OffsetDelete.

        Returns:
            One error code per partition, in request order.

        Raises:
            InvalidGroupId: The group id is empty.
            GroupIdNotFound: The group does not exist.
            NonEmptyGroup: The group has members and its protocol type is not "consumer".
        """
        _validate_group_id(group_id)
        partition = self.partition_for(group_id)
        codes = await self._runtime.execute(
            partition,
            lambda shard: shard.delete_offsets(group_id, partitions),
            tenant=principal,
            request=(group_id, partitions),
        )
        if ErrorCode.NONE in codes:
            self._limits.state.invalidate()
        return codes

    def on_topics_deleted(self, topic_ids: dict[str, bytes], erased_ids: Collection[bytes] = ()) -> None:
        """Delete the offsets of topics in every group.

        Args:
            topic_ids: By name, the topics that were deleted without being retained.
            erased_ids: Includes the retained topics that were erased.
        """
        deleted_ids = {*topic_ids.values(), *erased_ids}
        for partition in sorted(self._runtime.partitions()):
            if topic_ids:
                self._submit_with_retries(partition, lambda shard: shard.delete_topic_offsets(topic_ids))
            if len(deleted_ids) > len(topic_ids):
                self._submit_with_retries(partition, methodcaller("restore_offsets"))
            self._remove_share_topics(partition, deleted_ids.__contains__)

    def _move_retained_offsets(self, partition: int, deleted_ids: dict[str, bytes]) -> None:
        self._submit_with_retries(partition, lambda shard: self._retain_and_restore(partition, shard, deleted_ids))

    def _retain_and_restore(
        self, partition: int, shard: GroupCoordinatorShard, deleted_ids: dict[str, bytes]
    ) -> CoordinatorResult[None]:
        """Restoring follows, because an undeletion under another name may precede the move."""
        result = shard.retain_offsets(deleted_ids)
        if not result.records:
            return shard.restore_offsets()
        restore = self._timers.create_timer(self._submit_with_retries, partition, methodcaller("restore_offsets"))
        result.on_written = lambda _: restore.start(0)
        return result

    def _remove_share_topics(self, partition: int, is_deleted: Callable[[bytes], bool]) -> None:
        self._submit_with_retries(partition, lambda shard: shard.remove_deleted_share_topics(is_deleted))

    @property
    def offset_renewal_cutoff_ms(self) -> int:
        """The commit time of an offset that has used a tenth of its retention."""
        return self._now_ms() - self._config.offsets_retention_minutes * 60_000 // 10

    def led_partitions(self) -> list[int]:
        """Return the partitions of the shards on this broker, including those that are not loaded."""
        return sorted(self._runtime.partitions())

    async def execute(self, partition: int, operation: Callable[[GroupCoordinatorShard], CoordinatorResult[R]]) -> R:
        """Run an operation of a background job on a shard, and return its response once its records are committed."""
        return await self._runtime.execute(partition, operation)

    async def expire_offsets(self) -> None:
        """Delete offsets and groups past their retention."""
        await self._submit_to_all_shards(lambda shard: shard.expire_offsets(self._expiry_now_ms()))

    def _expire_periodically(self) -> None:
        self._expiration_timer.start(self._config.offsets_retention_check_interval_ms)
        self._tasks.spawn("expire-offsets", self.expire_offsets())

    # -- groups -----------------------------------------------------------------------------------------------------

    def get_group(self, group_id: str) -> AnyGroup:
        """Return a group, which the caller must not modify.

        Args:
            group_id: Id of a group of any type.

        Returns:
            The shard's own group object, not a copy.

        Raises:
            GroupIdNotFound: The group does not exist.
        """
        group = self._runtime.get_shard(self.partition_for(group_id)).find_group(group_id)
        if group is None:
            raise GroupIdNotFound(group_id)
        return group

    def committed_offsets(self, group_id: str) -> Mapping[str, Mapping[int, CommittedOffset]]:
        """Return a group's committed offsets by topic and partition, which the caller must not modify.

        Args:
            group_id: The group to read. The result is empty for an unknown group.

        Returns:
            A mapping from topic name to partition index to committed offset.

        Raises:
            GroupIdNotFound: The offsets topic does not exist.
        """
        return self._runtime.get_shard(self.partition_for(group_id)).offsets.get_group_offsets(group_id)

    def groups(self) -> Iterator[AnyGroup]:
        """Iterate over all groups.

        Returns:
            An iterator over the groups (not copies). The caller may yield to the event loop.

        Raises:
            CoordinatorLoadInProgress: At least one partition is still loading.
        """
        self._ensure_all_loaded()
        shards = self.shards()
        for shard in shards:
            # Look each group up again, because it may have been deleted or converted to the other type.
            group_ids = [*shard.classic_groups, *shard.consumer_groups, *shard.share_groups, *shard.streams_groups]
            yield from filter(None, map(shard.find_group, group_ids))
        if shards != self.shards():  # an unloaded shard has no groups
            raise CoordinatorLoadInProgress

    async def delete_groups(
        self, group_ids: Sequence[str], principal: str = ANONYMOUS_PRINCIPAL
    ) -> dict[str, ErrorCode]:
        """Delete empty groups and their offsets.

        Args:
            group_ids: Groups to delete; duplicates are ignored.

        Returns:
            An error code per group, in request order.
        """
        codes: dict[str, ErrorCode] = dict.fromkeys(group_ids, ErrorCode.GROUP_ID_NOT_FOUND)
        if self._is_closed or not self._log.has_lease():
            return dict.fromkeys(group_ids, ErrorCode.COORDINATOR_NOT_AVAILABLE)
        partition_count = self._partition_count
        if not partition_count:
            return codes
        by_partition: dict[int, list[str]] = {}
        time_slice = TimeSlice()
        for group_id in codes:
            by_partition.setdefault(partition_for(group_id, partition_count), []).append(group_id)
        for partition, partition_group_ids in by_partition.items():
            for start in range(0, len(partition_group_ids), GROUPS_PER_DELETION):
                await time_slice.maybe_yield()
                chunk = partition_group_ids[start : start + GROUPS_PER_DELETION]
                codes.update(await self._delete_groups_in_partition(partition, chunk, principal))
        if ErrorCode.NONE in codes.values():
            self._limits.state.invalidate()
        return codes

    async def _delete_groups_in_partition(
        self, partition: int, group_ids: list[str], principal: str
    ) -> dict[str, ErrorCode]:
        try:
            codes = await self._runtime.execute(
                partition, lambda shard: shard.delete_groups(group_ids), tenant=principal, request=group_ids
            )
        except CoordinatorError as error:
            return dict.fromkeys(group_ids, error.error_code)
        for group_id in group_ids:
            if group_id not in codes:
                try:
                    await self.share_groups.delete_group(group_id, principal)
                    codes[group_id] = ErrorCode.NONE
                except CoordinatorError as error:
                    codes[group_id] = error.error_code
        return codes


def _raise_not_leader(error: CoordinatorError) -> None:
    raise NotLeader(NO_LEADER, NO_LEADER_EPOCH)


def _validate_group_id(group_id: str) -> None:
    if not group_id:
        raise InvalidGroupId


def _complete_future(response_future: asyncio.Future[R], result: R) -> None:
    # The client may have disconnected while waiting. Its request still takes effect.
    if not response_future.done():
        response_future.set_result(result)
