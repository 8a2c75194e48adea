"""Usage statistics for quotas: a sampled rate and a token bucket.

Both match Kafka to the millisecond, because they determine the throttle times that clients see. Callers pass in
monotonic times in milliseconds. Quotas are per second.

See Kafka's Rate, SampledStat, TokenBucket and QuotaUtils.
"""

from __future__ import annotations

from typing import Final, NamedTuple

INT_MAX: Final = 2**31 - 1
"""The largest throttle time that a response can carry, almost 25 days."""


class QuotaWindows(NamedTuple):
    """The number and length of the windows over which a rate is sampled."""

    num_samples: int = 11
    size_ms: int = 1_000

    @property
    def span_ms(self) -> int:
        """The total length of all windows. A window expires this long after its last event."""
        return self.num_samples * self.size_ms

    @property
    def burst_seconds(self) -> float:
        """How many seconds' worth of its quota an idle client can use in one burst without being throttled."""
        return (self.num_samples - 1) * self.size_ms / 1000


class SampledRate:
    """A rate computed as the usage in all unexpired windows, divided by the time since the oldest one began.

    A window starts with the first event after the previous window ends, and expires `span_ms` after its last event. Up
    to `num_samples` + 1 windows are kept, because the oldest may not have expired yet when a new one starts.

    The divisor is at least the length of `num_samples` - 1 windows. Otherwise a new client's first burst would be
    mistaken for a high sustained rate.
    """

    __slots__ = (
        "_current_index",
        "_last_event_times_ms",
        "_next_expiry_ms",
        "_oldest_start_ms",
        "_start_times_ms",
        "_window_sums",
        "_windows",
        "total",
    )

    def __init__(self, windows: QuotaWindows, now_ms: int) -> None:
        self._windows = windows
        # Ring buffer of windows: start time, last event time and sum.
        self._start_times_ms = [now_ms]
        self._last_event_times_ms = [now_ms]
        self._window_sums = [0.0]
        self._current_index = 0
        # Cached aggregates of the ring buffer. They are recomputed only when a window begins or expires.
        self.total = 0.0
        self._oldest_start_ms = now_ms
        self._next_expiry_ms = now_ms + windows.span_ms  # no window expires before this time

    def record(self, amount: float, now_ms: int) -> None:
        """Record usage. A negative amount reverses an earlier call."""
        if now_ms - self._start_times_ms[self._current_index] >= self._windows.size_ms:
            self._begin_window(now_ms)
        self._window_sums[self._current_index] += amount
        self._last_event_times_ms[self._current_index] = now_ms
        self.total += amount

    def metric_value(self, quota: float, now_ms: int) -> float:
        """Return the current rate, for export as a metric."""
        return self.per_second(now_ms)

    def per_second(self, now_ms: int) -> float:
        """Return the current rate per second."""
        measurement_span_ms = self.measurement_span_ms(now_ms)
        return self.total * 1000 / measurement_span_ms

    def measurement_span_ms(self, now_ms: int) -> int:
        """Return the duration over which the rate is computed."""
        if now_ms >= self._next_expiry_ms:
            self._purge_expired_windows(now_ms)
        windows = self._windows
        elapsed_ms = now_ms - self._oldest_start_ms
        missing_windows = windows.num_samples - 1 - elapsed_ms // windows.size_ms
        if missing_windows > 0:
            elapsed_ms += missing_windows * windows.size_ms
        return max(elapsed_ms, 1)

    def throttle_ms(self, quota: float, now_ms: int) -> int:
        """Return the idle time needed to bring the rate down to the quota, or 0 if it is within the quota."""
        excess = self.per_second(now_ms) - quota
        if excess <= 0:
            return 0
        if not quota:
            return INT_MAX
        return _round_throttle_ms(excess / quota * self.measurement_span_ms(now_ms))

    def _begin_window(self, now_ms: int) -> None:
        self._current_index = (self._current_index + 1) % (self._windows.num_samples + 1)
        if self._current_index == len(self._start_times_ms):
            self._start_times_ms.append(now_ms)
            self._last_event_times_ms.append(now_ms)
            self._window_sums.append(0.0)
        else:
            self._reset_window(self._current_index, now_ms)
        self._recompute_aggregates()

    def _purge_expired_windows(self, now_ms: int) -> None:
        """Reset the windows whose last event is at least `span_ms` old."""
        span_ms = self._windows.span_ms
        for index, last_ms in enumerate(self._last_event_times_ms):
            if now_ms - last_ms >= span_ms:
                self._reset_window(index, now_ms)
        self._recompute_aggregates()

    def _reset_window(self, index: int, now_ms: int) -> None:
        self._start_times_ms[index] = self._last_event_times_ms[index] = now_ms
        self._window_sums[index] = 0.0

    def _recompute_aggregates(self) -> None:
        self.total = sum(self._window_sums)
        self._oldest_start_ms = min(self._start_times_ms)
        self._next_expiry_ms = min(self._last_event_times_ms) + self._windows.span_ms


class TokenBucket:
    """A token bucket that refills at the quota rate. Its balance can be negative.

    The capacity is the quota multiplied by the total length of all quota windows.
    """

    __slots__ = ("_last_refill_ms", "_tokens", "_windows")

    def __init__(self, windows: QuotaWindows, quota: float, now_ms: int) -> None:
        self._windows = windows
        self._tokens = self._capacity(quota)
        self._last_refill_ms = now_ms

    def metric_value(self, quota: float, now_ms: int) -> float:
        """Return the token balance, for export as a metric."""
        return self.tokens(quota, now_ms)

    def tokens(self, quota: float, now_ms: int) -> float:
        """Refill the bucket and return the token balance."""
        refilled = self._tokens + quota * (now_ms - self._last_refill_ms) / 1000
        self._tokens = min(self._capacity(quota), refilled)
        self._last_refill_ms = now_ms
        return self._tokens

    def record(self, amount: float, quota: float, now_ms: int) -> None:
        """Refill the bucket and consume tokens, even if the balance becomes negative.

        Args:
            amount: The number of tokens. A negative amount returns tokens, up to the capacity.
            quota: The refill rate in tokens per second.
            now_ms: The current time, on the clock that was passed to the constructor.
        """
        self._tokens = min(self._capacity(quota), self.tokens(quota, now_ms) - amount)

    def throttle_ms(self, quota: float, now_ms: int) -> int:
        """Return the time until the balance is no longer negative."""
        tokens = self.tokens(quota, now_ms)
        return _round_throttle_ms(-tokens / quota * 1000) if tokens < 0 else 0

    def _capacity(self, quota: float) -> float:
        return self._windows.span_ms / 1000 * quota


def _round_throttle_ms(duration_ms: float) -> int:
    """Round half up, as Java does, and clamp to INT_MAX."""
    return int(min(duration_ms + 0.5, INT_MAX))
