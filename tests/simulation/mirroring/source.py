"""The applications that use the source of a mirror, and the history that the copy is compared with."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter, defaultdict
from contextlib import suppress

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import Client, check_error
from tests.simulation.mirroring.requests import ADMIN_ERRORS, CommittedOffset, build_commit, commit, read_batches
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.ledger import Ledger
from tests.simulation.workloads.producer import Producer, Rejected
from tests.simulation.workloads.transactional_producer import TransactionalId, TransactionalProducer
from tests.support.checkers.history.model import Partition
from tests.support.formats import batches
from tests.support.formats.batches import Batch, Record

APPLICATIONS_HOST = "10.0.9.4"
PLAIN, TRANSACTIONAL, COMPACTED, TRIMMED = ("plain", 0), ("transactional", 0), ("keyed", 0), ("trimmed", 0)
INITIAL_PARTITIONS = (PLAIN, TRANSACTIONAL, COMPACTED, TRIMMED)
LATE = ("late", 0)
TOPICS_PATTERN = "|".join(topic for topic, _ in (*INITIAL_PARTITIONS, LATE))
COPIED_GROUPS = ("app-copied", "app-exactly-once")
ACTIVE_GROUP = "app-active"
"""Also has a member at the destination."""
MOVED_GROUP = "app-moved"
"""Commits at the destination after the promotion."""


class SourceLoad:
    """Plain, transactional and compacted writes, group commits, DeleteRecords, and new partitions and topics.

    Attributes:
        stopping: Set it to make `run` return.
        offsets: By the unique value of each record that was sent. None until it has been acknowledged.
        uncommitted: The values of the transactions whose commit has not been requested.
        commits: By their unique metadata.
        deleted_offset: The highest offset of a DeleteRecords request for TRIMMED.
        copied_offsets: The highest end offsets that the caller has seen at the destination.
    """

    def __init__(self, site: Simulation, time_scale: float) -> None:
        self._site = site
        self._time_scale = time_scale
        self._rng = site.create_rng("load")
        self._numbers = itertools.count()
        self._admin = self.create_client("admin")
        self._producer = Producer(self.create_client("producer"))
        self._end_offsets: Counter[Partition] = Counter()
        self._archives: dict[Partition, list[Batch]] = defaultdict(list)
        self.partitions = list(INITIAL_PARTITIONS)
        self.stopping = asyncio.Event()
        self.offsets: dict[bytes, int | None] = {}
        self.uncommitted: set[bytes] = set()
        self.commits: dict[str, tuple[str, Partition, int]] = {}
        self.deleted_offset = 0
        self.copied_offsets: Counter[Partition] = Counter()

    def create_client(self, name: str) -> Client:
        return Client(self._site, f"source {name}", host=APPLICATIONS_HOST)

    async def set_up(self) -> None:
        compaction = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0.01, "segment.ms": 2_000}
        for partition in INITIAL_PARTITIONS:
            configs = compaction if partition == COMPACTED else {"segment.ms": self._rng.choice((3_000, 600_000))}
            await self._admin.create_topic(partition[0], 1, configs)
        # The first batch of the destination's first producer looks like a retry of this producer's only batch.
        first = Producer(self._admin)
        for producer, partition in itertools.product((first, self._producer), INITIAL_PARTITIONS):
            await self._write(producer, partition, max_count=1)
        for _ in range(self._rng.randint(2, 6)):  # raises the producer ids and epochs above those of the destination
            self._site.nodes[0].power_off()
            self._site.nodes[0].power_on()
            await self._site.start_nodes()
            self._admin.close()
            await self._write(Producer(self._admin), PLAIN)
        self._producer.client.close()

    async def run(self) -> None:
        await asyncio.gather(self._produce(), self._transact(1), self._transact(2), self._consume(), self._administer())
        for sock in list(self._site.network.sockets):  # a request that timed out must not arrive after the promotion
            if sock.peer.address[0] == APPLICATIONS_HOST:
                sock.reset()

    async def read_history(self, partition: Partition) -> list[Batch]:
        """Return the batches of a partition, including those that DeleteRecords has removed."""
        archive = self._archives[partition]
        archive += await read_batches(self._admin, partition, archive[-1].next_offset if archive else 0)
        return archive

    async def _think(self, mean_s: float) -> None:
        """End early, so that the last operations just precede a planned promotion."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self.stopping.wait(), self._rng.expovariate(1 / (mean_s * self._time_scale)))

    async def _write(self, producer: Producer, partition: Partition, *, max_count: int = 4) -> list[bytes]:
        rng, now_ms = self._rng, self._site.now_ms()
        values = [b"source %d" % next(self._numbers) for _ in range(rng.randint(1, max_count))]
        self.offsets |= dict.fromkeys(values)
        self.uncommitted.update(values if producer.transactional_id else ())
        records = [Record(value, b"%d" % rng.randrange(8), timestamp=now_ms) for value in values]
        offset = await producer.send(partition, records, codec=rng.choice(list(batches.CODECS.values())))
        self.offsets.update(zip(values, itertools.count(offset)))
        self._end_offsets[partition] = max(self._end_offsets[partition], offset + len(values))
        return values

    async def _produce(self) -> None:
        while not self.stopping.is_set():
            await self._think(0.3)
            if self._rng.random() < 0.03:
                await self._producer.init()
            await self._write(self._producer, self._rng.choice(self.partitions))

    async def _transact(self, version: int) -> None:
        rng, client, owner = self._rng, self.create_client(f"transactions {version}"), TransactionalId(f"app-{version}")
        while not self.stopping.is_set():
            producer = TransactionalProducer(client, owner, version=version, timeout_ms=10_000)
            await producer.init()
            with suppress(Rejected):
                while not self.stopping.is_set():
                    values = []
                    for partition in (TRANSACTIONAL, rng.choice((TRANSACTIONAL, COMPACTED, TRIMMED))):
                        values += await self._write(producer, partition)
                        await self._think(0.8)
                    if rng.random() < 0.5:
                        await producer.send_offsets(build_commit(*self._draw_commit(COPIED_GROUPS[1])), ())
                    if self.stopping.is_set() and rng.random() < 0.2:
                        return  # a planned promotion must wait for the timeout
                    if is_commit := rng.random() < 0.6:
                        self.uncommitted.difference_update(values)
                    await producer.end(is_commit=is_commit)
                    if version == 1 and partition == TRIMMED:
                        break  # needs a new epoch: recovery cannot restore a sequence number from deleted records

    def _draw_commit(self, group: str) -> tuple[str, Partition, CommittedOffset]:
        partition, metadata = self._rng.choice((PLAIN, *self.partitions)), f"source {next(self._numbers)}"
        end_offset = self._end_offsets[partition]
        offset = end_offset if self._rng.random() < 0.8 else self._rng.randint(0, end_offset)
        self.commits[metadata] = group, partition, offset
        return group, partition, CommittedOffset(offset, metadata)

    async def _consume(self) -> None:
        client = self.create_client("consumer")
        while not self.stopping.is_set():
            await self._think(1.5)
            for group in (COPIED_GROUPS[0], ACTIVE_GROUP, MOVED_GROUP):
                await commit(client, *self._draw_commit(group))

    async def _administer(self) -> None:
        while not self.stopping.is_set():
            await self._think(5)
            await self._rng.choice((self._delete_records, self._delete_records, self._add_partition))()

    async def _delete_records(self) -> None:
        """Often also delete records that have not been copied."""
        end_offset = (await self.read_history(TRIMMED))[-1].next_offset
        limit = end_offset if self._rng.random() < 0.6 else min(end_offset, self.copied_offsets[TRIMMED])
        self.deleted_offset = max(self.deleted_offset, limit - self._rng.choice((0, 1, 5)))
        self._site.timeline.record(self._admin.name, f"DeleteRecords before {self.deleted_offset}")
        await Ledger(self._site, TRIMMED).delete_records(self._admin, self.deleted_offset)

    async def _add_partition(self) -> None:
        partition = (PLAIN[0], sum(topic == PLAIN[0] for topic, _ in self.partitions))

        async def grow() -> None:
            topics = [{"name": partition[0], "count": partition[1] + 1, "assignments": None}]
            connection = await self._admin.any_broker()
            [row] = (await connection.request("create_partitions", 3, topics=topics, timeout_ms=5_000)).results
            check_error(row.error_code, ADMIN_ERRORS, "CreatePartitions", expected=[ErrorCode.INVALID_PARTITIONS])

        if LATE not in self.partitions and self._rng.random() < 0.4:
            partition = LATE
            await self._admin.create_topic(LATE[0], 1)
        else:
            await self._admin.retry(grow)
        self.partitions.append(partition)
        await self._write(Producer(self._admin), partition)
