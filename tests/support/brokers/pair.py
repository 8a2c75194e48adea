"""Differential testing: sends the same inputs to Odradek and Apache Kafka and compares the results."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from tests.support.brokers.log_dirs import log_dirs, new_directories
from tests.support.brokers.process import BrokerProcess, KafkaProcess, broker_class
from tests.support.clients.raw_client import RawClient
from tests.support.clients.streams_groups import IMMEDIATE_ASSIGNMENT
from tests.support.clients.wire import Struct
from tests.support.formats import batches
from tests.support.formats.batches import Batch
from tests.support.formats.segment_files import segment_paths

# Retention and cleaning run continuously. Topics that must stay unchanged opt out in their config.
PROPERTIES = {
    "odradek.deleted.topic.retention.ms": "0",
    "log.initial.task.delay.ms": "100",
    "log.retention.check.interval.ms": "200",
    "log.cleaner.backoff.ms": "100",
    "log.cleaner.dedupe.buffer.size": "4194304",
    "log.segment.delete.delay.ms": "100",
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "share.coordinator.state.topic.num.partitions": "1",
    "group.share.min.record.lock.duration.ms": "1000",
    **IMMEDIATE_ASSIGNMENT,
    "group.streams.min.session.timeout.ms": "500",
    "group.streams.min.heartbeat.interval.ms": "100",
    "group.streams.max.size": "4",
    "broker.session.timeout.ms": "3000",  # Kafka waits this long before it starts on Odradek's directories
    "broker.heartbeat.interval.ms": "200",
}
_T = TypeVar("_T")


class BrokerPair:
    """A running Odradek broker and a running Apache Kafka broker."""

    def __init__(
        self,
        directory: Path,
        *,
        disks: int = 0,
        properties: Mapping[str, str] = {},
    ):
        """Start both brokers. With `disks`, each gets that many identically named log directories."""
        # A slow Kafka node must not be fenced, which would unload its coordinators and raise its leader epochs.
        properties = {**PROPERTIES, "broker.session.timeout.ms": "30000", **properties}
        self.ours = broker_class()(directory / "ours", properties)
        self.kafka = KafkaProcess(directory / "kafka", properties)
        for broker in self.brokers:
            if disks:
                broker.properties.update(log_dirs(*new_directories(broker.directory, disks)))
            broker.start()

    @property
    def brokers(self) -> tuple[BrokerProcess, BrokerProcess]:
        return self.ours, self.kafka

    def connect(self, broker: BrokerProcess) -> RawClient:
        """Return the client with which `run_on_both` runs the steps on a broker."""
        return RawClient((broker.host, broker.port))

    def assert_same(self, run: Callable[[BrokerProcess, RawClient], _T]) -> _T:
        """Run the same steps on both brokers, assert that the results are equal, and return the result."""
        ours, kafka = self.run_on_both(run)
        assert ours == kafka, f"differences as (Odradek, Kafka): {differences(ours, kafka)}"
        return ours

    def run_on_both(self, run: Callable[[BrokerProcess, RawClient], _T]) -> tuple[_T, _T]:
        """Run the same steps on both brokers and return (Odradek's result, Kafka's result)."""
        results = []
        for broker in self.brokers:
            with self.connect(broker) as client:
                results.append(run(broker, client))
        return results[0], results[1]

    def close(self) -> None:
        for broker in self.brokers:
            broker.close()
        assert not self.ours.logged_errors(), self.ours.logged_errors()


def differences(ours: Any, kafka: Any) -> Any:
    """Return the differing parts of two values, with (Odradek, Kafka) pairs as leaves."""
    if isinstance(ours, dict) and isinstance(kafka, dict) and ours.keys() == kafka.keys():
        return {key: differences(ours[key], kafka[key]) for key in ours if ours[key] != kafka[key]}
    if isinstance(ours, list | tuple) and type(ours) is type(kafka) and len(ours) == len(kafka):
        return {
            index: differences(*pair) for index, pair in enumerate(zip(ours, kafka, strict=True)) if pair[0] != pair[1]
        }
    return ours, kafka


def consumer_view(client: RawClient, topic: str) -> dict[str, Any]:
    """Return a partition's start offset, end offset and records as a consumer sees them."""
    start = client.start_offset(topic)
    records = [
        record for record in batches.parse_records(client.fetch_all(topic, offset=start)) if record.offset >= start
    ]
    return {"start": start, "end": client.end_offset(topic), "records": records}


def segment_names(broker: BrokerProcess, topic: str) -> list[str]:
    return [path.stem for path in segment_paths(broker.data_directory, topic)]


def normalize_log_dirs_response(response: Struct) -> Any:
    """Remove machine-specific details from a DescribeLogDirs response: path prefixes and disk sizes."""
    results = [
        {
            "fields": sorted(vars(result)),
            "error": result.error_code,
            "disk": Path(result.log_dir).name,
            "is absolute": Path(result.log_dir).is_absolute(),
            "topics": sorted(
                (
                    topic.name,
                    sorted(
                        (row.partition_index, row.partition_size, row.offset_lag, row.is_future_key)
                        for row in topic.partitions
                    ),
                )
                for topic in result.topics
            ),
            "total": _sign(getattr(result, "total_bytes", None)),
            "usable": _sign(getattr(result, "usable_bytes", None)),
            "cordoned": getattr(result, "is_cordoned", None),
        }
        for result in response.results
    ]
    return {
        "fields": sorted(vars(response)),
        "error": getattr(response, "error_code", None),
        "results": sorted(results, key=lambda result: result["disk"]),
    }


def _sign(number: int | None) -> int | None:
    return None if number is None else (number > 0) - (number < 0)


DELETE_HORIZON = 0x40


def batch_layout(stored: list[Batch]) -> list[tuple[Any, ...]]:
    """Summarize batches, omitting compressed bytes, producer ids and cleaning times, which may differ.

    Each row holds the base offset, last offset delta, record count, attributes, base timestamp (None for a delete
    horizon), max timestamp, producer index by first appearance, producer epoch, base sequence and record offsets.
    """
    producers: dict[int, int] = {-1: -1}
    return [
        (
            batch.base_offset,
            batch.last_offset_delta,
            batch.count,
            batch.attributes,
            None if batch.attributes & DELETE_HORIZON else batch.base_timestamp,
            batch.max_timestamp,
            producers.setdefault(batch.producer_id, len(producers)),
            batch.producer_epoch,
            batch.base_sequence,
            [record.offset for record in batch.records()],
        )
        for batch in stored
    ]
