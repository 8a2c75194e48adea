"""Measures log recovery from the page cache against a baseline that only reads and checks CRCs.

Recovery also tracks offsets, producers and epochs and rebuilds the indexes. Both run in this process, so machine noise
affects them equally.
"""

import os
import struct
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from odradek.config.views import LogConfig
from odradek.protocol.records.batch import HEADER, HEADER_SIZE, BatchHeader, compute_crc, patch_offset_and_epoch
from odradek.protocol.records.crc import crc32c
from odradek.storage.env.clock import SystemClock
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition
from tests.bench.harness.bench import Bench, take_turns
from tests.bench.harness.requests import MIB
from tests.support.sim.rng import SeededRng

READ_BUFFER_BYTES = MIB
SCENARIOS = (
    # name, batch bytes, bytes of log, producer id, target
    ("16 KiB batches", 16384, 512 * MIB, -1, ">= 1,000, ratio >= 0.7"),
    ("16 KiB batches, idempotent", 16384, 512 * MIB, 7, ">= 1,000, ratio >= 0.7"),
    ("200 B batches", 200, 64 * MIB, -1, ""),
    ("200 B batches, idempotent", 200, 64 * MIB, 7, ""),
)
_LENGTH_AND_CRC = struct.Struct(">8xi5xI")


def run(bench: Bench) -> None:
    """Write each log once and recover it repeatedly."""
    for name, batch_bytes, log_bytes, producer_id, target in SCENARIOS:
        with bench.create_directory() as log_dir:
            path, batch_count = _fill(log_dir, batch_bytes, bench.scaled(log_bytes), producer_id)
            _baseline_scan(path)  # load the file into the page cache
            sides = [partial(_recover, log_dir, batch_count), partial(_baseline_scan, path)]
            ours, theirs = take_turns(sides, bench.rounds, _timed)
        for our_s, their_s in zip(ours, theirs, strict=True):
            size_mb = batch_count * batch_bytes / 1e6
            bench.add(f"recovery, {name} : read and CRC", "MB/s", size_mb / our_s, target, reference=size_mb / their_s)
            bench.add(f"recovery, {name}: batches", "1000/s", batch_count / 1e3 / our_s)


def _fill(log_dir: Path, batch_bytes: int, log_bytes: int, producer_id: int) -> tuple[Path, int]:
    """Write one segment of equal batches with ascending offsets."""
    path = log_dir / "00000000000000000000.log"
    length = batch_bytes - 12
    header = BatchHeader(0, length, 0, 2, 0, 0, 0, 1_700_000_000_000, 1_700_000_000_000, producer_id, 0, 0, 1)
    batch = bytearray(HEADER.pack(*header) + os.urandom(batch_bytes - HEADER_SIZE))
    struct.pack_into(">I", batch, 17, compute_crc(batch, 0, batch_bytes))
    count = log_bytes // batch_bytes
    per_write = max(1, MIB // batch_bytes)
    with path.open("wb") as file:
        for first in range(0, count, per_write):
            chunk = batch * min(per_write, count - first)
            for index in range(len(chunk) // batch_bytes):
                patch_offset_and_epoch(chunk, index * batch_bytes, first + index, 0)
            file.write(chunk)
    return path, count


def _recover(log_dir: Path, batch_count: int) -> None:
    log = PartitionLog.open(
        PosixFileSystem(), SystemClock(), SeededRng(1), str(log_dir), TopicPartition("log", 0), LogConfig()
    )
    assert log.log_end_offset == batch_count
    log.close_without_flush()


def _baseline_scan(path: Path) -> int:
    """Read the file in chunks, verify every batch's CRC, and return the batch count."""
    buffer = memoryview(bytearray(READ_BUFFER_BYTES))
    unpack = _LENGTH_AND_CRC.unpack_from
    position = count = 0
    file = os.open(path, os.O_RDONLY)
    try:
        while (bytes_read := os.preadv(file, [buffer], position)) > HEADER_SIZE:
            cursor, limit = 0, bytes_read - HEADER_SIZE
            while cursor <= limit:
                length, crc = unpack(buffer, cursor)
                end = cursor + 12 + length
                if end > bytes_read:
                    break
                if crc32c(buffer[cursor + 21 : end]) != crc:
                    raise ValueError("CRC mismatch")
                count += 1
                cursor = end
            position += cursor
    finally:
        os.close(file)
    return count


def _timed(call: Callable[[], object]) -> float:
    started = time.perf_counter()
    call()
    return time.perf_counter() - started
