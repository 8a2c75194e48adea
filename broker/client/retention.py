"""Determines whether a topic would delete a new record because of its timestamp."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def find_max_age_ms(get_config: Callable[[str], Any]) -> int | None:
    """Return the age at which a producer's timestamp expires in a topic, or None if it never does.

    Args:
        get_config: Returns the effective value of a topic config, parsed or as text. None means unknown.
    """
    if "delete" not in (get_config("cleanup.policy") or "") or get_config("message.timestamp.type") == "LogAppendTime":
        return None
    retention_ms = get_config("retention.ms")
    return None if retention_ms is None or int(retention_ms) < 0 else int(retention_ms)
