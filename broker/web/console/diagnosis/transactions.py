"""Finds transactions that have been open for too long.

The coordinator reports a long-running transaction, because it knows the transactional id. The partition's leader
reports a hanging one, which no coordinator knows (KIP-664). No finding includes the producer id, because
DescribeProducers requires READ on the topic, and a finding requires only DESCRIBE.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from odradek.broker.coordinator.transaction.records import group_by_topic
from odradek.broker.coordinator.transaction.state import TransactionMetadata, TransactionState
from odradek.broker.runtime.names import is_long_name
from odradek.broker.web.console.diagnosis.problems import Explanation, Finding, Problem
from odradek.broker.web.console.formatting import format_duration, format_partitions
from odradek.storage.types import TopicPartition

LONG_RUNNING_MS = 5 * 60_000
HANGING_GRACE_MS = 60_000
MAX_TOPICS_PER_TRANSACTION = 10
_TOOL = "kafka-transactions.sh --bootstrap-server $BOOTSTRAP_SERVER"


class OpenTransaction(NamedTuple):
    """The oldest open transaction of a partition. Only the offset is known if another broker leads the partition."""

    first_offset: int
    age_ms: int = 0
    """The time since this broker first saw it hold back the last stable offset."""
    transactional_id: str | None = None
    """None unless a coordinator on this broker has the partition in the producer's current transaction."""
    is_mirrored: bool = False
    """Whether the partition belongs to a mirror, so that the producer and its coordinator are at the source."""


def check_hanging(
    transactions: Mapping[TopicPartition, OpenTransaction], max_timeout_ms: int | None
) -> Iterator[Finding]:
    """Report those `transactions` that no local coordinator knows.

    `max_timeout_ms` is how long another coordinator may keep one open, or None if this broker knows all transactions.
    """
    min_age_ms = HANGING_GRACE_MS + (max_timeout_ms or 0)
    explanation = Explanation(evidence="It is older than transaction.max.timeout.ms.")
    if max_timeout_ms is None:
        explanation = Explanation(
            "No coordinator is going to end it.",
            "The coordinator has no record of this transaction.",
        )
    for tp, transaction in transactions.items():
        if transaction.transactional_id is None and not transaction.is_mirrored and transaction.age_ms >= min_age_ms:
            yield Finding(
                Problem.HANGING_TRANSACTION,
                f"A transaction has been hanging in {tp} at offset "
                f"{transaction.first_offset:,} for at least {format_duration(transaction.age_ms / 1000)}",
                topic=tp.topic,
                explanation=explanation,
                command=f"{_TOOL} abort --topic {tp.topic} --partition {tp.partition} "
                f"--start-offset {transaction.first_offset}",
                record=(tp.partition, transaction.first_offset),
            )


def check_long_running(transactions: Mapping[str, TransactionMetadata], now_ms: int) -> Iterator[Finding]:
    """Report, once per topic, those `transactions` (by transactional id) that are ongoing for long at `now_ms`."""
    for transactional_id, transaction in transactions.items():
        age_ms = now_ms - transaction.started_ms
        if transaction.state is not TransactionState.ONGOING or age_ms < LONG_RUNNING_MS:
            continue
        remaining = format_duration(max(transaction.timeout_ms - age_ms, 0) / 1000)
        for topic, indexes in list(group_by_topic(transaction.partitions).items())[:MAX_TOPICS_PER_TRANSACTION]:
            yield Finding(
                Problem.LONG_TRANSACTION,
                f"A transaction has been open in "
                f"{format_partitions(topic, indexes)} for {format_duration(age_ms / 1000)}, "
                f"and times out in {remaining}",
                topic=topic,
                transactional_id=transactional_id,
                command=f"{_TOOL} forceTerminateTransaction --transactionalId={shlex.quote(transactional_id)}"
                if not is_long_name(transactional_id)
                else "",  # a truncated command would name another id,
            )
