"""Faults to inject into a copy of the log directories created by `sample_data`.

Each fault modifies one file and keeps checksums valid, unless the checksum is the subject of the fault.
"""

from __future__ import annotations

import shutil
import struct
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import crc32c

from tests.support.formats import batches

OFFSET_ENTRY, TIME_ENTRY, TXN_ENTRY, PRODUCER_ENTRY = 8, 12, 34, 46
SNAPSHOT_HEADER_SIZE = 10
EPOCH_POSITION, MAGIC_POSITION, CRC_POSITION, CRC_COVERAGE_START = 12, 16, 17, 21
DELTA_POSITION, MAX_TIMESTAMP_POSITION, PRODUCER_EPOCH_POSITION, SEQUENCE_POSITION, COUNT_POSITION = 23, 35, 51, 53, 57


class Fault(NamedTuple):
    """A fault's name, the problem kind that `odradek verify` must report, and the function that injects it.

    `inject` takes the parent of the log directories and returns the path of the affected file.
    """

    name: str
    kind: str
    inject: Callable[[Path], Path]


FAULTS: list[Fault] = []


def fault(kind: str) -> Callable[[Callable[[Path], Path]], Callable[[Path], Path]]:
    """Register the decorated injector in FAULTS."""

    def register(inject: Callable[[Path], Path]) -> Callable[[Path], Path]:
        FAULTS.append(Fault(inject.__name__, kind, inject))
        return inject

    return register


# --- helpers


def find_partition_dir(root: Path, name: str) -> Path:
    """Find a partition's directory in any log directory."""
    [match] = root.glob(f"disk-*/{name}")
    return match


def files(root: Path, name: str, suffix: str) -> list[Path]:
    """Return a partition's non-empty files with the given suffix."""
    return [path for path in sorted(find_partition_dir(root, name).glob(f"*{suffix}")) if path.stat().st_size]


def batch_positions(content: bytes) -> list[int]:
    """Return the start position of each batch."""
    positions, position = [], 0
    while position < len(content):
        positions.append(position)
        position += 12 + struct.unpack_from(">i", content, position + 8)[0]
    return positions


def edit_file(path: Path, edit: Callable[[bytearray], None]) -> Path:
    """Change the content of a file."""
    content = bytearray(path.read_bytes())
    edit(content)
    path.write_bytes(content)
    return path


def flip_bits(path: Path, position: int, mask: int = 1) -> Path:
    """Invert bits of one byte of a file."""
    return edit_file(path, lambda content: content.__setitem__(position, content[position] ^ mask))


def patch_batch(path: Path, index: int, field_position: int, data: bytes) -> Path:
    """Overwrite bytes in a batch and recompute its CRC."""

    def edit(content: bytearray) -> None:
        positions = [*batch_positions(bytes(content)), len(content)]
        start, end = positions[index], positions[positions.index(positions[index]) + 1]
        content[start + field_position : start + field_position + len(data)] = data
        struct.pack_into(
            ">I", content, start + CRC_POSITION, crc32c.crc32c(bytes(content[start + CRC_COVERAGE_START : end]))
        )

    return edit_file(path, edit)


def find_batch_index(path: Path, predicate: Callable[[batches.Batch], bool]) -> int:
    """Return the index of the first batch that matches the predicate."""
    return next(index for index, batch in enumerate(batches.parse(path.read_bytes())) if predicate(batch))


# --- batches


@fault("batch-crc")
def flip_record_bit(root: Path) -> Path:
    path = files(root, "codecs-0", ".log")[1]
    return edit_file(
        path, lambda content: content.__setitem__(batch_positions(bytes(content))[2] + 70, content[70] ^ 4)
    )


@fault("batch-crc")
def flip_bit_in_compacted_log(root: Path) -> Path:
    path = files(root, "compacted-0", ".log")[0]
    return edit_file(path, lambda content: content.__setitem__(-1, content[-1] ^ 1))


@fault("batch-torn")
def truncate_last_batch(root: Path) -> Path:
    path = files(root, "codecs-0", ".log")[-1]
    return edit_file(path, lambda content: content.__delitem__(slice(-9, None)))


@fault("batch-structure")
def append_garbage_to_log(root: Path) -> Path:
    return edit_file(files(root, "spread-1", ".log")[0], lambda content: content.extend(b"\xff" * 90))


@fault("unused-space")
def append_zeros_to_log(root: Path) -> Path:
    return edit_file(files(root, "preallocated-0", ".log")[-1], lambda content: content.extend(bytes(4096)))


@fault("batch-offsets")
def remove_batch(root: Path) -> Path:
    def edit(content: bytearray) -> None:
        positions = batch_positions(bytes(content))
        del content[positions[3] : positions[4]]

    return edit_file(files(root, "spread-0", ".log")[0], edit)


@fault("batch-offsets")
def duplicate_batch(root: Path) -> Path:
    def edit(content: bytearray) -> None:
        positions = batch_positions(bytes(content))
        content[positions[4] : positions[4]] = content[positions[3] : positions[4]]

    return edit_file(files(root, "spread-1", ".log")[0], edit)


@fault("batch-offsets")
def raise_base_offset(root: Path) -> Path:
    path = files(root, "spread-2", ".log")[0]
    return edit_file(path, lambda content: struct.pack_into(">q", content, batch_positions(bytes(content))[4], 1 << 20))


@fault("batch-offsets")
def lower_base_offset(root: Path) -> Path:
    path = files(root, "codecs-0", ".log")[2]
    return edit_file(path, lambda content: struct.pack_into(">q", content, batch_positions(bytes(content))[2], 3))


@fault("batch-epoch")
def change_batch_leader_epoch(root: Path) -> Path:
    path = files(root, "codecs-0", ".log")[0]
    return edit_file(
        path, lambda content: struct.pack_into(">i", content, batch_positions(bytes(content))[2] + EPOCH_POSITION, 7)
    )


@fault("records-count")
def inflate_record_count(root: Path) -> Path:
    return patch_batch(files(root, "spread-0", ".log")[0], 2, COUNT_POSITION, struct.pack(">i", 6))


@fault("records")
def inflate_record_length(root: Path) -> Path:
    return patch_batch(files(root, "spread-0", ".log")[0], 2, batches.HEADER_SIZE, b"\x7e")


@fault("records")
def corrupt_compressed_payload(root: Path) -> Path:
    path = files(root, "codecs-0", ".log")[0]
    return patch_batch(
        path, find_batch_index(path, lambda batch: batch.codec == batches.GZIP), batches.HEADER_SIZE, b"\0\0"
    )


@fault("records")
def set_unknown_codec(root: Path) -> Path:
    return patch_batch(files(root, "spread-3", ".log")[0], 1, CRC_COVERAGE_START, struct.pack(">h", 6))


@fault("records")
def duplicate_record_offset(root: Path) -> Path:
    path = files(root, "spread-0", ".log")[0]
    # The offset delta follows the record's length, attributes and timestamp delta, which take one byte each.
    return patch_batch(path, 2, batches.HEADER_SIZE + 3, b"\x04")


@fault("record-timestamps")
def lower_batch_max_timestamp(root: Path) -> Path:
    return patch_batch(files(root, "spread-0", ".log")[0], 2, MAX_TIMESTAMP_POSITION, struct.pack(">q", 1000))


@fault("control")
def set_unknown_control_type(root: Path) -> Path:
    path = files(root, "transactional-0", ".log")[0]
    index = find_batch_index(path, lambda batch: bool(batch.attributes & batches.CONTROL) and batch.base_offset > 4)
    # The control type follows the record's length, attributes, timestamp delta, offset delta, key length and key
    # version.
    return patch_batch(path, index, batches.HEADER_SIZE + 7, struct.pack(">h", 3))


@fault("producer-sequence")
def repeat_producer_sequence(root: Path) -> Path:
    return patch_batch(files(root, "spread-0", ".log")[0], 1, SEQUENCE_POSITION, struct.pack(">i", 1))


@fault("producer-epoch")
def regress_producer_epoch(root: Path) -> Path:
    return patch_batch(files(root, "spread-0", ".log")[0], 0, PRODUCER_EPOCH_POSITION, struct.pack(">h", 5))


def _corrupt_string_length(path: Path, text: bytes, prefix_distance: int) -> Path:
    """Make a string's length prefix point past the end of its record."""
    index = find_batch_index(path, lambda batch: text in batch.raw)
    position = batches.parse(path.read_bytes())[index].raw.index(text)
    return patch_batch(path, index, position - prefix_distance, b"\x7f")


def _find_segment_containing(root: Path, topic: str, text: bytes) -> Path:
    """Find the topic's first segment that contains the given bytes."""
    return next(path for index in (0, 1) for path in files(root, f"{topic}-{index}", ".log")
                if text in path.read_bytes())  # fmt: skip


@fault("record-decode")
def corrupt_offset_commit_record(root: Path) -> Path:
    return _corrupt_string_length(_find_segment_containing(root, "__consumer_offsets", b"seventeen"), b"seventeen", 1)


@fault("record-decode")
def corrupt_transaction_state_record(root: Path) -> Path:
    return _corrupt_string_length(_find_segment_containing(root, "__transaction_state", b"\0\3one"), b"\0\3one", 0)


# --- segments


@fault("segment-gap")
def remove_segment(root: Path) -> Path:
    deleted, following = files(root, "codecs-0", ".log")[2:4]
    for path in find_partition_dir(root, "codecs-0").glob(f"{deleted.stem}.*"):
        path.unlink()
    return following


@fault("segment-overlap")
def rename_segment_to_overlap(root: Path) -> Path:
    path = files(root, "codecs-0", ".log")[2]
    for suffix in (".log", ".index", ".timeindex"):
        match = path.with_suffix(suffix)
        match.rename(match.with_stem(f"{int(path.stem) - 5:020}"))
    return path.with_stem(f"{int(path.stem) - 5:020}")


# --- indexes


@fault("index-size")
def truncate_offset_index(root: Path) -> Path:
    return edit_file(files(root, "codecs-0", ".index")[0], lambda content: content.__delitem__(slice(-3, None)))


@fault("index-size")
def append_zeros_to_offset_index(root: Path) -> Path:
    return edit_file(files(root, "codecs-0", ".index")[-1], lambda content: content.extend(bytes(800)))


@fault("index-order")
def swap_offset_index_entries(root: Path) -> Path:
    def edit(content: bytearray) -> None:
        content[:] = content[OFFSET_ENTRY : 2 * OFFSET_ENTRY] + content[:OFFSET_ENTRY] + content[2 * OFFSET_ENTRY :]

    return edit_file(files(root, "codecs-0", ".index")[0], edit)


@fault("index-position")
def misalign_offset_index_position(root: Path) -> Path:
    path = files(root, "codecs-0", ".index")[1]
    return edit_file(path, lambda content: content.__setitem__(7, content[7] ^ 1))


@fault("index-offset")
def change_offset_index_offset(root: Path) -> Path:
    path = files(root, "codecs-0", ".index")[1]
    return edit_file(path, lambda content: struct.pack_into(">i", content, 0, struct.unpack_from(">i", content)[0] + 1))


@fault("index-missing")
def remove_offset_index(root: Path) -> Path:
    path = files(root, "codecs-0", ".index")[1]
    path.unlink()
    return path


@fault("timeindex-size")
def append_zeros_to_time_index(root: Path) -> Path:
    return edit_file(files(root, "codecs-0", ".timeindex")[0], lambda content: content.extend(bytes(24)))


@fault("timeindex-order")
def swap_time_index_entries(root: Path) -> Path:
    def edit(content: bytearray) -> None:
        content[:] = content[TIME_ENTRY : 2 * TIME_ENTRY] + content[:TIME_ENTRY] + content[2 * TIME_ENTRY :]

    return edit_file(files(root, "codecs-0", ".timeindex")[0], edit)


@fault("timeindex-entry")
def change_time_index_timestamp(root: Path) -> Path:
    path = files(root, "codecs-0", ".timeindex")[1]
    return edit_file(path, lambda content: struct.pack_into(">q", content, 0, struct.unpack_from(">q", content)[0] - 1))


@fault("timeindex-incomplete")
def remove_last_time_index_entry(root: Path) -> Path:
    return edit_file(files(root, "codecs-0", ".timeindex")[0], lambda content: content.__delitem__(slice(-12, None)))


@fault("txnindex")
def remove_txn_index_entry(root: Path) -> Path:
    return edit_file(files(root, "transactional-0", ".txnindex")[0], lambda content: content.__delitem__(slice(0, 34)))


@fault("txnindex")
def change_txn_index_first_offset(root: Path) -> Path:
    path = files(root, "transactional-0", ".txnindex")[0]
    return edit_file(path, lambda content: struct.pack_into(">q", content, 10, 1))


@fault("txnindex")
def truncate_txn_index(root: Path) -> Path:
    return edit_file(files(root, "transactional-0", ".txnindex")[0], lambda content: content.__delitem__(-1))


# --- other partition files


@fault("snapshot")
def corrupt_producer_snapshot(root: Path) -> Path:
    path = files(root, "transactional-0", ".snapshot")[-1]
    return edit_file(path, lambda content: content.__setitem__(20, content[20] ^ 2))


@fault("snapshot-state")
def change_producer_snapshot_sequence(root: Path) -> Path:
    def edit(content: bytearray) -> None:
        struct.pack_into(">i", content, SNAPSHOT_HEADER_SIZE + 10, 77)
        struct.pack_into(">I", content, 2, crc32c.crc32c(bytes(content[6:])))

    [path] = [path for path in files(root, "spread-0", ".snapshot") if path.stat().st_size > SNAPSHOT_HEADER_SIZE]
    return edit_file(path, edit)


@fault("leader-epochs")
def corrupt_leader_epoch_checkpoint(root: Path) -> Path:
    path = find_partition_dir(root, "codecs-0") / "leader-epoch-checkpoint"
    path.write_text("0\n1\nzero 0\n")
    return path


@fault("leader-epochs")
def set_epoch_start_beyond_log_end(root: Path) -> Path:
    path = find_partition_dir(root, "codecs-0") / "leader-epoch-checkpoint"
    path.write_text("0\n2\n0 0\n3 99999\n")
    return path


@fault("partition-metadata")
def change_topic_id(root: Path) -> Path:
    path = find_partition_dir(root, "codecs-0") / "partition.metadata"
    shutil.copy(find_partition_dir(root, "append-time-0") / "partition.metadata", path)
    return path


@fault("partition-metadata")
def corrupt_partition_metadata(root: Path) -> Path:
    path = find_partition_dir(root, "codecs-0") / "partition.metadata"
    path.write_text("version: 0\ntopic_id: ?\n")
    return path


# --- directories


def _set_checkpoint_offset(root: Path, name: str, log: str, offset: int) -> Path:
    path = find_partition_dir(root, log).parent / name
    topic, _, partition = log.rpartition("-")
    rows = [row for row in path.read_text().splitlines()[2:] if not row.startswith(f"{topic} {partition} ")]
    rows.append(f"{topic} {partition} {offset}")
    path.write_text("\n".join(("0", str(len(rows)), *rows, "")))
    return path


@fault("checkpoint-offset")
def set_recovery_point_beyond_log_end(root: Path) -> Path:
    return _set_checkpoint_offset(root, "recovery-point-offset-checkpoint", "codecs-0", 9999)


@fault("checkpoint-offset")
def set_high_watermark_beyond_log_end(root: Path) -> Path:
    return _set_checkpoint_offset(root, "replication-offset-checkpoint", "spread-0", 9999)


@fault("checkpoint-offset")
def set_log_start_beyond_log_end(root: Path) -> Path:
    return _set_checkpoint_offset(root, "log-start-offset-checkpoint", "shortened-0", 9999)


@fault("checkpoint-offset")
def set_cleaner_offset_beyond_log_end(root: Path) -> Path:
    return _set_checkpoint_offset(root, "cleaner-offset-checkpoint", "compacted-0", 9999)


@fault("checkpoint")
def corrupt_checkpoint(root: Path) -> Path:
    path = root / "disk-1" / "replication-offset-checkpoint"
    path.write_text(path.read_text() + "one more\n")
    return path


@fault("identity")
def change_cluster_id(root: Path) -> Path:
    path = root / "disk-1" / "meta.properties"
    rows = path.read_text().splitlines()
    path.write_text("\n".join("cluster.id=another" if row.startswith("cluster.id") else row for row in rows))
    return path


@fault("identity")
def remove_meta_properties(root: Path) -> Path:
    path = root / "disk-1" / "meta.properties"
    path.unlink()
    return path


@fault("duplicate-log")
def duplicate_log_across_dirs(root: Path) -> Path:
    source = find_partition_dir(root, "codecs-0")
    first_dir, second_dir = sorted(
        [source.parent, *(root / name for name in ("disk-0", "disk-1") if source.parent.name != name)]
    )
    shutil.copytree(source, (second_dir if source.parent == first_dir else first_dir) / "codecs-0")
    return second_dir / "codecs-0"


@fault("lost-log")
def remove_log(root: Path) -> Path:
    path = find_partition_dir(root, "spread-2")
    shutil.rmtree(path)
    return path.parent


@fault("missing-log")
def remove_log_and_recovery_points(root: Path) -> Path:
    directory = remove_log(root)
    (directory / "recovery-point-offset-checkpoint").unlink()
    return directory


@fault("clean-shutdown")
def corrupt_clean_shutdown_marker(root: Path) -> Path:
    path = root / "disk-0" / ".kafka_cleanshutdown"
    path.write_text("{")
    return path


# --- metadata


@fault("quorum-state")
def corrupt_quorum_state(root: Path) -> Path:
    path = find_partition_dir(root, "__cluster_metadata-0") / "quorum-state"
    path.write_text("{}")
    return path


@fault("metadata-snapshot")
def remove_metadata_snapshot_footer(root: Path) -> Path:
    path = files(root, "__cluster_metadata-0", ".checkpoint")[-1]
    return edit_file(path, lambda content: content.__delitem__(slice(batch_positions(bytes(content))[-1], None)))


@fault("batch-structure")
def truncate_metadata_snapshot(root: Path) -> Path:
    path = files(root, "__cluster_metadata-0", ".checkpoint")[-1]
    return edit_file(path, lambda content: content.__delitem__(slice(-5, None)))


@fault("record-decode")
def corrupt_metadata_record(root: Path) -> Path:
    return _corrupt_string_length(files(root, "__cluster_metadata-0", ".log")[-1], b"append-time", 1)
