"""Which entries are read from journal files that are torn, reused or damaged."""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest

from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.journal.files import (
    BLOCK_BYTES,
    ENTRY_HEADER,
    JournalFile,
    JournalReader,
    create_frame,
    list_journal_files,
    round_up_to_blocks,
)
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash

pytestmark = pytest.mark.usefixtures("no_fsync")

FS = PosixFileSystem()


def write_frames(file: JournalFile, sequences: range, synced: list[int], size: int = 10) -> None:
    """Write frames of one entry, whose offset is the frame's sequence number."""
    for index, sequence in enumerate(sequences):
        frame = create_frame([ENTRY_HEADER.pack(bytes(16), 0, sequence, 0, 0, size), b"v" * size])
        file.write(frame, index * round_up_to_blocks(len(frame)), sequence)
        synced.append(sequence)


def read(directory: Path) -> tuple[list[int], bool]:
    reader = JournalReader(FS, list_journal_files(FS, str(directory)))
    entries = list(reader)
    assert all(set(entry.data) == set(b"v") for entry in entries)
    return [entry.start_offset for entry in entries], reader.is_damaged


def test_a_power_failure_at_any_call_keeps_the_synced_frames_and_is_not_damage(tmp_path):
    for crash_at in count():
        (directory := tmp_path / str(crash_at)).mkdir()
        fs, synced = CrashFS(str(directory), crash_at=crash_at), []
        first, second = JournalFile(fs, fs.root, 1), JournalFile(fs, fs.root, 2)
        with suppress(SimulatedCrash), closing(second), closing(JournalFile(fs, fs.root, 3, first)) as third:
            write_frames(first, range(3), [], BLOCK_BYTES)  # these are obsolete once the file is reused
            write_frames(second, range(3, 5), synced, BLOCK_BYTES)
            write_frames(third, range(5, 7), synced, BLOCK_BYTES)
        for seed in (None, *range(8)):
            fs.write_crash_image(str(tmp_path / "image"), seed)
            offsets, is_damaged = read(tmp_path / "image")
            assert set(synced) <= set(offsets) and offsets == sorted(set(offsets)) and not is_damaged, (crash_at, seed)
        if not fs.has_crashed:
            break


def test_old_frames_of_a_reused_file_are_invalid(tmp_path):
    old = JournalFile(FS, str(tmp_path), 1)
    write_frames(old, range(3), [])
    with closing(JournalFile(FS, str(tmp_path), 2, old)) as file:
        write_frames(file, range(3, 4), [])
    assert read(tmp_path) == ([3], False)


@pytest.mark.parametrize("frame", range(4))
def test_a_destroyed_block_loses_one_frame_and_is_damage_unless_it_is_the_last(tmp_path, frame):
    for generation in range(2):
        with closing(JournalFile(FS, str(tmp_path), generation)) as file:
            write_frames(file, range(2 * generation, 2 * generation + 2), [])
    with closing(FS.open(list_journal_files(FS, str(tmp_path))[frame // 2])) as file:
        file.write_at(b"\xff" * BLOCK_BYTES, frame % 2 * BLOCK_BYTES)
    assert read(tmp_path) == ([offset for offset in range(4) if offset != frame], frame < 3)
