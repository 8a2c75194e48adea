"""Finds the source leaders of partitions, and the source topics that were deleted or recreated.

One broker's metadata may be stale. A missing topic, another topic id or a lower leader epoch is therefore believed only
if most of the brokers that are asked respond, and none of them has newer metadata.
"""

from collections.abc import Sequence

from odradek.broker.client.errors import ClientError, ResponseError, raise_for_error
from odradek.broker.mirror.leader_endpoint import FetchRoute
from odradek.broker.mirror.log import MAX_LEADER_EPOCH
from odradek.broker.mirror.model import FailureKind
from odradek.broker.mirror.partition import Divergence, MirrorPartition
from odradek.broker.mirror.source import SourceCluster
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.timeouts import timeout
from odradek.broker.runtime.waiting import gather_inline
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.metadata import (
    MetadataRequest,
    MetadataRequestTopic,
    MetadataResponse,
    MetadataResponsePartition,
    MetadataResponseTopic,
)

MAX_POLLED_BROKERS = 5
POLL_TIMEOUT_S = 2.0


class SourceLeaders:
    """The result of one metadata lookup."""

    def __init__(self, source: SourceCluster) -> None:
        self._source = source
        self._topic_ids: dict[str, bytes] = {}
        self._topics: dict[str, MetadataResponseTopic] = {}
        self._leaders: dict[tuple[str, int], MetadataResponsePartition] = {}
        self._scheduled: dict[str, bool] = {}
        self._has_majority = False

    async def load(self, partitions: Sequence[MirrorPartition]) -> None:
        """Ask the source about the topics of some partitions, or raise ClientError."""
        self._topic_ids = {p.topic.name: p.topic.source_topic_id for p in partitions}
        await self._merge(await self._source.metadata(list(self._topic_ids)))
        if doubtful := sorted({p.topic.name async for p in sliced(partitions) if self._may_be_stale(p)}):
            topics = [MetadataRequestTopic(name=name) for name in doubtful]
            request = MetadataRequest(topics=topics, allow_auto_topic_creation=False)
            node_ids = self._source.broker_ids[:MAX_POLLED_BROKERS]
            response_count = sum(await gather_inline(self._poll(node_id, request) for node_id in node_ids))
            self._has_majority = 2 * response_count > len(node_ids)
        # The local config alone does not prove that the source is Odradek.
        if scheduled := sorted({p.topic.name for p in partitions if p.local.log.config.is_scheduled}):
            for name, configs in (await self._source.describe_topic_configs(scheduled)).items():
                self._scheduled[name] = any((c.name, c.value) == ("delivery.mode", "scheduled") for c in configs)

    def find(self, partition: MirrorPartition) -> tuple[FetchRoute, int] | None:
        """Return where to fetch a partition and its leader epoch there, or None if the topic has been deleted.

        Raises:
            Divergence: The topic has been recreated, or has lost the partition.
            ClientError: The partition is unavailable.
        """
        name = partition.topic.name
        if (topic := self._topics.get(name)) is None:
            raise ResponseError(ErrorCode.LEADER_NOT_AVAILABLE)
        if self._may_be_stale(partition) and not self._has_majority:
            raise ClientError("The source's metadata may be stale, and most of its brokers are unreachable.")
        if topic.error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
            return None
        if self._is_gone(name, topic):
            raise Divergence(FailureKind.TOPIC_RECREATED, "The source topic was deleted and created again.")
        raise_for_error(topic.error_code)
        if (leader := self._leaders.get(partition.tp)) is None:
            raise partition.truncated("its topic no longer has this partition")
        if leader.leader_id < 0:
            raise ResponseError(ErrorCode.LEADER_NOT_AVAILABLE)
        if leader.leader_epoch > MAX_LEADER_EPOCH:
            raise Divergence(FailureKind.INVALID_DATA, f"The source's leader epoch {leader.leader_epoch} is too large.")
        return FetchRoute(leader.leader_id, self._scheduled.get(name, False)), leader.leader_epoch

    def _is_gone(self, name: str, topic: MetadataResponseTopic) -> bool:
        if topic.error_code:
            return topic.error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        return topic.topic_id != self._topic_ids[name] and any(topic.topic_id)

    def _may_be_stale(self, partition: MirrorPartition) -> bool:
        if (leader := self._leaders.get(partition.tp)) is not None:
            last_epoch = partition.last_batch.partition_leader_epoch if partition.last_batch else -1
            return 0 <= leader.leader_epoch < max(partition.source_epoch, last_epoch)
        topic = self._topics.get(partition.topic.name)
        return topic is not None and topic.error_code in (ErrorCode.NONE, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)

    async def _poll(self, node_id: int, request: MetadataRequest) -> bool:
        try:
            async with timeout(POLL_TIMEOUT_S):
                response = await self._source.request(node_id, request)
        except (ClientError, TimeoutError):
            return False
        await self._merge(response)
        return True

    async def _merge(self, response: MetadataResponse) -> None:
        async for topic in sliced(response.topics):
            if (name := topic.name or "") not in self._topic_ids:
                continue
            if self._is_gone(name, topic):
                self._topics.setdefault(name, topic)
                continue
            self._topics[name] = topic
            async for leader in sliced(topic.partitions):
                known = self._leaders.get((name, leader.partition_index))
                if known is None or known.leader_epoch < leader.leader_epoch:
                    self._leaders[name, leader.partition_index] = leader
