"""Startup rejects a metadata log that lost committed records, but tolerates a torn tail."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.metadata.controller.topics import NewTopic
from odradek.broker.metadata.errors import CorruptMetadata
from odradek.broker.metadata.loader import check_log_not_lost, verify_and_check_has_records
from odradek.storage.checkpoints.flush_state import FlushedOffset, write_flushed_offset
from odradek.storage.env.posix import PosixFileSystem
from tests.support.formats import batches
from tests.unit.broker.conftest import Node

FS = PosixFileSystem()


@pytest.fixture
async def log_path(node: Node) -> Path:
    """Return the directory of a closed metadata log with three topics."""
    controller = await node.start()
    for name in ("a", "b", "c"):
        await controller.create_topics([NewTopic(name, 1, 1)])
    await controller.close()
    return node.log_path


def segment(log_path: Path) -> Path:
    return log_path / "00000000000000000000.log"


async def test_intact_log_passes(log_path: Path) -> None:
    assert verify_and_check_has_records(FS, str(log_path))


@pytest.mark.parametrize("position", [70, 300, 16, 8])
async def test_corruption_before_valid_batches_is_reported(log_path: Path, position: int) -> None:
    data = bytearray(segment(log_path).read_bytes())
    data[position] ^= 0x40
    segment(log_path).write_bytes(data)
    with pytest.raises(CorruptMetadata, match=r"00000000000000000000\.log is corrupt at byte \d+"):
        verify_and_check_has_records(FS, str(log_path))


@pytest.mark.parametrize("tail", [b"", b"\0" * 500])
async def test_torn_tail_is_tolerated_unless_it_was_flushed(log_path: Path, tail: bytes) -> None:
    data = segment(log_path).read_bytes()
    segment(log_path).write_bytes(data[:-10] + tail)
    with pytest.raises(CorruptMetadata, match="lost the committed offsets"):
        verify_and_check_has_records(FS, str(log_path))
    (log_path / "flushed-offset").unlink()
    verify_and_check_has_records(FS, str(log_path))


@pytest.mark.parametrize("is_flushed", [False, True])
async def test_hole_before_later_batches_is_tolerated_unless_it_was_flushed(
    node: Node, log_path: Path, is_flushed: bool
) -> None:
    data = segment(log_path).read_bytes()
    *kept, lost, next_to_last, last = batches.parse(data)
    segment(log_path).write_bytes(
        b"".join(batch.raw for batch in kept) + bytes(len(lost.raw)) + next_to_last.raw + last.raw
    )
    write_flushed_offset(FS, str(log_path), FlushedOffset((lost if is_flushed else kept[-1]).next_offset))
    if is_flushed:
        with pytest.raises(CorruptMetadata, match="before committed records"):
            verify_and_check_has_records(FS, str(log_path))
    else:
        assert verify_and_check_has_records(FS, str(log_path))
        controller = await node.start()
        assert list(controller.image.topics_by_name) == []
        await controller.close()
        assert verify_and_check_has_records(FS, str(log_path))


@pytest.mark.parametrize("tail", [b"\x01" * 10, b"\x01" * 100], ids=len)
async def test_damage_in_the_last_batch_that_no_crash_explains_is_rejected(log_path: Path, tail: bytes) -> None:
    segment(log_path).write_bytes(segment(log_path).read_bytes()[:-10] + tail)
    with pytest.raises(CorruptMetadata, match="wrong CRC"):
        verify_and_check_has_records(FS, str(log_path))


async def test_torn_tail_is_rejected_after_a_clean_shutdown(log_path: Path) -> None:
    (log_path.parent / ".kafka_cleanshutdown").touch()
    segment(log_path).write_bytes(segment(log_path).read_bytes()[:-10])
    with pytest.raises(CorruptMetadata, match="lost the committed offsets"):
        verify_and_check_has_records(FS, str(log_path))


async def test_empty_log_is_rejected_when_partition_logs_exist(log_path: Path) -> None:
    segment(log_path).write_bytes(b"")
    with pytest.raises(CorruptMetadata, match="holds no records"):
        verify_and_check_has_records(FS, str(log_path))
    (log_path / "flushed-offset").unlink()
    assert not verify_and_check_has_records(FS, str(log_path))
    with pytest.raises(CorruptMetadata, match="holds no records"):
        check_log_not_lost(FS, str(log_path), has_partition_logs=True)
    # In the first epoch and without partition logs, this is an interrupted first startup.
    check_log_not_lost(FS, str(log_path), has_partition_logs=False)
    FS.unlink(str(log_path / "quorum-state"))
    check_log_not_lost(FS, str(log_path), has_partition_logs=False)
    with pytest.raises(CorruptMetadata, match="has no topic metadata"):
        check_log_not_lost(FS, str(log_path), has_partition_logs=True)


async def test_missing_log_is_rejected_after_first_epoch(node: Node, log_path: Path) -> None:
    controller = await node.start()
    await controller.close()
    FS.unlink(str(segment(log_path)))
    with pytest.raises(CorruptMetadata, match="epoch 2"):
        verify_and_check_has_records(FS, str(log_path))
