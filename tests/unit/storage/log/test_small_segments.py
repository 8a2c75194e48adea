"""Logs roll as configured, without a large snapshot for each roll, and keep their indexes dense."""

from itertools import pairwise
from pathlib import Path

import pytest

from odradek.protocol.records.builder import build_batch
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.producers.state import MANY_PRODUCERS
from odradek.storage.segment.indexes import MAX_INDEX_INTERVAL_BYTES, OFFSET_ENTRY
from tests.support.sim.compaction import clean
from tests.support.sim.logs import NOW, append, batch, fill, read_base_offsets

ROLLING_CONFIGS = [
    {"segment_ms": 1},
    {"segment_bytes": len(batch())},
    {"segment_bytes": len(batch()), "preallocate": True},
    {"segment_index_bytes": 12, "index_interval_bytes": 0},
]


def append_spaced(log: PartitionLog, count: int) -> None:
    fill(log, [NOW + 10 * offset for offset in range(log.log_end_offset, log.log_end_offset + count)])


@pytest.mark.parametrize("options", ROLLING_CONFIGS)
def test_a_log_rolls_as_its_config_says(open_log, options):
    log = open_log(**options)
    append_spaced(log, 10)
    assert log.segment_count == 10
    log.close()


def test_a_log_with_many_producers_skips_snapshots_but_recovers_its_producers(open_log):
    log = open_log(segment_ms=1)
    for producer_id in range(MANY_PRODUCERS + 6):
        timestamp = NOW + 10 * max(0, producer_id - MANY_PRODUCERS)
        append(log, producer_id=producer_id, producer_epoch=0, base_sequence=0, timestamp=timestamp)
    assert (log.segment_count, len(list(Path(log.path).glob("*.snapshot")))) == (6, 1)
    log.close_without_flush()
    log = open_log(recovery_point=log.log_end_offset)
    assert len(log.producers) == MANY_PRODUCERS + 6
    log.close()


@pytest.mark.parametrize("options", [{"index_interval_bytes": 2**31 - 1}, {"segment_index_bytes": 12}])
@pytest.mark.parametrize("writer", ["append", "recovery", "cleaner"])
def test_the_offset_index_has_a_minimum_density(open_log, fs, clock, options, writer):
    log = open_log(index_interval_bytes=2**31 - 1)
    for number in range(100):
        log.append(build_batch([(b"%d" % number, bytes(10_000), (), NOW)]), leader_epoch=0)
    log.roll()
    log.close()
    index = Path(log.path) / f"{0:020d}.index"
    if writer != "append":
        index.write_bytes(b"" if writer == "cleaner" else b"damaged")
        log = open_log(clean=True, high_watermark=100, cleanup_policy=frozenset({"compact"}), **options)
        if writer == "cleaner":
            assert clean(log, fs, clock)
        assert read_base_offsets(log) == list(range(100))
        log.close()
    positions = [0, *(position for _, position in OFFSET_ENTRY.iter_unpack(index.read_bytes())), 1_000_000]
    assert max(end - start for start, end in pairwise(positions)) < MAX_INDEX_INTERVAL_BYTES + 11_000
