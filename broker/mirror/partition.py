"""The progress of one mirrored partition, and the rules that decide whether it has diverged from the source.

After any interruption, a partition is *verified*: its last batch is fetched again and compared. Leader epochs alone
would miss a source that has lost unflushed records and has written others in the same epoch.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from math import inf
from typing import TYPE_CHECKING, Final

from odradek.broker.mirror.log import MAX_OFFSET
from odradek.broker.mirror.model import FailureKind, Gap, MirrorTopic, PartitionFailure
from odradek.broker.partition.errors import HighWatermarkBehind
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.protocol.messages.fetch import FetchPartition, PartitionData
from odradek.protocol.records.batch import DELETE_HORIZON_BIT, HEADER_SIZE, BatchHeader, parse_header
from odradek.storage.errors import OffsetInRemoteTier, RemoteStorageError
from odradek.storage.segment.region import FileRegion

if TYPE_CHECKING:
    from odradek.broker.remote.reader import RemoteLogReader

MAX_FETCH_BYTES: Final = 4 * 1024 * 1024
CONFIRMATION_S: Final = 1.0
"""A divergence is final once it has been observed again after this period, with no success in between."""
MAX_LAG_SAMPLES: Final = 32
MISSED_TOMBSTONES: Final = "The copy fell more than delete.retention.ms behind, so deleted keys may remain in it."


class Divergence(Exception):
    """One observation that the source does not continue the local log."""

    def __init__(self, kind: FailureKind, message: str) -> None:
        super().__init__(message)
        self.failure = PartitionFailure(kind, message)


class Phase(Enum):
    """The purpose of a partition's next fetch."""

    VERIFYING = auto()
    PROBING_END = auto()
    """The source's high watermark is below the local log end. A fetch there fails only if its log is shorter too."""
    COPYING = auto()


class MirrorPartition:
    """A partition of a mirror topic that this broker leads.

    Attributes:
        start_offset: The offset below which records need not be copied.
        source_epoch: The leader epoch at the source.
        absent_epoch: A copied leader epoch that the source leader has no batch of, or -1.
        source_start_offset: The source's last known log start offset, or -1.
        source_end_offset: The source's last known high watermark, or -1.
        get_response_time_s: While the partition is in a fetch session, returns when that last confirmed its offsets.
        final_end_offset: The local log end offset before a promotion's abort markers, or MAX_OFFSET while copying.
        incident: A confirmed divergence or a gap. Nothing is copied until it is stored in the metadata.
        is_source_deleted: Whether the latest attempt found that the source no longer has the topic.
        error: Why the latest attempt failed.
        retry_at_s: The event loop time before which the partition is not fetched again.
    """

    def __init__(self, topic: MirrorTopic, local: Partition) -> None:
        self.tp = local.tp
        self.set_topic(topic)
        self.local = local
        self.phase = Phase.VERIFYING
        self.source_epoch = self.absent_epoch = self.source_start_offset = self.source_end_offset = -1
        self.get_response_time_s: Callable[[], float] | None = None
        self.final_end_offset = MAX_OFFSET
        self.incident: PartitionFailure | Gap | None = None
        self.is_source_deleted = False
        self.error = ""
        self.retry_at_s = 0.0
        self.last_batch: BatchHeader | None = None
        self._backoff = Backoff(0.1, 1.0)
        self._suspected_kind: FailureKind | None = None
        self._suspected_since_s = 0.0
        self._tracked_since_s = loop_time_s()
        self._reached_s = self._empty_s = -inf  # when the copy was last known to be complete, and to have no records
        self._lag_samples: list[tuple[int, float]] = []  # the high watermarks that are not reached, and their times

    def set_topic(self, topic: MirrorTopic) -> None:
        """Apply the topic's latest entry."""
        self.topic = topic
        self.start_offset = max(topic.start_offsets[self.tp.partition], topic.get_gap_end(self.tp.partition))

    @property
    def end_offset(self) -> int:
        """The local log end offset."""
        return self.local.log.log_end_offset

    @property
    def next_offset(self) -> int:
        """The first offset that remains to be copied."""
        return max(self.end_offset, self.start_offset)

    @property
    def fetch_offset(self) -> int:
        """The offset of the next fetch."""
        return self.end_offset - 1 if self.phase is Phase.VERIFYING else self.next_offset

    @property
    def is_verified(self) -> bool:
        """Whether the partition is being fetched, and the source is known to continue its log."""
        return self.get_response_time_s is not None

    def prepare(self, source_epoch: int, remote_reader: RemoteLogReader | None) -> None:
        """Prepare for the first fetch after an interruption. Raises if the local log cannot be read yet."""
        if source_epoch != self.source_epoch:
            self.source_epoch, self.source_start_offset, self._suspected_kind = source_epoch, -1, None
            self.absent_epoch = -1
        if self.end_offset <= max(self.start_offset, self.source_start_offset):
            self.phase, self.last_batch, self._empty_s = Phase.COPYING, None, loop_time_s()
            return
        if self.last_batch is None or self.last_batch.next_offset != self.end_offset:
            self.last_batch = _read_last_header(self.local, remote_reader)
        if self.phase is Phase.COPYING:
            self.phase = Phase.VERIFYING

    def build_fetch(self) -> FetchPartition:
        """Return this partition's element of a Fetch request."""
        last, offset = self.last_batch, self.fetch_offset
        # After a gap, the epoch of the last batch may well end below the fetch offset.
        epoch = last.partition_leader_epoch if last and offset <= last.next_offset else -1
        return FetchPartition(
            partition=self.tp.partition,
            current_leader_epoch=self.source_epoch,
            fetch_offset=offset,
            last_fetched_epoch=-1 if epoch == self.absent_epoch else epoch,
            partition_max_bytes=MAX_FETCH_BYTES,
        )

    # --- outcomes

    def on_success(self) -> None:
        """Forget earlier errors, because the source continues the local log."""
        self.error, self._suspected_kind = "", None
        self._backoff.reset()

    def on_error(self, error: Exception) -> None:
        """Delay the next attempt, and set `incident` if the error confirms a divergence."""
        now_s = loop_time_s()
        self.error, self.is_source_deleted = str(error) or type(error).__name__, False
        self.retry_at_s = now_s + self._backoff.next_delay_s()
        if isinstance(error, Divergence):
            if error.failure.kind is not self._suspected_kind:
                self._suspected_kind, self._suspected_since_s = error.failure.kind, now_s
            elif now_s - self._suspected_since_s >= CONFIRMATION_S:
                self.incident, self._suspected_kind = error.failure, None

    # --- lag

    def record_source_end(self, offset: int) -> None:
        """Record the source's current high watermark."""
        self._update_reached_time()
        self.source_end_offset = offset
        samples = self._lag_samples
        if samples and samples[-1][0] >= offset:
            samples.pop()
        elif len(samples) == MAX_LAG_SAMPLES:  # keep them evenly spaced
            spans_s = [after[1] - before[1] for before, after in zip(samples, samples[2:], strict=False)]
            del samples[1 + spans_s.index(min(spans_s))]
        samples.append((offset, loop_time_s()))

    def measure_lag_s(self) -> float:
        """Return the age of the latest source high watermark that the copy has reached."""
        self._update_reached_time()
        return loop_time_s() - max(self._reached_s, self._tracked_since_s)

    def _update_reached_time(self) -> None:
        if self.phase is Phase.COPYING:
            samples, offset = self._lag_samples, self.next_offset
            while samples and samples[0][0] <= offset:
                self._reached_s = samples.pop(0)[1]
            if not samples and self.get_response_time_s is not None:
                self._reached_s = max(self._reached_s, self.get_response_time_s())

    # --- divergence

    def verify(self, header: BatchHeader) -> None:
        """Compare the first batch that the source has returned with the last local one, or raise Divergence."""
        log, end_offset = self.local.log, self.end_offset
        if header.base_offset < end_offset:  # otherwise compaction has removed it
            is_placeholder = not header.record_count and header.max_timestamp < 0  # the source has lost the batch
            if self.last_batch is not None and not is_placeholder:
                is_same = is_same_batch(header, self.last_batch)
            else:
                epoch = -1 if log.log_start_offset == end_offset else log.epoch_for_offset(end_offset - 1)
                is_same = header.next_offset == end_offset and epoch in (-1, header.partition_leader_epoch)
            if not is_same:
                raise self.truncated(f"its batch at offset {header.base_offset} differs from the copy")
            if not is_placeholder:
                self.last_batch = header
        self.phase = Phase.COPYING

    def truncated(self, evidence: str) -> Divergence:
        """Return the error for a source that has lost records which were copied."""
        message = f"The source was truncated: {evidence}. The local log ends at offset {self.end_offset}."
        return Divergence(FailureKind.TRUNCATED, message)

    def check_last_stable_offset(self, data: PartitionData) -> None:
        """Raise Divergence if everything is copied, but a transaction that has ended at the source is still open."""
        transactions = self.local.log.transactions
        if transactions.first_undecided_offset is not None and data.high_watermark <= self.end_offset:
            for entry in transactions.list_open():
                last_offset = max(entry.last_offset, entry.current_txn_first_offset, data.log_start_offset)
                if last_offset < data.last_stable_offset <= data.high_watermark:
                    raise lost_marker(entry.current_txn_first_offset)

    def may_miss_tombstones(self, now_ms: int) -> bool:
        """Return whether the source may have removed the tombstone of a copied record, and no warning says so yet.

        A tombstone outlives its own write and the records that it deletes by delete.retention.ms. It therefore still
        exists if the copy was complete or empty more recently. Only the wall-clock evidence survives a restart.
        """
        config = self.local.log.config
        if not config.is_compact or self.end_offset <= max(self.start_offset, self.source_start_offset):
            return False
        timestamps = [self.topic.created_ms, self.last_batch.max_timestamp if self.last_batch else 0]
        lag_ms = (loop_time_s() - max(self._reached_s, self._empty_s)) * 1000
        lag_ms = min(lag_ms, float(min(abs(now_ms - timestamp) for timestamp in timestamps)))
        return lag_ms > config.delete_retention_ms and self.topic.warning != MISSED_TOMBSTONES


def lost_marker(first_offset: int) -> Divergence:
    """Return the error for a local transaction that the source has no marker for, and that cannot be aborted."""
    message = f"The source no longer has the marker of the transaction at offset {first_offset}."
    return Divergence(FailureKind.MARKER_LOST, message)


def is_same_batch(first: BatchHeader, second: BatchHeader) -> bool:
    """Compare the CRCs, or only the fields that compaction preserves if it has rewritten either batch."""
    if all(h.record_count > h.last_offset_delta and not h.attributes & DELETE_HORIZON_BIT for h in (first, second)):
        return first == second
    return len({(h.base_offset, h.last_offset, h.partition_leader_epoch, h.producer_id) for h in (first, second)}) == 1


def _read_last_header(local: Partition, remote_reader: RemoteLogReader | None) -> BatchHeader | None:
    """Return the header of the batch that ends the log, or None if it was removed. Raises instead of waiting."""
    log, end_offset = local.log, local.log.log_end_offset
    if log.log_start_offset == end_offset:
        return None
    if log.high_watermark < end_offset:
        raise HighWatermarkBehind("The latest records have not been written yet.")
    try:
        region = log.read(end_offset - 1, max_bytes=1, max_offset=end_offset, min_one_batch=True).region
    except OffsetInRemoteTier:
        if remote_reader is None:
            raise
        region, _, local_offset = remote_reader.read(
            local,
            end_offset - 1,
            max_bytes=1,
            max_offset=end_offset,
            min_one_batch=True,
            include_aborted=False,
            include_pending=True,
        )
        if region is None and local_offset < 0:
            raise RemoteStorageError("The last copied batch is being downloaded from the remote tier.") from None
    if region is None:
        return None
    try:  # locating or downloading the batch has brought its header into the page cache
        header = parse_header(
            region.read_at(HEADER_SIZE, region.position) if isinstance(region, FileRegion) else region.data
        )
    finally:
        region.release()
    return header if header.record_count or header.has_producer_id else None  # `skip_to` may have written it
