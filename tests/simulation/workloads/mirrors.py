"""The deployment mirrors a single node, which has its own scenario of faults, and is promoted."""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cached_property

from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.alter_mirror import MirrorOperation
from tests.simulation.client import COORDINATOR_ERRORS, LEADER_ERRORS, Client, Retriable, check_error
from tests.simulation.faults.processes import Kill
from tests.simulation.faults.services import Route, add_reverse_links, raise_links
from tests.simulation.mirroring import requests
from tests.simulation.mirroring.logs import LOCAL_PREFIX, PromotedLog, check_identical, list_committed, list_records
from tests.simulation.mirroring.requests import CommittedOffset
from tests.simulation.mirroring.source import (
    ACTIVE_GROUP,
    APPLICATIONS_HOST,
    COMPACTED,
    COPIED_GROUPS,
    INITIAL_PARTITIONS,
    MOVED_GROUP,
    PLAIN,
    TOPICS_PATTERN,
    TRIMMED,
    SourceLoad,
)
from tests.simulation.model.unsynced import UnsyncedWrite
from tests.simulation.node import PORT, Node
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.simulation.simulation import COMMON_PROPERTIES, SOURCE_HOST, SOURCE_SUBNET
from tests.simulation.workloads.ledger import EARLIEST
from tests.simulation.workloads.producer import Producer
from tests.simulation.workloads.records import fetch, produce, read_log
from tests.support.checkers.history.model import Partition
from tests.support.formats import batches
from tests.support.formats.batches import Batch, Record

LATEST = -1
PROGRESS_TIMEOUT_S = 120.0
"""For copying or promoting, once the faults on both sides have ended."""
READ_ONLY_ERROR = ErrorCode.POLICY_VIOLATION
LOCAL_COMMIT = CommittedOffset(1, "local")
NO_DURABILITY = {"odradek.log.journal.enable": "false", "odradek.log.flush.on.append": "false"}


class MirrorWorkload(Workload):
    """Runs the source's scenario, and creates the mirror."""

    def is_applicable(self) -> bool:
        """Run only if selected by name. There is one source, so several mirror workloads take turns by seed."""
        names = [name for name in self.scenario.options.workloads if name.startswith("mirror-")]
        return bool(names) and names[self.simulation.seed % len(names)] == self.name

    async def start_source(self, *, is_durable: bool) -> None:
        self.site = site = self.simulation.create_site("source", SOURCE_SUBNET)
        self.source = source = type(self.scenario)(
            site, self.scenario.options._replace(cluster_size=0, workloads=["none"])
        )
        source.faults = [fault for fault in source.faults if "store" not in fault.name]
        source.time_scale *= 2  # otherwise both sides would rarely be available together
        source.is_sequential = False
        properties = {
            **({"odradek.log.flush.on.append": "true"} if is_durable else NO_DURABILITY),
            "log.cleaner.backoff.ms": "2000",
            "transaction.abort.timed.out.transaction.cleanup.interval.ms": "1000",
        }
        site.nodes = [Node(site, 1, source.topology.dir_count, COMMON_PROPERTIES | source.properties | properties)]
        self.record(f"source settings={site.nodes[0].properties} faults={[fault.name for fault in source.faults]}")
        self.operator = Client(self.simulation, "mirror operator")
        await source.set_up()

    async def create_mirror(self) -> None:
        configs = {
            "bootstrap.servers": f"{SOURCE_HOST}:{PORT}",
            "mirror.topics.include": TOPICS_PATTERN,
            "mirror.groups.include": "app-.*",
            "mirror.sync.interval.ms": self.rng.choice((1_000, 5_000)),
            "mirror.quiet.period.ms": self.rng.choice((500, 2_000)),
            "mirror.max.bytes.per.second": self.rng.choice((0, 0, 2_000)),
        }
        self.record(str(configs))
        await requests.alter_mirror(self.operator, MirrorOperation.CREATE, configs)

    @property
    def is_repaired(self) -> bool:
        return self.scenario.is_ending and self.source.is_ending

    async def wait_for_progress(self, find_remaining: Callable[[], Awaitable[object]]) -> None:
        """Poll until nothing remains to be done."""
        since_s = self.simulation.now_s
        while remaining := await find_remaining():
            if not self.is_repaired:
                since_s = self.simulation.now_s
            if self.simulation.now_s - since_s > PROGRESS_TIMEOUT_S:
                raise Violation(f"no progress for {PROGRESS_TIMEOUT_S:g} s without faults: {remaining}")
            await asyncio.sleep(1)

    async def crash(self, node: Node, down_s: float) -> None:
        """Cut the power of a machine on either side, unless a fault controls it."""
        if node.is_held or not node.is_started:
            return
        scenario = self.source if node in self.site.nodes else self.scenario
        self.record(f"{node.name} loses power")
        node.is_held = True
        node.power_off()
        scenario.liveness.allow_recovery(Kill(scenario))
        await asyncio.sleep(down_s)
        node.power_on()
        node.start()
        node.is_held = False
        scenario.liveness.allow_recovery(Kill(scenario))


class PromotionWorkload(MirrorWorkload):
    """The source loses no acknowledged record, so no partition may fail."""

    operation: MirrorOperation

    @cached_property
    def needs_durability(self) -> bool:
        """Without durability, a single node must still keep the promoted copy. Local writes wait for the repairs."""
        return bool(self.scenario.topology.cluster_size) or len(self.scenario.workloads) > 1 or self.rng.random() < 0.5

    def draw_properties(self) -> dict[str, object]:
        durability = self.scenario.get_power_failure_settings() if self.needs_durability else NO_DURABILITY
        return {**durability, "log.cleaner.backoff.ms": 3_000}

    async def set_up(self) -> None:
        await self.start_source(is_durable=True)
        self.load = SourceLoad(self.site, self.scenario.time_scale)
        self._source_client = self.load.create_client("reader")
        self._is_promoting = self._is_promoted = False
        self._partitions: list[Partition] = list(INITIAL_PARTITIONS)
        self._seen: dict[Partition, list[Batch]] = defaultdict(list)
        self._written: dict[Partition, dict[int, bytes]] = defaultdict(dict)
        self._numbers = itertools.count()
        await self.load.set_up()
        self._old_producers = [await self._create_producer(f"old producer {number}", 1) for number in range(2)]
        member = await requests.join_group(self.operator, ACTIVE_GROUP)
        await self.create_mirror()
        await self._commit_durably(ACTIVE_GROUP, **member)
        for partition in INITIAL_PARTITIONS:
            if partition != COMPACTED and self.rng.random() < 0.4:
                await requests.enable_tiering(self.operator, partition[0])

    async def _commit_durably(self, group: str, **member: object) -> None:
        while True:
            sent_s = self.simulation.now_s
            await requests.commit(self.operator, group, PLAIN, LOCAL_COMMIT, **member)
            if await UnsyncedWrite(self.scenario, sent_s).wait():
                return

    async def _create_producer(self, name: str, node_id: int) -> Producer:
        producer = Producer(Client(self.simulation, name))
        producer.retriable_errors = LEADER_ERRORS | {READ_ONLY_ERROR}

        async def attempt() -> None:
            connection = await producer.client.connect(node_id)
            response = await connection.request("init_producer_id", 4, transactional_id=None)
            check_error(response.error_code, COORDINATOR_ERRORS, "InitProducerId")
            producer.start_epoch(response.producer_id, 0)

        await producer.client.retry(attempt)
        return producer

    async def run(self) -> None:
        self.loading = asyncio.create_task(self.load.run())
        writers = map(self._produce, self._old_producers if self.needs_durability else ())
        await asyncio.gather(self.source.run_workloads(), self.loading, self._operate(), self._consume(), *writers)
        await asyncio.sleep(self.scenario.session_timeout_s)  # every broker learns of the promotion
        self._new_producers = [
            await self._create_producer(f"new producer {node.id}", node.id) for node in self.simulation.nodes
        ]
        for producer in (*self._old_producers, *self._new_producers):
            await self._write(producer, self._partitions)

    async def promote(self) -> None:
        raise NotImplementedError

    async def stop_load(self) -> None:
        self.load.stopping.set()
        await self.loading

    async def _operate(self) -> None:
        """Promote during the faults, or after the copy has caught up without them."""
        share = self.rng.uniform(0.2, 1.2)
        deadline_s = self.simulation.now_s + min(share, 1) * self.scenario.options.duration_s
        while self.simulation.now_s < deadline_s:
            await self._supervise()
            if self.rng.random() < 0.1:
                await requests.alter_mirror(self.operator, MirrorOperation.PAUSE)
            await self.think(3)
        if share > 1:
            await self.stop_load()
            await self.wait_for_progress(self._find_lag)
            self.count("mirror: caught up")
        await self.promote()
        if self.needs_durability:
            await self._commit_durably(MOVED_GROUP)
        await asyncio.sleep(5)
        await self.stop_load()

    async def _supervise(self) -> set[str]:
        """Resume what is paused, and return the states of the partitions."""
        statuses = await requests.describe_mirror(self.operator)
        self._partitions = sorted({*self._partitions, *statuses})
        for partition, status in statuses.items():
            if status.gap_end_offset > (self.load.deleted_offset if partition == TRIMMED else 0):
                raise Violation(f"false gap: {status}")
            if status.gap_end_offset:
                self.count("mirror: deleted records skipped")
            if status.state in ("FAILED", "SOURCE_DELETED") or (status.warning and not status.gap_end_offset):
                raise Violation(f"false failure: {status}")
        states = {status.state for status in statuses.values()}
        if "PAUSED" in states:
            await requests.alter_mirror(self.operator, MirrorOperation.RESUME)
        return states

    @property
    def _is_durable(self) -> bool:
        return self.needs_durability or self.simulation.nodes[0].power_failure_s < 0

    async def _find_lag(self) -> str | None:
        await self._supervise()
        if missing := sorted({*self.load.partitions} - {*self._partitions}):
            return f"{missing} do not exist"
        for partition, timestamp in itertools.product(self._partitions, (LATEST, EARLIEST)):
            expected = await requests.find_offset(self._source_client, partition, timestamp)
            if (found := await requests.find_offset(self.operator, partition, timestamp)) != expected:
                return f"ListOffsets of {partition} for {timestamp} returns {found} instead of {expected}"
        return await self.compare_groups()

    async def compare_groups(self) -> str | None:
        for group in COPIED_GROUPS:
            expected = await requests.fetch_offsets(self._source_client, group)
            if (found := await requests.fetch_offsets(self.operator, group)) != expected:
                return f"the group offsets of {group} are {found} instead of {expected}"
        return None

    async def run_promotion(self) -> None:
        async def find_unpromoted() -> set[str]:
            if (states := await self._supervise()) - {"DRAINING", "STOPPING", "STOPPED"}:
                await requests.alter_mirror(self.operator, self.operation)
            return states - {"STOPPED"}

        self._is_promoting = True
        crashing = asyncio.create_task(self._interrupt_promotion())
        await self.wait_for_progress(find_unpromoted)
        self._is_promoted = True
        self.record("promoted")
        await crashing

    async def _interrupt_promotion(self) -> None:
        """The last steps are too short to meet the scenario's faults by chance."""
        if not self.scenario.faults or self.rng.random() < 0.3:
            return
        states = self.rng.choice((("STOPPING", "STOPPED"), ("STOPPED",)))

        def is_reached(node: Node) -> bool:
            manager = node.broker.mirrors.manager if node.is_started else None
            mirrors = manager.mirrors.values() if manager else ()
            return any(topic.state in states for mirror in mirrors for topic in mirror.topics.values())

        while not self._is_promoted and not any(map(is_reached, self.simulation.nodes)):  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        await asyncio.sleep(0.001 * 100 ** self.rng.random())
        self.count(f"mirror: power failure at {states[0]}")
        await self.crash(self.rng.choice(self.simulation.nodes), self.rng.choice((0.1, 15)))

    async def _consume(self) -> None:
        """Follow the copy at both isolation levels. The batches are compared with the source's in the end."""
        client, positions = Client(self.simulation, "mirror consumer"), defaultdict(int)
        while not self._is_promoting:
            partition = self.rng.choice(self._partitions)
            log = await requests.read_batches(client, partition, self.load.copied_offsets[partition])
            if log and not self._is_promoting:
                self._seen[partition] += log
                self.load.copied_offsets[partition] = log[-1].next_offset
            with suppress(Retriable):
                offset = max(positions[partition], self.load.deleted_offset if partition == TRIMMED else 0)
                fetched = await fetch(
                    client, partition, offset, is_committed=True, expected=[ErrorCode.OFFSET_OUT_OF_RANGE]
                )
                positions[partition] = fetched.next_offset
                self._check_committed(partition, fetched.records)
            await self.think(0.5)

    def _check_committed(self, partition: Partition, records: Sequence[Record]) -> None:
        if aborted := [record for record in records if record.value in self.load.uncommitted]:
            raise Violation(f"an aborted or open transaction is visible in {partition}: {aborted[0]}")

    async def _produce(self, producer: Producer) -> None:
        """The first write is rejected until the promotion. The source has a producer with the same id."""
        while not self.scenario.is_ending:
            await self._write(producer, self.rng.sample(INITIAL_PARTITIONS, 2))
            await self.think(2)

    async def _write(self, producer: Producer, partitions: Sequence[Partition]) -> None:
        for partition in partitions:
            value = b"%b %d" % (LOCAL_PREFIX, next(self._numbers))
            offset = await producer.send(partition, [Record(value, value, timestamp=self.simulation.now_ms())])
            if not self._is_promoting:
                raise Violation(f"{partition} has accepted a write before its promotion")
            if self._written[partition].setdefault(offset, value) != value:
                raise Violation(f"two local writes to {partition} have the offset {offset}")

    async def verify(self) -> None:
        self.logs = {partition: await self._verify_partition(partition) for partition in self._partitions}
        highest_id = max((batch.producer_id for log in self.logs.values() for batch in log.copied), default=-1)
        if (new_id := min(producer.producer_id for producer in self._new_producers)) <= highest_id:
            raise Violation(f"the new producer id {new_id} does not exceed the copied id {highest_id}")
        await self._verify_groups()

    async def _verify_partition(self, partition: Partition) -> PromotedLog:
        client, source = self.operator, await self.load.read_history(partition)
        log = PromotedLog.split(partition, await requests.read_batches(client, partition), source)
        log.check_local(self._written[partition])
        if partition == COMPACTED:
            log.check_compacted(source, self.load.offsets)
        else:
            deleted_offset = self.load.deleted_offset if partition == TRIMMED else 0
            log.check_prefix(source, deleted_offset)
            check_identical(partition, self._seen[partition], source, deleted_offset)
            if self._is_durable and log.end_offset < self.load.copied_offsets[partition]:
                raise Violation(f"{partition} has lost records from offset {log.end_offset} that a consumer had read")
        start_offset = await requests.find_offset(client, partition, EARLIEST)
        row = (await client.retry(lambda: fetch(client, partition, start_offset, is_committed=True))).row
        if row.last_stable_offset < row.high_watermark:
            raise Violation(f"{partition} still has an open transaction at offset {row.last_stable_offset}")
        visible = await read_log(client, partition, is_committed=True, offset=start_offset)
        self._check_committed(partition, visible)
        expected = [record for record in list_committed(log.copied + log.local) if record.offset >= start_offset]
        if partition == COMPACTED:  # the cleaner may have run between the two reads
            visible, expected = ({record.key: record for record in each} for each in (visible, expected))
        if visible != expected:
            raise Violation(f"a read_committed consumer of {partition} sees {visible} instead of {expected}")
        if log.local[0].attributes & batches.CONTROL:
            self.count("mirror: promotion added a marker")
        return log

    async def _verify_groups(self) -> None:
        active, moved = [await requests.fetch_offsets(self.operator, group) for group in (ACTIVE_GROUP, MOVED_GROUP)]
        if self._is_durable and active != {PLAIN: LOCAL_COMMIT}:
            raise Violation(f"the offsets of an active group were overwritten: {active}")
        if self.needs_durability and moved.get(PLAIN) != LOCAL_COMMIT:
            raise Violation(f"a commit after the promotion was overwritten: {moved}")
        for group in COPIED_GROUPS:
            for partition, (offset, metadata) in (await requests.fetch_offsets(self.operator, group)).items():
                *owner, source_offset = self.load.commits[metadata]
                if owner != [group, partition] or offset > min(source_offset, *self._written[partition]):
                    raise Violation(f"{group} would skip records of {partition} with the offset {offset} ({metadata})")


class PlannedPromotion(PromotionWorkload):
    name = "mirror-planned"
    operation = MirrorOperation.PROMOTE

    async def promote(self) -> None:
        if self.rng.random() < 0.5:  # the promotion begins with a lag
            await requests.alter_mirror(self.operator, MirrorOperation.PAUSE)
        await self.stop_load()
        await self.run_promotion()

    async def verify(self) -> None:
        await super().verify()
        for partition in self.load.partitions:
            end_offset = self.logs[partition].end_offset if partition in self.logs else 0
            records = list_records(await self.load.read_history(partition))
            if lost := [record.offset for record in records if record.offset >= end_offset]:
                raise Violation(f"the planned promotion has lost the offsets {lost} of {partition}")
        if difference := await self.compare_groups():
            raise Violation(f"after the planned promotion, {difference}")


class ForcedPromotion(PromotionWorkload):
    """The source's applications continue. In half of the seeds, the destination cannot reach the source."""

    name = "mirror-forced"
    operation = MirrorOperation.FORCE_PROMOTE

    async def promote(self) -> None:
        links = add_reverse_links([Route(node.host, SOURCE_HOST) for node in self.simulation.nodes])
        with raise_links(self.simulation.network, links if self.rng.random() < 0.5 else [], "silence_count"):
            await self.run_promotion()


class SourceTruncation(MirrorWorkload):
    """The source loses unflushed records in power failures, and reuses their offsets.

    All batches have the same number of records, so that their boundaries do not reveal the truncation.
    """

    name = "mirror-truncation"
    _partitions = tuple((PLAIN[0], index) for index in range(4))

    async def set_up(self) -> None:
        await self.start_source(is_durable=False)
        self._client = Client(self.site, "source producer", host=APPLICATIONS_HOST)
        await self._client.create_topic(PLAIN[0], len(self._partitions))
        await self.create_mirror()

    async def run(self) -> None:
        await asyncio.gather(self.source.run_workloads(), self._produce(), self._cut_power())
        await self.wait_for_progress(self._find_unsettled)

    async def _produce(self) -> None:
        """Never retry, so that a lost batch does not return. The last partitions are idle in most power failures."""
        while not self.is_repaired:
            [partition] = self.rng.choices(self._partitions, (20, 10, 2, 1))
            with suppress(Retriable):
                await produce(
                    self._client, partition, batches.from_values(self.rng.randbytes(8), timestamp=self.site.now_ms())
                )
            await self.think(0.2)

    async def _cut_power(self) -> None:
        """The source may grow beyond the end of the copy before the mirror reaches it again."""
        links = [Route(node.host, SOURCE_HOST) for node in self.simulation.nodes]
        await asyncio.sleep(self.rng.uniform(2, 10))
        while not self.source.repair_requested.done():
            with raise_links(self.simulation.network, links, "refusal_count"):
                await self.crash(self.site.nodes[0], 0.1)
                self._client.close()
                await asyncio.sleep(self.rng.choice((0, 20)))
            await self.think(15)

    async def _find_unsettled(self) -> str | None:
        """Each partition must either equal the source, or have failed at the point where the source has diverged."""
        for partition, status in (await requests.describe_mirror(self.operator)).items():
            copy, source = [await requests.read_batches(each, partition) for each in (self.operator, self._client)]
            matches = [batch in source for batch in copy]
            if matches != sorted(matches, reverse=True):
                raise Violation(f"{partition} was copied beyond an unreported truncation at {matches.index(False)}")
            if status.state == "FAILED" and all(matches):
                raise Violation(f"false failure: {status}")
            if status.state != "FAILED" and copy != source:
                return f"{'lag' if all(matches) else 'unreported truncation'}: {status}"
        return None

    async def verify(self) -> None:
        """A forced promotion keeps the records that the source has lost."""

        async def find_unpromoted() -> set[str]:
            return {status.state for status in (await requests.describe_mirror(self.operator)).values()} - {"STOPPED"}

        if "FAILED" in await find_unpromoted():
            self.count("mirror: truncation reported")
        copies = [await requests.read_batches(self.operator, partition) for partition in self._partitions]
        await requests.alter_mirror(self.operator, MirrorOperation.FORCE_PROMOTE)
        await self.wait_for_progress(find_unpromoted)
        for partition, copy in zip(self._partitions, copies, strict=True):
            if list_records(await requests.read_batches(self.operator, partition)) != list_records(copy):
                raise Violation(f"the promotion has changed the records of {partition}")
