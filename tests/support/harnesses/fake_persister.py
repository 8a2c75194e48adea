"""An in-memory `Persister` for tests of share groups and share-partitions."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping

from odradek.broker.coordinator.share.persister import ShareStateError
from odradek.broker.coordinator.share.state import UNINITIALIZED, SharePartitionKey, ShareState
from odradek.protocol.errors import ErrorCode


class FakePersister:
    """Keeps share-partition state in a dict, with the share coordinator's fencing.

    Attributes:
        states: The stored state.
        writes: The successful writes, in order.
        error: If set, every operation fails with it and changes nothing.
        gate: Operations wait while it is cleared.
    """

    def __init__(self) -> None:
        self.states: dict[SharePartitionKey, ShareState] = {}
        self.writes: list[tuple[SharePartitionKey, ShareState]] = []
        self.error: ErrorCode | None = None
        self.gate = asyncio.Event()
        self.gate.set()

    async def initialize(
        self, start_offsets: Mapping[SharePartitionKey, int], *, state_epoch: int, principal: str = ""
    ) -> dict[SharePartitionKey, ShareStateError]:
        failures = await self._find_failures(start_offsets)
        for key, offset in start_offsets.items():
            if key in self.states and self.states[key].state_epoch > state_epoch:
                failures.setdefault(key, ShareStateError(ErrorCode.FENCED_STATE_EPOCH))
            if key not in failures:
                self.states[key] = ShareState(state_epoch, 0, offset, UNINITIALIZED if offset == UNINITIALIZED else 0)
        return failures

    async def read(self, key: SharePartitionKey, *, leader_epoch: int) -> ShareState:
        self.states[key] = (await self._get(key, leader_epoch))._replace(leader_epoch=leader_epoch)
        return self.states[key]

    async def write(self, key: SharePartitionKey, update: ShareState) -> None:
        state = await self._get(key, update.leader_epoch)
        if state.state_epoch > update.state_epoch:
            raise ShareStateError(ErrorCode.FENCED_STATE_EPOCH)
        self.states[key] = state.merge(update._replace(start_offset=max(state.start_offset, update.start_offset)))
        self.writes.append((key, update))

    async def delete(self, keys: Collection[SharePartitionKey]) -> dict[SharePartitionKey, ShareStateError]:
        failures = await self._find_failures(keys)
        for key in set(keys) - set(failures):
            self.states.pop(key, None)
        return failures

    async def read_summary(
        self, keys: Collection[SharePartitionKey]
    ) -> dict[SharePartitionKey, ShareState | ShareStateError]:
        failures = await self._find_failures(keys)
        return {key: failures.get(key) or self.states.get(key, ShareState())._replace(batches=()) for key in keys}

    async def _find_failures(self, keys: Collection[SharePartitionKey]) -> dict[SharePartitionKey, ShareStateError]:
        await self.gate.wait()
        return {} if self.error is None else dict.fromkeys(keys, ShareStateError(self.error))

    async def _get(self, key: SharePartitionKey, leader_epoch: int) -> ShareState:
        if failures := await self._find_failures([key]):
            raise failures[key]
        if key not in self.states:
            raise ShareStateError(ErrorCode.INVALID_REQUEST)
        if self.states[key].leader_epoch > leader_epoch:
            raise ShareStateError(ErrorCode.FENCED_LEADER_EPOCH)
        return self.states[key]
