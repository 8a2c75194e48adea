"""Invalid batches and configs are rejected with the same error codes as in Kafka."""

from __future__ import annotations

import dataclasses
import time
from typing import Any

import pytest

from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import (
    APPEND,
    BROKER,
    DELETE,
    SET,
    SUBTRACT,
    TOPIC,
    alter_configs,
    describe_configs,
    incremental_alter_configs,
    set_configs,
)
from tests.support.clients.raw_client import RawClient, eventually, produce_values
from tests.support.formats import batches
from tests.support.formats.batches import Record

pytestmark = pytest.mark.jvm

NOW = int(time.time() * 1000)
HOUR_MS = 3_600_000
THREE_RECORDS = [Record(b"v%d" % number, b"k%d" % number, timestamp=NOW + number) for number in range(3)]


def _batch_with_timestamps(*timestamps: int, **options: Any) -> bytes:
    records = [Record(b"v", b"k", timestamp=timestamp) for timestamp in timestamps]
    return batches.build(records, **options)


def _batch_with_keys(*keys: bytes | None, **options: Any) -> bytes:
    return batches.build([Record(b"v", key, timestamp=NOW) for key in keys], **options)


def _legacy_message(magic: int) -> bytes:
    return batches.legacy_message(b"v", magic=magic, key=b"k", timestamp=NOW)


@dataclasses.dataclass(frozen=True)
class ProduceCase:
    """A batch to produce, with the topic configs and request versions to use."""

    batch: bytes
    configs: dict[str, str] = dataclasses.field(default_factory=dict)
    versions: tuple[int, ...] = (3, 7, 8, 9, 12)


TIMESTAMP_LIMITS = {"message_timestamp_before_max_ms": str(HOUR_MS), "message_timestamp_after_max_ms": str(HOUR_MS)}
APPEND_TIME = {"message_timestamp_type": "LogAppendTime"}
COMPACT = {"cleanup_policy": "compact"}
SMALL_MESSAGE_LIMIT = {"max_message_bytes": "200"}

PRODUCE_CASES: dict[str, ProduceCase] = {
    "good": ProduceCase(batches.build(THREE_RECORDS)),
    # timestamps
    "too old": ProduceCase(_batch_with_timestamps(NOW, NOW - 2 * HOUR_MS, NOW), TIMESTAMP_LIMITS),
    "too old, all": ProduceCase(_batch_with_timestamps(*[NOW - 2 * HOUR_MS] * 3), TIMESTAMP_LIMITS),
    "too old, lz4": ProduceCase(
        _batch_with_timestamps(NOW, NOW - 2 * HOUR_MS, NOW, codec=batches.LZ4), TIMESTAMP_LIMITS
    ),
    "timestamp too far ahead": ProduceCase(_batch_with_timestamps(NOW, NOW + 2 * HOUR_MS, NOW), TIMESTAMP_LIMITS),
    "timestamp too far ahead, gzip": ProduceCase(
        _batch_with_timestamps(NOW, NOW + 2 * HOUR_MS, codec=batches.GZIP), TIMESTAMP_LIMITS
    ),
    "timestamp too far ahead by default": ProduceCase(_batch_with_timestamps(NOW + 2 * HOUR_MS)),
    "no timestamp": ProduceCase(_batch_with_timestamps(-1, -1), TIMESTAMP_LIMITS),
    "no timestamp in the middle": ProduceCase(_batch_with_timestamps(NOW, -1, NOW), TIMESTAMP_LIMITS),
    "timestamp -2": ProduceCase(_batch_with_timestamps(-2)),
    "greatest timestamp": ProduceCase(_batch_with_timestamps(2**63 - 1)),
    "append time, too old": ProduceCase(_batch_with_timestamps(5), TIMESTAMP_LIMITS | APPEND_TIME),
    "append time bit sent to append time": ProduceCase(
        _batch_with_timestamps(NOW, attributes=batches.LOG_APPEND_TIME), APPEND_TIME
    ),
    "append time bit sent to create time": ProduceCase(_batch_with_timestamps(NOW, attributes=batches.LOG_APPEND_TIME)),
    "append time bit without timestamp": ProduceCase(_batch_with_timestamps(-1, attributes=batches.LOG_APPEND_TIME)),
    # keys
    "keyless in the middle": ProduceCase(_batch_with_keys(b"a", None, b"c"), COMPACT),
    "keyless, all": ProduceCase(_batch_with_keys(None, None), COMPACT),
    "keyless, zstd": ProduceCase(_batch_with_keys(b"a", None, b"c", codec=batches.ZSTD), COMPACT, (7, 8, 9, 12)),
    "keyless in compact,delete": ProduceCase(_batch_with_keys(None), {"cleanup_policy": "compact,delete"}),
    "empty key": ProduceCase(_batch_with_keys(b""), COMPACT),
    "keyless and too old": ProduceCase(
        batches.build([Record(b"v", None, timestamp=NOW), Record(b"v", b"k", timestamp=5)]), COMPACT | TIMESTAMP_LIMITS
    ),
    "more than ten bad records": ProduceCase(_batch_with_keys(*[None] * 15), COMPACT),
    # sizes
    "too large by one": ProduceCase(batches.of_size(201), SMALL_MESSAGE_LIMIT),
    "exactly max.message.bytes": ProduceCase(batches.of_size(200), SMALL_MESSAGE_LIMIT),
    "too large by default": ProduceCase(batches.of_size(1_048_589), versions=(9,)),
    "largest by default": ProduceCase(batches.of_size(1_048_588), versions=(9,)),
    "larger than a segment": ProduceCase(batches.of_size(301), {"internal_segment_bytes": "300"}),
    "as large as a segment": ProduceCase(batches.of_size(300), {"internal_segment_bytes": "300"}),
    "too large once decompressed": ProduceCase(
        batches.build([Record(bytes(5000), b"k", timestamp=NOW)], codec=batches.GZIP),
        {"max_message_bytes": "1000", "compression_type": "uncompressed"},
    ),
    "zero max.message.bytes": ProduceCase(batches.build(THREE_RECORDS), {"max_message_bytes": "0"}),
    # codecs
    "gzip with corrupt payload": ProduceCase(batches.build(THREE_RECORDS, codec=batches.GZIP, section=b"\x01" * 60)),
    "snappy with corrupt payload": ProduceCase(
        batches.build(THREE_RECORDS, codec=batches.SNAPPY, section=b"\xff" * 60)
    ),
    "lz4 with corrupt payload": ProduceCase(batches.build(THREE_RECORDS, codec=batches.LZ4, section=b"\x01" * 60)),
    "zstd with corrupt payload": ProduceCase(
        batches.build(THREE_RECORDS, codec=batches.ZSTD, section=b"\x01" * 60), versions=(7, 9, 12)
    ),
    "codec 5": ProduceCase(batches.build(THREE_RECORDS, codec=5, section=b"\x01" * 60)),
    "codec 7": ProduceCase(batches.build(THREE_RECORDS, codec=7, section=b"\x01" * 60)),
    "zstd before version 7": ProduceCase(batches.build(THREE_RECORDS, codec=batches.ZSTD), versions=(3, 6)),
    "zstd to a gzip topic": ProduceCase(
        batches.build(THREE_RECORDS, codec=batches.ZSTD), {"compression_type": "gzip"}, (3, 7)
    ),
    # formats
    "magic 0": ProduceCase(_legacy_message(0)),
    "magic 1": ProduceCase(_legacy_message(1)),
    "magic 3": ProduceCase(batches.build(THREE_RECORDS, magic=3)),
    "wrong crc": ProduceCase(batches.build(THREE_RECORDS, crc=1)),
    "two batches": ProduceCase(batches.build(THREE_RECORDS) * 2),
    "no batch": ProduceCase(b""),
    "truncated batch": ProduceCase(batches.build(THREE_RECORDS)[:-5]),
    "record count too high": ProduceCase(batches.build(THREE_RECORDS, count=4)),
    "record count too low": ProduceCase(batches.build(THREE_RECORDS, count=2)),
    "count 0": ProduceCase(batches.build([], count=0, last_offset_delta=0)),
    "last offset delta too high": ProduceCase(batches.build(THREE_RECORDS, last_offset_delta=5)),
    "base offset": ProduceCase(batches.build(THREE_RECORDS, base_offset=5)),
    "control": ProduceCase(batches.build(THREE_RECORDS, attributes=batches.CONTROL)),
    "producer without sequence": ProduceCase(batches.build(THREE_RECORDS, producer_id=7, producer_epoch=0)),
    "largest timestamp is wrong": ProduceCase(batches.build(THREE_RECORDS, max_timestamp=NOW + 10 * HOUR_MS)),
}


# Kafka returns UNKNOWN_SERVER_ERROR for these, which neither explains the problem nor stops retries.
CORRUPT_MESSAGE, INVALID_RECORD, UNKNOWN_SERVER_ERROR = 2, 87, -1
MORE_SPECIFIC_ERRORS = {
    **dict.fromkeys(
        (
            "gzip with corrupt payload",
            "snappy with corrupt payload",
            "lz4 with corrupt payload",
            "zstd with corrupt payload",
        ),
        CORRUPT_MESSAGE,
    ),
    **dict.fromkeys(("codec 5", "codec 7"), INVALID_RECORD),
}


@pytest.mark.parametrize("name", PRODUCE_CASES)
def test_produce(pair: BrokerPair, unique: str, name: str) -> None:
    case = PRODUCE_CASES[name]

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique, **{"retention_ms": "-1"} | case.configs)
        observed = []
        for version in client.supported_versions("produce", *case.versions):
            [entry] = client.request("produce", version, **produce_values(unique, {0: case.batch})).responses
            [row] = entry.partition_responses
            errors = [error.batch_index for error in row.record_errors] if version >= 8 else None
            observed.append((version, row.error_code, row.base_offset, errors, row.log_append_time_ms == -1))
        stored = [(batch.count, batch.attributes) for batch in batches.parse(client.fetch_all(unique))]
        return observed, stored, client.end_offset(unique)

    if name in MORE_SPECIFIC_ERRORS:
        ours, kafka = pair.run_on_both(run)
        assert {row[1] for row in ours[0]} == {MORE_SPECIFIC_ERRORS[name]}
        assert {row[1] for row in kafka[0]} == {UNKNOWN_SERVER_ERROR}
        assert ours[1:] == kafka[1:]
    else:
        pair.assert_same(run)


# (key, value) pairs. NaN is omitted because Kafka accepts it as a ratio and we do not.
TOPIC_CONFIG_VALUES: list[tuple[str, str | None]] = [
    *[("segment.bytes", value) for value in ("1048576", "1048575", "0", "-1", "abc", "2147483648", "1.5", " 2000000 ")],
    *[("segment.ms", value) for value in ("1", "0", "-1", str(2**63), str(2**63 - 1))],
    *[("segment.jitter.ms", value) for value in ("0", "-1")],
    *[("segment.index.bytes", value) for value in ("4", "3", "11")],
    *[("index.interval.bytes", value) for value in ("0", "-1")],
    *[("file.delete.delay.ms", value) for value in ("0", "-1")],
    *[("flush.messages", value) for value in ("1", "0")],
    *[("flush.ms", value) for value in ("0", "-1")],
    *[("retention.ms", value) for value in ("-1", "-2", "0", "", None, "9" * 30)],
    *[("retention.bytes", value) for value in ("-1", "-7", "0", "x")],
    *[("max.message.bytes", value) for value in ("0", "-1")],
    *[
        ("cleanup.policy", value)
        for value in ("compact", "delete,compact", " compact , delete ", "", "none", "Compact", "delete,delete", "a,b")
    ],
    *[("compression.type", value) for value in ("producer", "uncompressed", "zstd", "none", "GZIP", "")],
    *[("compression.gzip.level", value) for value in ("-1", "0", "1", "9", "10")],
    *[("compression.lz4.level", value) for value in ("0", "1", "17", "18")],
    *[("compression.zstd.level", value) for value in ("-131072", "-131073", "22", "23")],
    *[("min.compaction.lag.ms", value) for value in ("0", "-1")],
    *[("max.compaction.lag.ms", value) for value in ("1", "0")],
    *[("min.cleanable.dirty.ratio", value) for value in ("0", "1", "1.1", "-0.1", "half")],
    *[("delete.retention.ms", value) for value in ("0", "-1")],
    *[("message.timestamp.type", value) for value in ("LogAppendTime", "logappendtime", "now")],
    *[("message.timestamp.before.max.ms", value) for value in ("0", "-1")],
    *[("message.timestamp.after.max.ms", value) for value in ("0", "-1")],
    *[("preallocate", value) for value in ("true", "TRUE", "yes", "1")],
    *[("unclean.leader.election.enable", value) for value in ("true", "maybe")],
    *[("min.insync.replicas", value) for value in ("1", "0")],
    *[("remote.storage.enable", value) for value in ("true", "false")],
    *[("remote.log.copy.disable", value) for value in ("true", "false")],
    *[("local.retention.ms", value) for value in ("-2", "-1", "-3", "1000")],
    *[("local.retention.bytes", value) for value in ("-2", "-1", "-3", "1000")],
    *[("no.such.key", "1"), ("", "1")],
]


def test_topic_config_validation(pair: BrokerPair, unique: str) -> None:
    """Validate each value with CreateTopics, IncrementalAlterConfigs and AlterConfigs."""

    def run(broker: BrokerProcess, client: RawClient) -> dict[str, Any]:
        client.create_topic(unique)
        observed: dict[str, Any] = {}
        for key, value in TOPIC_CONFIG_VALUES:
            created = _create_topic_error_code(client, key, value)
            changed = incremental_alter_configs(client, unique, [(key, SET, value)], validate_only=True).error_code
            replaced = alter_configs(client, unique, {key: value}, validate_only=True).error_code
            observed[f"{key}={value}"] = (created, changed, replaced)
        return observed

    pair.assert_same(run)


def _create_topic_error_code(client: RawClient, key: str, value: str | None) -> int:
    topic = {
        "name": "validate-only",
        "num_partitions": 1,
        "replication_factor": 1,
        "configs": [{"name": key, "value": value}],
    }
    [result] = client.request("create_topics", 7, topics=[topic], timeout_ms=15000, validate_only=True).topics
    return int(result.error_code)


CHANGES: dict[str, list[tuple[str, int, str | None]]] = {
    "min compaction lag above max": [("min.compaction.lag.ms", SET, "10"), ("max.compaction.lag.ms", SET, "5")],
    "the same key twice": [("retention.ms", SET, "1"), ("retention.ms", SET, "2")],
    "set and delete": [("retention.ms", SET, "1"), ("retention.ms", DELETE, None)],
    "append to a list": [("cleanup.policy", APPEND, "compact")],
    "append existing element": [("cleanup.policy", APPEND, "delete")],
    "subtract from a list": [("cleanup.policy", SUBTRACT, "delete")],
    "subtract missing element": [("cleanup.policy", SUBTRACT, "compact")],
    "append to a number": [("retention.ms", APPEND, "1")],
    "subtract from a number": [("retention.ms", SUBTRACT, "1")],
    "delete unset key": [("retention.ms", DELETE, None)],
    "delete an unknown key": [("no.such.key", DELETE, None)],
    "set to null": [("retention.ms", SET, None)],
    "one good, one bad": [("retention.ms", SET, "1"), ("flush.ms", SET, "x")],
    "nothing": [],
}


def test_incremental_topic_config_changes(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> dict[str, Any]:
        observed: dict[str, Any] = {}
        for number, (name, changes) in enumerate(CHANGES.items()):
            topic = f"{unique}-{number}"
            client.create_topic(topic)
            code = incremental_alter_configs(client, topic, changes).error_code
            # Changes apply in order, so the first has taken effect once this one is visible.
            set_configs(client, topic, segment_jitter_ms="7")
            eventually(
                lambda topic=topic: describe_configs(client, topic, "segment.jitter.ms")["segment.jitter.ms"][0] == "7"
            )
            keys = {key for key, _, _ in changes} & {"retention.ms", "flush.ms", "cleanup.policy"} or {"retention.ms"}
            observed[name] = (code, describe_configs(client, topic, *sorted(keys)))
        return observed

    pair.assert_same(run)


RESOURCES = {
    "missing topic": (TOPIC, "missing", "retention.ms", "1"),
    "illegal topic": (TOPIC, "il legal", "retention.ms", "1"),
    "empty topic": (TOPIC, "", "retention.ms", "1"),
    "other broker": (BROKER, "77", "log.retention.ms", "1000"),
    "non-numeric broker id": (BROKER, "abc", "log.retention.ms", "1000"),
    "read-only": (BROKER, "1", "log.retention.hours", "1"),
    "read-only minutes": (BROKER, "1", "log.retention.minutes", "1"),
    "read-only roll": (BROKER, "1", "log.roll.hours", "1"),
    "read-only jitter": (BROKER, "1", "log.roll.jitter.hours", "1"),
    "read-only directories": (BROKER, "1", "log.dirs", "/x"),
    "read-only key as cluster default": (BROKER, "", "node.id", "3"),
    "unknown key": (BROKER, "1", "no.such.key", "1"),
    "bad number": (BROKER, "1", "log.retention.ms", "abc"),
    "retention 0": (BROKER, "1", "log.retention.ms", "0"),
    "bad ratio": (BROKER, "1", "log.cleaner.min.cleanable.ratio", "2"),
    "bad policy": (BROKER, "", "log.cleanup.policy", "x"),
    "cleaner threads 0": (BROKER, "", "log.cleaner.threads", "0"),
    "cleaner buffer too small": (BROKER, "", "log.cleaner.dedupe.buffer.size", "1000"),
    "segment too small": (BROKER, "", "log.segment.bytes", "10"),
    "message limit below 0": (BROKER, "", "message.max.bytes", "-1"),
    "unknown resource type": (77, "1", "retention.ms", "1"),
}


def test_config_changes_for_other_resources(pair: BrokerPair) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> dict[str, int]:
        return {
            name: incremental_alter_configs(
                client, resource, [(key, SET, value)], resource_type=kind, validate_only=True
            ).error_code
            for name, (kind, resource, key, value) in RESOURCES.items()
        }

    pair.assert_same(run)
