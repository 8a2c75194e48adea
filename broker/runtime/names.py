"""Shortens the names that clients choose, such as group ids of 32 KB, for the console and the metrics."""

from __future__ import annotations

import json
from functools import lru_cache

MAX_NAME_BYTES = 256
"""In UTF-8. Every valid topic name fits, and a shortened name fits into a URL."""
LABEL_BYTES_PER_SERIES = 128
_SEPARATOR = "..."
_DIGEST_LENGTH = 32


class FinalName(str):
    """A name that `shorten_name` leaves unchanged, usually because it is already shortened."""

    __slots__ = ()


def is_long_name(name: str) -> bool:
    """Return whether `name` exceeds MAX_NAME_BYTES. A shortened name still exceeds this limit."""
    return len(name) > MAX_NAME_BYTES or (not name.isascii() and len(name.encode(errors="replace")) > MAX_NAME_BYTES)


def shorten_name(name: str) -> str:
    """Return `name`, or its beginning and a hash if it is long.

    Different names have different results. A name that imitates a shortened one is long, so it is shortened itself.
    """
    return _shorten(name) if is_long_name(name) and type(name) is not FinalName else name


def looks_shortened(name: str) -> bool:
    """Return whether `name` has the form in which `shorten_name` returns a long name."""
    prefix, _, digest = name.rpartition(_SEPARATOR)
    return is_long_name(name) and len(digest) == _DIGEST_LENGTH and not is_long_name(prefix)


def measure_name(name: str) -> int:
    """Return an upper bound for the bytes of `name` in JSON or in a label, once it is shortened and escaped."""
    return len(json.dumps(name[:MAX_NAME_BYTES])) + (len(_SEPARATOR) + _DIGEST_LENGTH) * is_long_name(name)


def weigh_series(group_id: str, topic: str = "") -> int:
    """Return how often a series with the labels `group_id` and `topic` counts towards a limit on series."""
    return 1 + (measure_name(group_id) + len(topic)) // LABEL_BYTES_PER_SERIES


@lru_cache(maxsize=64)  # thousands of rows can repeat one name
def _shorten(name: str) -> FinalName:
    from hashlib import sha256  # imported lazily: it loads OpenSSL

    data = name.encode(errors="surrogatepass")
    prefix = data[:MAX_NAME_BYTES].decode(errors="replace").removesuffix("\ufffd")
    return FinalName(prefix + _SEPARATOR + sha256(data).hexdigest()[:_DIGEST_LENGTH])
