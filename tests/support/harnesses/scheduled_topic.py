"""A topic with scheduled delivery, accessed through the API handlers with a manual clock."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from odradek.broker.api.admin.partitions import DeleteRecordsApi
from odradek.broker.api.fetch.list_offsets import ListOffsetsApi
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.produce.handler import ProduceApi
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.waiting import resolve
from odradek.config.views import LogConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.delete_records import DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic
from odradek.protocol.messages.list_offsets import LATEST, ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic
from odradek.protocol.messages.produce import PartitionProduceData, ProduceRequest, TopicProduceData
from odradek.protocol.records.builder import build_batch
from odradek.storage.env.fs import FileSystem
from tests.support.harnesses.handlers import call_handler
from tests.support.harnesses.partition_host import PartitionHost, request_context
from tests.support.harnesses.transaction_verifier import ScriptedVerifier

TOPIC = "t"
FOREVER = (1 << 63) - 1
SCHEDULED = LogConfig(delivery_mode="scheduled")
CLOCK_UNCERTAINTY_MS = SCHEDULED.delivery_clock_uncertainty_ms


class ScheduledTopicHarness:
    """A broker with one single-partition topic. Times are given in milliseconds from now."""

    def __init__(self, directory: Path, *, config: LogConfig = SCHEDULED, fs: FileSystem | None = None) -> None:
        self.executors = Executors()
        self.host = PartitionHost(directory, executors=self.executors, fs=fs)
        self._fs = fs
        self.directory = directory
        manager = self.host.manager
        verifier = ScriptedVerifier(manager)
        self._produce = ProduceApi(
            manager,
            self.host.image,
            LeaderHints(self.host.image),
            self.executors,
            verifier,
            frozenset(),
            self.host.clock,
        )
        self._offsets = ListOffsetsApi(manager, self.executors)
        self._deletions = DeleteRecordsApi(manager, self._skip_checkpoint)
        self.host.configs[TOPIC] = config
        self.partition: Partition

    async def _skip_checkpoint(self) -> None:
        """Do nothing; these tests do not need durable log start offsets."""

    def create(self, **changes: Any) -> Partition:
        """Create the topic."""
        config = replace(self.host.configs[TOPIC], **changes)
        self.partition = self.host.create(TOPIC, config=config)
        return self.partition

    def configure(self, **changes: Any) -> None:
        """Change the topic's config."""
        self.host.configure(TOPIC, replace(self.host.configs[TOPIC], **changes))

    @property
    def now_ms(self) -> int:
        """The wall clock time."""
        return self.host.clock.now_ms()

    def advance_ms(self, ms: int) -> None:
        """Advance the clock, running the scheduler whenever its timer fires."""
        self.host.timers.advance_ms(ms)

    def shift_wall_clock(self, by_ms: int) -> None:
        """Shift the wall clock without affecting monotonic time or timers."""
        self.host.clock.wall_offset_ms += by_ms

    async def produce(
        self, *delays_ms: int, at: int | None = None, acks: int = -1, batch: bytearray | None = None, **options: Any
    ) -> tuple[int, int]:
        """Produce one record per delay, or one with timestamp `at`. Returns (error code, base offset)."""
        times = [at] if at is not None else [self.now_ms + ms for ms in delays_ms]
        if batch is None:
            batch = build_batch([(b"k", b"v" * 20, (), time) for time in times], **options)
        data = PartitionProduceData(index=0, records=memoryview(bytes(batch)))
        request = ProduceRequest(
            acks=acks, timeout_ms=1000, topic_data=[TopicProduceData(name=TOPIC, partition_data=[data])]
        )
        response = await call_handler(self._produce, request, request_context(ApiKey.PRODUCE, 12))
        assert response is not None
        partition_response = response.responses[0].partition_responses[0]
        self.message = partition_response.error_message
        return partition_response.error_code, partition_response.base_offset

    def append(self, delay_ms: int) -> None:
        """Append one record directly to the partition."""
        self.partition.append(build_batch([(b"k", b"v")], timestamp=self.now_ms + delay_ms))

    async def list_offset(self, timestamp: int = LATEST, *, isolation_level: int = 0, replica_id: int = -1) -> int:
        """Look up an offset by timestamp, by default the latest."""
        error, offset = await self.try_list_offset(
            timestamp, 30_000, isolation_level=isolation_level, replica_id=replica_id
        )
        assert not error
        return offset

    async def try_list_offset(self, timestamp: int, timeout_ms: int, **options: int) -> tuple[int, int]:
        """Look up an offset with a timeout and return (error code, offset)."""
        partition_request = ListOffsetsPartition(partition_index=0, timestamp=timestamp, current_leader_epoch=-1)
        topic = ListOffsetsTopic(name=TOPIC, partitions=[partition_request])
        request = ListOffsetsRequest(**{"replica_id": -1, **options}, topics=[topic], timeout_ms=timeout_ms)
        response = await resolve(self._offsets.list_offsets(request, request_context(ApiKey.LIST_OFFSETS, 11)))
        partition_response = response.topics[0].partitions[0]
        return partition_response.error_code, partition_response.offset

    async def delete_records(self, offset: int, timeout_ms: int = 30_000) -> tuple[int, int]:
        """Delete records before an offset and return (error code, low watermark)."""
        topic = DeleteRecordsTopic(name=TOPIC, partitions=[DeleteRecordsPartition(partition_index=0, offset=offset)])
        request = DeleteRecordsRequest(topics=[topic], timeout_ms=timeout_ms)
        response = await self._deletions.delete_records(request, request_context(ApiKey.DELETE_RECORDS, 2))
        partition_response = response.topics[0].partitions[0]
        return partition_response.error_code, partition_response.low_watermark

    async def restart(self) -> ScheduledTopicHarness:
        """Shut down cleanly and restart with the same files, clock and config."""
        await self.close(clean=True)
        restarted = ScheduledTopicHarness(self.directory, config=self.host.configs[TOPIC], fs=self._fs)
        restarted.host.clock.wall_ms, restarted.host.clock.wall_offset_ms = (
            self.host.clock.wall_ms,
            self.host.clock.wall_offset_ms,
        )
        restarted.host.publish_initial_image({TOPIC: 1}, epoch=1)
        partition = restarted.host.manager.find((TOPIC, 0))
        assert partition is not None
        restarted.partition = partition
        return restarted

    async def close(self, *, clean: bool = False) -> None:
        """Close the scheduler, logs and executors."""
        await self.host.delivery_scheduler.close()
        if self.host.disk is not None:
            await self.host.disk.close()
        self.host.logs.close(clean=clean)
        self.executors.close()
