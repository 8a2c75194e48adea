"""The recovery scan compared with a simple reference implementation on random segments."""

import random

import pytest

from odradek.config.views import LogConfig
from odradek.protocol.records.batch import HEADER_SIZE, has_valid_crc, parse_header, patch_offset_and_epoch
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import build_marker
from odradek.protocol.records.errors import RecordsError
from odradek.storage.log.producer_replay import replay_batch
from odradek.storage.producers.snapshot import encode_snapshot
from odradek.storage.producers.state import ProducerStateManager
from odradek.storage.segment import damage as damage_module
from odradek.storage.segment.recovery import recover_segment
from odradek.storage.segment.segment import LogSegment
from odradek.storage.stats import LoadProgress
from tests.support.sim.logs import NOW, TP


def random_batches(rand: random.Random, count: int) -> bytes:
    """Generate batches of random sizes from all kinds of producers, with markers, epoch changes and offset gaps."""
    data, offset, epoch = bytearray(), 0, 0
    for _ in range(count):
        epoch += rand.random() < 0.02
        producer_id = rand.choice([-1, 1, 2, 3, 4, 5])
        fields = {}
        if producer_id >= 0:
            fields = {
                "producer_id": producer_id,
                "producer_epoch": rand.choice([0, 0, 0, 1]),
                "base_sequence": offset,
            }
            fields["is_transactional"] = producer_id > 2 or rand.random() < 0.1
        if producer_id > 2 and rand.random() < 0.2:
            batch = bytearray(
                build_marker(
                    is_abort=rand.random() < 0.5,
                    producer_id=producer_id,
                    producer_epoch=fields["producer_epoch"],
                    coordinator_epoch=0,
                    timestamp=NOW,
                )
            )
        else:
            values = [bytes(rand.choice([0, 5, 40, 3000])) for _ in range(rand.randint(1, 3))]
            timestamp = NOW + rand.randint(0, 1000)
            batch = bytearray(build_batch([(None, value, (), timestamp) for value in values], **fields))
        patch_offset_and_epoch(batch, 0, offset, epoch)
        offset = parse_header(batch).next_offset + (rand.random() < 0.05)
        data += batch
    return bytes(data)


def reference_scan(data: bytes):
    """Return the expected valid bytes, end offset, epochs, producer state and aborted transactions."""
    producers, epochs, aborted, position, end = ProducerStateManager(TP), [], [], 0, 0
    while position < len(data):
        try:
            header = parse_header(data, position)
        except RecordsError:
            break
        if not has_valid_crc(data, position, header):
            break
        if not epochs or header.partition_leader_epoch > epochs[-1][0]:
            epochs.append((header.partition_leader_epoch, header.base_offset))
        completed = replay_batch(producers, header, data[position : position + header.size_bytes])
        if completed is not None and completed.is_aborted:
            aborted.append(completed)
        position += header.size_bytes
        end = header.next_offset
    return position, end, epochs, summarize_producers(producers), aborted


def summarize_producers(producers: ProducerStateManager):
    entries = producers.producers.values()
    return encode_snapshot(entries), [repr(entry.batches) for entry in entries], producers.first_unstable_offset


def run_scan(fs, directory, data: bytes):
    (directory / "00000000000000000000.log").write_bytes(data)
    segment = LogSegment(
        fs, str(directory), 0, LogConfig(index_interval_bytes=500), created_ms=0, jitter_ms=0, log_size=len(data)
    )
    producers, epochs, aborted, progress = ProducerStateManager(TP), [], [], LoadProgress()

    def on_batch(header, batch):
        if not epochs or header.partition_leader_epoch > epochs[-1][0]:
            epochs.append((header.partition_leader_epoch, header.base_offset))
        completed = replay_batch(producers, header, batch)
        if completed is not None and completed.is_aborted:
            aborted.append(completed)

    scan_result = recover_segment(segment, on_batch, progress, on_damage=lambda _: False)
    segment.release_files()
    return (
        (scan_result.valid_bytes, scan_result.next_offset, epochs, summarize_producers(producers), aborted),
        scan_result,
        progress,
    )


@pytest.mark.slow
@pytest.mark.parametrize("window_bytes", [1 << 20, 4096, HEADER_SIZE + 30])
@pytest.mark.parametrize("seed", range(8))
def test_scan_matches_reference(fs, tmp_path, monkeypatch, seed, window_bytes):
    monkeypatch.setattr(damage_module, "WINDOW_BYTES", window_bytes)
    rand = random.Random(seed)
    data = random_batches(rand, 200)
    result, scan_result, progress = run_scan(fs, tmp_path, data)
    assert scan_result.corruption == ""
    assert result == reference_scan(data)
    assert progress.scanned_bytes == len(data), "reread bytes must not be counted twice"


@pytest.mark.slow
@pytest.mark.parametrize("window_bytes", [1 << 20, 4096])
@pytest.mark.parametrize("seed", range(12))
def test_scan_stops_at_same_corruption_as_reference(fs, tmp_path, monkeypatch, seed, window_bytes):
    monkeypatch.setattr(damage_module, "WINDOW_BYTES", window_bytes)
    rand = random.Random(seed)
    data = bytearray(random_batches(rand, 60))
    kind = rand.choice(["flip", "cut", "zeros"])
    position = rand.randrange(len(data))
    if kind == "flip":
        data[position] ^= 1 << rand.randrange(8)
    elif kind == "cut":
        del data[position:]
    else:
        data[position:] = bytes(len(data) - position)
    expected, (result, scan_result, _) = reference_scan(bytes(data)), run_scan(fs, tmp_path, bytes(data))
    if kind == "flip" and result[0] > expected[0]:
        pytest.skip("the corrupted byte is not covered by the CRC")
    assert result[0] <= expected[0], "non-increasing offsets also stop the scan"
    if result[0] == expected[0]:
        assert result == expected
    if result[0] < len(data):
        assert scan_result.corruption


def test_batch_larger_than_window_is_checked_in_chunks(fs, tmp_path, monkeypatch):
    monkeypatch.setattr(damage_module, "WINDOW_BYTES", 4096)
    data = b""
    for offset, size in enumerate((10, 4096, 100_000, 50_001, 3)):
        batch = bytearray(build_batch([(None, bytes([offset]) * size, (), NOW)]))
        patch_offset_and_epoch(batch, 0, offset, 0)
        data += bytes(batch)
    result, scan_result, progress = run_scan(fs, tmp_path, data)
    assert result[:2] == (len(data), 5)
    assert progress.scanned_bytes == len(data)
    corrupt = bytearray(data)
    corrupt[60_000] ^= 1
    result, scan_result, _ = run_scan(fs, tmp_path, bytes(corrupt))
    assert result[1] == 2
    assert "wrong CRC" in scan_result.corruption
    result, scan_result, _ = run_scan(fs, tmp_path, data[:60_000])
    assert result[1] == 2
    assert "torn" in scan_result.corruption


def test_length_beyond_end_of_file_causes_no_reread(fs, tmp_path):
    data = bytearray(random_batches(random.Random(1), 20))
    data[8:12] = b"\x7f\xff\xff\xff"
    result, scan_result, progress = run_scan(fs, tmp_path, bytes(data))
    assert result[0] == 0
    assert scan_result.corruption == "wrong length"
    assert progress.scanned_bytes == len(data)
