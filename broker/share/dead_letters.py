"""Writes the dead letters of share groups to their dead-letter queue topics (KIP-1191).

The broker produces them on its own behalf. As in Kafka, the consumer needs no permission on the topic. Instead, the
topic must have errors.deadletterqueue.group.enable=true and the configured name prefix.

Unlike Kafka, which gives up after five attempts or one permanent error, the share-partition retries until a write
succeeds or the group no longer has a dead-letter queue. See Kafka's ShareGroupDLQStateManager.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice, repeat
from typing import TYPE_CHECKING, Final

from odradek.broker.client.peers import MAX_PRODUCE_CONNECTIONS, Peers, PeerUnavailable
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.topics import NewTopic
from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig
from odradek.broker.metadata.features import supports_dead_letter_queues
from odradek.broker.metadata.image import GROUP_RESOURCE, NO_LEADER, TopicImage
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import ACKS_ALL, Partition
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.instruments import ShareStats
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.broker.share.dead_letter_records import (
    DeadLetterBatch,
    DeadLetters,
    build_dead_letter_batch,
    find_originals,
)
from odradek.broker.share.partition import DeadLetterError, SharePartition
from odradek.config.share_groups import (
    DEAD_LETTER_ENABLE_KEY,
    DeadLetterQueue,
    build_dead_letter_policy,
    find_dead_letter_queue,
)
from odradek.protocol.errors import ErrorCode, KafkaError
from odradek.protocol.messages.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceData,
)
from odradek.protocol.records.errors import PoolLimitExceeded
from odradek.storage.env.clock import Clock
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.errors import OffsetInRemoteTier
from odradek.storage.segment.region import FileRegion, Region

if TYPE_CHECKING:
    from odradek.broker.remote.reader import RemoteLogReader

logger = logging.getLogger(__name__)

PRODUCE_VERSION: Final = 13
"""It has topic ids, so a topic that is created with the same name after the checks gets no dead letters."""
PRODUCE_TIMEOUT_MS: Final = 30_000
"""As in Kafka. A write that times out usually succeeds later, so a shorter timeout would cause duplicates."""
WAIT_TIMEOUT_S: Final = 35.0
"""For the creation of the topic, a download of the source records, a Produce response, and a flush."""
FENCING_CHECK_INTERVAL_S: Final = 0.5
MAX_BATCH_LETTERS: Final = 1_000
READ_BYTES: Final = 256 * 1024
LOG_INTERVAL_S: Final = 10.0

_SIZE_ERRORS: Final = (ErrorCode.MESSAGE_TOO_LARGE, ErrorCode.RECORD_LIST_TOO_LARGE)


class DeadLetterWriter:
    """Implements `DeadLetterQueues`.

    Each destination broker has a few slots. They bound the memory of the batches, and a silent broker holds only
    its own.

    Args:
        get_remote_reader: Raises RemoteStorageError if the broker has no remote tier.
        produce: Appends a batch to a partition that this broker leads. See `LocalProducer.send`.
        executors: Reads and decodes the source records.
    """

    def __init__(
        self,
        *,
        node_id: int,
        controller: Controller,
        dynamic_config: DynamicBrokerConfig,
        partitions: PartitionManager,
        get_remote_reader: Callable[[], RemoteLogReader],
        produce: Callable[[TopicImage, int, bytearray, str], Awaitable[PartitionProduceResponse | None]],
        peers: Peers,
        executors: Executors,
        clock: Clock,
        stats: ShareStats,
    ) -> None:
        self._node_id = node_id
        self._controller = controller
        self._dynamic_config = dynamic_config
        self._partitions = partitions
        self._get_remote_reader = get_remote_reader
        self._produce = produce
        self._peers = peers
        self._executors = executors
        self._clock = clock
        self._stats = stats
        self._slots = defaultdict[int, asyncio.Semaphore](partial(asyncio.Semaphore, MAX_PRODUCE_CONNECTIONS))
        self._failure_log = LogRateLimiter(LOG_INTERVAL_S)

    def is_enabled(self, group_id: str) -> bool:
        """See `DeadLetterQueues`."""
        return supports_dead_letter_queues(self._controller.image) and self.find_queue(group_id) is not None

    def find_queue(self, group_id: str) -> DeadLetterQueue | None:
        """See `DeadLetterQueues`."""
        return find_dead_letter_queue(self._controller.image.configs.get((GROUP_RESOURCE, group_id), {}))

    async def write(self, source: SharePartition, queue: DeadLetterQueue, letters: Sequence[DeadLetters]) -> int:
        """See `DeadLetterQueues`."""
        try:
            batch = await self._write(source, queue, letters)
        except (DeadLetterError, KafkaError, PeerUnavailable, OSError) as failure:
            self._stats.dead_letter_failures += 1
            reason = "The write timed out." if isinstance(failure, TimeoutError) else str(failure) or repr(failure)
            if self._failure_log.allow(loop_time_s()):
                logger.warning(
                    "cannot write dead letters group=%.200r partition=%s topic=%.250r reason=%.500r",
                    source.key.group_id, source.partition.tp, queue.topic, reason,
                )  # fmt: skip
            raise DeadLetterError(reason) from None
        self._stats.dead_letters += batch.letter_count
        self._stats.uncopied_dead_letters += batch.letter_count - batch.copy_count if queue.copies_records else 0
        return batch.letter_count

    async def _write(
        self, source: SharePartition, queue: DeadLetterQueue, letters: Sequence[DeadLetters]
    ) -> DeadLetterBatch:
        max_count, copies_records = MAX_BATCH_LETTERS, queue.copies_records
        backoff, deadline_s = Backoff(0.01, 0.5), loop_time_s() + WAIT_TIMEOUT_S
        while True:
            topic = await self._get_topic(queue.topic, source.tenant)
            index = source.key.partition % len(topic.partitions)
            leader = topic.partitions[index].leader
            if leader == NO_LEADER:
                raise DeadLetterError(f"Partition {index} of the topic has no leader.")
            async with self._slots[leader]:
                batch = await self._build_batch(source, letters, max_count, topic.name, copies_records)
                error = None if batch is None else await self._send(leader, topic, index, batch.data, source.tenant)
            if batch is None:
                if loop_time_s() > deadline_s:
                    raise DeadLetterError("The source records cannot be read.")
                await backoff.sleep()
            elif error is None:
                batch = batch._replace(data=bytearray())  # the slot no longer covers it
                if leader == self._node_id:  # otherwise a power failure could keep the archived state, but not these
                    async with timeout(WAIT_TIMEOUT_S):
                        await self._partitions.get(topic.name, index).acknowledgement.sync()
                return batch
            elif error.error_code in _SIZE_ERRORS and (batch.letter_count > 1 or batch.copy_count):
                # The leader has a lower limit than this broker, or its compression has enlarged the batch.
                max_count = max(1, batch.letter_count // 2)
                copies_records &= batch.letter_count > 1
                batch = None
            elif error.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                raise DeadLetterError("The brokers' principal needs WRITE on the topic, or must be in super.users.")
            else:
                code = ErrorCode.for_code(error.error_code)
                raise DeadLetterError(f"{code.name}: {error.error_message or code.text}")

    async def _get_topic(self, name: str, tenant: str) -> TopicImage:
        """Return a topic that may receive dead letters, after creating it if that is allowed."""
        controller = self._controller
        policy = build_dead_letter_policy(self._dynamic_config.resolver(controller.image))
        if name.startswith("__"):
            raise DeadLetterError("The topic name starts with two underscores.")
        if not name.startswith(policy.topic_name_prefix):
            raise DeadLetterError(f"The topic name does not start with {policy.topic_name_prefix!r}.")
        creation_error = None
        if name not in controller.image.topics_by_name and policy.auto_create_topics:
            configs = (DEAD_LETTER_ENABLE_KEY, "true"), ("message.timestamp.type", "CreateTime")
            async with timeout(WAIT_TIMEOUT_S):
                [result] = await controller.create_topics([NewTopic(name, configs=configs)], principal=tenant)
            creation_error = result.error
        image = controller.image
        if name not in image.topics_by_name:
            raise DeadLetterError(f"The topic does not exist. {creation_error or ''}".strip())
        if not self._dynamic_config.resolver(image).topic_value(DEAD_LETTER_ENABLE_KEY, image.topic_config(name)):
            raise DeadLetterError(f"The topic does not have {DEAD_LETTER_ENABLE_KEY}=true.")
        return image.topics_by_name[name]

    async def _build_batch(
        self, source: SharePartition, ranges: Sequence[DeadLetters], max_count: int, topic: str, copies_records: bool
    ) -> DeadLetterBatch | None:
        """Build a batch of the first dead letters. Return None if their source records are not available yet."""
        partition, executors, tenant = source.partition, self._executors, source.tenant
        image, data = self._controller.image, b""
        max_bytes = self._dynamic_config.log_config(topic, image).max_message_bytes
        letters = list(islice(((offset, entry) for entry in ranges for offset in entry.offsets), max_count))
        offsets = [offset for offset, _ in letters]
        if deleted_count := bisect_left(offsets, partition.log.log_start_offset):
            del letters[deleted_count:]
        elif copies_records:
            region = self._locate(partition, offsets[0], offsets[-1])
            if region is None:
                return None
            try:
                if isinstance(region, FileRegion):
                    read = partial(region.read_at, region.size, region.position)
                    data = await executors.run(Pool.READ, read, disk=partition.log.disk)
                else:
                    data = bytes(region.data)
            finally:
                region.release()
        timestamp_ms = self._clock.now_ms()

        def build(pooled: bool) -> DeadLetterBatch:
            return build_dead_letter_batch(
                letters,
                find_originals(data, offsets, pooled=pooled) if data else repeat(None),
                group_id=source.key.group_id,
                source=partition.tp,
                timestamp_ms=timestamp_ms,
                max_bytes=max_bytes,
            )

        try:
            return await executors.run(Pool.CPU, partial(build, True), tenant)
        except PoolLimitExceeded:
            return await executors.run(Pool.SERIAL, partial(build, False), tenant)

    def _locate(self, partition: Partition, first: int, last: int) -> Region | None:
        """Locate the batches from offset `first` onwards. Return None while they are being downloaded or checked."""
        log = partition.log
        if log.disk.is_stalled:
            raise log.disk.unavailable_error()
        try:
            return log.read(first, max_bytes=READ_BYTES, max_offset=log.high_watermark, min_one_batch=True).region
        except OffsetInRemoteTier:
            region, _, local_offset = self._get_remote_reader().read(
                partition,
                first,
                max_bytes=READ_BYTES,
                max_offset=log.high_watermark,
                min_one_batch=True,
                include_aborted=False,
                last_offset=last,
            )
        return region if local_offset < 0 else self._locate(partition, local_offset, last)

    async def _send(
        self, leader: int, topic: TopicImage, index: int, records: bytearray, tenant: str
    ) -> PartitionProduceResponse | None:
        """Produce a batch with acks=all, and return the partition's response if it has an error."""
        if leader != self._node_id:
            data = TopicProduceData(topic.name, topic.topic_id, [PartitionProduceData(index, records)])
            request = ProduceRequest(acks=ACKS_ALL, timeout_ms=PRODUCE_TIMEOUT_MS, topic_data=[data])
            row = (await self._request(leader, request)).responses[0].partition_responses[0]
            return row if row.error_code else None
        async with timeout(WAIT_TIMEOUT_S):
            return await self._produce(topic, index, records, tenant)

    async def _request(self, node_id: int, request: ProduceRequest) -> ProduceResponse:
        """Wait for a slow broker, but time out as soon as it is fenced, because its partitions get new leaders."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def check_fencing() -> None:
            nonlocal timer
            broker = self._controller.image.brokers.get(node_id)
            if broker is None or broker.fenced:
                scope.reschedule(loop.time())
            else:
                timer = loop.call_later(FENCING_CHECK_INTERVAL_S, check_fencing)

        async with timeout(None) as scope:
            timer = loop.call_later(FENCING_CHECK_INTERVAL_S, check_fencing)
            try:
                response: ProduceResponse = await self._peers.request(
                    node_id, request, PRODUCE_VERSION, timeout_s=WAIT_TIMEOUT_S
                )
                return response
            finally:
                timer.cancel()
