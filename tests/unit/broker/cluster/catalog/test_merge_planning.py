"""The choice of the segments to merge."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from odradek.broker.cluster.catalog.merge import MAX_BATCH_BYTES, plan_merges
from odradek.broker.cluster.catalog.packs import LARGE_SEGMENT_BYTES
from odradek.config.views import LogConfig
from odradek.storage.remote.metadata import RemoteLog, RemoteSegment
from tests.support.sim.logs import NOW, remote_segment

MIB = 1 << 20


def new_segment(offset: int, size: int, timestamp: int = NOW) -> RemoteSegment:
    return remote_segment(offset, offset + 1, timestamp, size)._replace(pack_key="pack")


def simulate(config: LogConfig, count: int, size: Callable[[], int], step_ms: int = 0) -> tuple[RemoteLog, float]:
    """Merge after each new segment. Return the result, and how often a byte was rewritten on average."""
    remote, rewritten_bytes = RemoteLog(), 0
    for offset in range(count):
        remote.replace((), [new_segment(offset, size(), NOW + offset * step_ms)])
        for merge in plan_merges(list(remote), config, (), (), LARGE_SEGMENT_BYTES):
            assert merge.size <= MAX_BATCH_BYTES
            output = merge.inputs[-1]._replace(base_offset=merge.inputs[0].base_offset, size=merge.size)
            remote.replace(merge.inputs, [output])
            rewritten_bytes += merge.size
    return remote, rewritten_bytes / remote.size_bytes


@pytest.mark.slow
@pytest.mark.parametrize(("low", "high"), [(8, 8), (7, 9), (6, 16), (17, 20), (6, 24)])
def test_segments_of_any_size_end_up_in_few_segments_with_few_rewrites(low: int, high: int) -> None:
    rng = random.Random(0)
    remote, rewrites = simulate(LogConfig(retention_ms=-1), 1000, lambda: int(2 ** rng.uniform(low, high)))
    assert len(remote) <= 48 + 4 * remote.size_bytes // (8 * MIB) and rewrites <= 4


def test_merging_keeps_retention_fine_grained() -> None:
    remote, _ = simulate(LogConfig(retention_ms=800_000), 600, lambda: 100, step_ms=1000)
    assert 16 <= max(segment.end_offset - segment.base_offset for segment in remote) <= 2 * 100
    remote, _ = simulate(LogConfig(retention_bytes=80_000), 600, lambda: 100)
    assert 1600 <= max(segment.size for segment in remote) <= 2 * 10_000


def test_gaps_and_imported_segments_are_not_merged() -> None:
    segments = [new_segment(offset, 100) for offset in range(17)]
    assert len(plan_merges(segments, LogConfig(), (), (), LARGE_SEGMENT_BYTES)) == 1
    assert not plan_merges(segments[:8] + segments[9:], LogConfig(), (), (), LARGE_SEGMENT_BYTES)
    assert not plan_merges(
        [*segments[:8], segments[8]._replace(pack_key=None), *segments[9:]], LogConfig(), (), (), LARGE_SEGMENT_BYTES
    )


def test_repeated_merges_stay_within_a_twentieth_of_strict_retention() -> None:
    config = LogConfig(retention_strict=True, retention_ms=800_000)
    remote, _ = simulate(config, 200, lambda: 100, step_ms=1000)
    merges = plan_merges(remote, config, {segment.segment_id for segment in remote}, (), LARGE_SEGMENT_BYTES)
    assert 16 <= max(merge.inputs[-1].end_offset - merge.inputs[0].base_offset for merge in merges) <= 40
    remote, _ = simulate(LogConfig(retention_strict=True, retention_bytes=20 * MIB), 20, lambda: 400_000)
    assert 400_000 < max(segment.size for segment in remote) <= MIB
