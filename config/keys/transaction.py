"""Broker configs for the transaction coordinator and the transaction state topic."""

from __future__ import annotations

from odradek.config.definition import ConfigKey, Range
from odradek.config.keys.helpers import BOOLEAN, CLUSTER_WIDE, INT, SHORT, broker_key, ignored_key

KEYS: tuple[ConfigKey, ...] = (
    broker_key(
        "transaction.max.timeout.ms", INT, 900_000, Range(1), "Maximum transaction timeout that a producer can request."
    ),
    broker_key(
        "transactional.id.expiration.ms",
        INT,
        604_800_000,
        Range(1),
        "Time without activity before a transactional ID expires.",
    ),
    broker_key(
        "transaction.abort.timed.out.transaction.cleanup.interval.ms",
        INT,
        10_000,
        Range(1),
        "Interval between checks for transactions past their timeout.",
    ),
    broker_key(
        "transaction.remove.expired.transaction.cleanup.interval.ms",
        INT,
        3_600_000,
        Range(1),
        "Interval between checks for expired transactional ids.",
    ),
    broker_key(
        "transaction.partition.verification.enable",
        BOOLEAN,
        True,
        None,
        "Whether the broker verifies that a partition belongs to an ongoing transaction before appending its records.",
        CLUSTER_WIDE,
    ),
    broker_key(
        "transaction.state.log.num.partitions",
        INT,
        50,
        Range(1),
        "Number of partitions in the transaction topic. Cannot be changed once the topic exists.",
    ),
    broker_key(
        "transaction.state.log.segment.bytes", INT, 104_857_600, Range(1), "Segment size of the transaction topic."
    ),
    broker_key(
        "add.partitions.to.txn.retry.backoff.ms",
        INT,
        20,
        Range(1),
        "Backoff before retrying to add a partition to a transaction.",
    ),
    broker_key(
        "add.partitions.to.txn.retry.backoff.max.ms",
        INT,
        100,
        Range(0),
        "Maximum backoff when retrying to add a partition to a transaction.",
    ),
    ignored_key("transaction.state.log.load.buffer.size", INT, 5_242_880, Range(1)),
    ignored_key("transaction.state.log.min.isr", INT, 2, Range(1)),
    ignored_key("transaction.state.log.replication.factor", SHORT, 3, Range(1)),
    ignored_key("transaction.two.phase.commit.enable", BOOLEAN, False),
)
