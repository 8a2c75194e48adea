"""A step of an admin scenario."""

from __future__ import annotations

from typing import Any, NamedTuple


class Step(NamedTuple):
    """A named request with its API, version and field values."""

    name: str
    api: str
    version: int
    values: dict[str, Any]
