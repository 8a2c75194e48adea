"""Random sequences of requests, zombie producers, failures, crashes and clock advances.

Invariants: data is visible if and only if its commit was acknowledged, only the latest producer of a transactional id
can write, no producer id and epoch pair is issued twice, and every transaction eventually completes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator
from typing import NamedTuple

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from odradek.broker.coordinator.errors import CoordinatorError
from odradek.broker.coordinator.transaction.state import (
    MAX_USABLE_EPOCH,
    PREPARED_STATES,
    ProducerIdAndEpoch,
    TransactionState,
)
from odradek.storage.types import TopicPartition
from tests.support.runner.waiting import settle
from tests.support.sim.groups import StorageDown
from tests.support.sim.transactions import TransactionRig, WrittenData, copy_with

IDS = ("x", "y")
TIMEOUT_MS = 2_000
PARTITIONS = tuple(TopicPartition("t", number) for number in range(3))

Action = tuple[str, int, int, int]
actions = st.lists(
    st.tuples(
        st.sampled_from(
            (
                "initialize",
                "reinitialize",
                "write",
                "write",
                "write",
                "end",
                "end",
                "end",
                "advance",
                "crash",
                "reload",
                "log fails",
                "log works",
                "partition fails",
                "partition works",
                "use up epochs",
            )
        ),
        st.integers(0, 1),
        st.integers(0, 5),
        st.integers(0, 3),
    ),
    min_size=30,
    max_size=90,
)


class ModelTransaction(NamedTuple):
    """A transaction as seen by its producer."""

    number: int
    producer: ProducerIdAndEpoch


class History:
    """Tracks the responses to producers and the data that consumers should see."""

    def __init__(self, server_version: int) -> None:
        self.rig = TransactionRig(server_version=server_version, timeout_check_interval_ms=1_000, partition_count=2)
        # All producers of each transactional id, oldest first. The last is the current one.
        self.producers: dict[str, list[ProducerIdAndEpoch]] = {key: [] for key in IDS}
        self.versions: dict[ProducerIdAndEpoch, int] = {}
        self.issued: set[ProducerIdAndEpoch] = set()
        # The producers' view of the open transactions, and the numbers of committed ones.
        self.open: dict[str, ModelTransaction | None] = dict.fromkeys(IDS)
        self.last: dict[ProducerIdAndEpoch, ModelTransaction] = {}
        self.committed: set[int] = set()
        self.written: dict[TopicPartition, set[int]] = {tp: set() for tp in PARTITIONS}
        self._count = 0

    async def apply(self, action: Action) -> None:
        name, id_index, number, kind = action
        key, tp = IDS[id_index], PARTITIONS[number % 3]
        coordinator = self.rig.coordinator
        if name == "advance":
            await self.rig.time.advance((10, 400, 1_100, 3_500)[kind])
        elif name == "crash":
            self.rig = self.rig.restarted()
        elif name == "reload":
            coordinator.update_leadership(2, ())
            coordinator.update_leadership(2, (0, 1))
        elif name == "log fails":
            self.rig.log.failure = StorageDown() if kind else RuntimeError("no space")
        elif name == "log works":
            self.rig.log.failure = None
        elif name == "partition fails":
            self.rig.partitions.failures[tp] = StorageDown()
        elif name == "partition works":
            self.rig.partitions.failures.pop(tp, None)
        elif name == "use up epochs":
            await self._exhaust_epoch(key)
        else:
            with contextlib.suppress(CoordinatorError):
                await self._send_request(name, key, tp, number, kind)
        if kind:
            await settle(12)

    async def _send_request(self, name: str, key: str, tp: TopicPartition, number: int, kind: int) -> None:
        producers = self.producers[key]
        if name == "initialize" or not producers:
            self._register_producer(key, await self.rig.init_producer_id(key, TIMEOUT_MS, None), version=2 * (kind % 2))
            return
        # Zombie producers also send requests.
        producer = producers[-1] if number < 4 else producers[-min(len(producers), number - 2)]
        if name == "reinitialize":
            before = producers[-1]
            after = await self.rig.init_producer_id(key, TIMEOUT_MS, producer)
            assert producer in producers[-2:]
            if after != before:
                self._register_producer(key, after, version=self.versions[producer])
        elif name == "write":
            await self._write(key, producer, tp)
        else:
            await self._end(key, producer, is_commit=kind < 2)

    def _register_producer(self, key: str, producer: ProducerIdAndEpoch, *, version: int) -> None:
        assert producer not in self.issued
        self.issued.add(producer)
        self.producers[key].append(producer)
        self.versions[producer] = version
        self.open[key] = None

    async def _write(self, key: str, producer: ProducerIdAndEpoch, tp: TopicPartition) -> None:
        codes = await self.rig.verify(key, *producer, [tp], add=True)
        if codes[tp]:
            return
        assert producer == self.producers[key][-1]
        transaction = self.open[key]
        if transaction is None:
            self._count += 1
            transaction = self.open[key] = self.last[producer] = ModelTransaction(self._count, producer)
        assert self.rig.partitions.produce(tp, WrittenData(*producer, transaction.number))
        self.written[tp].add(transaction.number)

    async def _end(self, key: str, producer: ProducerIdAndEpoch, *, is_commit: bool) -> None:
        version = self.versions[producer]
        after = await self.rig.end_transaction(key, producer, is_commit=is_commit, client_transaction_version=version)
        ended = self.last.get(producer)
        if is_commit:
            # A zombie that never started a transaction may be treated as retrying its successor's commit, which has no
            # effect.
            assert ended is not None or producer != self.producers[key][-1]
            self.committed.update(() if ended is None else (ended.number,))
        else:
            assert ended is None or ended.number not in self.committed
        self.open[key] = None
        if after not in self.issued:
            self._register_producer(key, after, version=version)
        elif version < 2:
            self.last.pop(producer, None) if not is_commit else None
        assert after == self.producers[key][-1]

    async def _exhaust_epoch(self, key: str) -> None:
        """Fast-forward an idle transactional id to its last usable epoch."""
        try:
            metadata = self.rig.state(key)
        except CoordinatorError:
            return
        if (
            metadata.state in PREPARED_STATES
            or metadata.state is TransactionState.ONGOING
            or metadata.is_epoch_exhausted
        ):
            return
        runtime = self.rig.coordinator._runtime
        for partition in runtime.active_partitions():
            shard = runtime.get_shard(partition)
            if key in shard.transactions and self.rig.log.failure is None:
                before = shard.transactions[key]
                after = copy_with(
                    before,
                    producer_epoch=MAX_USABLE_EPOCH,
                    last_producer_epoch=-1,
                    previous_producer_id=before.producer_id,
                    state=TransactionState.EMPTY,
                )
                shard.transactions[key] = after
                # Persist it too, so that a crash does not restore the old epoch.
                await runtime.execute(
                    partition,
                    lambda shard, after=after: shard._begin_transition(
                        key, after, shard._transition_context(key), None
                    ),
                )
                self._register_producer(key, after.producer, version=self.versions[self.producers[key][-1]])

    async def end(self) -> None:
        """Clear all faults, wait for transactions to complete and check the invariants."""
        self.rig.log.failure = None
        self.rig.partitions.failures.clear()
        await self.rig.time.advance(20_000)
        for key in IDS:
            if self.producers[key]:
                assert self.rig.state(key).state not in {*PREPARED_STATES, TransactionState.ONGOING}
        for tp in PARTITIONS:
            visible, undecided = self.rig.partitions.committed(tp)
            assert not undecided
            assert set(visible) == self.committed & self.written[tp]


@pytest.fixture
def silence() -> Iterator[None]:
    """Disable logging, to avoid rendering the many append failure tracebacks."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.slow
@pytest.mark.usefixtures("silence")
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(actions, st.sampled_from((0, 1, 2)))
def test_only_acknowledged_commits_are_visible(todo: list[Action], server_version: int) -> None:
    async def run() -> None:
        history = History(server_version)
        for action in todo:
            await history.apply(action)
        await history.end()

    asyncio.run(run())
