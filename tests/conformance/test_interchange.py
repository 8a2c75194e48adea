"""Log directories are interchangeable between Apache Kafka and Odradek.

Kafka writes a variety of topics. Odradek starts on a copy, serves the same data, compacts, applies retention, appends
and adds topics. Kafka's dump tool then reads the result, and Kafka starts on it and serves the same data as Odradek.
Kafka also takes over from a killed Odradek, whose journal must not undo Kafka's changes afterwards.
"""

from __future__ import annotations

import os
import random
import re
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.brokers.pair import PROPERTIES
from tests.support.brokers.process import BrokerProcess, KafkaProcess
from tests.support.brokers.sample_data import NOW, START, random_batches
from tests.support.clients import tool_host
from tests.support.clients.admin import delete_records, describe_configs, set_configs
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactions import read_committed, write_transactions
from tests.support.faults.disk import (
    active_base_offset,
    checkpointed_offset,
    newest_file,
    partition_dir,
    wait_until_cleaned,
)
from tests.support.formats import batches
from tests.support.formats.batches import Record

pytestmark = pytest.mark.jvm

# The small index interval ensures that even small segments have index entries.
RETAIN_FOREVER = {"retention_ms": "-1", "index_interval_bytes": "200"}
COMPACT = {
    "cleanup_policy": "compact",
    "min_cleanable_dirty_ratio": "0",
    "internal_segment_bytes": "4096",
    "index_interval_bytes": "200",
}
TOPICS: dict[str, dict[str, str]] = {
    "codecs": {**RETAIN_FOREVER, "internal_segment_bytes": "4096"},
    "append-time": {**RETAIN_FOREVER, "message_timestamp_type": "LogAppendTime", "internal_segment_bytes": "4096"},
    "compacted": {**COMPACT, "delete_retention_ms": "3600000"},
    "transactional": {**RETAIN_FOREVER, "internal_segment_bytes": "2500"},
    "compacted-transactional": {**COMPACT, "internal_segment_bytes": "2500"},
    "preallocated": {**RETAIN_FOREVER, "preallocate": "true", "segment_bytes": str(1 << 20)},
    "one-codec": {**RETAIN_FOREVER, "compression_type": "lz4", "internal_segment_bytes": "4096"},
    "shortened": {**RETAIN_FOREVER, "internal_segment_bytes": "4096"},
    "empty": {},
}


def _populate_topics(broker: BrokerProcess, client: RawClient, prefix: str = "") -> None:
    """Create the topics and write the non-transactional data."""
    for topic, configs in TOPICS.items():
        client.create_topic(prefix + topic, **configs)
    for topic in ("codecs", "append-time", "one-codec", "shortened", "preallocated"):
        for batch in random_batches(1, 60):
            client.append(prefix + topic, batch)
    for number in range(3):  # more than a segment
        client.append(
            prefix + "preallocated", batches.build([Record(random.Random(number).randbytes(500_000), timestamp=NOW)])
        )
    for batch in random_batches(2, 80, tombstones=True):
        client.append(prefix + "compacted", batch)
    _roll_and_clean(broker, client, prefix + "compacted")
    assert delete_records(client, prefix + "shortened", 100).low_watermark == 100
    commit(client, prefix + "group", prefix + "codecs", 17, metadata="seventeen")


def _roll_and_clean(broker: BrokerProcess, client: RawClient, topic: str) -> None:
    client.append(topic, batches.build([Record(bytes(2000), b"roll", timestamp=NOW)]))
    client.append(topic, batches.build([Record(bytes(2400), b"roll", timestamp=NOW)]))
    wait_until_cleaned(broker, topic, active_base_offset(broker, topic))


class TopicView(NamedTuple):
    """The client-visible state of a topic."""

    log_start_offset: int
    log_end_offset: int
    last_stable_offset: int
    raw_batches: list[bytes]
    records: list[Record]
    committed: list[Record]
    times: list[tuple[int, int]]
    overrides: dict[str, str | None]


def _capture_topic(client: RawClient, topic: str) -> TopicView:
    client.wait_for_topic(topic, 1)
    end = client.end_offset(topic)
    stable = client.list_offset(topic, -1, isolation=1).offset
    start = client.start_offset(topic)
    data = client.fetch_all(topic, offset=start)
    records = batches.parse_records(data)
    timestamps = {record.timestamp for record in records[::17]} | {0}
    lookups = [client.list_offset(topic, timestamp) for timestamp in sorted(timestamps)]
    overrides = {key: value for key, (value, source) in describe_configs(client, topic).items() if source == 1}
    return TopicView(
        start,
        end,
        stable,
        [batch.raw for batch in batches.parse(data)],
        records,
        read_committed(client, topic, start),
        [(row.offset, row.timestamp) for row in lookups],
        overrides,
    )


def _capture_all(broker: BrokerProcess, *prefixes: str) -> dict[str, Any]:
    with RawClient((broker.host, broker.port)) as client:
        views: dict[str, Any] = {
            prefix + topic: _capture_topic(client, prefix + topic) for prefix in prefixes for topic in TOPICS
        }
        for prefix in prefixes:
            views[f"{prefix}group"] = fetch_committed(client, prefix + "group", prefix + "codecs")
        return views


class RoundTrip(NamedTuple):
    """The client-visible state at each stage of the round trip."""

    kafka_initial: dict[str, Any]
    odradek_initial: dict[str, Any]
    odradek_after_crash: dict[str, Any]
    odradek_final: dict[str, Any]
    odradek_data_dir: Path
    kafka_final: dict[str, Any]


ODRADEK_PREFIX = "ours-"
FREQUENT_CHECKPOINTS = {"log.flush.start.offset.checkpoint.interval.ms": "200"}
KEEP_JOURNAL = {"log.flush.offset.checkpoint.interval.ms": "3600000"}


def _copy_as_if_killed(kafka: BrokerProcess, target: Path) -> Path:
    """Copy what SIGKILL would leave: preallocated indexes, no clean shutdown marker and stale checkpoints."""
    eventually(lambda: checkpointed_offset(kafka, "log-start-offset-checkpoint", "shortened") == 100)
    kafka.pause()  # otherwise it renames files during the copy
    shutil.copytree(kafka.data_directory, target, ignore=shutil.ignore_patterns("*.tmp"))
    kafka.resume()
    return target


def _start_on_copy(broker: BrokerProcess, data: Path) -> BrokerProcess:
    """Start a broker on a copy of a data directory."""
    shutil.copytree(data, broker.data_directory, ignore=shutil.ignore_patterns(".lock"))
    broker.start()
    return broker


@pytest.fixture(scope="module")
def round_trip(tmp_path_factory: pytest.TempPathFactory) -> RoundTrip:
    root = tmp_path_factory.mktemp("interchange")
    brokers: list[BrokerProcess] = []

    def track(broker: BrokerProcess) -> BrokerProcess:
        brokers.append(broker)
        return broker

    try:
        kafka = track(KafkaProcess(root / "kafka", PROPERTIES | FREQUENT_CHECKPOINTS))
        kafka.start()
        with RawClient((kafka.host, kafka.port)) as client:
            _populate_topics(kafka, client)
            for topic in ("transactional", "compacted-transactional"):
                write_transactions(kafka.bootstrap, topic, count=20, first_timestamp=START)
                eventually(
                    lambda topic=topic: client.list_offset(topic, -1, isolation=1).offset == client.end_offset(topic)
                )
            _roll_and_clean(kafka, client, "compacted-transactional")
        kafka_initial = _capture_all(kafka, "")
        crashed = _copy_as_if_killed(kafka, root / "crashed")
        kafka.stop()

        ours = _start_on_copy(track(BrokerProcess(root / "after-crash", PROPERTIES)), crashed)
        odradek_after_crash = _capture_all(ours, "")
        ours.stop()
        ours = _start_on_copy(track(BrokerProcess(root / "ours", PROPERTIES | KEEP_JOURNAL)), kafka.data_directory)
        odradek_initial = _capture_all(ours, "")
        with RawClient((ours.host, ours.port)) as client:
            _modify_topics(ours, client)
            _populate_topics(ours, client, ODRADEK_PREFIX)
        odradek_final = _capture_all(ours, "", ODRADEK_PREFIX)
        assert list(ours.data_directory.glob("*.journal"))
        ours.stop()
        assert not list(ours.data_directory.glob("*.journal*"))

        kafka = _start_on_copy(track(KafkaProcess(root / "kafka-again", PROPERTIES)), ours.data_directory)
        kafka_final = _capture_all(kafka, "", ODRADEK_PREFIX)
        kafka.stop()
    finally:
        for broker in brokers:
            broker.close()
    assert not [line for broker in brokers for line in broker.logged_errors()]
    return RoundTrip(
        kafka_initial, odradek_initial, odradek_after_crash, odradek_final, ours.data_directory, kafka_final
    )


def _modify_topics(broker: BrokerProcess, client: RawClient) -> None:
    """Append to, compact and apply retention to the topics that the other broker wrote."""
    for topic in TOPICS:
        for batch in random_batches(3, 10):
            client.append(topic, batch)
    for topic in ("compacted", "compacted-transactional"):
        _roll_and_clean(broker, client, topic)
    set_configs(client, "transactional", cleanup_policy="compact", min_cleanable_dirty_ratio="0")
    _roll_and_clean(broker, client, "transactional")
    start = client.start_offset("one-codec")
    set_configs(client, "one-codec", retention_bytes="8000")
    eventually(lambda: client.start_offset("one-codec") > start)
    eventually(lambda: not list(broker.data_directory.glob("*-0/*.deleted")))


def _compare(ours: dict[str, Any], kafka: dict[str, Any], topic: str) -> None:
    for field in TopicView._fields:
        if field == "times" and "compacted" in topic:
            # Kafka searches only one segment, which compaction may have emptied.
            pairs = zip(ours[topic].times, kafka[topic].times, strict=True)
            assert all(kafka_result in (odradek_result, (-1, -1)) for odradek_result, kafka_result in pairs)
        else:
            assert getattr(ours[topic], field) == getattr(kafka[topic], field), (topic, field)


@pytest.mark.parametrize("topic", TOPICS)
def test_odradek_serves_kafka_data(round_trip: RoundTrip, topic: str) -> None:
    _compare(round_trip.odradek_initial, round_trip.kafka_initial, topic)
    assert len(round_trip.odradek_initial[topic].records) > 5 or topic == "empty"


@pytest.mark.parametrize("topic", TOPICS)
def test_odradek_recovers_crashed_kafka_data(round_trip: RoundTrip, topic: str) -> None:
    _compare(round_trip.odradek_after_crash, round_trip.kafka_initial, topic)


@pytest.mark.parametrize("topic", [*TOPICS, *(ODRADEK_PREFIX + topic for topic in TOPICS)])
def test_kafka_serves_odradek_data(round_trip: RoundTrip, topic: str) -> None:
    _compare(round_trip.odradek_final, round_trip.kafka_final, topic)


def test_committed_offsets_survive_round_trip(round_trip: RoundTrip) -> None:
    expected = (17, -1, "seventeen")
    for views in (round_trip.kafka_initial, round_trip.odradek_initial, round_trip.odradek_after_crash):
        assert views["group"] == expected
    for views in (round_trip.odradek_final, round_trip.kafka_final):
        assert (views["group"], views[f"{ODRADEK_PREFIX}group"]) == (expected, expected)


def _compare_all(ours: dict[str, Any], kafka: dict[str, Any]) -> None:
    assert ours["group"] == kafka["group"]
    for topic in TOPICS:
        _compare(ours, kafka, topic)


@pytest.mark.parametrize("has_lost_batch", [True, pytest.param(False, marks=pytest.mark.full)])
def test_kafka_takes_over_and_hands_back_a_directory_with_a_journal(tmp_path: Path, has_lost_batch: bool) -> None:
    with closing(BrokerProcess(tmp_path / "ours", PROPERTIES | KEEP_JOURNAL)) as ours:
        ours.start()
        with ours.connect() as client:
            _populate_topics(ours, client)
            write_transactions(ours.bootstrap, "transactional", count=20, first_timestamp=START)
            eventually(
                lambda: (
                    client.list_offset("transactional", -1, isolation=1).offset == client.end_offset("transactional")
                )
            )
            client.append("empty", batches.from_values("kept", timestamp=NOW))
            odradek_initial = _capture_all(ours, "")
            segment = newest_file(partition_dir(ours, "empty"), ".log")
            size = segment.stat().st_size
            if has_lost_batch:  # as after a power failure; Kafka writes other records in its place
                client.append("empty", batches.from_values("only in the journal", timestamp=NOW))
        ours.kill()
        os.truncate(segment, size)
    assert not ours.logged_errors()

    with closing(KafkaProcess(tmp_path / "kafka", PROPERTIES | FREQUENT_CHECKPOINTS)) as kafka:
        _start_on_copy(kafka, ours.data_directory)
        _compare_all(odradek_initial, _capture_all(kafka, ""))
        with kafka.connect() as client:
            client.delete_topic("append-time")
            client.create_topic("append-time", **TOPICS["append-time"])
            _modify_topics(kafka, client)
            commit(client, "group", "codecs", 18)
        kafka_final = _capture_all(kafka, "")
        killed = _copy_as_if_killed(kafka, tmp_path / "killed")
        kafka.stop()

    for name, data in {"after-kill": killed, "after-shutdown": kafka.data_directory}.items():
        assert list(data.glob("*.journal"))
        with closing(BrokerProcess(tmp_path / name, PROPERTIES)) as ours:
            _compare_all(_capture_all(_start_on_copy(ours, data), ""), kafka_final)
        kept = list(ours.data_directory.glob("*.journal.kept"))
        assert bool(kept) == has_lost_batch
        assert [".journal.kept" in line for line in ours.logged_errors()] == [True] * len(kept)


# Offset gaps are expected after compaction.
ERROR_PATTERN = re.compile(r"Mismatches in|should be less than|not valid|isvalid: false|Exception|Index timestamp")


def _dump(directory: Path, suffix: str, *options: str) -> str:
    """Run kafka-dump-log on all files with a suffix."""
    files = sorted(
        str(path)
        for path in directory.glob(f"*-0/*{suffix}")
        if path.stat().st_size and not path.parent.name.startswith("__")
    )
    assert len(files) > 10 or suffix == ".txnindex"
    output = tool_host.run("kafka-dump-log", *options, "--files", ",".join(files))
    assert not ERROR_PATTERN.search(output), [line for line in output.splitlines() if ERROR_PATTERN.search(line)]
    return output


def test_kafka_dump_log_reads_every_segment(round_trip: RoundTrip) -> None:
    output = _dump(round_trip.odradek_data_dir, ".log", "--deep-iteration")
    assert set(re.findall(r"isvalid: (\w+)", output)) == {"true"}
    assert set(re.findall(r"compresscodec: (\w+)", output)) == {"none", "gzip", "snappy", "lz4", "zstd"}
    assert "deleteHorizonMs: OptionalLong[" in output


@pytest.mark.parametrize("suffix", [".index", ".timeindex"])
def test_kafka_dump_log_verifies_indexes(round_trip: RoundTrip, suffix: str) -> None:
    _dump(round_trip.odradek_data_dir, suffix, "--index-sanity-check")
    _dump(round_trip.odradek_data_dir, suffix, "--verify-index-only")


def test_kafka_dump_log_lists_aborted_transactions(round_trip: RoundTrip) -> None:
    output = _dump(round_trip.odradek_data_dir, ".txnindex")
    assert re.search(r"version: 0 producerId: \d+ firstOffset: \d+ lastOffset: \d+ lastStableOffset: \d+", output)
