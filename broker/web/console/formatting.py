"""Human-readable numbers, sizes and times. Unknown values (None) are shown as a dash."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from heapq import nsmallest

NO_VALUE = "\u2013"
MAX_DATE_MS = 253_402_300_799_000
"""The end of the year 9999."""
_BYTE_UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB")
_NBSP = "\u00a0"
_MAX_DISPLAYED_SECONDS = 1000 * 365 * 86_400
_MAX_NAMED_PARTITIONS = 3
_MAX_REPEATED_NAME_LENGTH = 24
_TIME_UNITS = ((86_400, "d"), (3_600, "h"), (60, "min"), (1, "s"))


def format_count(value: int | None) -> str:
    """Format an integer with thousands separators."""
    return NO_VALUE if value is None else f"{value:,}"


def format_list(names: Sequence[str], max_count: int = 3, *, total: int = 0) -> str:
    """Join the first `max_count` names with commas, and count the others. `total` includes any that are not passed."""
    count = max(total, len(names)) - max_count
    return ", ".join(names[:max_count]) + (f" and {count:,} more" if count > 0 else "")


def format_compact_count(value: int) -> str:
    """Format a round number for an axis, such as "40k" or "3M"."""
    for exponent, suffix in ((12, "T"), (9, "G"), (6, "M"), (3, "k")):
        if value >= 10**exponent:
            return f"{value / 10**exponent:g}{suffix}"
    return str(value)


def pluralize(number: int, noun: str, plural_suffix: str = "s") -> str:
    """Format a count and its noun, such as "1 topic" or "2 topics"."""
    return f"{number:,} {noun}{'' if number == 1 else plural_suffix}"


def format_partitions(topic: str, indexes: Collection[int]) -> str:
    """Name the first of the partitions `indexes` of `topic`, such as "orders-0, orders-2, orders-3 and 5 more"."""
    more = f" and {count:,} more" if (count := len(indexes) - _MAX_NAMED_PARTITIONS) > 0 else ""
    named = nsmallest(_MAX_NAMED_PARTITIONS, indexes)
    if len(named) > 1 and len(topic) > _MAX_REPEATED_NAME_LENGTH:
        return f"{topic} (partitions {', '.join(map(str, named))}{more})"
    return ", ".join(f"{topic}-{index}" for index in named) + more


def format_bytes(value: float | None) -> str:
    """Format a size in binary units with three significant digits."""
    if value is None:
        return NO_VALUE
    for unit in _BYTE_UNITS:
        if value < 1000 or unit == _BYTE_UNITS[-1]:  # 1,000 KiB would have four digits
            break
        value /= 1024
    return f"{_format_three_significant_digits(value, is_integer=unit == 'B')}{_NBSP}{unit}"


def format_rate(value: float | None, unit: str = "") -> str:
    """Format a per-second rate. `unit` is "B" for bytes and empty for counts."""
    if value is None:
        return NO_VALUE
    if unit == "B":
        return f"{format_bytes(value)}/s"
    return f"{_format_three_significant_digits(value, is_integer=value == 0)}/s"


def _format_three_significant_digits(value: float, *, is_integer: bool) -> str:
    decimal_places = 0 if is_integer or value >= 99.95 else 1 if value >= 9.995 else 2
    return f"{value:,.{decimal_places}f}"


def format_duration(seconds: float | None) -> str:
    """Format a duration in its two largest units, such as "3 h 5 min". Fractions of a second are dropped."""
    if seconds is None:
        return NO_VALUE
    remaining_seconds = int(seconds)
    terms: list[str] = []
    for unit_seconds, unit in _TIME_UNITS:
        if remaining_seconds >= unit_seconds or terms or unit_seconds == 1:
            terms.append(f"{remaining_seconds // unit_seconds}{_NBSP}{unit}")
            remaining_seconds %= unit_seconds
    return " ".join(terms[:2])


def format_run_time(seconds: float) -> str:
    """Format a job's run time, such as "250 ms" or "1.5 s"."""
    return f"{seconds:.1f} s" if seconds >= 1 else f"{1000 * seconds:.0f} ms"


def format_time_until(until_ms: int | None, now_ms: int) -> str:
    """Format the time remaining until a client-supplied timestamp, which may be any 64-bit value."""
    if until_ms is None:
        return NO_VALUE
    seconds = max(until_ms - now_ms, 0) / 1000
    return "over 1,000 years" if seconds > _MAX_DISPLAYED_SECONDS else format_duration(seconds)


def format_relative_time(time_ms: int, now_ms: int) -> str:
    """Format a client-supplied timestamp as "in 3 h 5 min" or "3 h 5 min ago"."""
    if time_ms >= now_ms + 1000:
        return f"in {format_time_until(time_ms, now_ms)}"
    return f"{format_time_until(now_ms, time_ms)} ago"


def format_milliseconds(value_ms: int) -> str:
    """Format a configured duration, such as "7 d" or "250 ms"."""
    if value_ms < 1000:
        return f"{value_ms}{_NBSP}ms"
    return format_time_until(value_ms, 0).partition(f" 0{_NBSP}")[0]


def format_timestamp(time_ms: int) -> str:
    """Format epoch milliseconds as a UTC date and time."""
    return _utc(time_ms).strftime("%Y-%m-%d %H:%M:%S")


def is_plausible_date(time_ms: int) -> bool:
    """Return whether a client-supplied timestamp is within the 1,000 years after 1970."""
    return 0 <= time_ms < _MAX_DISPLAYED_SECONDS * 1000


def format_record_timestamp(time_ms: int) -> str:
    """Format a record's timestamp in UTC with milliseconds. A value that is not a plausible date is shown as it is."""
    if not is_plausible_date(time_ms):
        return "none" if time_ms == -1 else str(time_ms)
    return f"{format_timestamp(time_ms - time_ms % 1000)}.{time_ms % 1000:03}"


def format_iso_timestamp(time_ms: int) -> str:
    """Format epoch milliseconds as ISO 8601."""
    return _utc(time_ms).strftime("%Y-%m-%dT%H:%M:%SZ")


def _utc(time_ms: int) -> datetime:
    return datetime.fromtimestamp(time_ms / 1000, UTC)


def format_percent(fraction: float) -> str:
    """Format a fraction as a percentage, rounding down so that 100 % means complete."""
    return f"{min(int(fraction * 100), 100)}{_NBSP}%"
