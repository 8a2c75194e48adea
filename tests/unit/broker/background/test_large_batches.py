"""Tests for very large batches, which are written in an executor even if their log is not preallocated."""

from __future__ import annotations

import errno
import os
import tracemalloc
from pathlib import Path

import pytest

from odradek.broker.background import log_io as background
from odradek.broker.partition.acknowledgement import PENDING
from odradek.broker.runtime.executors import Pool
from odradek.config.views import LogConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.batch import HEADER_SIZE, parse_header
from odradek.protocol.records.builder import assemble_batch, build_batch
from odradek.protocol.records.compression import CompressionType
from odradek.storage.env import posix
from odradek.storage.errors import DiskFull
from odradek.storage.log import direct_writes
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.direct_io import MAX_COPIED_BYTES
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.gated_io import GatedProduceHarness
from tests.support.runner.waiting import settle
from tests.support.sim.logs import batch_headers, read_all

LARGE = 1000


@pytest.fixture(autouse=True)
def _lower_threshold(monkeypatch: pytest.MonkeyPatch, gated: GatedProduceHarness) -> None:
    async def run_inline(call, tenant):
        return call()

    monkeypatch.setattr(direct_writes, "MAX_INLINE_WRITE_BYTES", LARGE)
    gated.executors.substitutes[Pool.CPU] = gated.executors.substitutes[Pool.SERIAL] = run_inline


def file_sizes(log: PartitionLog) -> list[int]:
    return [path.stat().st_size for path in sorted(Path(log.path).glob("*.log"))]


def base_offsets(log: PartitionLog) -> list[int]:
    return [header.base_offset for header in batch_headers(read_all(log))]


@pytest.mark.parametrize("acks", [1, -1])
async def test_large_batch_is_acknowledged_after_its_write(gated: GatedProduceHarness, acks: int) -> None:
    log = gated.host.create("t").log
    assert await gated.send("t") == [(0, 0)]
    sizes = file_sizes(log)
    large, small = gated.send("t", size=LARGE, acks=acks), gated.send("t", acks=acks)
    await settle()
    assert (large.done(), small.done(), log.high_watermark, file_sizes(log)) == (False, False, 1, sizes)
    assert log.direct_writes.written_end_offset == 1  # a flush covers the earlier records
    gated.executors.release()
    assert (await large, await small, await gated.send("t")) == ([(0, 1)], [(0, 2)], [(0, 3)])
    assert (len(gated.executors.executed), base_offsets(log)) == (1, [0, 1, 2, 3])


async def test_next_segment_is_written_after_the_large_batch(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=LogConfig(segment_bytes=LARGE + 100))
    large = gated.send("t", size=LARGE)
    await settle()
    small = build_batch([(b"k", b"v")], timestamp=NOW_MS)
    partition.append(small)  # like a transaction marker, it does not wait in the append queue
    assert (file_sizes(partition.log), partition.acknowledgement.check(2, 1)) == ([0, 0], PENDING)
    gated.executors.open()
    assert (await large, await gated.send("t")) == ([(0, 0)], [(0, 2)])
    assert (base_offsets(partition.log), sum(file_sizes(partition.log))) == ([0, 1, 2], len(read_all(partition.log)))


@pytest.mark.parametrize("error", [DiskFull(errno.ENOSPC, "disk full"), OSError(errno.EIO, "I/O error")])
async def test_partial_write_is_removed_and_not_acknowledged(
    gated: GatedProduceHarness, monkeypatch: pytest.MonkeyPatch, error: OSError
) -> None:
    def write_half(fd: int, data: bytes, position: int) -> int:
        os.pwrite(fd, data[: len(data) // 2], position)
        raise error

    log = gated.host.create("t").log
    monkeypatch.setattr(background, "FULL_DISK_BACKOFF_S", 0)
    large = gated.send("t", size=LARGE)
    await settle()
    with monkeypatch.context() as patch:
        patch.setattr(posix, "pwrite", write_half)
        gated.executors.release()
        await settle()
    assert (file_sizes(log), log.high_watermark) == ([0], 0)
    gated.executors.open()
    assert await large == [(0, 0) if isinstance(error, DiskFull) else (ErrorCode.KAFKA_STORAGE_ERROR, -1)]


async def test_batch_that_does_not_fit_is_rejected_without_affecting_others(gated: GatedProduceHarness) -> None:
    log = gated.host.create("t").log
    gated.executors.open()
    log.disk.spare_bytes = 3 * LARGE // 2
    assert await gated.send("t", size=LARGE) == [(0, 0)]
    assert await gated.send("t", size=LARGE) == [(ErrorCode.KAFKA_STORAGE_ERROR, -1)]
    assert (await gated.send("t"), base_offsets(log), log.disk.is_full) == ([(0, 1)], [0, 1], False)


async def test_request_keeps_its_slot_until_its_buffer_is_written(gated: GatedProduceHarness) -> None:
    log = gated.host.create("t", config=LogConfig(compression_type="uncompressed", max_message_bytes=1 << 30)).log
    batch = build_batch([(b"k", bytes(MAX_COPIED_BYTES))], timestamp=NOW_MS, codec=CompressionType.ZSTD)
    large = gated.send("t", batch=batch)
    await settle()
    assert (log.log_end_offset, gated.recompressions.used) == (1, 1)
    gated.executors.open()
    assert (await large, gated.recompressions.used) == ([(0, 0)], 0)


@pytest.mark.parametrize("preallocate", [False, True])
async def test_batch_is_neither_copied_nor_retained(gated: GatedProduceHarness, preallocate: bool) -> None:
    config = LogConfig(preallocate=preallocate, segment_bytes=2 * MAX_COPIED_BYTES, max_message_bytes=1 << 30)
    partition = gated.host.create("t", config=config)
    source = bytes(build_batch([(b"k", bytes(MAX_COPIED_BYTES))], timestamp=NOW_MS))
    gated.executors.open()
    tracemalloc.start()
    try:
        partition.append(assemble_batch(parse_header(source), memoryview(source)[HEADER_SIZE:]))
        await partition.acknowledgement.wait_until_written(1)
        await gated.disk.drain(partition)
        retained_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert retained_bytes < 0.5 * len(source) and peak_bytes < 1.5 * len(source)
    assert read_all(partition.log)[HEADER_SIZE:] == source[HEADER_SIZE:]
