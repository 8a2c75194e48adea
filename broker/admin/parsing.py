"""Parses the times, offsets and durations that users type. Text that could mean two things is refused.

Each function accepts the forms that the console and the commands print. `field` names the input in an OperationError.
"""

from __future__ import annotations

import re

from odradek.broker.admin.errors import OperationError
from odradek.config.durations import parse_iso_datetime_ms, parse_iso_duration_ms
from odradek.config.units import convert_unit, parse_short_duration_ms

MAX_OFFSET = 2**63 - 1
_INTEGER = r"[+-]?([0-9]{1,19}|[1-9][0-9]{0,2}(,[0-9]{3}){1,6})"


def parse_integer(text: str) -> int | None:
    """Parse a whole number, optionally with thousands separators. Return None for any other text, such as `1,5`."""
    text = text.strip()
    return int(text.replace(",", "")) if re.fullmatch(_INTEGER, text) else None


def parse_offset(text: str, field: str = "", *, is_signed: bool = False) -> int:
    """Parse an offset, or with `is_signed` a difference of offsets."""
    offset = parse_integer(text)
    if offset is None or not (-MAX_OFFSET if is_signed else 0) <= offset <= MAX_OFFSET:
        expected = "a whole number, such as 1500 or -100" if is_signed else "a whole number from 0, such as 1500"
        raise OperationError(f"Invalid offset {text[:80]!r}: expected {expected}", field)
    return offset


def parse_duration_ms(text: str, field: str = "") -> int:
    """Parse a duration such as `7d`, `3 h 5 min` or ISO 8601's `P7D`. Only the last form can be negative."""
    if (duration_ms := _match_duration_ms(text.strip())) is None:
        raise OperationError(f"Invalid duration {text[:80]!r}: expected 7d or 1h30m, or PnDTnHnMnS as in P7D", field)
    return duration_ms


def _match_duration_ms(text: str) -> int | None:
    return parse_short_duration_ms(text) if text[:1].isdigit() else parse_iso_duration_ms(text)


def parse_time_ms(text: str, field: str = "", *, now_ms: int | None = None) -> int:
    """Parse a time to epoch milliseconds, which are not negative.

    The text is an ISO 8601 date or time (UTC by default), or epoch seconds or milliseconds. The number of digits tells
    `20270106`, seconds and milliseconds apart, so a number other than 0 must be a time from 2001 to 2286.

    Args:
        now_ms: The current time. With it, the text can also be an age, such as `15m` or `3 h 5 min ago`.
    """
    text = " ".join(text.split())
    age = text if re.match(r"[0-9]+ ?M\b", text) else text.lower().removesuffix(" ago")  # 6M could mean six months
    if now_ms is not None and (age_ms := _match_duration_ms(age)) is not None:
        return max(0, now_ms - abs(age_ms))
    number = text if (integer := parse_integer(text)) is None else str(integer)
    if re.fullmatch("0|[0-9]{13}", number):
        return int(number)
    if seconds := re.fullmatch(r"([0-9]{10})(?:\.([0-9]{1,9}))?", number):
        return int(seconds[1] + (seconds[2] or "").ljust(3, "0")[:3])
    # Python's parser accepts any character between the date and the time, such as a digit or the sign of a zone.
    has_date = re.match("[0-9]{4}-?[0-9]{2}-?[0-9]{2}([Tt ]|$)", text)
    time_ms = parse_iso_datetime_ms(text.removesuffix(" UTC")) if has_date else None
    if time_ms is None:
        example = "" if now_ms is None else "an age such as 15m, "
        expected = f"a time such as 2025-03-01 14:30:00, {example}epoch seconds (10 digits) or milliseconds (13 digits)"
        raise OperationError(f"Invalid time {text[:80]!r}: expected {expected}", field)
    if time_ms < 0:
        raise OperationError(f"Invalid time {text[:80]!r}: must not be before 1970", field)
    return time_ms


def parse_config_value(key: str, text: str, field: str = "") -> str:
    """Convert a duration or size, such as `7d` or `5 MiB`, to the config's unit. Other values stay as they are."""
    try:
        return convert_unit(key, text)
    except ValueError as error:
        raise OperationError(str(error), field) from None
