"""The state shared by the components of one log.

`config` may be replaced at any time, and `path` changes when the directory is renamed.

On a topic with scheduled delivery, a batch's timestamp is the time from which consumers may read it. The delivery
watermark is the offset of the first batch whose time has not come yet. Batches below the delivery watermark are called
released.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final, Protocol

from odradek.config.constants import LONG_MAX
from odradek.config.views import LogConfig
from odradek.storage.checkpoints.first_flushes import FirstFlushes
from odradek.storage.checkpoints.flush_state import remove_roll_markers
from odradek.storage.delivery.watermark import DeliveryTracker
from odradek.storage.env.clock import Clock, Rng
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import OffsetInRemoteTier
from odradek.storage.log.deletion_queue import FileDeletionQueue
from odradek.storage.log.leader_epoch_cache import LeaderEpochCache
from odradek.storage.log.page_cache import PageCacheBudget
from odradek.storage.producers.snapshot import snapshot_path, take_snapshot
from odradek.storage.producers.state import MANY_PRODUCERS, ProducerStateManager
from odradek.storage.producers.times import NO_TIMES
from odradek.storage.remote.metadata import RemoteLog
from odradek.storage.segment.local_log import LocalLog
from odradek.storage.segment.names import COORDINATOR_TOPICS
from odradek.storage.segment.open_files import OpenSegmentCache
from odradek.storage.segment.segment import LogSegment, LogSegments
from odradek.storage.stats import StorageStats
from odradek.storage.types import TopicPartition

_INT32_MIN: Final = -(1 << 31)
SMALL_SEGMENT_BYTES: Final = 8 * 1024 * 1024
"""The memory of larger segments is negligible in relation to their data."""
SNAPSHOT_PRODUCERS_PER_MS: Final = 10


class Writeback(Protocol):
    """The part of WritebackPlan that a flush uses."""

    def ensure_succeeded(self) -> None:
        """Wait if the fsync is running, and raise StorageFailure if it has failed."""


class LogState(LocalLog):
    """The internal state of a `PartitionLog`: its segments plus producer, leader epoch, delivery and flush state."""

    __slots__ = (
        "checkpointed_log_start_offset",
        "clock",
        "deletions",
        "delivery",
        "epochs",
        "first_flushes",
        "gaps",
        "has_journal",
        "is_dir_dirty",
        "is_parent_dir_dirty",
        "is_topic_id_unsynced",
        "large_snapshot_ms",
        "last_flush_ms",
        "may_have_been_compacted",
        "offloaded_offset",
        "offloaded_progress",
        "on_rolled",
        "on_truncated",
        "on_writeback_due",
        "open_files",
        "outdated_offsets",
        "page_cache",
        "pending_deletion_offsets",
        "producers",
        "recopy_from_offset",
        "recorded_flush_offset",
        "remote",
        "rng",
        "roll_markers",
        "saved_delivery_watermark",
        "saved_producer_times",
        "skipped_roll_offset",
        "synced_at_load_offset",
        "topic_id",
        "unsynced_files",
        "unsynced_index_offset",
        "warned_segment_base_offset",
        "writebacks",
    )

    def __init__(
        self,
        *,
        fs: FileSystem,
        clock: Clock,
        rng: Rng,
        path: str,
        tp: TopicPartition,
        config: LogConfig,
        stats: StorageStats,
        producers: ProducerStateManager,
    ) -> None:
        super().__init__(fs=fs, path=path, tp=tp, config=config, stats=stats, segments=LogSegments(self._untrack))
        self.clock = clock
        self.rng = rng
        self.deletions = FileDeletionQueue()  # this and `page_cache` are replaced by attach_shared_resources
        self.page_cache = PageCacheBudget()
        self.topic_id: bytes | None = None
        self.open_files: OpenSegmentCache | None = None  # set after loading; recovery limits its own open files
        self.is_dir_dirty = False  # files were created or renamed since the directory was last synced
        # The parent directory needs an fsync to make this directory durable. Set by the loader and cleared by a flush.
        self.is_parent_dir_dirty = False
        self.is_topic_id_unsynced = False  # the next flush must fsync partition.metadata
        self.unsynced_files: list[str] = []  # paths of additional files for the next flush to fsync
        self.unsynced_index_offset = LONG_MAX  # flushes have skipped the index entries from this offset on
        self.writebacks: tuple[Writeback, ...] = ()  # planned and not yet released
        self.has_journal = False  # stays set after the topic has opted out, because its entries remain
        self.synced_at_load_offset = 0  # loading has synced the batches below it, but not their indexes
        # See odradek.storage.checkpoints.flush_state.
        self.recorded_flush_offset = 0
        self.roll_markers: tuple[int, ...] = ()
        self.first_flushes: FirstFlushes | None = None  # set for the current log of a partition
        self.may_have_been_compacted = True  # cleared by loading a log that has no cleaner checkpoint
        # Missing segments that checks have found. A gap alone is too little evidence to change any transaction.
        self.gaps: tuple[range, ...] = ()
        self.last_flush_ms = clock.now_ms()  # written by flush
        self.on_rolled: Callable[[], None] = _noop  # set by LogDurability.set_callbacks
        self.on_writeback_due: Callable[[], None] = _noop  # set by LogDurability.set_callbacks
        self.on_truncated: Callable[[int], None] = ignore_truncation  # set by LogCopier
        self.epochs = LeaderEpochCache(fs, path)  # updated by assign_epoch, appends, recovery and truncation
        self.delivery: DeliveryTracker | None = None  # None unless the topic uses scheduled delivery.
        self.saved_delivery_watermark = 0  # saved when scheduled delivery is disabled
        self.skipped_roll_offset = -1  # see PartitionLog.skip_early_roll
        self.warned_segment_base_offset = -1  # the last segment that caused a future timestamp warning
        # Future logs only: the log may differ from its source from this offset on. Set by `mark_for_recopy_from`,
        # and cleared by LogCopier or when the future log becomes the current log.
        self.recopy_from_offset: int | None = None
        self.pending_deletion_offsets: tuple[int, ...] = ()  # first base offset of each unfinished SegmentDeletion
        self.remote: RemoteLog | None = None  # set by PartitionLog.attach_remote_log
        # Cluster mode only; see PartitionLog.on_offloaded.
        self.offloaded_offset = 0
        self.offloaded_progress = (0, 0)
        self.outdated_offsets = range(0)  # compacted here, but not yet in the remote tier; see cluster.compaction
        self.checkpointed_log_start_offset = 0  # set by loading and by the thread that writes the checkpoint
        self.producers = producers  # written by appends, recovery and truncation
        self.saved_producer_times = NO_TIMES
        self.large_snapshot_ms = 0
        producers.first_local_epoch = config.first_local_epoch

    def largest_remote_timestamp(self) -> int:
        """Return the largest timestamp of the remote segments that are not below the log start offset, or -1."""
        return -1 if self.remote is None else self.remote.largest_timestamp(self.offsets.log_start_offset)

    @property
    def needs_all_records(self) -> bool:
        """Whether a cache must be complete, because the cleaner or a coordinator reads only local segments."""
        return self.config.is_compact or self.tp.topic in COORDINATOR_TOPICS

    def cleanable_end_offset(self) -> int:
        """Limit the compaction of a cache to the offloaded records, and to times when it mirrors the remote tier."""
        offsets = self.offsets
        if not self.config.is_cache:
            return offsets.last_stable_offset
        if self.local_log_start_offset > offsets.log_start_offset or self.outdated_offsets:
            return offsets.log_start_offset
        return min(offsets.last_stable_offset, self.offloaded_offset)

    def ensure_local(self, offset: int) -> None:
        """Raise OffsetInRemoteTier if a tiered log's local segments start above `offset`."""
        if self.config.has_remote_tier and offset < self.segments.first().base_offset:
            raise OffsetInRemoteTier(f"offset {offset} of {self.tp} is only in the remote tier")

    @property
    def may_have_gaps(self) -> bool:
        """Whether compaction can explain offsets that are missing between two segments."""
        return self.may_have_been_compacted or self.config.is_compact

    @property
    def is_contiguous(self) -> bool:
        """Whether a gap between offsets is a loss, because neither compaction nor a mirror can explain it."""
        return not (self.may_have_gaps or self.config.first_local_epoch > 0)

    @property
    def reports_gaps(self) -> bool:
        """Whether any gap between segments is a loss. Without a journal, a power failure also leaves such gaps."""
        return self.config.journal_enable and not self.config.is_cache and self.is_contiguous

    def gap_after(self, segment: LogSegment) -> range:
        """Return the undeleted offsets of a missing segment after `segment`, unless their loss has been accepted."""
        for gap in self.gaps:
            if gap.stop == self.segment_end_offset(segment) and not segment.is_active:
                return self.filter_loss(gap)
        return range(0)

    def filter_loss(self, offsets: range) -> range:
        """Return the lost offsets that are not deleted, or none if lost.offsets.accepted covers those."""
        lost = range(max(offsets.start, self.offsets.log_start_offset), offsets.stop)
        return range(0) if self.config.accepts_loss(self.tp.partition, lost) else lost

    def reset(self) -> None:
        """Discard the loaded segments and producer state so that loading can restart."""
        self.segments.close()
        self.segments = LogSegments(self._untrack)
        self.producers.reset(0)

    def release(self) -> None:
        """Close the files of a closed log and break its reference cycles, which frozen objects must not keep."""
        self.segments.close()
        self.on_rolled = self.on_writeback_due = _noop
        self.on_truncated = ignore_truncation
        if self.delivery is not None:
            self.delivery.detach()

    def new_segment(self, base_offset: int, log_size: int = 0) -> LogSegment:
        """Create a segment object with a new roll jitter, without creating any files."""
        segment = LogSegment(
            self.fs,
            self.path,
            base_offset,
            self.config,
            created_ms=self.clock.now_ms(),
            jitter_ms=segment_jitter_ms(self.config, self.rng),
            log_size=log_size,
            queue=self.write_queue,
        )
        if self.open_files is not None:
            segment.track_open_files(self.open_files)
        return segment

    def take_boundary_snapshot(self, base_offset: int) -> None:
        """Write the producer snapshot at the start of a segment. The next flush fsyncs it.

        A log with many producers skips snapshots that follow each other closely, because they would take most of the
        broker's time and far more space than the records. Recovery then replays from an earlier snapshot.
        """
        count, now_ms = len(self.producers.producers), self.clock.now_ms()
        self.producers.map_end_offset = base_offset
        if count > MANY_PRODUCERS:
            previous = self.segments.floor(base_offset - 1)
            is_small = previous is not None and previous.size < SMALL_SEGMENT_BYTES
            if is_small and abs(now_ms - self.large_snapshot_ms) < count // SNAPSHOT_PRODUCERS_PER_MS:
                return
            self.large_snapshot_ms = now_ms
        take_snapshot(self.fs, self.path, self.producers, sync=False)
        self.unsynced_files.append(snapshot_path(self.path, base_offset))

    def forget_roll_markers(self, end_offsets: Collection[int]) -> None:
        """Drop the roll markers whose files have been removed."""
        self.roll_markers = tuple([offset for offset in self.roll_markers if offset not in end_offsets])

    def remove_roll_markers_after(self, offset: int) -> None:
        """Remove the roll markers above `offset`, whose segments are gone or active again. May raise OSError."""
        stale = [end_offset for end_offset in self.roll_markers if end_offset > offset]
        remove_roll_markers(self.fs, self.path, stale)
        self.forget_roll_markers(stale)

    def track_open_files(self, open_files: OpenSegmentCache) -> None:
        """Register the existing segments, and any created later, with the broker-wide open segment limit."""
        self.open_files = open_files
        for segment in self.segments:
            segment.track_open_files(open_files)

    def track_synced_pages(self, segment: LogSegment, end_position: int) -> None:
        """Count the pages of a `.log` that was fsynced up to `end_position` against the page cache limit.

        Called after a flush or writeback. Segments removed from the log and direct I/O writes are not counted.
        """
        if segment.log.is_direct:
            segment.page_cache_position = end_position
        elif self.segments.floor(segment.base_offset) is segment:
            segment.page_cache_position = self.page_cache.add(
                segment.log,
                segment.page_cache_position,
                min(end_position, segment.log.size),
                self.config.page_cache_budget_bytes,
            )

    def apply_delivery_mode(self) -> None:
        """Create or remove the `DeliveryTracker` to match delivery.mode. A new tracker resumes at the old watermark."""
        delivery = self.delivery
        if not self.config.is_scheduled:
            if delivery is not None:
                self.saved_delivery_watermark, self.delivery = delivery.watermark, None
        elif delivery is None:
            self.delivery = DeliveryTracker(self, self.saved_delivery_watermark)

    def inherit_delivery_state(self, previous: LogState) -> None:
        """Take over the delivery state of the `previous` log, which this log replaces in a log directory move."""
        self.saved_delivery_watermark = previous.saved_delivery_watermark
        if self.delivery is not None and previous.delivery is not None:
            self.delivery.inherit_from(previous.delivery)

    def truncate_delivery_state(self, offset: int) -> None:
        """Update the delivery state after the log was truncated to `offset`."""
        self.saved_delivery_watermark = min(self.saved_delivery_watermark, offset)
        if self.delivery is not None:
            self.delivery.truncate_to(offset)

    @property
    def consumable_end_offset(self) -> int:
        """The offset below which all records are replicated and released, and so may be deleted."""
        high_watermark = self.offsets.high_watermark
        return high_watermark if self.delivery is None else min(high_watermark, self.delivery.watermark)

    def _untrack(self, segment: LogSegment) -> None:
        self.page_cache.remove_file(segment.log)
        segment.untrack_open_files()


def segment_jitter_ms(config: LogConfig, rng: Rng) -> int:
    """Return a random roll jitter, uniform in [0, min(segment.jitter.ms, segment.ms))."""
    bound = min(config.segment_jitter_ms, config.segment_ms)
    if bound <= 0:
        return 0
    sample = rng.int32()
    return 0 if sample == _INT32_MIN else abs(sample) % bound


def _noop() -> None:
    """Do nothing. The default roll and writeback callback."""


def ignore_truncation(offset: int) -> None:
    """Do nothing. The default for `LogState.on_truncated`."""
