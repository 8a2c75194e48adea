"""The single-voter KRaft log `__cluster_metadata-0` and its `quorum-state` file.

This is an ordinary partition log in which each epoch starts with a leader change control batch. The first such batch
also holds the KRaft version and the voter set. The only voter elects itself, and a record is committed once it is
flushed.

To start an epoch:
1. Write and fsync `quorum-state`. Otherwise a crash could produce two different histories in one epoch.
2. Append the leader change batch.

Source: KafkaRaftClient, LeaderState.appendLeaderChangeMessage, KafkaMetadataLog.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import NamedTuple

from odradek.broker.metadata.errors import CorruptMetadata, PolicyViolation, UnsupportedVoterSet
from odradek.broker.metadata.features import (
    KRAFT_VERSION,
    KRAFT_VERSION_LEVEL,
    MAX_METADATA_VERSION_LEVEL,
    METADATA_TRANSACTIONS_LEVEL,
    METADATA_VERSION,
    bootstrap_records,
    check_feature_levels,
    feature_levels,
)
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.replay import ReplayedMetadata, replay_metadata
from odradek.broker.metadata.serde import (
    build_batch_from_values,
    build_control_batch,
    build_data_batch,
    encode_in_chunks,
)
from odradek.broker.metadata.snapshot import (
    BOOTSTRAP_FILE,
    BOOTSTRAP_SNAPSHOT_ID,
    PART_SUFFIX,
    SNAPSHOT_SUFFIX,
    QuorumRecords,
    SnapshotFile,
    SnapshotId,
    encode_snapshot,
    image_records,
    last_contained_timestamp,
    list_snapshots,
    read_bootstrap_records,
    write_snapshot,
)
from odradek.protocol.records.errors import RecordsError
from odradek.protocol.stored.cluster import BeginTransactionRecord, EndTransactionRecord, FeatureLevelRecord
from odradek.protocol.stored.raft import (
    Endpoint,
    KRaftVersionFeature,
    KRaftVersionRecord,
    LeaderChangeMessage,
    LeaderChangeVoter,
    VotersRecord,
    VotersVoter,
)
from odradek.protocol.uuids import ZERO_UUID, format_uuid
from odradek.storage.checkpoints.checkpoint_file import read_bounded
from odradek.storage.env.clock import Clock, monotonic_ms
from odradek.storage.env.fs import FileSystem
from odradek.storage.env.sectors import salvage
from odradek.storage.errors import CorruptCheckpoint, StorageFailure
from odradek.storage.log.deletion_queue import unlink_files
from odradek.storage.log.flush import FlushPlan
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.retention import SegmentDeletion
from odradek.storage.segment.damage import DamagedRange, iter_segment
from odradek.storage.segment.log_file import LogFile
from odradek.storage.segment.names import QUORUM_STATE
from odradek.storage.types import AppendOrigin

BOOTSTRAP_TRANSACTION_NAME = "Bootstrap records"

logger = logging.getLogger(__name__)

MAX_BATCH_BYTES = 8 * 1024 * 1024
"""Kafka's maximum KRaft batch size. The records of one controller operation must fit in one batch."""
SNAPSHOT_HEADER_READ_BYTES = 64 * 1024
"""Large enough for a snapshot's first batch, including the voter set."""


def check_batch_size(batch: bytearray) -> None:
    """Raise PolicyViolation if an operation's batch exceeds MAX_BATCH_BYTES."""
    if len(batch) > MAX_BATCH_BYTES:
        raise PolicyViolation("Unable to perform excessively large batch operation.")


class QuorumState(NamedTuple):
    """The latest known epoch and its leader (-1 if unknown).

    Stored in `quorum-state` as one JSON line with Kafka's field names and order. Source: FileQuorumStateStore,
    QuorumStateData.
    """

    leader_id: int
    leader_epoch: int
    static_voter_ids: tuple[int, ...] = ()
    """The voters at `kraft.version` 0. At later levels, they are stored in the log instead."""


MAX_EPOCH = 2**31 - 1


def read_quorum_state(fs: FileSystem, directory: str) -> QuorumState | None:
    """Return the stored state, or None if there is no file. Raise CorruptMetadata if it is invalid."""
    path = f"{directory}/{QUORUM_STATE}"
    try:
        fields = json.loads(read_bounded(fs, path))
        state = QuorumState(
            int(fields["leaderId"]),
            int(fields["leaderEpoch"]),
            tuple(int(voter["voterId"]) for voter in fields.get("currentVoters") or ()),
        )
        if not 0 <= state.leader_epoch < MAX_EPOCH:
            raise ValueError(f"leaderEpoch {state.leader_epoch} is not between 0 and {MAX_EPOCH - 1}")
        return state
    except FileNotFoundError:
        return None
    except (CorruptCheckpoint, ValueError, KeyError, TypeError) as error:
        raise CorruptMetadata(f"{path} is not a valid quorum state file: {error}") from error


def write_quorum_state(fs: FileSystem, directory: str, state: QuorumState) -> None:
    """Replace the stored state atomically. Blocks on disk I/O."""
    fields: dict[str, object] = {"leaderId": state.leader_id, "leaderEpoch": state.leader_epoch, "votedId": -1}
    if state.static_voter_ids:
        voters = [{"voterId": voter_id} for voter_id in state.static_voter_ids]
        fields = {"clusterId": "", **fields, "appliedOffset": 0, "currentVoters": voters, "data_version": 0}
    else:
        fields |= {"votedDirectoryId": format_uuid(ZERO_UUID), "data_version": 1}
    path = f"{directory}/{QUORUM_STATE}"
    fs.write_file(path + ".tmp", json.dumps(fields, separators=(",", ":")).encode())
    fs.rename(path + ".tmp", path)
    fs.sync_dir(directory)


def replay_as_sole_voter(fs: FileSystem, directory: str, cluster_id: str, node_id: int) -> ReplayedMetadata:
    """Replay the log without modifying it, and check that this node may append to it. Blocks on disk I/O.

    Args:
        directory: The metadata partition's directory.
        node_id: This node, which must be the only voter.

    Returns:
        The replayed metadata.

    Raises:
        CorruptMetadata: Records are missing or cannot be replayed.
        UnsupportedMetadataVersion: A feature level is not supported.
        UnsupportedVoterSet: The quorum has another voter. If this node elected itself and later rejoined, its higher
            epoch would make the other voters truncate committed records.
    """
    replayed = replay_metadata(fs, directory, cluster_id)
    voter_ids = set(replayed.voter_ids)
    state = read_quorum_state(fs, directory)
    # Kafka rewrites the file only at an election, so it can still list voters that a VotersRecord has removed.
    if state is not None:
        voter_ids |= {state.leader_id} - {-1}
        if replayed.quorum_records.voters is None:
            voter_ids.update(state.static_voter_ids)
    if voter_ids - {node_id}:
        raise UnsupportedVoterSet(
            f"{directory} belongs to the quorum of nodes {sorted(voter_ids)}, not to node {node_id} alone"
        )
    check_feature_levels({**replayed.image.features, KRAFT_VERSION: replayed.quorum_records.kraft_version})
    return replayed


class Voter(NamedTuple):
    """This node as a member of the quorum."""

    node_id: int
    directory_id: bytes
    listener_name: str = "CONTROLLER"
    host: str = "127.0.0.1"
    port: int = 9093
    """Controller port to store in the voter set. It matters only if Apache Kafka later runs on this directory."""


class MetadataLog:
    """Appends to, replays and snapshots the metadata log.

    All methods are synchronous. Call them on the event loop thread, unless they state that they may run in an executor.

    Args:
        log: The open log of `__cluster_metadata-0`, which `close` closes.
        voter: This node.
        replayed: The result of `replay_as_sole_voter` before the log was opened, which spares `load` a second replay.
    """

    def __init__(
        self,
        fs: FileSystem,
        clock: Clock,
        log: PartitionLog,
        voter: Voter,
        cluster_id: str,
        replayed: ReplayedMetadata | None = None,
    ) -> None:
        self._replayed = replayed
        self._fs = fs
        self._clock = clock
        self._log = log
        self._voter = voter
        self._cluster_id = cluster_id
        self._directory = log.path
        # Changed by load and begin_epoch.
        self.epoch = 0
        self._quorum_records = QuorumRecords(0, None)
        self.removed_ids: frozenset[bytes] = frozenset()
        self.removed_tiered_ids: frozenset[bytes] = frozenset()
        # Changed by every append and snapshot.
        self._metadata_version = MAX_METADATA_VERSION_LEVEL
        self.records_since_snapshot = 0
        self.bytes_since_snapshot = 0

    @property
    def voter(self) -> Voter:
        """The quorum's only voter."""
        return self._voter

    @property
    def partition_log(self) -> PartitionLog:
        """The underlying log, which callers must not modify."""
        return self._log

    @property
    def end_offset(self) -> int:
        """The offset of the next record."""
        return self._log.log_end_offset

    def load(self) -> tuple[MetadataImage, bool]:
        """Load the latest snapshot and replay the log after it. Blocks on disk I/O.

        Returns:
            The image at the log end, and whether an open transaction must be aborted.

        Raises:
            CorruptMetadata: Records are missing or cannot be replayed.
            UnsupportedMetadataVersion: A feature level is not supported.
            UnsupportedVoterSet: This node is not the only voter.
        """
        replayed, self._replayed = self._replayed, None
        if replayed is None or replayed.image.end_offset != self.end_offset:
            replayed = replay_as_sole_voter(self._fs, self._directory, self._cluster_id, self._voter.node_id)
        image = replayed.image
        if replayed.snapshot_end_offset > self.end_offset:
            # The log was lost or truncated below the snapshot, which contains everything that was committed.
            self._log.truncate_fully_and_start_at(replayed.snapshot_end_offset)
        if image.end_offset != self.end_offset:
            raise CorruptMetadata(
                f"{self._directory} has no batch at offset {image.end_offset}, although the log end offset is "
                f"{self.end_offset}"
            )
        for entry in self._fs.list_dir(self._directory):
            if entry.name.endswith(SNAPSHOT_SUFFIX + PART_SUFFIX):
                self._fs.unlink(f"{self._directory}/{entry.name}")
        self._quorum_records = replayed.quorum_records
        self.removed_tiered_ids = replayed.removed_tiered_ids
        self.removed_ids = replayed.removed_ids - image.topics_by_id.keys()  # a mirror can bring an id back
        self.records_since_snapshot = image.end_offset - replayed.snapshot_end_offset
        self.bytes_since_snapshot = replayed.bytes_since_snapshot
        self._metadata_version = image.features.get(METADATA_VERSION, MAX_METADATA_VERSION_LEVEL)
        self.epoch = image.epoch
        return image, replayed.has_open_transaction

    def bootstrap_batch(self) -> Sequence[object]:
        """Return the first metadata records of a new cluster. Blocks on disk I/O."""
        records = read_bootstrap_records(self._fs, self._directory) or bootstrap_records()
        if feature_levels(records).get(METADATA_VERSION, 0) < METADATA_TRANSACTIONS_LEVEL:
            return records
        return [BeginTransactionRecord(name=BOOTSTRAP_TRANSACTION_NAME), *records, EndTransactionRecord()]

    def begin_epoch(self) -> int:
        """Become the leader in the next quorum epoch. Blocks on disk I/O.

        Returns:
            The new epoch.

        Raises:
            CorruptMetadata: The `quorum-state` file is invalid.
            OSError: The `quorum-state` file could not be read or written.
            StorageError: The leader change batch could not be appended.
        """
        stored = read_quorum_state(self._fs, self._directory)
        epoch = max(self.epoch, -1 if stored is None else stored.leader_epoch) + 1
        static_voter_ids = () if self.kraft_version else (self._voter.node_id,)
        write_quorum_state(self._fs, self._directory, QuorumState(self._voter.node_id, epoch, static_voter_ids))
        self.epoch = epoch
        # Like Kafka, write version 0 of the record, which has no directory ids.
        voter = LeaderChangeVoter(voter_id=self._voter.node_id)
        messages: list[LeaderChangeMessage | KRaftVersionRecord | VotersRecord] = [
            LeaderChangeMessage(leader_id=self._voter.node_id, voters=[voter], granting_voters=[voter])
        ]
        messages.extend(self._update_quorum_records())
        now_ms = self._clock.now_ms()
        self._append(
            build_control_batch(messages, base_offset=self._log.log_end_offset, epoch=epoch, timestamp_ms=now_ms)
        )
        return epoch

    @property
    def kraft_version(self) -> int:
        """The quorum's `kraft.version` level."""
        return self._quorum_records.kraft_version

    def upgrade_kraft_version(self) -> None:
        """Store the static voter set in the log, which raises `kraft.version` to 1. May raise StorageError."""
        if self.kraft_version:  # an earlier request failed after this step
            return
        voters = voters_record(self._voter)
        messages: list[KRaftVersionRecord | VotersRecord] = [
            KRaftVersionRecord(k_raft_version=KRAFT_VERSION_LEVEL),
            voters,
        ]
        now_ms = self._clock.now_ms()
        self._append(build_control_batch(messages, base_offset=self.end_offset, epoch=self.epoch, timestamp_ms=now_ms))
        self._quorum_records = QuorumRecords(KRAFT_VERSION_LEVEL, voters)

    def build_next_batch(self, records: Sequence[object]) -> bytearray:
        """Encode records for the next `append`, or raise PolicyViolation. Any thread may call this."""
        batch = build_data_batch(
            records,
            metadata_version=self._metadata_version,
            base_offset=self._log.log_end_offset,
            epoch=self.epoch,
            timestamp_ms=self._clock.now_ms(),
        )
        check_batch_size(batch)
        return batch

    def append(self, records: Sequence[object], batch: bytearray | None = None) -> int:
        """Append records atomically as one batch.

        Args:
            records: Metadata records in replay order.
            batch: The result of `build_next_batch` for these records. None builds the batch here.

        Returns:
            The offset of the first record.

        Raises:
            PolicyViolation: The batch would exceed MAX_BATCH_BYTES.
            StorageError: The write failed.
        """
        base_offset = self._log.log_end_offset
        self._append(batch or self.build_next_batch(records))
        self.records_since_snapshot += len(records)
        for record in records:
            if isinstance(record, FeatureLevelRecord) and record.name == METADATA_VERSION:
                self._metadata_version = record.feature_level  # takes effect from the next batch
        return base_offset

    def append_in_chunks(self, records: Sequence[object]) -> None:
        """Like `append`, but use as many batches as the records need. They must not change `metadata.version`."""
        start = 0
        for values in encode_in_chunks(records, self._metadata_version):
            batch = build_batch_from_values(
                values, base_offset=self._log.log_end_offset, epoch=self.epoch, timestamp_ms=self._clock.now_ms()
            )
            check_batch_size(batch)
            self.append(records[start : start + len(values)], batch)
            start += len(values)

    def plan_flush(self) -> FlushPlan | None:
        """Prepare a flush of all appended records.

        Returns:
            None if the records are already durable. Otherwise a plan that the caller runs in an executor and then
            passes to `on_flush_completed` or `on_flush_failed`.
        """
        return self._log.durability.plan_flush()

    def on_flush_completed(self, plan: FlushPlan | None, end_offset: int) -> None:
        """Advance the high watermark after a successful flush.

        Args:
            plan: The result of `plan_flush`, which the caller has run. None if no flush was needed.
            end_offset: The log end offset at the time of the `plan_flush` call.
        """
        if plan is not None:
            self._log.durability.on_flush_completed(plan)
        self._log.advance_high_watermark(end_offset)

    def on_flush_failed(self, plan: FlushPlan) -> None:
        """Mark a flush from `plan_flush` as failed, so that it no longer counts as in progress."""
        self._log.durability.on_flush_failed(plan)

    def create_snapshot(self, image: MetadataImage) -> None:
        """Write a snapshot of a committed image. Blocks, but modifies no log state and may run in an executor.

        Raises:
            StorageFailure: The snapshot could not be written.
        """
        content = encode_snapshot(
            image_records(image),
            metadata_version=image.features.get(METADATA_VERSION, MAX_METADATA_VERSION_LEVEL),
            epoch=image.epoch,
            last_timestamp_ms=image.last_timestamp_ms,
            now_ms=self._clock.now_ms(),
            quorum=self._quorum_records,
        )
        with self._translate_io_errors("write a snapshot in"):
            write_snapshot(self._fs, self._directory, SnapshotId(image.end_offset, image.epoch).file_name, content)

    def on_snapshot_created(self, image: MetadataImage) -> None:
        """Reset the counters that trigger the next snapshot."""
        self.records_since_snapshot = self._log.log_end_offset - image.end_offset
        self.bytes_since_snapshot = 0

    @property
    def size_bytes(self) -> int:
        """The total size of the log segments."""
        return self._log.size_bytes

    def list_snapshot_files(self) -> list[SnapshotFile]:
        """Return the snapshots with a valid header, oldest first. Blocks, and may run in an executor.

        Raises:
            StorageFailure: The directory or a snapshot could not be read.
        """
        files = []
        with self._translate_io_errors("list the snapshots in"):
            snapshots = list_snapshots(self._fs, self._directory)
        for snapshot_id in reversed(snapshots):
            path = self._snapshot_path(snapshot_id)
            with self._translate_io_errors("read a snapshot in"):
                file = self._fs.open(path, writable=False)
                try:
                    size_bytes, head = file.size(), salvage(file.read_at, SNAPSHOT_HEADER_READ_BYTES, 0, set())
                finally:
                    file.close()
            try:
                files.append(SnapshotFile(snapshot_id, size_bytes, last_contained_timestamp(head)))
            except (CorruptMetadata, RecordsError) as error:
                logger.warning("skipping corrupt snapshot path=%s reason=%s", path, error)
        return files

    def is_snapshot_intact(self, snapshot: SnapshotFile) -> bool:
        """Return whether `snapshot` has no damage and ends with its footer. Blocks, and may run in an executor.

        Raises:
            StorageFailure: The file could not be read.
        """
        log = LogFile(self._fs, self._snapshot_path(snapshot.id), snapshot.size_bytes)
        has_footer = False
        with self._translate_io_errors("read a snapshot in"), closing(log):
            for item in iter_segment(log, 0):
                if isinstance(item, DamagedRange):
                    logger.error("metadata snapshot is damaged path=%s %s", log.path, item.describe())
                    return False
                has_footer = item.position > 0 and item.header().is_control
        return has_footer

    def delete_snapshot(self, snapshot_id: SnapshotId) -> None:
        """Delete a snapshot file. Blocks, and may run in an executor.

        Args:
            snapshot_id: A snapshot that a newer one has superseded.

        Raises:
            StorageFailure: The file could not be deleted.
        """
        with self._translate_io_errors("remove a snapshot in"):
            self._fs.unlink(self._snapshot_path(snapshot_id))

    def advance_log_start(self, snapshot_id: SnapshotId) -> None:
        """Move the log start offset to a snapshot's end offset. Follow with `delete_old_segments`."""
        self._log.increment_log_start_offset(snapshot_id.end_offset)

    def delete_old_segments(self) -> SegmentDeletion | None:
        """Start deleting the segments that are entirely below the log start offset.

        Returns:
            None if there are no such segments. Otherwise the segments are no longer part of the log, but their files
            remain. The caller must run the result's `rename` method in an executor, and then pass the result to
            `on_segments_renamed`.
        """
        return self._log.delete_old_segments(self._clock.now_ms())

    def on_segments_renamed(self, deletion: SegmentDeletion) -> None:
        """Schedule the segments' `.deleted` files to be unlinked after the file delete delay."""
        self._log.complete_deletion(deletion)

    def take_due_deletions(self) -> Callable[[], None] | None:
        """Return a callable that unlinks the files whose delete delay has passed, or None if there are none."""
        paths = self._log.deletions.pop_due(monotonic_ms(self._clock))
        return partial(unlink_files, self._fs, paths) if paths else None

    def close(self) -> None:
        """Flush and close the log. Blocks on disk I/O."""
        self._log.close()

    def close_without_flush(self) -> None:
        """Close the files of a failed log without writing to them."""
        self._log.close_without_flush()

    def _append(self, batch: bytearray) -> None:
        self._log.append(batch, leader_epoch=self.epoch, origin=AppendOrigin.RAFT)
        self.bytes_since_snapshot += len(batch)

    @contextmanager
    def _translate_io_errors(self, action: str) -> Iterator[None]:
        """Convert OSError to a StorageFailure for the log's directory."""
        try:
            yield
        except OSError as error:
            raise StorageFailure(f"cannot {action} {self._directory}: {error}", self._directory) from error

    def _snapshot_path(self, snapshot_id: SnapshotId) -> str:
        return f"{self._directory}/{snapshot_id.file_name}"

    def _update_quorum_records(self) -> Iterator[KRaftVersionRecord | VotersRecord]:
        """Yield the control records that follow a LeaderChangeMessage, and store them for later snapshots.

        An empty log gets a KRaftVersionRecord and a VotersRecord. Any other log gets only a VotersRecord, and only if
        the voter set has changed. A log that Kafka formatted with static voters (`kraft.version` 0) gets neither.
        """
        local_voters = voters_record(self._voter)
        if self._log.log_end_offset == 0 and self.kraft_version:
            yield KRaftVersionRecord(k_raft_version=KRAFT_VERSION_LEVEL)
            yield local_voters
            self._quorum_records = QuorumRecords(KRAFT_VERSION_LEVEL, local_voters)
        elif self._quorum_records.kraft_version > 0 and self._quorum_records.voters != local_voters:
            yield local_voters
            self._quorum_records = self._quorum_records._replace(voters=local_voters)


def voters_record(voter: Voter) -> VotersRecord:
    """Return a voter set that contains only `voter`."""
    return VotersRecord(
        voters=[
            VotersVoter(
                voter_id=voter.node_id,
                voter_directory_id=voter.directory_id,
                endpoints=[Endpoint(name=voter.listener_name, host=voter.host, port=voter.port)],
                k_raft_version_feature=KRaftVersionFeature(
                    min_supported_version=0, max_supported_version=KRAFT_VERSION_LEVEL
                ),
            )
        ]
    )


def format_metadata_dir(
    fs: FileSystem, clock: Clock, log_dir: str, partition_dir: str, voter: Voter, records: Sequence[object] = ()
) -> None:
    """Format a new metadata directory like `kafka-storage format --standalone`. Blocks on disk I/O.

    The bootstrap file holds `records`, and the snapshot at offset 0 holds the voters. Kafka 4.4 formats a directory
    differently (KIP-1170) but also reads this layout, whereas older releases read only this one. A directory that
    already has bootstrap records in either layout is left as it is.

    Args:
        log_dir: The log directory, which receives the bootstrap file.
        partition_dir: The metadata partition's directory, which receives the snapshot.
        voter: This node, as the only voter.
        records: The initial feature levels and SCRAM credentials. The default is the latest feature levels.
    """
    fs.make_dirs(partition_dir)
    if read_bootstrap_records(fs, partition_dir):
        fs.sync_dir(log_dir)
        return
    now_ms = clock.now_ms()
    bootstrap = encode_snapshot(
        iter(records or bootstrap_records()),
        metadata_version=MAX_METADATA_VERSION_LEVEL,
        epoch=0,
        last_timestamp_ms=0,
        now_ms=now_ms,
    )
    quorum = QuorumRecords(KRAFT_VERSION_LEVEL, voters_record(voter))
    empty_snapshot = encode_snapshot(
        iter(()),
        metadata_version=MAX_METADATA_VERSION_LEVEL,
        epoch=0,
        last_timestamp_ms=now_ms,
        now_ms=now_ms,
        quorum=quorum,
    )
    if not list_snapshots(fs, partition_dir):
        write_snapshot(fs, partition_dir, BOOTSTRAP_SNAPSHOT_ID.file_name, empty_snapshot)
    write_snapshot(fs, log_dir, BOOTSTRAP_FILE, bootstrap)
