"""A monitor of the remote tier with a fake store and catalog, for tests of the metrics and the console."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from odradek.broker.monitoring.remote import RemoteTierMonitor
from odradek.broker.remote.stats import RemoteStats


def fake_remote_monitor() -> Any:
    """Return a healthy RemoteTierMonitor. Tests may set `catalog.failure` and `catalog.garbage`."""
    store: Any = SimpleNamespace(url="s3://bucket/prefix")
    catalog: Any = SimpleNamespace(failure=None, garbage=list)
    return RemoteTierMonitor(store=store, catalog=catalog, stats=RemoteStats())
