"""Producer snapshots: encoding, corruption and cleanup on load."""

import pytest

from odradek.storage.errors import CorruptSnapshot
from odradek.storage.producers.snapshot import (
    decode_snapshot,
    delete_snapshots_before,
    encode_snapshot,
    list_snapshot_offsets,
    remove_stray_snapshots,
    snapshot_path,
    take_snapshot,
    truncate_and_reload,
)
from odradek.storage.producers.state import ProducerStateEntry, ProducerStateManager, batch_metadata_from_snapshot
from odradek.storage.types import TopicPartition

GOLDEN = bytes.fromhex(
    "0001d03661110000000100000000000000070001000000000000000000000006000000010000018bcfe5680500000004ffffffffffffffff"
)
NOW = 1700000000005


def golden_entry() -> ProducerStateEntry:
    entry = ProducerStateEntry(7, 1, 4, 1700000000005)
    entry.batches.append(batch_metadata_from_snapshot(0, 6, 1, 1700000000005))
    return entry


def manager() -> ProducerStateManager:
    return ProducerStateManager(TopicPartition("orders", 0))


class InMemoryFS:
    """A single in-memory directory with the operations that snapshots use."""

    def __init__(self, files: dict[str, bytes] | None = None) -> None:
        self.files = files or {}

    def list_dir(self, path):
        from odradek.storage.env.fs import DirEntry

        return [DirEntry(name.rsplit("/", 1)[1], False, True, len(data)) for name, data in sorted(self.files.items())]

    def read_file(self, path):
        return self.files[path]

    def write_file(self, path, data, *, sync=True):
        self.files[path] = data

    def unlink(self, path):
        self.files.pop(path, None)


def fs_with_snapshots(*offsets: int, content: bytes = GOLDEN) -> InMemoryFS:
    return InMemoryFS({snapshot_path("/d", offset): content for offset in offsets})


def test_golden_vector_encodes_and_decodes():
    assert encode_snapshot([golden_entry()]) == GOLDEN
    (entry,) = decode_snapshot(GOLDEN)
    assert entry.batches[0].first_sequence == 0x7FFFFFFF
    assert entry.batches[0].first_offset == 5
    assert encode_snapshot([entry]) == GOLDEN


def test_entry_without_batches_keeps_epoch_and_transaction():
    entry = ProducerStateEntry(9, 3, 2, 55, current_txn_first_offset=11)
    (decoded,) = decode_snapshot(encode_snapshot([entry]))
    assert (decoded.producer_id, decoded.producer_epoch, decoded.coordinator_epoch, decoded.last_timestamp) == (
        9,
        3,
        2,
        55,
    )
    assert decoded.current_txn_first_offset == 11 and not decoded.batches
    assert (decoded.last_sequence, decoded.last_offset, decoded.last_offset_delta) == (-1, -1, 0)


@pytest.mark.parametrize("size", range(len(GOLDEN)))
def test_truncated_snapshot_is_corrupt(size):
    with pytest.raises(CorruptSnapshot):
        decode_snapshot(GOLDEN[:size])


@pytest.mark.parametrize("position", range(len(GOLDEN)))
def test_flipped_byte_is_detected(position):
    corrupt = bytearray(GOLDEN)
    corrupt[position] ^= 0x40
    with pytest.raises(CorruptSnapshot):
        decode_snapshot(bytes(corrupt))


def test_load_uses_latest_snapshot_in_range_and_deletes_out_of_range():
    fs = fs_with_snapshots(0, 3, 7, 12)
    state = manager()
    assert truncate_and_reload(fs, "/d", state, log_start_offset=3, log_end_offset=10, now_ms=NOW) == 7
    assert list_snapshot_offsets(fs, "/d") == [3, 7]
    assert state.map_end_offset == state.last_snapshot_offset == 7
    assert list(state.producers) == [7]


def test_corrupt_snapshot_is_deleted_and_previous_is_used():
    fs = fs_with_snapshots(3, 7)
    fs.files[snapshot_path("/d", 7)] = b""
    state = manager()
    assert truncate_and_reload(fs, "/d", state, log_start_offset=0, log_end_offset=10, now_ms=NOW) == 3
    assert list_snapshot_offsets(fs, "/d") == [3]


def test_without_snapshots_replay_begins_at_the_log_start():
    state = manager()
    assert truncate_and_reload(InMemoryFS(), "/d", state, log_start_offset=4, log_end_offset=10, now_ms=NOW) == 4
    assert state.is_empty and state.map_end_offset == 4


def test_expired_producers_are_not_loaded_unless_their_transaction_is_open():
    late = NOW + default_expiration_ms()
    transactional_entry = golden_entry()
    transactional_entry.current_txn_first_offset = 5
    for entry, expected_ids in ((golden_entry(), []), (transactional_entry, [7])):
        state = manager()
        fs = fs_with_snapshots(7, content=encode_snapshot([entry]))
        truncate_and_reload(fs, "/d", state, log_start_offset=0, log_end_offset=7, now_ms=late)
        assert list(state.producers) == expected_ids
        assert state.first_unstable_offset == (5 if expected_ids else None)


def default_expiration_ms() -> int:
    return manager().expiration_ms


def test_snapshot_is_taken_once_per_offset():
    fs = InMemoryFS()
    state = manager()
    state.load([golden_entry()], offset=7, now_ms=NOW)
    assert not take_snapshot(fs, "/d", state)
    state.map_end_offset = 9
    assert take_snapshot(fs, "/d", state) and not take_snapshot(fs, "/d", state)
    assert fs.files == {snapshot_path("/d", 9): GOLDEN}


@pytest.mark.parametrize(
    ("present", "bases", "left"),
    [
        ([0, 5, 8], [0, 5], [0, 5, 8]),
        ([2, 5, 8, 9], [0, 5], [5, 9]),
        ([2, 3], [0, 5], []),
        ([5], [5], [5]),
    ],
)
def test_stray_snapshots_are_deleted_except_clean_shutdown_snapshot(present, bases, left):
    fs = fs_with_snapshots(*present)
    remove_stray_snapshots(fs, "/d", bases)
    assert list_snapshot_offsets(fs, "/d") == left


def test_delete_snapshots_before_offset():
    fs = fs_with_snapshots(3, 7, 12)
    delete_snapshots_before(fs, "/d", 7)
    assert list_snapshot_offsets(fs, "/d") == [7, 12]
