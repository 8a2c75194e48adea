"""Checks that the committed offsets of a group behave as linearizable registers."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import COORDINATOR_ERRORS, Connection, check_error
from tests.simulation.model.unsynced import UnsyncedWrite
from tests.simulation.runtime.kernel import Violation

if TYPE_CHECKING:
    from tests.simulation.scenario import Scenario

RETRIABLE_ERRORS = COORDINATOR_ERRORS | {ErrorCode.UNSTABLE_OFFSET_COMMIT, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION}


@dataclass
class Commit:
    """A commit of offsets by partition index, which its metadata identifies.

    Attributes:
        is_possible: False if it was rejected, or if the commit of its transaction has not been requested.
        applied_s: The time of its acknowledgement, or at which it was first read. A power failure may reset it.
    """

    metadata: str
    offsets: Mapping[int, int]
    sent_s: float
    is_possible: bool
    applied_s: float = math.inf


class CommittedOffsets:
    """The commits of a group for the topic of the same name.

    Attributes:
        highest: The highest offset of each partition that is known to have been committed.
    """

    def __init__(self, scenario: Scenario, name: str, partition_count: int, *, require_stable: bool) -> None:
        self._scenario, self._simulation = scenario, scenario.simulation
        self._name = name
        self._require_stable = require_stable
        initial = Commit("", dict.fromkeys(range(partition_count), -1), 0, is_possible=True, applied_s=0)
        self._commits: dict[str, Commit] = {}
        self._deletions = [initial]
        self._latest = dict.fromkeys(initial.offsets, initial)  # of the applied commits, the one that was sent last
        self._listed: set[int] = set()  # the partitions for which OffsetFetch has returned a commit
        self.highest = dict.fromkeys(initial.offsets, 0)

    def begin(self, member: str, offsets: Mapping[int, int], *, is_possible: bool) -> Commit:
        metadata = f"{member} commit {len(self._commits)}"
        commit = self._commits[metadata] = Commit(metadata, offsets, self._simulation.now_s, is_possible)
        return commit

    def begin_deletion(self) -> Commit:
        """Return the deletion of the group, as a commit of -1 for every partition."""
        self._deletions.append(Commit("", self._deletions[0].offsets, self._simulation.now_s, is_possible=True))
        return self._deletions[-1]

    def to_topics(self, commit: Commit) -> list[dict[str, Any]]:
        """Return the `topics` of an OffsetCommit or TxnOffsetCommit request."""
        rows = [
            {"partition_index": index, "committed_offset": offset, "committed_metadata": commit.metadata}
            for index, offset in commit.offsets.items()
        ]
        return [{"name": self._name, "partitions": rows}]

    def mark_applied(self, commit: Commit, requested_s: float | None = None) -> None:
        """Record the acknowledgement of a commit, or that an OffsetFetch from `requested_s` has returned it."""
        if commit.applied_s < math.inf:
            return
        commit.applied_s = self._simulation.now_s
        for index, offset in commit.offsets.items():
            self._latest[index] = max(self._latest[index], commit, key=lambda each: each.sent_s)
            self.highest[index] = max(self.highest[index], offset)
        if commit.metadata and not self._require_stable:  # neither a deletion nor a part of a transaction
            UnsyncedWrite(self._scenario, requested_s or commit.sent_s, lambda: self._mark_uncertain(commit))

    def _mark_uncertain(self, commit: Commit) -> None:
        commit.applied_s = math.inf
        applied = [each for each in (*self._deletions, *self._commits.values()) if each.applied_s < math.inf]
        for index in commit.offsets:
            self._latest[index] = max((each for each in applied if index in each.offsets), key=lambda each: each.sent_s)

    def mark_rejected(self, commit: Commit) -> None:
        if commit.applied_s < math.inf:
            raise Violation(f"OffsetFetch has returned {commit}, which was then rejected")
        commit.is_possible = False

    async def fetch(self, connection: Connection, indexes: Sequence[int] | None, timeout_s: float) -> dict[int, int]:
        """Make one attempt to fetch and check committed offsets. None requests all of them."""
        latest, listed, requested_s = dict(self._latest), set(self._listed), self._simulation.now_s
        topics = None if indexes is None else [{"name": self._name, "partition_indexes": indexes}]
        groups = [{"group_id": self._name, "member_epoch": -1, "topics": topics}]
        response = await connection.request(
            "offset_fetch", 9, timeout_s, groups=groups, require_stable=self._require_stable
        )
        check_error(response.groups[0].error_code, RETRIABLE_ERRORS, f"OffsetFetch of {self._name}")
        rows = {row.partition_index: row for topic in response.groups[0].topics for row in topic.partitions}
        offsets = {}
        for index in latest if indexes is None else indexes:
            what = f"OffsetFetch of {self._name} for partition {index}"
            if (row := rows.get(index)) is not None:
                check_error(row.error_code, RETRIABLE_ERRORS, what)
                if row.committed_offset >= 0:
                    self._listed.add(index)
            elif indexes is None and self._require_stable and index not in listed:
                continue  # like Kafka, the broker omits a partition whose first commit still waits for its marker
            offsets[index], metadata = (-1, "") if row is None else (row.committed_offset, row.metadata)
            commit = self._commits.get(metadata) if metadata else self._find_deletion(latest[index])
            if commit is None or not commit.is_possible or commit.offsets.get(index) != offsets[index]:
                raise Violation(f"{what} returned {row}, which has not been committed: {commit}")
            if commit.applied_s < latest[index].sent_s:
                raise Violation(f"{what} returned {commit}, which had been overwritten by {latest[index]}")
            if metadata:
                self.mark_applied(commit, requested_s)
        return offsets

    def _find_deletion(self, latest: Commit) -> Commit:
        """Return a deletion that can explain a missing offset, or else the initial state."""
        possible = (each for each in self._deletions if each.is_possible and each.applied_s >= latest.sent_s)
        return next(possible, self._deletions[0])
