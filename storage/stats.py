"""Storage counters, independent of the metrics library. Collectors read them on each scrape."""

from __future__ import annotations

from collections.abc import Callable

from odradek.storage.types import TopicPartition


class StorageStats:
    """Counters for all logs of a broker since startup."""

    __slots__ = (
        "appended_batches",
        "damaged_partitions",
        "deleted_bytes",
        "deleted_segments",
        "had_transactions",
        "observe_delivery_lateness",
        "recovered_segments",
        "request_check",
        "restored_batches",
        "rolled_segments",
        "scanned_bytes",
        "scrubbed_bytes",
    )

    def __init__(self, observe_delivery_lateness: Callable[[int], None] = lambda lateness_ms: None) -> None:
        self.appended_batches = 0
        self.rolled_segments = 0
        self.recovered_segments = 0
        self.scanned_bytes = 0  # read by recovery
        self.deleted_segments: dict[str, int] = {}  # keyed by deletion reason
        self.deleted_bytes: dict[str, int] = {}
        self.restored_batches = 0
        self.scrubbed_bytes = 0
        self.damaged_partitions: set[TopicPartition] = set()  # the damaged segments may have been deleted since
        # Whether transactions may have been used before startup. If not, a missing transaction index needs no check.
        self.had_transactions = True
        # Set by the log scrubber; see `ensure_trusted`. Without it, segments are checked in the calling thread.
        self.request_check: Callable[[TopicPartition], None] | None = None
        # Set by monitoring. A topic with scheduled delivery hides each batch from consumers until its timestamp has
        # passed. When such a batch becomes visible, this is called with the number of milliseconds by which it is late.
        self.observe_delivery_lateness = observe_delivery_lateness

    def record_load(self, progress: LoadProgress) -> None:
        """Add the counters of a log loading thread that has finished."""
        self.recovered_segments += progress.recovered_segments
        self.scanned_bytes += progress.scanned_bytes

    def record_damage(self, loaded: StorageStats) -> None:
        """Add the damage that was found or repaired while a log was loaded with its own counters, `loaded`."""
        self.restored_batches += loaded.restored_batches
        self.damaged_partitions |= loaded.damaged_partitions

    def record_segment_deletion(self, reason: str, size_bytes: int) -> None:
        """Count a segment deleted by retention.

        Args:
            reason: The retention rule that deleted the segment; each reason has its own counters.
            size_bytes: Size of the segment's `.log` file.
        """
        self.deleted_segments[reason] = self.deleted_segments.get(reason, 0) + 1
        self.deleted_bytes[reason] = self.deleted_bytes.get(reason, 0) + size_bytes


class LoadProgress:
    """Progress of one log loading thread. Only that thread writes it; any thread may read it."""

    __slots__ = ("is_loading", "recovered_segments", "remaining_segments", "scanned_bytes", "truncated_bytes")

    def __init__(self) -> None:
        self.scanned_bytes = 0  # read by recovery
        self.truncated_bytes = 0  # corrupt or partially written data that recovery removed from the end of logs
        self.recovered_segments = 0
        self.is_loading = False
        self.remaining_segments = 0  # segments that still need recovery in the log that is being loaded
