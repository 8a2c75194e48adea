"""BatchFileReader on valid, truncated and corrupt files."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.tools import files as readers
from odradek.broker.tools.dump.reader import BatchFileReader
from odradek.broker.tools.files import FileBatch
from odradek.storage.env.posix import PosixFileSystem
from tests.support.formats import batches
from tests.support.formats.legacy_message_sets import GOLDEN

SMALL_BATCHES = b"".join(batches.from_values("a" * 10, "b", base_offset=2 * number) for number in range(50))


def write_and_scan(
    path: Path, content: bytes, **options: int
) -> tuple[BatchFileReader, list[FileBatch], list[bytes | None]]:
    """Write and scan a file. Return the reader, its batches and their bytes."""
    path.write_bytes(content)
    reader = BatchFileReader(PosixFileSystem(), str(path), **options)
    file_batches, data = [], []
    for batch in reader:
        file_batches.append(batch)
        data.append(None if batch.data is None else bytes(batch.data))
    return reader, file_batches, data


@pytest.mark.parametrize("buffer_bytes", [61, 100, 333, 1 << 20])
def test_batches_are_complete_for_any_buffer_size(tmp_path: Path, buffer_bytes: int) -> None:
    content = SMALL_BATCHES + batches.of_size(5000, base_offset=100) + batches.from_values("z", base_offset=101)
    reader, file_batches, data = write_and_scan(tmp_path / "log", content, buffer_bytes=buffer_bytes)
    assert b"".join(chunk or b"" for chunk in data) == content
    assert [batch.header.base_offset for batch in file_batches] == [*range(0, 100, 2), 100, 101]
    assert all(batch.is_crc_valid for batch in file_batches)
    assert (reader.end_position, reader.corruption_reason) == (len(content), "")


@pytest.mark.parametrize("kept_bytes", [1, 16, 40, 61, 70])
def test_truncated_batch_stops_scan(tmp_path: Path, kept_bytes: int) -> None:
    last = batches.from_values("last", base_offset=100)
    reader, file_batches, _ = write_and_scan(tmp_path / "log", SMALL_BATCHES + last[:kept_bytes])
    assert (len(file_batches), reader.end_position) == (50, len(SMALL_BATCHES))
    assert reader.corruption_reason and reader.has_incomplete_batch


def test_crc_mismatch_is_flagged_and_scan_continues(tmp_path: Path) -> None:
    corrupted = bytearray(SMALL_BATCHES)
    corrupted[70] ^= 1
    reader, file_batches, _ = write_and_scan(tmp_path / "log", bytes(corrupted))
    assert [batch.is_crc_valid for batch in file_batches] == [False] + [True] * 49
    assert reader.corruption_reason == ""


def test_invalid_length_stops_scan(tmp_path: Path) -> None:
    reader, file_batches, _ = write_and_scan(tmp_path / "log", SMALL_BATCHES + b"\xff" * 80)
    assert (len(file_batches), reader.end_position) == (50, len(SMALL_BATCHES))
    assert "batch length" in reader.corruption_reason and not reader.has_incomplete_batch


def test_oversized_batch_is_checksummed_without_buffering(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "MAX_BUFFERED_BYTES", 4000)
    monkeypatch.setattr("odradek.broker.tools.dump.reader.BATCH_WINDOW_BYTES", 1000)
    good = batches.of_size(5000)
    bad = bytearray(batches.of_size(5000, base_offset=1))
    bad[-1] ^= 1
    _, file_batches, data = write_and_scan(tmp_path / "log", good + bad, buffer_bytes=1000)
    assert [batch.is_crc_valid for batch in file_batches] == [True, False]
    assert data == [None, None]


def test_length_beyond_end_of_file_is_reported_as_truncation(tmp_path: Path) -> None:
    head = bytearray(batches.from_values("x"))
    head[8:12] = (2_000_000_000).to_bytes(4, "big")
    reader, file_batches, _ = write_and_scan(tmp_path / "log", bytes(head))
    assert file_batches == []
    assert "is truncated after" in reader.corruption_reason


def test_legacy_formats_are_read(tmp_path: Path) -> None:
    content = b"".join(GOLDEN.values())
    reader, file_batches, _ = write_and_scan(tmp_path / "log", content)
    assert {batch.header.magic for batch in file_batches} == {0, 1}
    assert all(batch.is_crc_valid for batch in file_batches)
    assert reader.end_position == len(content)
