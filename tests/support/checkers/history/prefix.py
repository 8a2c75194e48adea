"""Reduces journals to the prefix that a restored cluster must contain.

The *cut* is the latest time that is known to precede the restored point in commit order: the start of the snapshot, or
of any write, commit or counter change that has survived. Whatever was acknowledged or read before the cut must have
survived too. The history checker verifies that on journals that end at the cut.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.support.checkers.history.journal import read_events
from tests.support.checkers.history.model import FinalLog


def cut_journals(
    paths: Iterable[Path], logs: Sequence[FinalLog], counters: Mapping[str, int], snapshot_start_s: float
) -> int:
    """Assert that the counters are as of the cut, and delete the later events from the journals.

    Args:
        paths: The journals. Their clients must have stopped.
        logs: The restored partitions at both isolation levels, without open transactions.
        counters: The restored counters, with -1 for those that were never set.
        snapshot_start_s: A time on the clock of the journals.

    Returns:
        The number of acknowledgements of writes that were deleted.
    """
    journals = {path: read_events(path) for path in paths}

    def select(event: str) -> list[dict[str, Any]]:
        return [entry for entries in journals.values() for entry in entries if entry["event"] == event]

    writes, requests = select("writing"), select("advancing")
    visible = {value for log in logs if log.is_committed for _, value in log.records}
    committed = {write["transaction"] for write in writes if write["value"] in visible} - {None}
    surviving = {value for log in logs for _, value in log.records}
    surviving |= {write["value"] for write in writes if write["transaction"] in committed}

    starts = [snapshot_start_s, *(write["at"] for write in writes if write["value"] in surviving)]
    starts += [entry["at"] for entry in select("committing") if entry["transaction"] in committed]
    for name, number in counters.items():
        times = [entry["at"] for entry in requests if entry["number"] == number and entry["counter"] == name]
        assert times or number == -1, f"{name} was never set to {number}"
        starts.append(min(times, default=0))
    cut_s = max(starts)

    for entry in select("advanced"):
        restored = counters[entry["counter"]]
        assert entry["at"] > cut_s or entry["number"] <= restored, f"LOST_ADVANCE: {entry}, but restored {restored}"

    def is_kept(entry: dict[str, Any]) -> bool:
        """A late response still reports the offset of a surviving write, or the abort of a transaction."""
        if entry["event"] in ("written", "rejected") and entry["value"] in surviving:
            return True
        return entry["at"] <= cut_s or entry["event"] in ("aborted", "bumped")

    for path, entries in journals.items():
        if len(kept := list(filter(is_kept, entries))) < len(entries):
            path.write_text("".join(f"{json.dumps(entry)}\n" for entry in kept), encoding="utf-8")
    return sum(not is_kept(entry) for entry in select("written"))
