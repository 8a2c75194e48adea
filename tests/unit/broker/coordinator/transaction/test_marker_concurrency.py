"""The markers of a transaction are written independently of each other."""

import asyncio
from unittest.mock import Mock

from odradek.broker.coordinator.transaction.markers import TransactionMarkerSender
from odradek.broker.coordinator.transaction.state import TransactionMetadata
from odradek.storage.types import TopicPartition


async def test_waiting_markers_do_not_delay_the_others() -> None:
    partitions = frozenset(TopicPartition("t", index) for index in range(1500))
    remaining, all_started = set(partitions), asyncio.Event()

    async def append(tp: TopicPartition, *args: object, **kwargs: object) -> None:
        remaining.remove(tp)
        if not remaining:
            all_started.set()
        await all_started.wait()

    sender = TransactionMarkerSender(append, partitions.__contains__, Mock())
    transaction = TransactionMetadata(producer_id=1, timeout_ms=1, updated_ms=0, partitions=partitions)
    assert await asyncio.wait_for(sender.send("x", transaction, 0, lambda: False), 30)
