"""Durations and sizes with units, such as `7d` and `5MiB`. The broker only ever receives plain numbers."""

from __future__ import annotations

import re

_MS_BY_UNIT = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000}
_UNIT_BY_KEY_SUFFIX = {"ms": "ms", "seconds": "s", "secs": "s", "minutes": "m", "hours": "h"}
_DURATION_PART = rf"([0-9]{{1,18}})\s*({'|'.join(_MS_BY_UNIT)})\s*"
_SIZE_KEY = r"\bbytes\b|(byte_rate|throttled\.rate|buffer\.memory|(batch|buffer|receive|request)\.size)$"


def parse_short_duration_ms(text: str) -> int | None:
    """Parse a duration such as `7d`, `1h30m`, `1 h 30 min` or `5 hours`. Return None for any other text."""
    text = re.sub(r"(?<![a-z])(second|sec|minute|min|hour|day|week)s?(?![a-z])", lambda word: word[0][0], text)
    if not re.fullmatch(f"({_DURATION_PART})+", text):
        return None
    return sum(int(count) * _MS_BY_UNIT[unit] for count, unit in re.findall(_DURATION_PART, text))


def format_short_duration(duration_ms: int) -> str:
    """Format a duration exactly, such as `90m`."""
    unit = next(unit for unit in ("d", "h", "m", "s", "ms") if duration_ms % _MS_BY_UNIT[unit] == 0)
    return f"{duration_ms // _MS_BY_UNIT[unit]}{unit}"


def convert_unit(key: str, value: str) -> str:
    """Convert a duration or size to the unit that the key's name implies. Return any other value unchanged.

    Raises:
        ValueError: The unit does not suit the key, or the result is not a whole number.
    """
    text = value.strip()
    if not (text[:1].isdigit() and text[-1].isalpha()):
        return value
    invalid, suffix = f"Invalid value {text[:40]} for configuration {key}", key.rpartition(".")[2]
    if suffix in _UNIT_BY_KEY_SUFFIX:
        if (duration_ms := parse_short_duration_ms(text)) is None:
            raise ValueError(f"{invalid}: expected a whole number, optionally with {', '.join(_MS_BY_UNIT)}")
        count, remainder = divmod(duration_ms, _MS_BY_UNIT[_UNIT_BY_KEY_SUFFIX[suffix]])
        if remainder:
            raise ValueError(f"{invalid}: expected a whole number of {suffix}")
        return str(count)
    if re.search(_SIZE_KEY, key):
        if (size := re.fullmatch(r"([0-9]{1,18})\s?(?:([kmgt])(i?))?b", text.lower())) is None:
            raise ValueError(f"{invalid}: expected a whole number, optionally with a unit such as MB or GiB")
        return str(int(size[1]) * (1024 if size[3] else 1000) ** "bkmgt".index(size[2] or "b"))
    return value
