"""Creates the local log of a restored partition.

The log starts where the remote segments end, with their leader epochs and the last one's producer snapshot. It holds:

- For scheduled delivery, the segments from the first one with a pending record, because everything below the local log
  start offset counts as delivered.
- A marker for each transaction that is open at the end of the last segment. A segment is uploaded only after its
  transactions have ended, so one that its read index does not list as aborted was committed.
"""

from __future__ import annotations

import os.path
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass

from odradek.broker.remote.store import ObjectStore
from odradek.broker.tools.inventory import DAMAGE, fetch_chunk, fetch_read_index, read_section
from odradek.broker.tools.repair.plan import Change
from odradek.broker.tools.restore.plan import DAMAGED, PartitionPlan
from odradek.config.constants import LONG_MAX
from odradek.config.views import LogConfig
from odradek.protocol.records.control import build_marker
from odradek.storage.checkpoints.checkpoint_file import write_leader_epochs
from odradek.storage.env.clock import Clock, SystemRng
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptSnapshot
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.producers.snapshot import decode_snapshot, encode_snapshot, snapshot_path
from odradek.storage.producers.state import ProducerStateEntry
from odradek.storage.remote import layout
from odradek.storage.remote.metadata import RemoteLog, RemoteSegment
from odradek.storage.segment.names import LEADER_EPOCH_CHECKPOINT, LOG_SUFFIX, segment_file_name
from odradek.storage.segment.txn_index import decode_aborted_txns
from odradek.storage.types import AppendOrigin


@dataclass(kw_only=True)
class LocalLogRestore:
    """The restore of one partition's local log.

    Attributes:
        fs: File system.
        clock: Decides which records are pending.
        store: The source of snapshots and pending segments.
        plan: The partition. `run` removes the segments that it cannot restore.
        config: The topic's config.
        directory: The partition directory to create, or None to write nothing and download no batches.
        leader_epoch: The epoch of the markers.
        report: Receives the lines for the operator.
        end_offset: The log end offset, including the markers. Set by `run`.
        max_producer_id: The highest id in the producer state, or -1. Set by `run`.
    """

    fs: FileSystem
    clock: Clock
    store: ObjectStore
    plan: PartitionPlan
    config: LogConfig
    directory: str | None
    leader_epoch: int
    report: list[Change]
    end_offset: int = 0
    max_producer_id: int = -1

    async def run(self) -> None:
        """Create the log. Damaged objects are reported, and other errors are raised."""
        if self.directory is not None:
            self.fs.make_dirs(self.directory)
        local_start_offset = await self._download_pending_segments()
        self.end_offset = self.plan.end_offset
        snapshots = {offset: await self._read_producers(offset) for offset in {local_start_offset, self.end_offset}}
        self.max_producer_id = max((entry.producer_id for entry in snapshots[self.end_offset]), default=-1)
        aborted_ids = await self._read_aborted_ids()
        if self.directory is None:
            self.end_offset += len(self._end_transactions(snapshots[self.end_offset], aborted_ids))
            return
        with closing(self._open_log(self.directory, snapshots)) as log:
            log.assign_epoch(self.leader_epoch)
            for marker in self._end_transactions(log.active_producers(), aborted_ids):
                log.append(marker, leader_epoch=self.leader_epoch, origin=AppendOrigin.COORDINATOR)
            self.end_offset = log.log_end_offset

    async def _download_pending_segments(self) -> int:
        """Return the local log start offset. The log ends before a damaged segment, since it cannot have a gap."""
        plan = self.plan
        due_ms = self.clock.now_ms() - self.config.delivery_clock_uncertainty_ms
        start_offset, next_offset = None, 0
        for index, (_, segment, _) in enumerate(plan.manifests if self.config.is_scheduled else ()):
            if start_offset is None:
                if segment.max_timestamp <= due_ms or segment.end_offset <= plan.log_start_offset:
                    continue
                start_offset = next_offset = segment.base_offset
            damage = await self._download(segment) if segment.base_offset == next_offset else "a segment is missing"
            if damage:
                description = f"not restored: they follow pending records, and {damage}"
                self._report(DAMAGED, description, range(next_offset, plan.end_offset))
                del plan.manifests[index:]
                if start_offset == next_offset:
                    start_offset = None
                break
            next_offset = segment.end_offset
        if start_offset is None:
            return plan.end_offset
        self._report("downloaded", "segments from the first one with pending records", range(start_offset, next_offset))
        return start_offset

    async def _download(self, segment: RemoteSegment) -> str:
        """Return a description of the segment's damage, or an empty string if it was downloaded."""
        if self.directory is None:
            return ""
        path = os.path.join(self.directory, segment_file_name(segment.base_offset, LOG_SUFFIX))
        try:
            with closing(self.fs.open(path, create=True)) as file:
                index = await fetch_read_index(self.store, segment)
                for number in range(index.chunk_count):
                    file.write_at(await fetch_chunk(self.store, index, number), index.positions[number])
        except DAMAGE as error:
            self.fs.unlink(path)
            return str(error)
        return ""

    async def _read_producers(self, offset: int) -> list[ProducerStateEntry]:
        """Return the producer state at an offset, which is empty unless a segment ends there."""
        for manifest in reversed(self.plan.manifests):
            if manifest.segment.end_offset == offset > self.plan.log_start_offset:
                try:
                    if data := await read_section(self.store, manifest, "producer_snapshot"):
                        return decode_snapshot(data)
                    self._report("lost", f"the producer state at offset {offset} was not uploaded", range(0))
                except (*DAMAGE, CorruptSnapshot) as error:
                    self._report_damage(manifest.segment, f"the producer state is lost: {error}")
        return []

    async def _read_aborted_ids(self) -> set[int] | None:
        """Return the producers whose transaction was aborted after the last segment, or None if they are unknown."""
        if self.plan.end_offset == self.plan.log_start_offset:
            return set()
        last = self.plan.manifests[-1].segment
        try:
            aborted = decode_aborted_txns((await fetch_read_index(self.store, last)).aborted_txns)
        except DAMAGE as error:
            self._report_damage(last, f"the outcome of any open transaction is lost: {error}")
            return None
        return {txn.producer_id for txn in aborted if txn.first_offset < last.end_offset <= txn.last_offset}

    def _end_transactions(
        self, producers: Iterable[ProducerStateEntry], aborted_ids: set[int] | None
    ) -> list[bytearray]:
        """Return the markers that end the open transactions, and report them."""
        markers = []
        for entry in sorted(producers, key=lambda entry: entry.current_txn_first_offset):
            if not entry.has_ongoing_transaction or self.config.mirror_name:  # a mirror copies the marker again
                continue
            is_abort = aborted_ids is None or entry.producer_id in aborted_ids
            self._report(
                "aborted" if is_abort else "committed",
                f"the transaction of producer {entry.producer_id}; any later records of it are lost",
                range(entry.current_txn_first_offset, self.plan.end_offset),
            )
            markers.append(
                build_marker(
                    is_abort=is_abort,
                    producer_id=entry.producer_id,
                    producer_epoch=entry.producer_epoch,
                    coordinator_epoch=max(entry.coordinator_epoch, 0),
                    timestamp=self.clock.now_ms(),
                )
            )
        return markers

    def _open_log(self, directory: str, snapshots: dict[int, list[ProducerStateEntry]]) -> PartitionLog:
        fs, plan = self.fs, self.plan
        # The name of an empty segment records the log end offset. Loading builds the indexes.
        fs.write_file(os.path.join(directory, segment_file_name(plan.end_offset, LOG_SUFFIX)), b"", sync=False)
        for offset, entries in snapshots.items():
            if entries:
                fs.write_file(snapshot_path(directory, offset), encode_snapshot(entries), sync=False)
        epochs = RemoteLog(manifest.segment for manifest in plan.manifests).leader_epochs()
        write_leader_epochs(fs, os.path.join(directory, LEADER_EPOCH_CHECKPOINT), epochs)
        return PartitionLog.open(
            fs,
            self.clock,
            SystemRng(),
            directory,
            plan.tp,
            LogConfig(remote_storage_enable=True),
            topic_id=plan.partition.topic_id,
            log_start_offset=plan.log_start_offset,
            high_watermark=plan.end_offset,
            producer_id_expiration_ms=LONG_MAX,
        )

    def _report(self, kind: str, description: str, offsets: range) -> None:
        self.report.append(Change(kind, str(self.plan.partition), description, offsets=offsets))

    def _report_damage(self, segment: RemoteSegment, description: str) -> None:
        offsets = range(segment.base_offset, segment.end_offset)
        self.report.append(Change(DAMAGED, layout.segment_key(segment, ""), description, offsets=offsets))
