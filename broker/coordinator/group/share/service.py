"""The share group requests that involve both the group coordinator and the share coordinator.

A change to share-partition state takes three steps, so that a crash never leaves state that the group does not list:

1. The group records the partitions as initializing or deleting.
2. The persister changes their state.
3. The group records the outcome.

The two logs are flushed so that they still agree after a power failure. An initialized partition without state could
never be fetched, and initializing a partition again would discard its progress.

Unlike in Kafka, a group has one such change in progress at a time. A deletion therefore cannot overtake the
initialization for a member that joins meanwhile.

Mirrors the share group methods of Kafka's GroupCoordinatorService.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from typing import NamedTuple, Protocol, TypeVar

from odradek.broker.coordinator.errors import CoordinatorError, CoordinatorNotAvailable
from odradek.broker.coordinator.group.consumer.requests import ConsumerHeartbeatRequest, ConsumerHeartbeatResult
from odradek.broker.coordinator.group.share.group import from_keys, to_keys
from odradek.broker.coordinator.group.share.manager import ShareGroupManager
from odradek.broker.coordinator.runtime.interfaces import CoordinatorResult, TaskSpawner
from odradek.broker.coordinator.share.persister import Persister, ShareStateError
from odradek.broker.coordinator.share.state import UNINITIALIZED, SharePartitionKey, ShareState
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.timeouts import timeout
from odradek.broker.runtime.waiting import MaybeAwaitable, resolve, then
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.errors import ErrorCode
from odradek.storage.env.log_rate_limiter import LogRateLimiter

logger = logging.getLogger(__name__)

R = TypeVar("R")

_INT64_MAX = (1 << 63) - 1
WARNING_INTERVAL_S = 10.0
MAX_WAIT_S = 15.0
"""How long an admin request waits for the group's previous state change."""

ListEndOffsets = Callable[[Collection[tuple[bytes, int]]], Awaitable[Mapping[tuple[bytes, int], int]]]
"""Returns end offsets by topic id and partition, omitting partitions whose leader is unavailable."""


class ScheduleOperation(Protocol):
    """Runs an operation on the shard of a group, and returns its response once the records are committed."""

    def __call__(
        self,
        group_id: str,
        operation: Callable[[ShareGroupManager], CoordinatorResult[R]],
        principal: str,
        request: object = None,
    ) -> MaybeAwaitable[R]:
        """Run the operation in the principal's turn. See `CoordinatorRuntime.schedule` for `request`."""


class SharePartitionOffsets(NamedTuple):
    """The progress of a group in one partition. Offsets and lag are -1 if unknown.

    Attributes:
        start_offset: The first record that is not complete.
        leader_epoch: The partition's leader epoch when its state was last read.
        lag: The number of offsets from start_offset to the end offset that are not complete (KIP-1226). As in
            Kafka, it is negative if start_offset is beyond the end offset, which clients report as unknown.
        error_code: LEADER_NOT_AVAILABLE if the end offset is unknown.
    """

    start_offset: int = UNINITIALIZED
    leader_epoch: int = 0
    lag: int = UNINITIALIZED
    error_code: ErrorCode = ErrorCode.NONE


class ShareGroupService:
    """Serves the share groups that this broker coordinates. Methods raise the errors of `GroupCoordinator`.

    Args:
        schedule: Runs an operation on a group's shard.
        flush: Waits until the records of a group would survive a power failure.
    """

    def __init__(
        self,
        *,
        schedule: ScheduleOperation,
        flush: Callable[[str], Awaitable[None]],
        tasks: TaskSpawner,
        persister: Persister,
        list_end_offsets: ListEndOffsets,
    ) -> None:
        self._schedule = schedule
        self._flush = flush
        self._failure_log = LogRateLimiter(WARNING_INTERVAL_S)
        self._tasks = tasks
        self._persister = persister
        self._list_end_offsets = list_end_offsets
        self._changes: dict[str, asyncio.Event] = {}  # by group id; set when the change has ended

    async def _execute(
        self, group_id: str, operation: Callable[[ShareGroupManager], CoordinatorResult[R]], principal: str
    ) -> R:
        return await resolve(self._schedule(group_id, operation, principal))

    @asynccontextmanager
    async def _change_state(self, group_id: str) -> AsyncIterator[None]:
        if group_id in self._changes:
            try:
                async with timeout(MAX_WAIT_S):
                    while group_id in self._changes:
                        await self._changes[group_id].wait()
            except TimeoutError:
                raise CoordinatorNotAvailable from None
        self._changes[group_id] = asyncio.Event()
        try:
            yield
        finally:
            self._changes.pop(group_id).set()

    def heartbeat(self, request: ConsumerHeartbeatRequest) -> MaybeAwaitable[ConsumerHeartbeatResult]:
        """Handle ShareGroupHeartbeat. New partitions are initialized in the background, for a later heartbeat.

        Args:
            request: A validated heartbeat.

        Returns:
            The member's epoch and, unless the member already knows it, its assignment.

        Raises:
            CoordinatorError: The heartbeat is rejected; see `ShareGroupManager.heartbeat`.
        """
        group_id, may_need_initialization = request.group_id, False

        def heartbeat(manager: ShareGroupManager) -> CoordinatorResult[ConsumerHeartbeatResult]:
            nonlocal may_need_initialization
            result = manager.heartbeat(request)
            may_need_initialization = bool(result.records) or manager.get_group(group_id).may_need_initialization
            return result

        def initialize(response: ConsumerHeartbeatResult) -> ConsumerHeartbeatResult:
            if may_need_initialization and response.epoch > 0 and group_id not in self._changes:
                self._changes[group_id] = asyncio.Event()
                self._tasks.spawn(
                    "initialize-share-partitions",
                    self._initialize_subscribed(group_id, request.member_id, request.principal),
                )
            return response

        return then(self._schedule(group_id, heartbeat, request.principal, request), initialize)

    async def _initialize_subscribed(self, group_id: str, member_id: str, principal: str) -> None:
        try:
            while True:  # subscriptions may change meanwhile
                partitions, epoch = await self._execute(
                    group_id, lambda manager: manager.begin_initialization(group_id, member_id, principal), principal
                )
                if not partitions:
                    return
                # A partition that was added to a topic starts at 0, so that `latest` does not skip its first records.
                known = await self._execute(
                    group_id, lambda m: CoordinatorResult(m.get_group(group_id).state_partitions.initialized), principal
                )
                start_offsets = {
                    key: 0 if key.topic_id in known else UNINITIALIZED for key in to_keys(group_id, partitions)
                }
                for failure in (await self._initialize(group_id, start_offsets, epoch, principal)).values():
                    raise failure
        except CoordinatorError as error:  # the next heartbeat retries
            if self._failure_log.allow(asyncio.get_running_loop().time()):
                logger.warning("share-partition initialization failed group=%s error=%r", group_id, error)
        finally:
            self._changes.pop(group_id).set()

    async def _initialize(
        self, group_id: str, start_offsets: Mapping[SharePartitionKey, int], state_epoch: int, principal: str
    ) -> dict[SharePartitionKey, ShareStateError]:
        if not start_offsets:
            return {}
        failures = await self._persister.initialize(start_offsets, state_epoch=state_epoch, principal=principal)
        if initialized := from_keys(key for key in start_offsets if key not in failures):
            await self._execute(
                group_id, lambda manager: manager.complete_initialization(group_id, initialized), principal
            )
            await self._flush(group_id)
        return failures

    async def alter_offsets(
        self, group_id: str, start_offsets: Mapping[SharePartitionKey, int], principal: str = ANONYMOUS_PRINCIPAL
    ) -> dict[SharePartitionKey, ShareStateError]:
        """Set start offsets and discard the delivery state, creating the group if necessary.

        Args:
            group_id: The group, which must be empty.
            start_offsets: The new start offsets of existing partitions.

        Returns:
            The failures.

        Raises:
            GroupIdNotFound: The group has another type.
            NonEmptyGroup: The group has members.
        """
        async with self._change_state(group_id):
            partitions = from_keys(start_offsets)
            epoch = await self._execute(
                group_id, lambda manager: manager.begin_reset(group_id, partitions, principal), principal
            )
            return await self._initialize(group_id, start_offsets, epoch, principal)

    async def delete_offsets(
        self, group_id: str, topic_ids: Collection[bytes], principal: str = ANONYMOUS_PRINCIPAL
    ) -> dict[bytes, ShareStateError | None]:
        """Delete a group's state for some topics.

        Args:
            group_id: The group, which must be empty.

        Returns:
            The failure or None, for each of the topics that had state.

        Raises:
            GroupIdNotFound: There is no such share group.
            NonEmptyGroup: The group has members.
        """
        async with self._change_state(group_id):
            outcomes = await self._delete_state(group_id, topic_ids, principal)
            if deleted := [topic_id for topic_id, error in outcomes.items() if error is None]:
                await self._execute(group_id, lambda manager: manager.complete_deletion(group_id, deleted), principal)
            return outcomes

    async def delete_group(self, group_id: str, principal: str = ANONYMOUS_PRINCIPAL) -> None:
        """Delete an empty group and its state.

        Raises:
            CoordinatorError: The group is missing or has members, or its state could not be deleted.
        """
        async with self._change_state(group_id):
            for error in filter(None, (await self._delete_state(group_id, None, principal)).values()):
                raise error
            await self._execute(group_id, lambda manager: manager.delete_group(group_id), principal)

    async def _delete_state(
        self, group_id: str, topic_ids: Collection[bytes] | None, principal: str
    ) -> dict[bytes, ShareStateError | None]:
        partitions = await self._execute(
            group_id, lambda manager: manager.begin_deletion(group_id, topic_ids), principal
        )
        if not partitions:
            return {}
        await self._flush(group_id)
        failures = await self._persister.delete(to_keys(group_id, partitions))
        return dict.fromkeys(partitions) | {key.topic_id: error for key, error in failures.items()}

    async def read_offsets(self, keys: Collection[SharePartitionKey]) -> dict[SharePartitionKey, SharePartitionOffsets]:
        """Read the start offsets and lag of share-partitions.

        Args:
            keys: The share-partitions, of any groups.

        Returns:
            An entry for every key. As in Kafka, state that cannot be read is reported as absent.
        """
        summaries = await self._persister.read_summary(keys) if keys else {}
        end_offsets = await self._list_end_offsets({(key.topic_id, key.partition) async for key in sliced(summaries)})
        offsets = dict.fromkeys(keys, SharePartitionOffsets())
        async for key, state in sliced(summaries.items()):
            if not isinstance(state, ShareState):
                continue
            end_offset = end_offsets.get((key.topic_id, key.partition))
            if UNINITIALIZED in (state.start_offset, state.delivery_complete_count):
                offsets[key] = SharePartitionOffsets(state.start_offset, state.leader_epoch)
            elif end_offset is None:
                offsets[key] = SharePartitionOffsets(error_code=ErrorCode.LEADER_NOT_AVAILABLE)
            else:
                lag = end_offset - state.start_offset - state.delivery_complete_count
                lag = max(-_INT64_MAX, min(lag, _INT64_MAX))
                offsets[key] = SharePartitionOffsets(state.start_offset, state.leader_epoch, lag)
        return offsets
