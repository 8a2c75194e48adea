"""Finds, in the debug log of an idempotent librdkafka producer, the epoch bumps that no broker has caused.

When an old leader rejects a batch, librdkafka 2.16 stops counting it as in flight before it queues it again. In
between, the new leader's thread can send the next batch. Any broker rejects that with OUT_OF_ORDER_SEQUENCE_NUMBER. The
client then bumps its epoch and renumbers the unacknowledged batches of all partitions, duplicating the committed ones.
"""

from __future__ import annotations

import re

from tests.support.checkers.history.journal import Journal

DEBUG_CONTEXTS = "eos,msg"
_BATCH = (
    r"/(?P<broker>\d+): (?P<partition>\S+ \[\d+\]): (?:Produce )?MessageSet with (?P<count>\d+) .*BaseSeq (?P<base>\d+)"
)
_SENT = re.compile(_BATCH + ", PID")
_ACKNOWLEDGED = re.compile(_BATCH + r"\) delivered")
_OUT_OF_ORDER = re.compile(_BATCH + r"\) encountered error: .*out of order sequence")
_DRAINING = re.compile(r"epoch bump for \d+ partition.*: (?P<reason>.*)")
_BUMPED = re.compile(r"bumped epoch to PID\{Id:(\d+),Epoch:(\d+)\}")


class EpochBumpDetector:
    """Journals each epoch bump, and whether the client has caused it by skipping a batch."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._start_epoch()

    def _start_epoch(self) -> None:
        # Both are keyed by partition and sequence: the one after a batch, and the first of a batch.
        self._unacknowledged: dict[tuple[str, int], str] = {}  # the broker to which the batch was last sent
        self._overtaking: set[tuple[str, int]] = set()  # was sent to another broker than its unacknowledged predecessor
        self._has_skipped: dict[str, bool] = {}  # whether a partition's first out-of-order batch was overtaking
        self._reasons: set[str] = set()

    def on_log(self, line: str) -> None:
        """Process the next line of the log."""
        if match := _SENT.search(line):
            first, after = _sequences(match)
            self._unacknowledged[after] = match["broker"]
            if self._unacknowledged.get(first, match["broker"]) != match["broker"]:
                self._overtaking.add(first)
            else:
                self._overtaking.discard(first)
        elif match := _ACKNOWLEDGED.search(line):
            self._unacknowledged.pop(_sequences(match)[1], None)
        elif match := _OUT_OF_ORDER.search(line):
            self._has_skipped.setdefault(match["partition"], _sequences(match)[0] in self._overtaking)
        elif match := _DRAINING.search(line):
            self._reasons.add(match["reason"])
        elif match := _BUMPED.search(line):
            has_skipped = self._reasons == {"skipped sequence numbers"} and set(self._has_skipped.values()) == {True}
            self._journal.record_epoch_bump((int(match[1]), int(match[2])), is_caused_by_client=has_skipped)
            self._start_epoch()


def _sequences(batch: re.Match[str]) -> tuple[tuple[str, int], tuple[str, int]]:
    base = int(batch["base"])
    return (batch["partition"], base), (batch["partition"], base + int(batch["count"]))
