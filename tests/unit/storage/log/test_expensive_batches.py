"""No reader of a batch keeps an object per record or header, or decodes a bomb in a shared thread pool."""

import contextlib
import tracemalloc

import pytest

from odradek.broker.tools.verify.verifier import LogDirVerifier
from odradek.config.views import LogConfig
from odradek.protocol.records.batch import parse_header
from odradek.protocol.records.compression import compress, decompress
from odradek.protocol.records.errors import PoolLimitExceeded
from odradek.storage.errors import InvalidTimestamp
from odradek.storage.log.validator import validate
from tests.support.faults.bombs import build_bomb
from tests.support.formats.batches import GZIP, LZ4, SNAPPY, ZSTD
from tests.support.sim.compaction import clean

SIZE = 200_000


@contextlib.contextmanager
def allocating_only_copies():
    """Assert that Python allocates no more than a few copies of the records. Objects would take 15 times as much."""
    decompress(GZIP, compress(GZIP, b"loads the library"))
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < 10 * SIZE
    finally:
        tracemalloc.stop()


@pytest.fixture
def log_with(open_log, clock):
    def create(bomb):
        clock.wall_ms = parse_header(bomb).max_timestamp
        log = open_log(cleanup_policy=("compact",))
        log.append(bytearray(bomb), leader_epoch=0)
        log.advance_high_watermark(log.log_end_offset)
        log.roll()
        return log

    return create


@pytest.mark.slow
def test_record_errors_are_collected_without_decoding_headers():
    bomb = build_bomb("headers", GZIP, SIZE)
    with allocating_only_copies(), pytest.raises(InvalidTimestamp):
        validate(bomb, config=LogConfig(), now_ms=0)


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["headers", "records"])
def test_compaction_and_verification_stream_the_records(log_with, fs, clock, shape):
    log = log_with(build_bomb(shape, GZIP, SIZE))
    with allocating_only_copies():
        assert clean(log, fs, clock).stats.records_written == 2
        log.close()
        assert LogDirVerifier(fs, [log.path]).run().error_count == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "codec", "size"),
    [("records", GZIP, SIZE), *[("value", codec, 9 << 20) for codec in (GZIP, SNAPPY, LZ4, ZSTD)]],
)
def test_timestamp_search_hands_over_an_expensive_batch(log_with, clock, shape, codec, size):
    log = log_with(build_bomb(shape, codec, size))
    search = log.plan_timestamp_search(clock.now_ms(), max_offset=log.log_end_offset)
    assert search.run().offset == log.log_end_offset - 1
    search.run_expensive = None
    with pytest.raises(PoolLimitExceeded):
        search.run()


@pytest.mark.parametrize("codec", [GZIP, ZSTD])
def test_many_empty_frames_exceed_the_pool_limit(codec):
    with pytest.raises(PoolLimitExceeded):
        decompress(codec, compress(codec, b"") * 2000, pooled=True)
