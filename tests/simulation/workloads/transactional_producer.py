"""A transactional producer for both versions of the transaction protocol (KIP-890)."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import COORDINATOR_ERRORS, GROUP, LEADER_ERRORS, TRANSACTION, Client, check_error
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.producer import Producer, ProducerBatch, Rejected
from tests.support.checkers.history.model import Partition
from tests.support.clients.wire import Struct
from tests.support.formats import batches
from tests.support.formats.batches import Record

RETRIABLE_ERRORS = COORDINATOR_ERRORS | {ErrorCode.CONCURRENT_TRANSACTIONS, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION}
FENCING_ERRORS = frozenset(
    {
        ErrorCode.PRODUCER_FENCED,
        ErrorCode.INVALID_PRODUCER_EPOCH,
        ErrorCode.INVALID_TXN_STATE,
        ErrorCode.TRANSACTION_ABORTABLE,
    }
)
"""The errors with which a producer learns that the coordinator has aborted its transaction or bumped its epoch."""


@dataclass(eq=False)
class InitAttempt:
    """An InitProducerId request. One without a response may take effect at any later time."""

    sent_s: float
    answered_s: float = math.inf


@dataclass
class TransactionalId:
    """The client-side state of a transactional id, shared by all producers that use it.

    Attributes:
        epoch: The highest producer epoch that InitProducerId has returned.
    """

    name: str
    epoch: int = -1
    init_attempts: list[InitAttempt] = field(default_factory=list)


class TransactionalProducer(Producer):
    """One instance of a transactional id. Its methods retry, and raise Rejected for FENCING_ERRORS.

    Attributes:
        is_outcome_unknown: Whether an attempt of the latest `end` may have taken effect although the call failed.
    """

    def __init__(self, client: Client, owner: TransactionalId, *, version: int, timeout_ms: int) -> None:
        super().__init__(client, expected=FENCING_ERRORS)
        self.transactional_id = owner.name
        self.version = version
        self.timeout_ms = timeout_ms
        self.produce_version = 12 if version == 2 else client.rng.choice((9, 11))
        self.retriable_errors = LEADER_ERRORS | ({ErrorCode.CONCURRENT_TRANSACTIONS} if version == 2 else set())
        self.is_outcome_unknown = False
        self._owner = owner
        self._added: set[Partition] = set()
        self._init_attempt = InitAttempt(0)
        self._idle_since_s = 0.0  # no open transaction can have started earlier

    @property
    def is_fenced(self) -> bool:
        """Whether another instance has completed its initialization with a higher epoch."""
        return self.epoch < self._owner.epoch

    @property
    def may_be_fenced(self) -> bool:
        """Whether the coordinator can have had a reason to bump the epoch, provided that its clock is correct."""
        own = self._init_attempt
        return self.client.simulation.now_s - self._idle_since_s >= self.timeout_ms / 1000 or any(
            attempt is not own and attempt.answered_s > own.sent_s for attempt in self._owner.init_attempts
        )

    @property
    def has_lost_epoch_bump(self) -> bool:
        """Whether an InitProducerId after its last successful one has had no response."""
        later = (attempt for attempt in self._owner.init_attempts if attempt.sent_s > self._init_attempt.sent_s)
        return any(attempt.answered_s == math.inf for attempt in later)

    async def init(self) -> None:
        """Fence earlier instances. A second call bumps the instance's own epoch (KIP-360)."""

        async def attempt() -> Struct:
            connection = await self.client.coordinator(TRANSACTION, self.transactional_id)
            self._owner.init_attempts.append(sent := InitAttempt(self.client.simulation.now_s))
            known_epoch = self._owner.epoch
            response = await connection.request(
                "init_producer_id", 5, transaction_timeout_ms=self.timeout_ms, **self._identity()
            )
            sent.answered_s = self.client.simulation.now_s
            self._check(response.error_code, "InitProducerId", FENCING_ERRORS if self.epoch >= 0 else ())
            if response.producer_epoch <= known_epoch:
                raise Violation(f"{self.client.name} got the epoch {response.producer_epoch} after {known_epoch}")
            self._init_attempt, self._idle_since_s = sent, sent.sent_s
            return response

        response = await self.client.retry(attempt)
        self.start_epoch(response.producer_id, response.producer_epoch)
        self._owner.epoch = max(self._owner.epoch, self.epoch)
        self._added.clear()

    async def enqueue(
        self, partition: Partition, records: Sequence[Record], *, codec: int = batches.NONE
    ) -> ProducerBatch:
        async def add_partition() -> None:
            topics = [{"name": partition[0], "partitions": [partition[1]]}]
            values = {f"v3_and_below_{key}": value for key, value in (self._identity() | {"topics": topics}).items()}
            response = await self._request_coordinator("add_partitions_to_txn", 3, **values)
            [row] = response.results_by_topic_v3_and_below[0].results_by_partition
            self._check(row.partition_error_code, "AddPartitionsToTxn")

        if self.version == 1 and partition not in self._added:
            await self.client.retry(add_partition)
            self._added.add(partition)
        return await super().enqueue(partition, records, codec=codec)

    async def send_offsets(self, values: Mapping[str, Any], expected: Collection[int]) -> None:
        """Commit offsets in the transaction.

        Args:
            values: The fields of TxnOffsetCommit that describe the group, the member and the offsets.
            expected: The errors of the group that raise Rejected.
        """

        async def add_offsets() -> None:
            fields = self._identity() | {"group_id": values["group_id"]}
            self._check(
                (await self._request_coordinator("add_offsets_to_txn", 3, **fields)).error_code, "AddOffsetsToTxn"
            )

        async def commit() -> None:
            connection = await self.client.coordinator(GROUP, values["group_id"])
            response = await connection.request("txn_offset_commit", 3 + self.version, **self._identity(), **values)
            for row in response.topics[0].partitions:
                self._check(row.error_code, "TxnOffsetCommit", {*FENCING_ERRORS, *expected})

        if self.version == 1:
            await self.client.retry(add_offsets)
        await self.client.retry(commit)

    async def end(self, *, is_commit: bool) -> None:
        """Commit or abort. The enqueued batches must have been flushed.

        In version 1, an attempt without a response can arrive later and end the next transaction, in Kafka too
        (KAFKA-17754). Unlike stock clients, this producer then bumps its epoch, so that the checks need no exception.
        """
        started_s, attempt_count, unanswered_count = self.client.simulation.now_s, 0, 0

        async def attempt() -> Struct:
            nonlocal attempt_count, unanswered_count
            self.is_outcome_unknown, attempt_count = attempt_count > 0, attempt_count + 1
            connection = await self.client.coordinator(TRANSACTION, self.transactional_id)
            unanswered_count += 1
            response = await connection.request("end_txn", 3 + self.version, committed=is_commit, **self._identity())
            unanswered_count -= 1
            self._check(response.error_code, "EndTxn")
            return response

        response = await self.client.retry(attempt)
        self._idle_since_s = started_s
        self._added.clear()
        if self.version == 2:
            self.start_epoch(response.producer_id, response.producer_epoch)
        elif unanswered_count:
            with suppress(Rejected):  # the next transaction fails instead
                await self.init()

    def _identity(self) -> dict[str, Any]:
        return {
            "transactional_id": self.transactional_id,
            "producer_id": self.producer_id,
            "producer_epoch": self.epoch,
        }

    async def _request_coordinator(self, api: str, version: int, **values: Any) -> Struct:
        return await (await self.client.coordinator(TRANSACTION, self.transactional_id)).request(api, version, **values)

    def _check(self, code: int, api: str, expected: Collection[int] = FENCING_ERRORS) -> None:
        if check_error(code, RETRIABLE_ERRORS, f"{api} of {self.client.name}", expected=expected):
            raise Rejected(code)
