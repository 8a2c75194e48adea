"""Planning and reading the upload of a segment, and the indexes that are built from it."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from odradek.protocol.records.crc import crc32c
from odradek.storage.errors import CorruptRecord
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.upload import SegmentUpload, UploadedIndexes, find_next_upload
from odradek.storage.remote.metadata import TopicIdPartition
from odradek.storage.remote.read_index import CHUNK_BYTES, ReadIndex, decode_read_index
from odradek.storage.segment.txn_index import decode_aborted_txns
from tests.support.sim.logs import NOW, TP, append, append_marker, batch_headers

PARTITION = TopicIdPartition(bytes(16), *TP)
SEGMENT_ID = b"i" * 16


def plan(log: PartitionLog, copied_end_offset: int = -1) -> SegmentUpload:
    offsets = find_next_upload(log, copied_end_offset)
    assert offsets is not None
    upload = SegmentUpload(log, offsets)
    upload.open()
    return upload


def read(upload: SegmentUpload) -> tuple[bytes, UploadedIndexes]:
    try:
        return b"".join(iter(upload.read, b"")), upload.finish(PARTITION, SEGMENT_ID)
    finally:
        upload.close()


def section(uploaded: UploadedIndexes, name: str) -> bytes:
    position, size, crc = uploaded.sections[name]
    assert crc32c(uploaded.data[position : position + size]) == crc
    return uploaded.data[position : position + size]


def read_index(uploaded: UploadedIndexes) -> ReadIndex:
    return decode_read_index(SEGMENT_ID, uploaded.data[uploaded.segment.read_index_position :])


def file_bytes(log: PartitionLog, offset: int, suffix: str) -> bytes:
    return Path(log.path, f"{offset:020}{suffix}").read_bytes()


def append_in_transaction(log: PartitionLog, producer_id: int, epoch: int = 0) -> None:
    append(log, epoch=epoch, producer_id=producer_id, producer_epoch=0, base_sequence=0, is_transactional=True)


def test_the_objects_match_the_local_files(open_log, seed):
    rng = random.Random(seed)
    log = open_log()
    for number in range(600):
        append(
            log, 2, epoch=number // 250, timestamp=NOW + number + rng.randrange(50), value=b"v" * rng.randrange(4000)
        )
    append_in_transaction(log, 7, epoch=2)
    append_marker(log, 7, is_abort=True, epoch=2)
    log.roll()
    log.flush()
    data, uploaded = read(plan(log))
    assert data == file_bytes(log, 0, ".log")
    assert section(uploaded, "offset") == file_bytes(log, 0, ".index")
    assert section(uploaded, "timestamp") == file_bytes(log, 0, ".timeindex")
    assert section(uploaded, "transaction") == file_bytes(log, 0, ".txnindex")
    assert section(uploaded, "producer_snapshot") == file_bytes(log, 1202, ".snapshot")
    assert section(uploaded, "leader_epoch") == Path(log.path, "leader-epoch-checkpoint").read_bytes()
    segment = uploaded.segment
    assert (segment.base_offset, segment.end_offset, segment.size) == (0, 1202, len(data))
    assert segment.max_timestamp == max(header.max_timestamp for header in batch_headers(data))


def test_chunks_are_as_large_as_possible_and_hold_whole_batches(open_log, seed):
    rng = random.Random(seed)
    log = open_log(max_message_bytes=2 * CHUNK_BYTES)
    sizes = [rng.choice([10, 5_000, 300_000, 900_000]) for _ in range(40)] + [1_500_000, CHUNK_BYTES + 1]
    for size in rng.sample(sizes, len(sizes)):
        append(log, timestamp=NOW + rng.randrange(1000), value=bytes(size))
    log.roll()
    data, uploaded = read(plan(log))
    assert data == file_bytes(log, 0, ".log")
    position = 0
    for chunk in read_index(uploaded).chunks:
        content = data[position : position + chunk.size]
        headers = batch_headers(content)
        assert (chunk.position, chunk.size) == (position, sum(header.size_bytes for header in headers))
        assert (chunk.end_offset, chunk.crc) == (headers[-1].next_offset, crc32c(content))
        assert chunk.max_timestamp == max(header.max_timestamp for header in headers)
        assert chunk.size <= CHUNK_BYTES or len(headers) == 1
        position += chunk.size
        assert position == len(data) or chunk.size + batch_headers(data[position:])[0].size_bytes > CHUNK_BYTES
    assert position == len(data)


def test_a_segment_waits_for_its_transactions_and_lists_those_aborted_later(open_log):
    log = open_log()
    for producer_id in (7, 8):
        append_in_transaction(log, producer_id)
    assert find_next_upload(log, -1) is None
    log.roll()
    append_in_transaction(log, 9)
    append_marker(log, 9, is_abort=True)
    append_marker(log, 8, is_abort=False)
    log.roll()
    assert find_next_upload(log, -1) is None
    append_marker(log, 7, is_abort=True)
    for copied_end_offset, producer_ids in ((-1, [7]), (2, [9, 7])):
        _, uploaded = read(plan(log, copied_end_offset))
        assert [txn.producer_id for txn in decode_aborted_txns(read_index(uploaded).aborted_txns)] == producer_ids
    assert find_next_upload(log, 5) is None


@pytest.mark.parametrize(
    ("configs", "delay_ms"),
    [
        ({"remote_copy_lag_ms": 1000}, 1000),
        ({"remote_copy_lag_ms": -1, "local_retention_ms": 500}, 500),
        ({"remote_copy_lag_ms": -1, "retention_ms": 700}, 700),
        ({"remote_copy_lag_ms": 1000, "remote_copy_lag_bytes": 0}, 0),
        ({"remote_copy_lag_ms": 1000, "remote_copy_lag_bytes": 100}, 0),
        ({"remote_copy_lag_ms": 1000, "remote_copy_lag_bytes": 10_000}, 1000),
        ({"remote_copy_lag_ms": 1000, "local_retention_bytes": 100}, 0),
        ({"remote_copy_lag_ms": -1, "retention_ms": -1}, None),
    ],
)
def test_copy_lag_delays_an_upload(open_log, clock, configs, delay_ms):
    log = open_log(**configs)
    append(log, timestamp=clock.now_ms())
    log.roll()
    append(log, 20, timestamp=clock.now_ms())
    if delay_ms != 0:
        clock.wall_ms += (delay_ms or 10**12) - 1
        assert find_next_upload(log, -1) is None
        clock.wall_ms += 1
    assert find_next_upload(log, -1) == (None if delay_ms is None else (0, 1))


@pytest.mark.parametrize("timestamp", [NOW, -1])
def test_a_restart_does_not_extend_the_copy_lag(open_log, clock, timestamp):
    log = open_log()
    append(log, timestamp=timestamp)
    log.roll()
    append(log)
    log.close()
    os.utime(Path(log.path, f"{0:020}.log"), (NOW / 1000, NOW / 1000))
    clock.wall_ms = NOW + 999
    log = open_log(clean=True, recovery_point=2, high_watermark=2, remote_copy_lag_ms=1000)
    assert find_next_upload(log, -1) is None
    clock.wall_ms += 1
    assert find_next_upload(log, -1) == (0, 1)


def test_a_segment_of_unreadable_age_is_due(open_log, clock):
    log = open_log(remote_copy_lag_ms=10**15)
    clock.wall_ms = 10**13  # later than the modification time
    append(log, timestamp=-1)
    log.roll()
    assert find_next_upload(log, -1) is None
    Path(log.path, f"{0:020}.log").unlink()
    assert find_next_upload(log, -1) == (0, 1)


def test_an_upload_continues_inside_a_segment(open_log):
    log = open_log(index_interval_bytes=1)
    for epoch in range(6):
        append(log, epoch=epoch // 2)
    log.roll()
    data, uploaded = read(plan(log, 3))
    assert [header.base_offset for header in batch_headers(data)] == [3, 4, 5]
    assert (uploaded.segment.base_offset, uploaded.segment.leader_epochs) == (3, ((1, 3), (2, 4)))
    assert [(chunk.position, chunk.size) for chunk in read_index(uploaded).chunks] == [(0, len(data))]


def test_segments_below_the_log_start_are_skipped(open_log):
    log = open_log()
    for _ in range(3):
        append(log, 2)
        log.roll()
    log.increment_log_start_offset(3)
    assert find_next_upload(log, -1) == (2, 4)


def test_an_open_upload_survives_the_deletion_of_its_log(open_log):
    log = open_log()
    append(log)
    log.roll()
    expected, upload = file_bytes(log, 0, ".log"), plan(log)
    log.delete()
    assert not upload.is_valid()
    assert read(upload)[0] == expected


@pytest.mark.parametrize("is_truncated", [False, True])
def test_a_damaged_segment_is_reported_and_never_uploaded(open_log, is_truncated: bool):
    log = open_log()
    for _ in range(3):
        append(log)
    log.roll()
    path = Path(log.path, f"{0:020}.log")
    if is_truncated:
        os.truncate(path, path.stat().st_size * 2 // 3)
    else:
        path.write_bytes(path.read_bytes().replace(b"vvvv", b"vwvv", 1))
    upload = plan(log)
    with pytest.raises(CorruptRecord):
        read(upload)
    upload.request_check()
    assert log.damaged_ranges()
    with pytest.raises(CorruptRecord):
        plan(log)


def test_a_wrong_base_offset_is_corrected_before_the_upload(open_log):
    log = open_log()
    for _ in range(3):
        append(log)
    log.roll()
    expected, upload = file_bytes(log, 0, ".log"), plan(log)
    Path(log.path, f"{0:020}.log").write_bytes(b"\1" + expected[1:])
    with pytest.raises(CorruptRecord):
        read(upload)
    upload.request_check()
    assert read(plan(log))[0] == expected
