"""A source cluster for mirrors whose logs and metadata a test can rewrite. It refuses fetch sessions."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

from odradek.protocol.api_keys import VERSIONS, ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import describe_configs, fetch, list_offsets, metadata
from odradek.protocol.messages.describe_log_dirs import DescribeLogDirsResponse
from odradek.protocol.records.control import build_marker
from tests.support.brokers.scripted_broker import ScriptedBroker
from tests.support.formats import batches

_topic_ids = count(100)


@dataclass
class FakeTopic:
    """A topic with one partition. Each batch has one offset, and a fetch returns one batch."""

    topic_id: bytes = field(default_factory=lambda: next(_topic_ids).to_bytes(16))
    configs: dict[str, str] = field(default_factory=dict)
    log: dict[int, bytes] = field(default_factory=dict)
    start: int = 0
    end: int = 0
    leader: int = 0
    epoch: int = 1
    high_watermark: int | None = None
    last_stable_offset: int | None = None
    error_code: int = 0
    unknown_to: tuple[int, ...] = ()

    def append(self, value: str, **options: Any) -> None:
        self.log[self.end] = batches.from_values(
            value, base_offset=self.end, partition_leader_epoch=self.epoch, **options
        )
        self.end += 1

    def append_transactional(self, value: str, producer_id: int = 7) -> None:
        if self.last_stable_offset is None:
            self.last_stable_offset = self.end
        self.append(value, attributes=0x10, producer_id=producer_id, producer_epoch=0, base_sequence=self.end)

    def commit(self, producer_id: int = 7) -> None:
        producer = {"producer_id": producer_id, "producer_epoch": 0, "coordinator_epoch": 0}
        marker = build_marker(is_abort=False, timestamp=0, base_offset=self.end, leader_epoch=self.epoch, **producer)
        self.log[self.end], self.end, self.last_stable_offset = bytes(marker), self.end + 1, None

    def truncate(self, end: int) -> None:
        self.log, self.end = {offset: batch for offset, batch in self.log.items() if offset < end}, end

    @property
    def visible_end(self) -> int:
        return self.end if self.high_watermark is None else self.high_watermark

    def read(self, request: fetch.FetchPartition) -> fetch.PartitionData:
        offset, last_epoch, log = request.fetch_offset, request.last_fetched_epoch, sorted(self.log.items())
        data = fetch.PartitionData(high_watermark=self.visible_end, log_start_offset=self.start, records=b"")
        data.last_stable_offset = data.high_watermark if self.last_stable_offset is None else self.last_stable_offset
        epochs = {base: int.from_bytes(batch[12:16]) for base, batch in log}
        epoch_end = next((base for base, epoch in epochs.items() if epoch > last_epoch), self.end)
        found_epoch = max((epoch for epoch in epochs.values() if epoch <= last_epoch), default=last_epoch)
        if self.error_code or request.current_leader_epoch != self.epoch:
            data.error_code = self.error_code or ErrorCode.FENCED_LEADER_EPOCH
        elif 0 <= last_epoch < self.epoch and (epoch_end < offset or found_epoch < last_epoch):
            data.diverging_epoch = fetch.EpochEndOffset(epoch=found_epoch, end_offset=epoch_end)
        elif last_epoch > self.epoch or not self.start <= offset <= self.end:
            data.error_code = ErrorCode.OFFSET_OUT_OF_RANGE
        else:
            data.records = next((batch for base, batch in log if offset <= base < data.high_watermark), b"")
        return data


class FakeSource(ExitStack):
    """Three brokers with Kafka 3.0's Fetch v12.

    Attributes:
        max_batches: The limit for one Fetch response.
    """

    def __init__(self, topics: dict[str, FakeTopic]) -> None:
        super().__init__()
        self.topics = topics
        self.max_batches = 1_000
        self.throttle_time_ms = 0
        versions = {key: (row.min_version, row.max_version) for key, row in VERSIONS.items()} | {ApiKey.FETCH: (4, 12)}
        self.brokers = [self.enter_context(ScriptedBroker(versions=versions, node_id=index)) for index in range(3)]
        for broker in self.brokers:
            broker.handlers |= {
                ApiKey.METADATA: partial(self._metadata, broker.node_id),
                ApiKey.FETCH: self._fetch,
                ApiKey.LIST_OFFSETS: self._list_offsets,
                ApiKey.DESCRIBE_CONFIGS: self._describe_configs,
                ApiKey.DESCRIBE_LOG_DIRS: lambda _: DescribeLogDirsResponse(),
            }

    def _metadata(self, node_id: int, request: metadata.MetadataRequest) -> metadata.MetadataResponse:
        response = metadata.MetadataResponse(cluster_id="fake", brokers=[b.metadata().brokers[0] for b in self.brokers])
        for name in list(self.topics) if request.topics is None else [each.name for each in request.topics]:
            topic = self.topics[name]
            code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if node_id in topic.unknown_to else topic.error_code
            leader = metadata.MetadataResponsePartition(leader_id=topic.leader, leader_epoch=topic.epoch)
            fields = {"error_code": code} if code else {"topic_id": topic.topic_id, "partitions": [leader]}
            response.topics.append(metadata.MetadataResponseTopic(name=name, **fields))
        return response

    def _fetch(self, request: fetch.FetchRequest) -> fetch.FetchResponse:
        response, batch_count = fetch.FetchResponse(throttle_time_ms=self.throttle_time_ms), 0
        for each in request.topics:
            data = self.topics[each.topic].read(each.partitions[0])
            if (batch_count := batch_count + bool(data.records)) > self.max_batches:
                data.records = b""
            response.responses.append(fetch.FetchableTopicResponse(topic=each.topic, partitions=[data]))
        return response

    def _list_offsets(self, request: list_offsets.ListOffsetsRequest) -> list_offsets.ListOffsetsResponse:
        response = list_offsets.ListOffsetsResponse()
        for each in request.topics:
            topic = self.topics[each.name]
            offset = topic.start if each.partitions[0].timestamp == list_offsets.EARLIEST else topic.visible_end
            results = [list_offsets.ListOffsetsPartitionResponse(offset=offset)]
            response.topics.append(list_offsets.ListOffsetsTopicResponse(name=each.name, partitions=results))
        return response

    def _describe_configs(self, request: Any) -> describe_configs.DescribeConfigsResponse:
        response = describe_configs.DescribeConfigsResponse()
        for name in (resource.resource_name for resource in request.resources):
            configs = [
                describe_configs.DescribeConfigsResourceResult(name=key, value=value, config_source=1)
                for key, value in self.topics[name].configs.items()
            ]
            response.results.append(describe_configs.DescribeConfigsResult(resource_name=name, configs=configs))
        return response
