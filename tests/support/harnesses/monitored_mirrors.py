"""A fake mirror for tests of the metrics and the console."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from odradek.broker.mirror.model import FailureKind, MirrorState, MirrorTopic, PartitionFailure
from odradek.protocol.messages.describe_mirrors import MirrorPartitionStatus


def fake_mirror_manager() -> Any:
    """Return a manager whose mirror "m" has every problem. Tests may change the mirror's `statuses` and `errors`."""
    rows = [
        ("MIRRORING", 1, 500, ""),
        ("MIRRORING", -1, -1, ""),
        ("DRAINING", 20, 90_000, "timed out"),
        ("PAUSED", 300, 800_000, "timed out"),
        ("FAILED", 4_000, 900_000, "<b>truncated</b>"),
    ]
    statuses = [
        MirrorPartitionStatus(topic="a.b", partition=index, state=state, lag_records=lag, lag_ms=lag_ms, error=error)
        for index, (state, lag, lag_ms, error) in enumerate(rows)
    ]
    statuses[2].warning = "<b>missed tombstones</b>"
    failures = dict.fromkeys((4, 5), PartitionFailure(FailureKind.TRUNCATED, ""))  # another broker leads partition 5
    mirror = SimpleNamespace(
        topics={"a.b": MirrorTopic("a.b", "m", MirrorState.MIRRORING, b"", b"", (), failures)},
        fetcher=SimpleNamespace(copied_bytes=700),
        errors=["no groups"],
        statuses=statuses,
        iter_statuses=lambda: iter(statuses),
    )
    return SimpleNamespace(mirrors={"m": mirror})
