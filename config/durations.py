"""ISO 8601 times, and durations in the subset that Java's `Duration.parse` accepts."""

from __future__ import annotations

import re

_PATTERN = (
    r"(?i)(?P<sign>[+-]?)P(?:(?P<days>[+-]?\d+)D)?"
    r"(?:T(?:(?P<hours>[+-]?\d+)H)?(?:(?P<minutes>[+-]?\d+)M)?(?:(?P<seconds>[+-]?\d+(?:\.\d{1,9})?)S)?)?"
)


def parse_iso_duration_ms(text: str) -> int | None:
    """Parse a duration of the form PnDTnHnMnS.

    Args:
        text: The duration, such as `P7D` or `PT1H30M`.

    Returns:
        Milliseconds, which may be negative, or None if the text is invalid or the duration too long.
    """
    from datetime import timedelta

    match = re.fullmatch(_PATTERN, text)
    parts = {name: value for name, value in match.groupdict().items() if value and name != "sign"} if match else {}
    if match is None or not parts or text[-1] in "Tt":
        return None
    try:
        duration = timedelta(**{name: float(value) for name, value in parts.items()})
        return (-duration if match["sign"] == "-" else duration) // timedelta(milliseconds=1)
    except OverflowError:
        return None


def parse_iso_datetime_ms(text: str) -> int | None:
    """Parse an ISO 8601 date, with an optional time and zone.

    Args:
        text: The time, such as `2025-03-01T14:30:00`. The default zone is UTC.

    Returns:
        Epoch milliseconds, which may be negative, or None if the text is invalid.
    """
    from datetime import UTC, datetime, timedelta

    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        return None
    return (parsed.replace(tzinfo=parsed.tzinfo or UTC) - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1)
