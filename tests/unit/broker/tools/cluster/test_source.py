"""How an import divides a log between the segments of tiered storage and new uploads."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from odradek.broker.tools.cluster.source import SourceLog
from odradek.config.views import LogConfig
from odradek.storage.env.clock import SystemClock
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.remote.metadata import TopicIdPartition
from tests.support.sim.logs import NOW, TP, append, batch_headers, remote_segment
from tests.support.sim.rng import SeededRng


@pytest.fixture
def source(tmp_path: Path) -> SourceLog:
    """A log with the offsets 10 to 15 in two segments, and an open transaction."""
    fs, path = PosixFileSystem(), str(tmp_path / "t-0")
    with closing(PartitionLog.open(fs, SystemClock(), SeededRng(1), path, TP, LogConfig(), log_start_offset=10)) as log:
        log._state.producers.verifications.is_required = False
        for sequence in range(6):
            append(log, epoch=2, producer_id=5, producer_epoch=0, base_sequence=sequence, is_transactional=True)
            if sequence == 2:
                log.roll()
    return SourceLog(
        fs=fs,
        id=TopicIdPartition(bytes(16), "t", 0),
        directory=path,
        config=LogConfig(),
        base_offsets=[10, 13],
        end_offset=16,
        log_start_offset=0,
        cleaner_offset=0,
        epochs=[(2, 0)],
        tiered_segments=[],
    )


@pytest.mark.parametrize(
    ("remote", "kept_count", "log_start_offset"),
    [
        ([], 0, 10),
        ([(4, 10, 2), (10, 14, 2)], 2, 4),
        ([(4, 10, 2), (10, 14, 1)], 1, 4),  # the log has lost these records, and reused their offsets
        ([(4, 10, 2), (10, 17, 2)], 1, 4),
        ([(4, 10, 2), (13, 16, 2)], 1, 4),
    ],
)
def test_the_tiers_cover_each_offset_once(
    source: SourceLog, remote: list[tuple[int, int, int]], kept_count: int, log_start_offset: int
) -> None:
    segments = [remote_segment(base, end)._replace(leader_epochs=((epoch, base),)) for base, end, epoch in remote]
    source = source.with_remote_tier(segments)
    assert (source.tiered_segments, source.log_start_offset) == (segments[:kept_count], log_start_offset)
    start_offset, data = max((segment.end_offset for segment in source.tiered_segments), default=10), b""
    for planned in source.plan_segments(start_offset):
        with closing(planned.batches) as batches:
            batches.open()
            data += (content := b"".join(iter(batches.read, b"")))
            assert len(content) == batches.size
    assert [header.base_offset for header in batch_headers(data)] == list(range(start_offset, 16))


def test_a_missing_producer_snapshot_is_rebuilt_without_writing(source: SourceLog) -> None:
    (path := Path(source.directory) / f"{16:020d}.snapshot").unlink()
    [producer] = source.read_state([], NOW).producers
    assert (producer.last_sequence, producer.current_txn_first_offset, path.exists()) == (5, 10, False)


def test_the_delivery_watermark_stops_at_the_first_local_segment_with_pending_records(source: SourceLog) -> None:
    source = replace(source, config=LogConfig(delivery_mode="scheduled"))
    segments = [remote_segment(4, 10, NOW + 1), remote_segment(10, 13, 0), remote_segment(13, 16, NOW + 1)]
    assert source.read_state(segments, NOW).delivery_watermark == 13
    assert source.read_state(segments, 2 * NOW).delivery_watermark == 16
