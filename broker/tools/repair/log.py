"""Plans and applies the repair of one log.

Lost offsets are filled with placeholders: empty batches, like those that compaction leaves. Consumers skip them, and
both Odradek and Kafka derive the same log end offset from them as from the lost batches, so no offset is reused.

Without its marker, a transaction would merge with the producer's next one and take that one's outcome. Every
transaction whose marker may be lost is therefore aborted. A missing entry in the transaction index does not prove a
commit, because the index has no checksum and may have been rebuilt since the damage occurred. Only a
producer snapshot from before the loss proves that a transaction did not end in a gap.
"""

from __future__ import annotations

import os.path
from collections.abc import Callable, Iterator, Set
from contextlib import closing, suppress
from typing import NamedTuple

from odradek.broker.tools.files import FileBatch, list_files, open_segment
from odradek.broker.tools.repair.plan import Change, RepairError, save_original
from odradek.broker.tools.verify.context import LogCheckContext, LogContentType
from odradek.broker.tools.verify.findings import FindingCollector
from odradek.broker.tools.verify.records import RecordChecker
from odradek.config.views import LogConfig
from odradek.protocol.records.batch import CODEC_MASK, MAGIC_V2, BatchHeader, parse_header, patch_offset_and_epoch
from odradek.protocol.records.builder import assemble_batch, build_batch, build_placeholder, encode_record
from odradek.protocol.records.control import build_marker
from odradek.protocol.records.record import iter_records
from odradek.protocol.stored.cluster import NoOpRecord
from odradek.protocol.stored.framing import encode_metadata_record
from odradek.storage.checkpoints.checkpoint_file import (
    TMP_SUFFIX,
    read_leader_epochs,
    replace_file,
    write_leader_epochs,
)
from odradek.storage.checkpoints.flush_state import parse_roll_markers, read_flushed_offset
from odradek.storage.env.clock import SystemClock, SystemRng
from odradek.storage.env.fs import DirEntry, FileSystem
from odradek.storage.errors import CorruptCheckpoint
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.producer_replay import replay_batch
from odradek.storage.producers.snapshot import decode_snapshot, find_ended_txns, read_open_txns, read_snapshot
from odradek.storage.producers.state import ProducerStateEntry, ProducerStateManager
from odradek.storage.segment import names
from odradek.storage.segment.damage import (
    MAX_EPOCH,
    MAX_RECORDS_PER_BYTE,
    TORN_BATCH,
    UNUSED_SPACE,
    WINDOW_BYTES,
    DamagedRange,
    count_damaged_offsets,
    find_trailing_zeros,
    is_torn_write,
    iter_segment,
)
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET
from odradek.storage.segment.log_file import BatchView, LogFile
from odradek.storage.segment.quarantine import QUARANTINE_DIR, list_damaged, unmark_damaged
from odradek.storage.segment.txn_index import AbortedTxn, decode_aborted_txns

_NO_OPS_PER_BATCH = 1000


class Edit(NamedTuple):
    """Replaces `size` bytes of a segment with `data`."""

    position: int
    size: int
    data: bytes


class LogRepair:
    """The repair of one log. `plan` only reads, and `apply` writes.

    Args:
        context: The log's directory and expected state.
        kept_end_offset: See `LogCheckResult`. The repaired log does not end earlier.

    Attributes:
        changes: What `apply` does.
        end_offset: The log end offset after the repair.
        epoch: The leader epoch of the last batch.
    """

    def __init__(self, fs: FileSystem, context: LogCheckContext, kept_end_offset: int | None = None) -> None:
        self._fs = fs
        self._kept_end_offset = kept_end_offset
        self.context = context
        self.recorded_end_offsets = _read_recorded_end_offsets(fs, context)
        recorded = self.recorded_end_offsets
        self._recorded_end_offset = recorded[len(recorded) // 2] if recorded else 0  # outvotes a corrupt file
        self._high_watermark = context.parameters.high_watermark
        self._cleaner_offset = context.parameters.cleaner_offset or 0
        self._marked_segments = list_marked_segments(fs, context.directory)
        self._roll_markers = parse_roll_markers(entry.name for entry in _list_dir(fs, context.directory))
        self.segments = list_files(fs, context.directory, names.LOG_SUFFIX)
        self.changes: list[Change] = []
        self.end_offset = 0
        self.epoch = 0
        self._edits: dict[str, list[Edit]] = {}
        self._producers = ProducerStateManager(context.tp)
        self._producers.first_local_epoch = context.config.first_local_epoch
        self._pending_aborts: set[int] = set()  # producers for whose abort marker no lost offset was left
        self._unconfirmed_ids: set[int] = set()  # producers whose transaction is aborted unless a marker follows
        self._open_ids: set[int] = set()  # producers with transactional records that no marker follows
        self._new_segment = b""  # the content of the segment that replaces the missing ones
        # Only for a tiered log.
        self._local_start_offset = -1
        self._remote_epochs: list[tuple[int, int]] = []
        # The state of the segment being planned.
        self._log = LogFile(fs, "", 0)
        self._indexed_aborts: list[AbortedTxn] = []
        self._damage: list[DamagedRange] = []  # since the last intact batch

    # --- planning ---

    def plan(self, on_progress: Callable[[int], None]) -> None:
        """Read the whole log and fill in the attributes. May raise OSError or RepairError."""
        base_offsets = list(self.segments)
        if self.context.is_tiered:
            self._load_remote_state()
        if not base_offsets:
            start_offset = max(self.context.log_start_offset, self._local_start_offset)
            self.end_offset = max(start_offset, self._high_watermark, *self.recorded_end_offsets)
            if offsets := range(start_offset, self.end_offset):
                if self.context.remote:  # a log that starts at its end would leave a hole between the tiers
                    self.end_offset = start_offset
                    self._new_segment = self._append(build_placeholder(min(len(offsets), MAX_RELATIVE_OFFSET)))
                self.changes.append(Change("lost", self._new_segment_path(), "all segments are missing", None, offsets))
        for base_offset, next_base_offset in zip(base_offsets, [*base_offsets[1:], None], strict=False):
            path = self.segments[base_offset]
            self._log = open_segment(self._fs, path)
            with closing(self._log):
                self._plan_segment(base_offset, next_base_offset, on_progress)
        self.changes.append(Change("rebuilt", self.context.directory, "indexes, producer snapshots and leader epochs"))

    def _load_remote_state(self) -> None:
        """Load the leader epochs and the producers of the offsets before a tiered log's first segment."""
        fs, directory, remote = self._fs, self.context.directory, self.context.remote
        self._local_start_offset = start_offset = min(self.segments, default=remote.end_offset if remote else 0)
        epochs = remote.leader_epochs() if remote else []
        with suppress(CorruptCheckpoint):
            epochs = epochs or read_leader_epochs(fs, os.path.join(directory, names.LEADER_EPOCH_CHECKPOINT))
        self._remote_epochs = [entry for entry in epochs if entry[1] < start_offset]
        self.epoch = self._remote_epochs[-1][0] if self._remote_epochs else 0
        if self.segments and (snapshot := read_snapshot(fs, directory, start_offset)):
            self._producers.load(decode_snapshot(snapshot), offset=start_offset, now_ms=0)

    def _new_segment_path(self) -> str:
        base_offset = parse_header(self._new_segment).base_offset if self._new_segment else self.end_offset
        return os.path.join(self.context.directory, names.segment_file_name(base_offset, names.LOG_SUFFIX))

    def _plan_segment(self, base_offset: int, next_base_offset: int | None, on_progress: Callable[[int], None]) -> None:
        log = self._log
        self.end_offset = base_offset
        self._indexed_aborts = []
        with suppress(FileNotFoundError):
            data = self._fs.read_file(log.path.removesuffix(names.LOG_SUFFIX) + names.TXN_INDEX_SUFFIX)
            self._indexed_aborts = decode_aborted_txns(data)
        limit = self._find_offset_limit() if next_base_offset is None else next_base_offset
        max_epoch = self._read_max_epoch(limit)
        likely_end = max(self._recorded_end_offset, self._kept_end_offset or 0) if limit is None else -1
        for item in iter_segment(log, base_offset, limit, max_epoch=max_epoch, likely_end_offset=likely_end):
            on_progress(item.size)
            if isinstance(item, BatchView):
                data = bytes(item.data()) if item.size <= WINDOW_BYTES else log.read(item.position, item.size)
                self._add_batch(item.position, item.header(), data, "")
            elif item.restored is not None:
                self._add_batch(item.position, item.restored.header(), bytes(item.restored.data()), item.reason)
            elif item.reason == "wrong offset" and item.header is None:
                raise RepairError(
                    f"the intact batches at {log.path}:{item.position} overlap others; move one copy away"
                )
            else:
                self._damage.append(item)
        end_offset = self._find_end_offset() if next_base_offset is None else next_base_offset
        is_short = any(self.end_offset < offset <= end_offset for offset in self._roll_markers)
        open_ids = self._open_ids if end_offset > self.context.log_start_offset else ()
        is_loss = (  # compaction cannot explain offsets that are missing at the end of this segment
            next_base_offset is None
            or ((is_short or base_offset in self._marked_segments) and base_offset >= self._cleaner_offset)
            or any(self.end_offset <= txn.last_offset < end_offset for txn in self._indexed_aborts)
            or bool(find_ended_txns(self._fs, self.context.directory, open_ids, self.end_offset, end_offset))
        )
        spanning_ids = self._find_spanning_txns(base_offset, next_base_offset)
        end_offset = min(end_offset, base_offset + MAX_RELATIVE_OFFSET)
        self._close_gap(log.size, end_offset, is_loss=is_loss, spanning_ids=spanning_ids)
        if next_base_offset is None:
            for producer_id in sorted(self._pending_aborts | self._unconfirmed_ids):
                marker = self._abort(self._producers.producers[producer_id], log.size, self.end_offset)
                self._edit(log.size, 0, self._append(marker))

    def _find_spanning_txns(self, base_offset: int, next_base_offset: int | None) -> set[int]:
        """Return the producers whose transaction was still open after the missing offsets at the end of a segment."""
        if next_base_offset is None or self.end_offset >= next_base_offset or self._damage:
            return set()
        # If the broker has found the gap, it may have derived the snapshot from the remaining batches and the
        # transaction index. That misses no abort only if the index, which is in offset order, covers the whole gap.
        if base_offset in self._marked_segments and not any(
            txn.last_offset == next_base_offset - 1 for txn in self._indexed_aborts
        ):
            return set()
        return {
            producer_id
            for producer_id, first_offset in read_open_txns(self._fs, self.context.directory, next_base_offset).items()
            if (producer := self._producers.producers.get(producer_id))
            and first_offset <= producer.current_txn_first_offset
        }

    def _find_offset_limit(self) -> int | None:
        """Return the active segment's end offset if it is certain. No later batch confirms the last one's offset."""
        recorded = self.recorded_end_offsets
        if len(recorded) > 1 and recorded[-1] == recorded[-2]:
            return recorded[-1]
        end_offset, limit = self.end_offset, None
        is_after_damage = False
        for item in iter_segment(self._log, end_offset):
            if isinstance(item, DamagedRange):
                is_after_damage, limit = True, limit if item.reason == UNUSED_SPACE else None
                continue
            limit = None if is_after_damage or item.is_legacy else end_offset + item.last_offset - item.base_offset + 1
            end_offset, is_after_damage = item.last_offset + 1, False
        if limit is None or limit in recorded:
            return limit
        return None if self.context.may_have_gaps or limit < max(recorded, default=0) else limit

    def _read_max_epoch(self, end_offset: int | None) -> int:
        """Return the latest checkpointed leader epoch, unless a crash may have left it out of date."""
        if self.context.parameters.had_clean_shutdown or (
            end_offset is not None and end_offset <= self.context.parameters.recovery_point
        ):
            with suppress(CorruptCheckpoint, IndexError):
                path = os.path.join(self.context.directory, names.LEADER_EPOCH_CHECKPOINT)
                return max(read_leader_epochs(self._fs, path)[-1][0], self.epoch)
        return MAX_EPOCH

    def _find_end_offset(self) -> int:
        """Return an offset above every flushed record, including those in a damaged or missing tail."""
        end_offset = max(self.end_offset, self._recorded_end_offset, self._kept_end_offset or 0)
        damage = [damage for damage in self._damage if damage.reason != UNUSED_SPACE]
        if not damage:
            return end_offset
        end_offset = max(end_offset, self._high_watermark)
        # Any of these batches may have been flushed, under a flush policy that this tool has not been given.
        count, position = count_damaged_offsets(self._log, damage[0].position, damage[-1].end_position)
        unreadable_bytes = min(damage[-1].end_position, find_trailing_zeros(self._log)) - position
        is_unknown_to_broker = end_offset == self.end_offset and max(self.segments) in self._marked_segments
        if unreadable_bytes > 0 and (is_unknown_to_broker or self._may_hold_unrecorded_offsets(position)):
            is_metadata = self.context.content_type is LogContentType.METADATA  # never compressed
            count += unreadable_bytes * (1 if is_metadata else MAX_RECORDS_PER_BYTE)
        return max(end_offset, self.end_offset + count)

    def _may_hold_unrecorded_offsets(self, position: int) -> bool:
        """Return whether the unreadable bytes from `position` to the log end may have been acknowledged batches."""
        if self.context.parameters.had_clean_shutdown:
            return not self.recorded_end_offsets
        damage = next(iter_segment(self._log, self.end_offset, position=position))
        if isinstance(damage, BatchView):  # its records are malformed
            return True
        if self.context.content_type is LogContentType.METADATA:  # its records are acknowledged only after a flush
            return not is_torn_write(self._log, damage)
        return damage.reason != TORN_BATCH

    def _add_batch(self, position: int, header: BatchHeader, data: bytes, restored_damage: str) -> None:
        """Keep a batch that has a valid CRC, unless its records are malformed."""
        findings = FindingCollector()
        checker = RecordChecker(self._log.path, self.context.content_type, findings)
        is_readable = checker.check(FileBatch(position, header, memoryview(data))) is not None
        if not is_readable or (checker.malformed_offsets and self.context.content_type is LogContentType.METADATA):
            reason = findings.to_list()[0].description
            self._damage.append(DamagedRange(position, len(data), self.end_offset, None, reason, header))
            if self._kept_end_offset is not None:  # startup does not check records, so it keeps this batch
                self._kept_end_offset = max(self._kept_end_offset, header.next_offset)
            return
        if self._damage and self.end_offset == min(self.segments):
            self.epoch = max(header.partition_leader_epoch, 0)
        # A compressed legacy message stores only its last offset, so the start of a gap before it is unknown.
        self._close_gap(
            position, header.base_offset if header.magic == MAGIC_V2 or not header.codec else self.end_offset
        )
        self.epoch = max(self.epoch, header.partition_leader_epoch)
        repaired = data
        if restored_damage:
            self._report("restored", position, restored_damage, range(header.base_offset, header.next_offset))
        if checker.malformed_offsets:
            repaired = _without_records(header, data, checker.malformed_offsets)
            for offset in checker.malformed_offsets:
                self._report("lost", position, "malformed record", range(offset, offset + 1))
        if checker.marker is not None and header.producer_id in self._pending_aborts and not checker.marker.is_abort:
            self.end_offset = header.base_offset
            producer = self._producers.producers[header.producer_id]
            repaired = self._append(self._abort(producer, position, header.base_offset))
        if checker.marker is not None:
            self._pending_aborts.discard(header.producer_id)
            self._unconfirmed_ids.discard(header.producer_id)
        if restored_damage or repaired is not data:
            self._edit(position, len(data), repaired)
        if header.is_control:
            self._open_ids.discard(header.producer_id)
        elif header.is_transactional and header.record_count:
            self._open_ids.add(header.producer_id)
        replay_batch(self._producers, header, data)
        self.end_offset = header.next_offset

    def _close_gap(
        self, end_position: int, end_offset: int, *, is_loss: bool = False, spanning_ids: Set[int] = frozenset()
    ) -> None:
        """Replace the damaged bytes and missing offsets between the last intact batch and the given point."""
        damage, self._damage = self._damage, []
        offsets = range(self.end_offset, end_offset)
        is_expected = (self.context.may_have_gaps and not is_loss) or end_offset <= self.context.log_start_offset
        if not damage and (not offsets or is_expected):
            return
        position = damage[0].position if damage else end_position
        reason = damage[0].reason if damage else "missing batches"
        if not offsets:
            self._report("removed", position, f"{end_position - position} bytes: {reason}")
        data = b""
        for offset, marker in sorted(self._plan_markers(damage, position, offsets, spanning_ids).items()):
            data += self._fill(position, offset, reason) + self._append(marker)
            self._report("lost", position, f"{reason}; now an abort marker", range(offset, offset + 1))
        self._edit(position, end_position - position, data + self._fill(position, end_offset, reason))

    def _plan_markers(
        self, damage: list[DamagedRange], position: int, offsets: range, spanning_ids: Set[int]
    ) -> dict[int, bytearray]:
        """Return the transaction markers to write at lost offsets."""
        producers = {key: entry for key, entry in self._producers.producers.items() if entry.has_ongoing_transaction}
        if not producers or not offsets:
            return {}
        markers = {}
        indexed = [txn for txn in self._indexed_aborts if txn.last_offset in offsets]
        for txn in indexed:
            producer = producers.get(txn.producer_id)
            if producer and txn.first_offset <= producer.current_txn_first_offset and txn.last_offset not in markers:
                del producers[txn.producer_id]
                markers[txn.last_offset] = self._abort(producer, position, txn.last_offset, "is in the index of aborts")
        header = damage[0].header if damage and not damage[0].may_hold_marker else None
        is_one_data_batch = header is not None and (
            self.context.may_have_gaps or len(offsets) in (header.record_count, header.last_offset_delta + 1)
        )
        if is_one_data_batch or len(indexed) == len(markers) == len(offsets):
            return markers
        if any(self.segments.get(base_offset) == self._log.path for base_offset in self._marked_segments):
            self._unconfirmed_ids |= spanning_ids & producers.keys()  # a derived snapshot misses a lost commit marker
        producers = {key: producer for key, producer in producers.items() if key not in spanning_ids}
        self._pending_aborts.update(producers)
        free_offsets = (offset for offset in offsets if offset not in markers)
        for producer, offset in zip(producers.values(), free_offsets, strict=False):
            markers[offset] = self._abort(producer, position, offset)
        return markers

    def _abort(
        self, producer: ProducerStateEntry, position: int, offset: int, reason: str = "may have lost its marker"
    ) -> bytearray:
        self._pending_aborts.discard(producer.producer_id)
        self._unconfirmed_ids.discard(producer.producer_id)
        self._open_ids.discard(producer.producer_id)
        description = f"the transaction of producer {producer.producer_id} {reason}"
        self._report("aborted", position, description, range(producer.current_txn_first_offset, offset))
        return build_marker(
            is_abort=True,
            producer_id=producer.producer_id,
            producer_epoch=producer.producer_epoch,
            coordinator_epoch=max(producer.coordinator_epoch, 0),
            timestamp=producer.last_timestamp,
        )

    def _fill(self, position: int, end_offset: int, reason: str) -> bytes:
        """Return placeholders for the offsets up to `end_offset`, and report these as lost."""
        count = end_offset - self.end_offset
        if count <= 0:
            return b""
        self._report("lost", position, reason, range(self.end_offset, end_offset))
        if self.context.content_type is not LogContentType.METADATA:
            return self._append(build_placeholder(count))
        no_op = (None, encode_metadata_record(NoOpRecord(), 0))  # KRaft does not accept empty batches
        return b"".join(
            self._append(build_batch([no_op] * min(remaining, _NO_OPS_PER_BATCH)))
            for remaining in range(count, 0, -_NO_OPS_PER_BATCH)
        )

    def _append(self, batch: bytearray) -> bytes:
        """Assign the next offsets to a new batch."""
        patch_offset_and_epoch(batch, 0, self.end_offset, self.epoch)
        header = parse_header(batch)
        replay_batch(self._producers, header, batch)
        self.end_offset = header.next_offset
        return bytes(batch)

    def _edit(self, position: int, size: int, data: bytes) -> None:
        self._edits.setdefault(self._log.path, []).append(Edit(position, size, data))

    def _report(self, kind: str, position: int, description: str, offsets: range | None = None) -> None:
        self.changes.append(Change(kind, self._log.path, description, position, offsets))

    # --- applying ---

    def read_repaired(self, path: str) -> Iterator[bytes]:
        """Yield the contents that a segment has after the repair, in chunks."""
        with closing(self._fs.open(path, writable=False)) as file:
            start = 0
            for edit in [*self._edits.get(path, ()), Edit(file.size(), 0, b"")]:
                for position in range(start, edit.position, WINDOW_BYTES):
                    yield file.read_at(min(WINDOW_BYTES, edit.position - position), position)
                yield edit.data
                start = edit.position + edit.size

    def apply(self) -> None:
        """Write the repaired log durably. After a crash, a new plan completes the work. May raise StorageError."""
        fs, directory = self._fs, self.context.directory
        if not self.segments:  # the name of an empty segment preserves the log end offset
            fs.make_dirs(directory)
            fs.sync_dir(os.path.dirname(directory))
            replace_file(fs, self._new_segment_path(), self._new_segment)
        # 1. Replace the segments, last first: an abort can depend on earlier damage, which a new plan must still find.
        for path in reversed(self._edits):
            self._replace_segment(path)
        # 2. Only then remove the derived files, which are the evidence for lost markers and the log end offset.
        for extension in (*names.INDEX_SUFFIXES, names.SNAPSHOT_SUFFIX):
            for offset, path in list_files(fs, directory, extension).items():
                if extension == names.SNAPSHOT_SUFFIX and offset == self._local_start_offset:
                    continue  # the only record of the producers in the remote tier
                if extension == names.TXN_INDEX_SUFFIX:
                    save_original(fs, path)
                fs.unlink(path)
        if self._remote_epochs:
            write_leader_epochs(fs, os.path.join(directory, names.LEADER_EPOCH_CHECKPOINT), self._remote_epochs)
        else:
            fs.unlink(os.path.join(directory, names.LEADER_EPOCH_CHECKPOINT))
        unmark_damaged(fs, directory, self._marked_segments)
        # 3. Loading rebuilds them.
        #    It must regard the whole log as flushed and compacted, or it would take the remaining gaps for a loss.
        config = LogConfig(flush_messages=1, remote_storage_enable=self.context.is_tiered)
        PartitionLog.open(
            fs,
            SystemClock(),
            SystemRng(),
            directory,
            self.context.tp,
            config,
            high_watermark=self.end_offset,
            cleaner_offset=self.end_offset,
        ).close()
        for entry in fs.list_dir(directory):
            if entry.is_file:
                with closing(fs.open(os.path.join(directory, entry.name))) as file:
                    file.sync()
        fs.sync_dir(directory)

    def _replace_segment(self, path: str) -> None:
        fs, temporary_path = self._fs, path + TMP_SUFFIX
        fs.unlink(temporary_path)
        with closing(fs.open(temporary_path, create=True)) as file:
            position = 0
            for chunk in self.read_repaired(path):
                file.write_at(chunk, position)
                position += len(chunk)
            file.sync()
        fs.set_mtime_ms(temporary_path, fs.mtime_ms(path))
        save_original(fs, path)
        fs.rename(temporary_path, path)
        fs.sync_dir(self.context.directory)


def _read_recorded_end_offsets(fs: FileSystem, context: LogCheckContext) -> list[int]:
    """Return the offsets up to which the log was flushed according to different files, in ascending order."""
    parameters = context.parameters
    if parameters.had_clean_shutdown:
        snapshot_offset = max(list_files(fs, context.directory, names.SNAPSHOT_SUFFIX), default=0)
        offsets = [parameters.recovery_point, parameters.high_watermark, snapshot_offset]
    else:
        flushed = read_flushed_offset(fs, context.directory)
        offsets = [max(parameters.recovery_point, 0 if flushed is None else flushed.offset)]
    return sorted(offset for offset in offsets if offset > 0)


def list_marked_segments(fs: FileSystem, directory: str) -> set[int]:
    """Return the base offsets of the segments in which the broker has found damage."""
    return list_damaged(fs, directory) if fs.exists(os.path.join(directory, QUARANTINE_DIR)) else set()


def _list_dir(fs: FileSystem, directory: str) -> list[DirEntry]:
    return fs.list_dir(directory) if fs.exists(directory) else []


def _without_records(header: BatchHeader, data: bytes, offsets: list[int]) -> bytes:
    records = [
        encode_record(offset - header.base_offset, timestamp - header.base_timestamp, key, value, headers)
        for offset, timestamp, key, value, headers in iter_records(data, 0, header)
        if offset not in offsets
    ]
    header = header._replace(attributes=header.attributes & ~CODEC_MASK, record_count=len(records))
    return bytes(assemble_batch(header if records else header._replace(max_timestamp=-1), b"".join(records)))
