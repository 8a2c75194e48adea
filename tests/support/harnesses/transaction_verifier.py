"""A transaction verifier backed by a scripted transaction coordinator."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import NamedTuple

from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.transactions import TransactionVerifier
from odradek.config.views import VerificationConfig
from odradek.protocol.errors import ErrorCode
from odradek.storage.types import TopicPartition


class VerificationCall(NamedTuple):
    """The arguments of one verification request."""

    transactional_id: str
    producer_id: int
    producer_epoch: int
    partitions: tuple[TopicPartition, ...]
    add: bool


class ScriptedCoordinator:
    """Returns the given error codes in order and repeats the last. With no codes, verification succeeds."""

    def __init__(self, *codes: ErrorCode) -> None:
        self.codes = list(codes)
        self.by_partition: dict[TopicPartition, ErrorCode] = {}
        self.calls: list[VerificationCall] = []
        self.stall: asyncio.Event | None = None
        self.side_effects: list[Callable[[], object]] = []
        """Callbacks to run during verification, one per call."""

    async def verify(
        self,
        transactional_id: str,
        producer_id: int,
        producer_epoch: int,
        partitions: Collection[TopicPartition],
        *,
        add: bool,
        principal: str,
    ) -> dict[TopicPartition, ErrorCode]:
        self.calls.append(VerificationCall(transactional_id, producer_id, producer_epoch, tuple(partitions), add))
        if self.stall is not None:
            await self.stall.wait()
        if self.side_effects:
            self.side_effects.pop(0)()
        code = ErrorCode.NONE if not self.codes else self.codes.pop(0) if len(self.codes) > 1 else self.codes[0]
        return {tp: self.by_partition.get(tp, code) for tp in partitions}


class ScriptedVerifier(TransactionVerifier):
    """A verifier that uses a ScriptedCoordinator and records its backoffs instead of sleeping."""

    def __init__(self, partitions: PartitionManager, config: VerificationConfig | None = None) -> None:
        self.coordinator = ScriptedCoordinator()
        self.verification_config = config or VerificationConfig()
        self.backoffs_s: list[float] = []
        self.on_backoff: Callable[[], object] = lambda: None
        self.completing_ids: set[str] = set()
        super().__init__(
            partitions,
            self.coordinator.verify,
            lambda transactional_id: transactional_id in self.completing_ids,
            lambda: self.verification_config,
            lambda: 0.0,
            find_isolated_disk=lambda transactional_id: None,
            sleep=self._record_backoff,
        )

    async def _record_backoff(self, duration_s: float) -> None:
        self.backoffs_s.append(duration_s)
        self.on_backoff()
