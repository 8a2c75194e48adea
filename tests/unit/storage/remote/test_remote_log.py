"""A RemoteLog behaves like a list of segments, whichever of them are compressed."""

from __future__ import annotations

import gc
import random

import pytest

from odradek.storage.remote import metadata
from odradek.storage.remote.metadata import RemoteLog, RemoteSegment, TopicIdPartition
from odradek.storage.segment.txn_index import AbortedTxn, encode_aborted_txns

PARTITION = TopicIdPartition(b"t" * 16, "orders", 0)


def create_segment(rng: random.Random, base_offset: int, end_offset: int) -> RemoteSegment:
    aborted = [AbortedTxn(1, base_offset - 1, base_offset, 0)] * rng.randrange(2)
    return RemoteSegment(
        *(PARTITION, rng.randbytes(16), base_offset, end_offset, rng.randrange(1000), ((end_offset, base_offset),)),
        *(rng.randrange(1 << 40), 1, 2, 3, rng.choice([None, "packs/a/1"]), encode_aborted_txns(aborted)),
    )


def assert_lists(log: RemoteLog, segments: list[RemoteSegment], offset: int) -> None:
    later = [segment for segment in segments if segment.end_offset > offset]
    assert (list(log), len(log), log.size_bytes) == (segments, len(segments), sum(s.size for s in segments))
    assert log.start_offset == min((s.base_offset for s in segments), default=-1)
    assert log.end_offset == max((s.end_offset for s in segments), default=-1)
    assert log.find(offset) == next((s for s in later if s.base_offset <= offset), None)
    assert log.from_offset(offset, 5) == later[:5]
    assert log.overlapping(offset, offset + 9) == [s for s in later if s.base_offset < offset + 9]
    assert log.end_offset_before(offset) == max((s.end_offset for s in segments if s not in later), default=-1)
    assert log.largest_timestamp(offset) == max((s.max_timestamp for s in later), default=-1)
    assert list(log.find_spanning_aborts(0, 1 << 62)) == list(RemoteLog(segments).find_spanning_aborts(0, 1 << 62))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_random_changes(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(metadata, "SEGMENTS_PER_BLOCK", 3)
    rng, log, segments, end_offset = random.Random(seed), RemoteLog(), list[RemoteSegment](), 0
    for _ in range(300):
        previous, iterator = list(segments), iter(log)
        action = rng.choices(["append", "compress", "merge", "remove", "expire"], [12, 4, 2, 1, 1])[0]
        if action == "compress":
            log.compress()
            log = RemoteLog(log)
        elif action == "append" or not segments:
            segments.append(create_segment(rng, end_offset, end_offset := end_offset + rng.randint(1, 3)))
            log.replace((), segments[-1:])
        elif action == "expire":
            offset = rng.randint(segments[0].base_offset, end_offset)
            segments = [segment for segment in segments if segment.end_offset > offset]
            assert log.remove_before(offset) == len(previous) - len(segments)
        else:
            part = slice(first := rng.randrange(len(segments)), first + rng.randint(1, 5))
            merged = create_segment(rng, segments[part][0].base_offset, segments[part][-1].end_offset)
            segments[part] = added = [merged] if action == "merge" else []
            log.replace(previous[part], added)
        assert list(iterator) == previous
        assert_lists(log, segments, rng.randint(log.start_offset - 1, end_offset))


def test_compressed_segments_are_not_kept_as_objects() -> None:
    rng = random.Random(0)
    log = RemoteLog(create_segment(rng, offset, offset + 1) for offset in range(10 * metadata.SEGMENTS_PER_BLOCK + 1))
    log.compress()
    lists = [each for each in gc.get_referents(log) if isinstance(each, list)]
    assert sum(isinstance(item, RemoteSegment) for each in lists for item in each) == 1
