import random

import pytest

from odradek.config.views import LogConfig
from odradek.storage.dirs.manager import LogManager
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.open_files import OpenSegmentCache
from odradek.storage.types import TopicPartition
from tests.support.runner.descriptors import list_descriptors
from tests.support.sim.logs import append, batch, batch_headers, read_all, share_caches

BATCH_SIZE = len(batch())


class FakeSegment:
    """A minimal implementation of `OpenSegment`."""

    def __init__(self, cache: OpenSegmentCache, name: str) -> None:
        self.cache = cache
        self.name = name
        self.size = 0
        self.has_pending_writes = False
        self.is_open = False

    def open(self) -> None:
        self.is_open = True
        self.cache.add(self)

    def release_files(self) -> None:
        self.is_open = False
        self.cache.remove(self)


def open_fakes(cache: OpenSegmentCache, names: str) -> dict[str, FakeSegment]:
    segments = {name: FakeSegment(cache, name) for name in names}
    for segment in segments.values():
        segment.open()
    return segments


def open_names(segments: dict[str, FakeSegment]) -> str:
    return "".join(name for name, segment in segments.items() if segment.is_open)


def test_oldest_segment_is_evicted_over_limit():
    segments = open_fakes(OpenSegmentCache(3), "abcde")
    assert open_names(segments) == "cde"


def test_growing_segment_and_segment_with_pending_writes_are_kept():
    cache = OpenSegmentCache(3)
    segments = open_fakes(cache, "abc")
    segments["a"].size += 1
    segments["b"].has_pending_writes = True
    segments.update(open_fakes(cache, "d"))
    assert open_names(segments) == "abd"
    segments.update(open_fakes(cache, "e"))
    assert open_names(segments) == "abe"
    assert len(cache) == 3


def test_only_pending_writes_can_exceed_limit():
    cache = OpenSegmentCache(3)
    segments = open_fakes(cache, "abc")
    for segment in segments.values():
        segment.size += 1
    segments.update(open_fakes(cache, "d"))
    assert open_names(segments) == "bcd"
    for segment in segments.values():
        segment.has_pending_writes = True
    segments.update(open_fakes(cache, "ef"))
    assert open_names(segments) == "bcdf"


def test_segment_being_opened_is_never_evicted():
    cache = OpenSegmentCache(1)
    segments = open_fakes(cache, "a")
    segments["a"].open()
    segments.update(open_fakes(cache, "b"))
    assert open_names(segments) == "b"


def test_limit_counts_files():
    cache = OpenSegmentCache(4)
    segments = open_fakes(cache, "abcd")
    segments["d"].open()
    segments["d"].open()
    assert open_names(segments) == "cd"
    segments["d"].release_files()
    segments.update(open_fakes(cache, "efg"))
    assert open_names(segments) == "cefg"


@pytest.mark.slow
def test_logs_work_with_small_open_segment_limit(fs, clock, rng, tmp_path):
    rand = random.Random(5)
    config = LogConfig(segment_bytes=7 * BATCH_SIZE, index_interval_bytes=BATCH_SIZE)
    cache, logs, counts = OpenSegmentCache(3), [], [0] * 12
    for partition in range(12):
        tp = TopicPartition("t", partition)
        log = PartitionLog.open(fs, clock, rng, str(tmp_path / f"t-{partition}"), tp, config, clean=True)
        logs.append(share_caches(log, open_files=cache))
    before = list_descriptors(include_sockets=False)
    for _ in range(1_500):
        partition = rand.randrange(12)
        log = logs[partition]
        action = rand.random()
        if action < 0.5:
            append(log)
            counts[partition] += 1
        elif action < 0.8 and counts[partition]:
            start = rand.randrange(counts[partition])
            assert batch_headers(read_all(log, start, max_bytes=3 * BATCH_SIZE))[0].base_offset == start
        elif action < 0.9:
            log.flush()
        assert len(cache) <= 3
        if len(opened := list_descriptors(include_sockets=False) - before) > 3:  # other threads open files too
            own_files = {(each.st_dev, each.st_ino) for each in (path.stat() for path in tmp_path.rglob("*"))}
            assert len([each for each in opened if each[1:] in own_files]) <= 3
    for log, count in zip(logs, counts, strict=True):
        assert [header.base_offset for header in batch_headers(read_all(log))] == list(range(count))
        log.close()
    assert len(cache) == 0


def test_segment_with_only_index_open_is_tracked(fs, clock, rng, tmp_path):
    config = LogConfig(index_interval_bytes=BATCH_SIZE)
    cache = OpenSegmentCache(3)

    def open_partition(partition):
        tp = TopicPartition("t", partition)
        log = PartitionLog.open(fs, clock, rng, str(tmp_path / f"t-{partition}"), tp, config, clean=True)
        return share_caches(log, open_files=cache)

    for partition in range(12):
        log = open_partition(partition)
        for _ in range(12):
            append(log)
        log.close()
    logs = [open_partition(partition) for partition in range(12)]
    before = list_descriptors(include_sockets=False)
    for log in logs:
        assert log.plan_record_timestamp_lookup([5]).run().keys() == {5}
        assert 0 < len(cache) <= 3
    assert len(list_descriptors(include_sockets=False) - before) <= 3
    for log in logs:
        log.close()
    assert len(cache) == 0


def test_eviction_is_disabled_during_shutdown(fs, clock, rng, tmp_path):
    manager = LogManager(fs, clock, rng, [str(tmp_path)], open_files=OpenSegmentCache(1))
    manager.open_dirs(1)
    manager.load_all(lambda tp: LogConfig())
    logs = [
        manager.create(TopicPartition("t", partition), bytes([partition + 1] * 16), LogConfig())
        for partition in range(3)
    ]
    for log in logs:
        append(log)
    assert len(manager.open_files) == 1
    closing = manager.begin_closing()
    for log in logs:
        append(log)
    assert len(manager.open_files) == 3
    for task in closing:
        task.run_worker()
    for closer in closing:
        manager.plan_final_checkpoints(closer)()
    assert (len(manager.open_files), (tmp_path / ".kafka_cleanshutdown").exists()) == (0, True)
