"""Log operations can be retried after any attempt to open a file has failed with EMFILE."""

import errno
from functools import partial
from itertools import count

import pytest

from odradek.config.views import LogConfig
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import OutOfOrderSequence, StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition
from tests.support.sim.logs import NOW, append, append_marker, batch, read_all


class ExhaustibleFileSystem(PosixFileSystem):
    """Fails every open once `remaining` has counted down to 0."""

    remaining = -1

    def _open_with(self, opener, *args):
        if self.remaining == 0:
            raise OSError(errno.EMFILE, "Too many open files")
        self.remaining -= 1
        return opener(*args)


@pytest.fixture
def fs():
    return ExhaustibleFileSystem(lambda sync, fd, path: None)


@pytest.mark.slow
def test_retry_after_each_failed_open_gives_the_same_files(fs, clock, rng, tmp_path):
    config = LogConfig(segment_bytes=36 * len(batch()), index_interval_bytes=0)

    def run(open_count):
        path = tmp_path / str(open_count) / "t-0"
        log = PartitionLog.open(fs, clock, rng, str(path), TopicPartition("t", 0), config, clean=False)
        fs.remaining = open_count
        for step in (
            partial(append, log, producer_id=1, producer_epoch=0, base_sequence=0, is_transactional=True),
            partial(append_marker, log, 1, is_abort=True),
            *(partial(append, log, timestamp=NOW + index) for index in range(38)),
            partial(read_all, log),
        ):
            log.active_segment.release_files()
            try:
                step()
            except StorageFailure as failure:
                assert failure.is_transient
                fs.remaining = -1
                log.durability.flush()
                step()
        was_exhausted, fs.remaining = fs.remaining <= 0, -1
        log.close()
        return was_exhausted, {file.name: file.read_bytes() for file in path.iterdir() if file.name != "flushed-offset"}

    _, expected = run(-1)
    for open_count in count():
        was_exhausted, files = run(open_count)
        assert files == expected, open_count
        if not was_exhausted:
            break


def test_later_batch_of_a_new_producer_cannot_overtake_a_failed_one(fs, open_log):
    send = partial(append, open_log(), producer_id=1, producer_epoch=0)
    fs.remaining = 0
    with pytest.raises(StorageFailure):
        send(base_sequence=0)
    fs.remaining = -1
    with pytest.raises(OutOfOrderSequence):
        send(base_sequence=1)
    assert [send(base_sequence=sequence).base_offset for sequence in (0, 1)] == [0, 1]
