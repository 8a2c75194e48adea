"""Uploads of legacy and compacted segments, and from a disk that is full or stalled."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest

from tests.support.brokers import log_dirs
from tests.support.brokers.lost_broker import verify
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.brokers.tiered import (
    TIERED_TOPIC,
    append_numbered,
    local_base_offsets,
    read_numbered,
    remote_base_offsets,
    tiered_properties,
    wait_until_remote_only,
)
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.injected_disk import InjectedDisk
from tests.support.formats import batches

START_MS = 1_700_000_000_000


def connect(broker: BrokerProcess) -> RawClient:
    return RawClient((broker.host, broker.port))


def check_tiering_changes_no_response(broker: BrokerProcess, end_offset: int) -> None:
    """Move the offsets of topic `t` below `end_offset` to the remote tier, and compare the reads before and after."""

    def observe(client: RawClient) -> tuple[list, list]:
        fetches = (client.fetch_across_tiers("t", offset, partition_max_bytes=1) for offset in range(end_offset))
        timestamps = (-3, -2, 0, *(START_MS + 1000 * offset for offset in range(end_offset)))
        lookups = (client.list_offset("t", timestamp, version=8) for timestamp in timestamps)
        return (
            [(result.error_code, result.records) for result in fetches],
            [(result.error_code, result.offset, result.timestamp) for result in lookups],
        )

    with connect(broker) as client:
        fetches, lookups = observe(client)
        assert all(records for _, records in fetches) and not any(error for error, _, _ in lookups)
        set_configs(client, "t", remote_storage_enable="true", local_retention_bytes="1")
        wait_until_remote_only(broker, "t", end_offset)
        assert observe(client) == (fetches, lookups)
    broker.restart()
    with connect(broker) as client:
        assert observe(client) == (fetches, lookups)
    assert broker.stop() == 0
    assert verify(broker, "--download").findings() == []


@pytest.mark.parametrize("magic", [0, 1])
def test_legacy_message_sets(broker_factory: BrokerFactory, tmp_path: Path, magic: int) -> None:
    def message(offset: int, stored_offset: int, value: bytes = b"v", attributes: int = 0) -> bytes:
        options = {"offset": stored_offset, "timestamp": START_MS + 1000 * offset, "attributes": attributes}
        return batches.legacy_message(value, magic=magic, **options)

    broker = broker_factory(tiered_properties(tmp_path / "store"))
    with connect(broker) as client:
        client.create_topic("t", segment_ms="1")
    assert broker.stop() == 0
    inner = b"".join(message(offset, offset - 2 * magic) for offset in (2, 3, 4))  # v1 has relative offsets
    wrapper = message(4, 4, gzip.compress(inner), batches.GZIP)
    directory = broker.data_directory / "t-0"
    for path in (*directory.glob("0*"), directory / "leader-epoch-checkpoint"):
        path.unlink(missing_ok=True)
    for base_offset, content in {0: message(0, 0) + message(1, 1), 2: wrapper + message(5, 5), 6: b""}.items():
        (directory / f"{base_offset:020}.log").write_bytes(content)
    broker.start()
    with connect(broker) as client:
        append_numbered(client, "t", 2)
    check_tiering_changes_no_response(broker, 7)


def test_formerly_compacted_segments(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker = broker_factory(tiered_properties(tmp_path / "store") | {"log.cleaner.backoff.ms": "50"})
    keys = "xax" "xxx" "bxc" "dxx" "xex" "f"  # fmt: skip
    with connect(broker) as client:
        client.create_topic("t", internal_segment_bytes="1200", min_cleanable_dirty_ratio="0")
        for offset, key in enumerate(keys):  # three per segment, with gaps at their starts, in them and at their ends
            record = batches.Record(b"v" * 300, key.encode(), timestamp=START_MS + 1000 * offset)
            client.append("t", batches.build([record]))
        assert local_base_offsets(broker, "t") == [0, 3, 6, 9, 12, 15]
        set_configs(client, "t", cleanup_policy="compact")
        eventually(lambda: [r.offset for r in batches.parse_records(client.fetch_all("t"))] == [1, 6, 8, 9, 13, 14, 15])
        set_configs(client, "t", cleanup_policy="delete")
    check_tiering_changes_no_response(broker, 15)


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize("fault", ["full", "full during an append", "stalled"])
def test_a_faulty_disk_delays_only_its_own_uploads(broker_factory: BrokerFactory, tmp_path: Path, fault: str) -> None:
    disk, [healthy] = InjectedDisk(tmp_path / "disk"), log_dirs.new_directories(tmp_path, 1)
    properties = tiered_properties(tmp_path / "store") | log_dirs.log_dirs(healthy, disk.path)
    broker = broker_factory(properties | {"odradek.log.dir.stall.timeout.ms": "2000"}, start=False)
    disk.attach(broker)
    broker.start()
    with connect(broker) as client:
        log_dirs.create_in(client, "__remote_log_metadata", healthy)
        log_dirs.create_in(client, "other", healthy, segment_ms="1", **TIERED_TOPIC)
        log_dirs.create_in(client, "t", disk.path, segment_ms="1")
        append_numbered(client, "t", 4)
    broker.restart()  # flushes the log
    with connect(broker) as client:
        try:
            (disk.freeze if fault == "stalled" else disk.fill)()
            if fault == "full during an append":  # this disk has no emergency space, so copies may wait for a flush
                assert client.produce("t", batches.from_values("4")).error_code
            set_configs(client, "t", remote_storage_enable="true", local_retention_bytes="1")
            eventually(lambda: fault != "stalled" or "log directory stalled" in broker.log_text())
            wait_until_remote_only(broker, "other", append_numbered(client, "other", 3))
            if fault == "full":  # uploads are how a full disk gets space
                wait_until_remote_only(broker, "t", 3)
            elif fault == "stalled":
                assert (remote_base_offsets(broker, "t"), local_base_offsets(broker, "t")) == ([], [0, 1, 2, 3])
        finally:
            (disk.thaw if fault == "stalled" else disk.free)()
        wait_until_remote_only(broker, "t", 3)
        eventually(lambda: read_numbered(client, "t")[:4] == range(4))
