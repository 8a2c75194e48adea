"""The state shared by the components of one log.

`config` may be replaced at any time, and `path` changes when the directory is renamed. The comment on each other
mutable field names its writer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, TypeVar

from odradek.config.views import LogConfig
from odradek.protocol.records.errors import CorruptBatch, InvalidBatch
from odradek.storage.env.clock import Clock, Rng
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptIndex, CorruptRecord, LogClosed, StorageFailure
from odradek.storage.log.deletion_queue import FileDeletionQueue
from odradek.storage.log.leader_epoch_cache import LeaderEpochCache
from odradek.storage.log.page_cache import PageCacheBudget
from odradek.storage.producers.state import ProducerStateManager
from odradek.storage.segment.log_file import WriteQueue
from odradek.storage.segment.open_files import OpenSegmentCache
from odradek.storage.segment.segment import LogSegment, LogSegments
from odradek.storage.stats import StorageStats
from odradek.storage.types import TopicPartition

if TYPE_CHECKING:
    from odradek.storage.delivery.watermark import DeliveryTracker

_INT32_MIN: Final = -(1 << 31)


_T = TypeVar("_T")


class LogOffsets:
    """The offsets of one log. The methods maintain these invariants.

    log_start_offset <= last_stable_offset <= high_watermark <= log_end_offset, and recovery_point <= log_end_offset.
    """

    __slots__ = ("high_watermark", "last_stable_offset", "log_end_offset", "log_start_offset", "recovery_point")

    def __init__(self, log_start_offset: int, log_end_offset: int, recovery_point: int, high_watermark: int) -> None:
        assert 0 <= log_start_offset <= log_end_offset, (log_start_offset, log_end_offset)
        self.log_start_offset = log_start_offset
        self.log_end_offset = log_end_offset
        self.recovery_point = min(recovery_point, log_end_offset)
        self.high_watermark = max(min(high_watermark, log_end_offset), log_start_offset)
        self.last_stable_offset = self.high_watermark

    def advance_log_end_offset(self, log_end_offset: int) -> None:
        """Advance the log end offset after an append."""
        assert log_end_offset >= self.log_end_offset, (log_end_offset, self.log_end_offset)
        self.log_end_offset = log_end_offset

    def advance_high_watermark(self, offset: int) -> bool:
        """Advance the high watermark, at most to the log end offset, and return whether it moved."""
        if offset > self.log_end_offset:
            offset = self.log_end_offset
        if offset <= self.high_watermark:
            return False
        self.high_watermark = offset
        return True

    def advance_stable_high_watermark(self, offset: int) -> bool:
        """Advance both the high watermark and the last stable offset. Requires no unstable transactions."""
        if offset > self.log_end_offset:
            offset = self.log_end_offset
        if offset <= self.high_watermark:
            return False
        self.high_watermark = self.last_stable_offset = offset
        return True

    def update_last_stable_offset(self, first_unstable_offset: int | None) -> None:
        """Derive the last stable offset from the high watermark and the oldest undecided transaction."""
        stable = self.high_watermark
        if first_unstable_offset is not None and first_unstable_offset < stable:
            stable = max(first_unstable_offset, self.log_start_offset)
        self.last_stable_offset = stable

    def advance_log_start(self, offset: int) -> bool:
        """Advance the log start offset, which must not pass the high watermark. Return whether it moved."""
        assert offset <= self.high_watermark, (offset, self.high_watermark)
        if offset <= self.log_start_offset:
            return False
        self.log_start_offset = offset
        if self.last_stable_offset < offset:
            self.last_stable_offset = offset
        return True

    def advance_recovery_point(self, offset: int) -> None:
        """Record that everything below `offset` is flushed."""
        assert offset <= self.log_end_offset, (offset, self.log_end_offset)
        if offset > self.recovery_point:
            self.recovery_point = offset

    def truncate(self, offset: int) -> None:
        """Lower all offsets to at most `offset`."""
        assert offset <= self.log_end_offset, (offset, self.log_end_offset)
        self._set_bounds(min(self.log_start_offset, offset), offset)

    def reset(self, log_start_offset: int, log_end_offset: int) -> None:
        """Reset the offsets after a full truncation."""
        self.recovery_point = log_start_offset
        self.high_watermark = log_start_offset
        self._set_bounds(log_start_offset, log_end_offset)

    def _set_bounds(self, log_start_offset: int, log_end_offset: int) -> None:
        self.log_start_offset = log_start_offset
        self.log_end_offset = log_end_offset
        self.recovery_point = min(self.recovery_point, log_end_offset)
        self.high_watermark = max(min(self.high_watermark, log_end_offset), log_start_offset)
        self.last_stable_offset = max(min(self.last_stable_offset, self.high_watermark), log_start_offset)


class LogState:
    """The internal state of a `PartitionLog`."""

    __slots__ = (
        "clock",
        "config",
        "deletions",
        "delivery",
        "epochs",
        "first_unverified_offset",
        "fs",
        "is_closed",
        "is_dir_dirty",
        "is_parent_dir_dirty",
        "last_flush_ms",
        "offsets",
        "on_rolled",
        "on_truncated",
        "on_writeback_due",
        "open_files",
        "page_cache",
        "path",
        "pending_deletion_offsets",
        "position_cache",
        "producers",
        "released_offset",
        "rng",
        "segments",
        "stats",
        "topic_id",
        "tp",
        "truncation_count",
        "unsynced_files",
        "warned_segment_base_offset",
        "write_queue",
    )

    def __init__(
        self,
        fs: FileSystem,
        clock: Clock,
        rng: Rng,
        path: str,
        tp: TopicPartition,
        config: LogConfig,
        stats: StorageStats,
        producers: ProducerStateManager,
        deletions: FileDeletionQueue,
        page_cache: PageCacheBudget,
    ) -> None:
        self.fs = fs
        self.clock = clock
        self.rng = rng
        self.tp = tp
        self.stats = stats
        self.deletions = deletions
        self.page_cache = page_cache
        self.path = path  # written by PartitionLog when its directory is renamed
        self.config = config  # replaced by PartitionLog on a config change
        self.topic_id: bytes | None = None
        self.open_files: OpenSegmentCache | None = None  # set after loading; recovery limits its own open files
        self.is_closed = False  # set by PartitionLog on close, deletion or log directory failure
        self.is_dir_dirty = False  # files were created or renamed since the directory was last synced
        self.is_parent_dir_dirty = False  # the directory's own entry needs an fsync; loader and flush
        self.unsynced_files: list[str] = []  # small files that the next flush must make durable
        self.last_flush_ms = clock.now_ms()  # written by flush
        self.truncation_count = 0  # after a truncation an offset may refer to a different record
        self.write_queue = WriteQueue()  # modified by appends and log.direct_writes
        self.on_rolled: Callable[[], None] = _noop  # set by LogDurability.set_callbacks
        self.on_writeback_due: Callable[[], None] = _noop  # set by LogDurability.set_callbacks
        self.on_truncated: Callable[[int], None] = ignore_truncation  # set by LogCopier
        self.segments = LogSegments(self._untrack_pages)  # written by the loader, roll, truncation and retention
        self.epochs = LeaderEpochCache(fs, path)  # written by assign_epoch, truncation and replicated appends
        self.offsets = LogOffsets(0, 0, 0, 0)  # set by the loader, then moved through its own methods only
        # Offset -> location of the first batch that ends at or above it. Written by reads; cleared on segment deletion.
        self.position_cache: dict[int, tuple[LogSegment, int]] = {}
        self.delivery: DeliveryTracker | None = None  # scheduled topics only; written by delivery.watermark
        self.released_offset = 0  # the delivery watermark when scheduled delivery was last disabled
        self.warned_segment_base_offset = -1  # last segment reported by retention for a future timestamp
        # Future logs only: a power failure may have left gaps from this offset on. Set by PartitionLog after loading;
        # cleared by LogCopier and on promotion.
        self.first_unverified_offset: int | None = None
        self.pending_deletion_offsets: list[int] = []  # first base offset of each deletion not yet renamed
        self.producers = producers  # written by appends, recovery and truncation

    def ensure_open(self) -> None:
        """Raise LogClosed if the log is closed."""
        if self.is_closed:
            raise LogClosed(str(self.tp))

    def reset(self) -> None:
        """Discard the loaded segments and producer state so that loading can restart."""
        for segment in self.segments:
            segment.release_files()
        self.segments = LogSegments(self._untrack_pages)
        self.producers.reset(0)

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

    def track_open_files(self, open_files: OpenSegmentCache) -> None:
        """Register all current and future segments with the broker-wide open segment limit."""
        self.open_files = open_files
        for segment in self.segments:
            segment.track_open_files(open_files)

    def track_synced_pages(self, segment: LogSegment, end: int) -> None:
        """Add a `.log` that was fsynced up to position `end` to the page cache budget.

        Called after a flush or writeback. Detached segments and direct I/O writes are not counted.
        """
        if segment.log.is_direct:
            segment.page_cache_position = end
        elif self.segments.floor(segment.base_offset) is segment:
            segment.page_cache_position = self.page_cache.add(
                segment.log,
                segment.page_cache_position,
                min(end, segment.log.size),
                self.config.page_cache_budget_bytes,
            )

    def _untrack_pages(self, segment: LogSegment) -> None:
        self.page_cache.remove_file(segment.log)


def segment_jitter_ms(config: LogConfig, rng: Rng) -> int:
    """Sample the roll jitter: uniform in [0, min(jitter, segment.ms))."""
    bound = min(config.segment_jitter_ms, config.segment_ms)
    if bound <= 0:
        return 0
    sample = rng.int32()
    return 0 if sample == _INT32_MIN else abs(sample) % bound


def _noop() -> None:
    """Do nothing. The default roll and writeback callback."""


def ignore_truncation(offset: int) -> None:
    """Do nothing. The default for `LogState.on_truncated`."""


def with_storage_errors(state: LogState, operation: str, action: Callable[[], _T]) -> _T:
    """Call `action` and convert low-level errors to storage errors that name the log.

    Args:
        state: The log being operated on.
        operation: Verb phrase for the message "cannot <operation> <path>".
        action: The function to call.

    Returns:
        The result of `action`.

    Raises:
        StorageFailure: The action raised OSError.
        CorruptRecord: The action found a corrupt batch or index.
    """
    try:
        return action()
    except OSError as error:
        raise StorageFailure(f"cannot {operation} {state.path}: {error}", state.path) from error
    except (CorruptBatch, InvalidBatch, CorruptIndex) as corruption:
        raise CorruptRecord(f"cannot {operation} {state.path}: {corruption}") from corruption
