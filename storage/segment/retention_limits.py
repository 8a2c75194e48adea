"""The rules of retention.ms and retention.bytes for one segment.

Local retention, the retention of remote segments and the console's predictions all apply them. Segments are deleted
oldest first, so a segment that breaches a limit stays until all older ones have been deleted.
"""

from __future__ import annotations

from typing import NamedTuple

from odradek.config.views import LogConfig


class RetentionLimits(NamedTuple):
    """The limits that apply to a log. None means no limit."""

    retention_ms: int | None
    retention_bytes: int | None

    def expiry_ms(self, largest_timestamp_ms: int) -> int:
        """Return the last time at which retention.ms keeps a segment. There must be a time limit."""
        assert self.retention_ms is not None
        return largest_timestamp_ms + self.retention_ms

    def is_expired(self, largest_timestamp_ms: int, now_ms: int) -> bool:
        """Return whether a segment breaches retention.ms."""
        return self.retention_ms is not None and now_ms > self.expiry_ms(largest_timestamp_ms)

    def bytes_until_excess(self, later_bytes: int) -> int | None:
        """Return how much must be appended before `is_excess` is true, or None if there is no limit."""
        return None if self.retention_bytes is None else max(self.retention_bytes - later_bytes, 0)

    def is_excess(self, later_bytes: int) -> bool:
        """Return whether a segment breaches retention.bytes, given the total size of all segments after it."""
        return self.bytes_until_excess(later_bytes) == 0


def get_retention_limits(config: LogConfig) -> RetentionLimits:
    """Return a log's limits. It has none if retention does not apply to it."""
    applies = config.has_retention
    return RetentionLimits(
        config.retention_ms if applies and config.retention_ms >= 0 else None,
        config.retention_bytes if applies and config.retention_bytes >= 0 else None,
    )
