"""A busy journal lets its partitions keep small appends in memory, and write them to their segments together."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from odradek.broker.partition import journal
from odradek.broker.partition.acknowledgement import DONE
from odradek.broker.partition.partition import Partition
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import StorageFailure
from tests.support.formats import batches
from tests.support.harnesses.clocks import NOW_MS, advance_loop_time
from tests.support.harnesses.journal import JournalHarness, create_config
from tests.support.runner.waiting import settle
from tests.support.sim.logs import read_all

pytestmark = pytest.mark.usefixtures("no_fsync")


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[JournalHarness]:
    monkeypatch.setattr(journal, "MIN_COALESCING_APPENDS", 0)
    monkeypatch.setattr(journal, "COALESCING_S", 600.0)
    node = JournalHarness(tmp_path)
    yield node
    await node.close()


async def create_busy_topic(node: JournalHarness, **config: object) -> Partition:
    partition = await node.create_topic(**config)
    await node.produce(partition, 5)
    assert count_unwritten_bytes(partition) > 0
    return partition


async def wait_for_the_timer() -> None:
    advance_loop_time(journal.COALESCING_S + 1)
    await settle()


def count_unwritten_bytes(partition: Partition) -> int:
    segments = partition.log.log_segments()
    return sum(segment.size - Path(segment.log.path).stat().st_size for segment in segments)


@pytest.mark.parametrize(
    ("value_bytes", "count", "max_bytes"),
    [(1, 1000, journal.MIN_COALESCED_BYTES), (20_000, 100, journal.MAX_COALESCED_BYTES)],
)
async def test_small_appends_share_a_write_and_use_bounded_memory(node, value_bytes, count, max_bytes):
    partition = await node.create_topic(segment_index_bytes=100_000, segment_bytes=1 << 24)
    node.append(partition, bytes(value_bytes))
    node.faults.changes.clear()
    for _ in range(count):
        node.append(partition, bytes(value_bytes))
        assert count_unwritten_bytes(partition) <= max_bytes
    writes = node.faults.changes.count(("write", partition.log.active_segment.log.path))
    assert 0 < writes <= 1 + partition.log.size_bytes // max_bytes


async def test_logs_share_one_memory_limit_and_release_their_parts(node, monkeypatch):
    monkeypatch.setattr(journal, "MAX_COALESCED_BYTES_PER_DIR", journal.MIN_COALESCED_BYTES)
    first, second = await create_busy_topic(node), await node.create_topic(name="second")
    await node.produce(second, 5)
    assert not count_unwritten_bytes(second)
    await wait_for_the_timer()
    await node.produce(second, 5)
    assert count_unwritten_bytes(second) and not count_unwritten_bytes(first)


async def test_acknowledged_appends_are_readable_and_survive_without_their_write(node):
    partition = await create_busy_topic(node)
    node.hold_flushes()
    node.check_power_failures(partition)


@pytest.mark.parametrize("is_disk_full", [False, True])
async def test_reads_from_any_offset_return_the_appended_batches(node, rng, is_disk_full):
    partition = await create_busy_topic(node)
    log, end_offset = partition.log, partition.log.log_end_offset
    if is_disk_full:
        node.faults.inject_disk_full("write", log.path, ".log")
    for start in reversed(range(end_offset)):
        end = rng.randint(start + 1, end_offset)
        region = log.read(start, max_bytes=1 << 20, max_offset=end, min_one_batch=True).region
        assert [batch.base_offset for batch in batches.parse(region.read())] == list(range(start, end))
        region.release()
    assert bool(count_unwritten_bytes(partition)) == is_disk_full


async def test_timestamp_search_finds_a_coalesced_batch(node):
    partition = await create_busy_topic(node)
    offset = partition.append(build_batch([(b"k", b"v")], timestamp=NOW_MS + 5)).base_offset
    assert partition.log.plan_timestamp_search(NOW_MS + 5, max_offset=offset + 1).run().offset == offset


@pytest.mark.parametrize("acks", [0, 1])
async def test_an_append_that_does_not_wait_for_the_journal_is_written_with_its_predecessors(node, acks):
    partition = await create_busy_topic(node)
    partition.append(build_batch([(b"k", b"v")], timestamp=NOW_MS), acks=acks)
    assert not count_unwritten_bytes(partition)


async def test_a_retry_with_lower_acks_is_acknowledged_only_after_the_write(node):
    partition = await create_busy_topic(node)
    batch = batches.from_values("v", timestamp=NOW_MS, producer_id=1, producer_epoch=0, base_sequence=0)
    partition.append(batch)
    assert partition.append(batch, acks=1).is_duplicate
    assert not count_unwritten_bytes(partition)


@pytest.mark.parametrize("event", ["timer", "flush", "roll", "opt-out", "large batch"])
async def test_events_that_write_the_coalesced_appends(node, event):
    partition = await create_busy_topic(node)
    match event:
        case "timer":
            await wait_for_the_timer()
        case "flush":
            await node.disk.flusher.flush(partition)
        case "roll":
            partition.log.roll()
        case "opt-out":
            partition.reconfigure(create_config(journal_enable=False))
            node.append(partition)
        case "large batch":
            node.append(partition, bytes(journal.MIN_COALESCED_BYTES))
    assert not count_unwritten_bytes(partition)


async def test_closing_an_idle_file_keeps_the_coalesced_appends(node):
    partition = await create_busy_topic(node)
    partition.log.active_segment.release_files()
    await node.produce(partition)
    assert len(batches.parse_records(read_all(partition.log))) == partition.log.log_end_offset


@pytest.mark.parametrize("obstacle", ["low rate", "little space", "preallocate"])
async def test_appends_are_written_immediately_otherwise(node, monkeypatch, obstacle):
    if obstacle == "low rate":
        monkeypatch.setattr(journal, "MIN_COALESCING_APPENDS", 10)
    elif obstacle == "little space":
        node.log_dir.disk.spare_bytes = journal.MIN_COALESCING_SPARE_BYTES - 1
    partition = await node.create_topic(preallocate=obstacle == "preallocate")
    await node.produce(partition, 5)
    assert count_unwritten_bytes(partition) <= 0  # a direct write is padded


async def test_a_full_disk_rejects_the_next_write_and_loses_nothing(node):
    partition = await create_busy_topic(node)
    end_offset, fault = partition.log.log_end_offset, node.faults.inject_disk_full("write", partition.log.path, ".log")
    await wait_for_the_timer()
    with pytest.raises(StorageFailure):
        node.append(partition)
    assert partition.acknowledgement.check(end_offset, -1) == DONE
    node.check_power_failures(partition)
    node.faults.faults.remove(fault)
    await node.produce(partition)
    await node.journal.checkpoint()
    assert not count_unwritten_bytes(partition) and partition.log.log_end_offset == end_offset + 1
    node.check_power_failures(partition)


async def test_a_flush_on_a_full_disk_delays_neither_other_logs_nor_a_shutdown(node):
    partition, other = await create_busy_topic(node), await create_busy_topic(node, name="other")
    node.faults.inject_disk_full("write", partition.log.path, ".log")
    await node.disk.flusher.flush_batches([partition, other])
    assert partition.log.recovery_point < partition.log.log_end_offset
    assert other.log.recovery_point == other.log.log_end_offset
    with pytest.raises(StorageFailure):
        await node.journal.checkpoint()
    await node.disk.close()
    node.check_power_failures(partition, other)


async def test_a_failed_write_takes_the_directory_offline_and_keeps_the_journal(node):
    partition = await create_busy_topic(node)
    node.faults.inject_fault("write", partition.log.path, ".log")
    partition.stop_coalescing()
    await settle()
    assert not node.log_dir.is_online
    with pytest.raises(StorageFailure):
        await node.journal.checkpoint()
    assert node.list_files()


async def test_a_moved_log_gets_the_coalesced_appends(node):
    partition = await create_busy_topic(node)
    await node.moves.start()
    await node.moves.alter(partition.tp, str(node.paths[1]))
    await node.run_until(lambda: not node.moves.active_moves())
    assert node.log_dir_name(partition) == "b"
    assert len(batches.parse_records(read_all(partition.log))) == 6 and not count_unwritten_bytes(partition)
