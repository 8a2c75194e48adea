"""The Persister of a broker, which calls the local share coordinator or that of another broker."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping

from odradek.broker.coordinator.runtime.interfaces import TaskSpawner
from odradek.broker.coordinator.share.coordinator import ShareCoordinator
from odradek.broker.coordinator.share.persister import ShareStateError
from odradek.broker.coordinator.share.state import SharePartitionKey, ShareState
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.broker.runtime.waiting import gather_inline
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode

ExecuteOperation = Callable[[ApiKey, SharePartitionKey, ShareState], Awaitable[ShareState]]
"""Runs `ShareCoordinator.execute` on the share-partition's coordinator."""

RETRY_TIMEOUT_S = 10.0
MIN_BACKOFF_S, MAX_BACKOFF_S = 0.01, 0.5

_RETRIABLE_ERRORS = (
    ErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.NOT_COORDINATOR,
)


class DefaultStatePersister:
    """Implements `Persister`. Mirrors Kafka's DefaultStatePersister and PersisterStateManager.

    Args:
        execute: Runs each attempt.
        retry_timeout_s: No attempt starts later than this after the first.
    """

    def __init__(
        self,
        *,
        coordinator: ShareCoordinator,
        execute: ExecuteOperation,
        tasks: TaskSpawner,
        retry_timeout_s: float = RETRY_TIMEOUT_S,
    ) -> None:
        self._coordinator = coordinator
        self._execute = execute
        self._tasks = tasks
        self._retry_timeout_s = retry_timeout_s

    async def initialize(
        self, start_offsets: Mapping[SharePartitionKey, int], *, state_epoch: int, principal: str = ANONYMOUS_PRINCIPAL
    ) -> dict[SharePartitionKey, ShareStateError]:
        """See `Persister`."""
        requests = {
            key: ShareState(state_epoch, start_offset=offset, client_principal=principal)
            for key, offset in start_offsets.items()
        }
        results = await self._call_all(ApiKey.INITIALIZE_SHARE_GROUP_STATE, requests)
        return {key: result for key, result in results.items() if isinstance(result, ShareStateError)}

    async def read(self, key: SharePartitionKey, *, leader_epoch: int) -> ShareState:
        """See `Persister`. The result's delivery complete count is not set if the coordinator is another broker."""
        return await self._call(ApiKey.READ_SHARE_GROUP_STATE, key, ShareState(leader_epoch=leader_epoch))

    async def write(self, key: SharePartitionKey, update: ShareState) -> None:
        """See `Persister`."""
        await self._call(ApiKey.WRITE_SHARE_GROUP_STATE, key, update)

    async def delete(self, keys: Collection[SharePartitionKey]) -> dict[SharePartitionKey, ShareStateError]:
        """See `Persister`. A deleted topic is no failure, because the coordinator deletes its state unasked."""
        results = await self._call_all(ApiKey.DELETE_SHARE_GROUP_STATE, dict.fromkeys(keys, ShareState()))
        return {
            key: result
            for key, result in results.items()
            if isinstance(result, ShareStateError) and result.error_code is not ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        }

    async def read_summary(
        self, keys: Collection[SharePartitionKey]
    ) -> dict[SharePartitionKey, ShareState | ShareStateError]:
        """See `Persister`."""
        return await self._call_all(ApiKey.READ_SHARE_GROUP_STATE_SUMMARY, dict.fromkeys(keys, ShareState()))

    async def _call_all(
        self, api_key: ApiKey, requests: Mapping[SharePartitionKey, ShareState]
    ) -> dict[SharePartitionKey, ShareState | ShareStateError]:
        started_s = loop_time_s()

        async def call(key: SharePartitionKey) -> ShareState | ShareStateError:
            try:
                return await self._call(api_key, key, requests[key], started_s)
            except ShareStateError as error:
                return error.with_traceback(None)

        return dict(zip(requests, await gather_inline(map(call, requests)), strict=True))

    async def _call(
        self, api_key: ApiKey, key: SharePartitionKey, request: ShareState, started_s: float | None = None
    ) -> ShareState:
        coordinator, backoff_s = self._coordinator, MIN_BACKOFF_S
        deadline_s = (started_s or loop_time_s()) + self._retry_timeout_s
        while True:
            if coordinator.is_internal_topic_missing:  # in a task, because callers may use `start_inline`
                await asyncio.shield(self._tasks.spawn("share-state-topic", coordinator.ensure_topic()))
            try:
                return await self._execute(api_key, key, request)
            except ShareStateError as error:
                code = error.error_code
                if code is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION and coordinator.partition_exists(key):
                    code = ErrorCode.COORDINATOR_NOT_AVAILABLE  # the other broker's metadata is outdated
                if code not in _RETRIABLE_ERRORS:
                    raise
                if coordinator.is_closed or loop_time_s() + backoff_s > deadline_s:
                    raise ShareStateError(code) from None
            await asyncio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
