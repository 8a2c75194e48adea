"""The rare paths of the broker that a batch of random scenarios must reach. They are recognized in the logs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from tests.simulation.runtime.timeline import Event

RARE_PATHS = (
    # Clusters
    "fenced a broker whose session has expired",
    "restarting",
    "waiting for the previous session of this broker to expire",
    "read lease restored",
    "handover complete",
    "handover incomplete",
    "balanced partition leaders",
    "PostgreSQL is available again",
    "write-ahead log falls back to inline commits",
    "write-ahead log uses the object store again",
    "replay waits for the object store",
    "offload failed",
    "cluster snapshot failed",
    "deleted orphaned objects",
    # Disks and recovery
    "journal replayed",
    "recovering segment",
    "saved unflushed data",
    "rebuilding producer snapshot",
    "removing files of pending deletions",
    "log directory full",
    "log directory has free space again",
    "log directory stalled",
    "log directory responds again",
    "log directory offline",
    "the wall clock has jumped",
    # Log maintenance
    "cleaning done",
    "segments expired",
    "segment copied",
    "remote segments expired",
    "move done",
    "deleting metadata snapshot",
    # Coordinators
    "aborted timed-out transaction",
    "completing a transaction after load",
    "expired idle ids early",
    "failed to write transaction marker",
    "group member session expired",
    "static member replaced",
)
"""Each is the beginning of a log event."""
REQUIRED_COUNTS = (
    *RARE_PATHS,
    # Without these situations, a check would pass vacuously.
    "abandoned-groups: member joined",
    "journal: acks=1 record lost",
    "journal: bypassed",
    "journal: file reused",
    "liveness: served during a fault that lasted beyond its deadline",
    "peer-timeouts: silent connection",
    "snapshots: cluster restored",
    "streams-group: group deleted",
    "streams-group: source topic recreated",
    "write-error: evicted before recovery",
    "write-error: recovered without a remount",
)


def count_rare_paths(events: Iterable[Event]) -> Counter[str]:
    texts = [event.text for event in events if event.source.startswith("broker") and event.text.startswith(RARE_PATHS)]
    return Counter(phrase for text in texts for phrase in RARE_PATHS if text.startswith(phrase))
