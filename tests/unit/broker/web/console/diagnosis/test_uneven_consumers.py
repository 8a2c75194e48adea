"""The lag and the diagnosis of consumers that commit rarely, or in only one partition at a time, as real ones do."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import pytest

from odradek.broker.coordinator.group.classic.group import ClassicGroup
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.coordinator.runtime.timers import TimerQueue
from odradek.broker.web.console.model import HealthIssue
from odradek.broker.web.console.readers.diagnosis import diagnose
from odradek.broker.web.console.readers.groups import read_group, read_groups
from odradek.broker.web.server import HttpUser
from odradek.protocol.records.builder import build_batch
from tests.support.harnesses.console import StatusHarness
from tests.support.sim.groups import SimTime

ALL = range(12)


class Application:
    """A group with one member for each assignment, on a topic with 1,000 old records in each partition."""

    def __init__(self, directory: Path, *assignments: Iterable[int], group_id: str = "g") -> None:
        self.harness = harness = StatusHarness(directory)
        harness.host.create("t", len(ALL))
        self._partitions = [harness.host.manager.find(("t", index)) for index in ALL]
        self._append(ALL, 1_000)
        harness.host.timers.advance_ms(1_000)
        timer = TimerQueue(SimTime()).create_timer(print)
        group = (
            ConsumerGroup(group_id)
            if assignments
            else ClassicGroup(group_id, now_ms=0, join_timer=timer, sync_timer=timer)
        )
        topic_id = harness.host.image().topics_by_name["t"].topic_id
        for number, indexes in enumerate(assignments):
            group.update_member(
                ConsumerGroupMember(
                    f"m{number}", topic_names=frozenset("t"), assigned={topic_id: dict.fromkeys(indexes, 0)}
                )
            )
        harness.groups.add(group, {"t": {}})
        self._commits = harness.groups.committed[group_id]["t"]

    def _append(self, indexes: Iterable[int], count: int) -> None:
        for index in indexes:
            self._partitions[index].append(build_batch([(None, b"x")] * count, timestamp=self._now_ms()))

    def _now_ms(self) -> int:
        return self.harness.host.clock.now_ms()

    def commit(self, index: int, offset: int) -> None:
        self._commits[index] = CommittedOffset(offset, -1, "", self._now_ms())

    def catch_up(self, indexes: Iterable[int] = ALL) -> None:
        for index in indexes:
            self.commit(index, self._partitions[index].log.high_watermark)

    async def run(self, seconds: int = 10, live: Iterable[int] = ALL) -> list[HealthIssue]:
        """Append 4 records to each `live` partition every 10 seconds, and return the problems at the end."""
        for _ in range(seconds // 10):
            await self.harness.context.sample_lag()
            self.harness.host.timers.advance_ms(10_000)
            self._append(live, 4)
        return [issue for issue in await diagnose(self.harness.context, HttpUser()) if issue.group_id]


async def test_slow_consumer_that_drains_one_partition_at_a_time_is_behind_in_all(tmp_path: Path) -> None:
    app = Application(tmp_path, ALL)
    for count in range(20, 1_500, 20):
        index, offset = divmod(count - 1, 1_000)
        app.commit(index, offset + 1)
        issues = await app.run()
        if count > 400:
            [issue], lag = issues, 12_000 + count // 20 * 48 - count
            assert f"is falling behind in t: up to {lag:,} records" in issue.message and "more slowly" in issue.cause
    detail = await read_group(app.harness.context, HttpUser(), "g")
    assert [row.committed_offset for row in detail.offsets] == [1_000, 480] + [-1] * 10
    assert detail.group.lag == lag and {row.client_id for row in detail.offsets} == {""}
    assert await read_groups(app.harness.context, HttpUser()) == ([detail.group], "")


@pytest.mark.parametrize("live", [ALL, ()])
async def test_slow_consumer_that_commits_all_partitions_after_each_batch_is_not_stuck(
    tmp_path: Path, live: Iterable[int]
) -> None:
    app, kinds = Application(tmp_path, ALL), set()
    for count in range(500, 2_500, 500):
        for index in ALL:
            app.commit(index, min(max(count - 1_000 * index, 0), 1_000))
        kinds |= {issue.kind for _ in range(5) for issue in await app.run(50, live)}
    assert kinds == {"group_behind"}


@pytest.mark.parametrize("assignments", [(), (ALL,)], ids=["assign", "subscribe"])
async def test_rare_commits_are_no_problem_until_they_stop(tmp_path: Path, assignments: tuple[range, ...]) -> None:
    app = Application(tmp_path, *assignments)
    for _ in range(3):
        assert [issue for _ in range(10) for issue in await app.run(30)] == []
        app.catch_up()
    assert [issue.kind for issue in await app.run(480)] == ["group_stuck" if assignments else "group_abandoned"]


@pytest.mark.parametrize(("group_id", "expected"), [("g", ["group_never_committed"]), ("console-consumer-7", [])])
async def test_consumer_that_starts_at_the_end_must_commit_only_new_records(
    tmp_path: Path, group_id: str, expected: list[str]
) -> None:
    app = Application(tmp_path, ALL, group_id=group_id)
    assert await app.run(400, live=()) == []
    for _ in range(10):
        assert await app.run(40, live=[0]) == []
        app.catch_up([0])
    assert [issue.kind for issue in await app.run(400, live=[1])] == expected


@pytest.mark.parametrize("repeats_commit", [False, True])
async def test_poison_record_is_found_although_another_member_is_slow(tmp_path: Path, repeats_commit: bool) -> None:
    app = Application(tmp_path, [0], ALL[1:])
    for tick in range(16):
        app.commit(0, tick)
        app.catch_up(ALL[2:])
        if tick < 2 or repeats_commit:
            app.commit(1, 7 if tick else 3)
        issues = await app.run()
    assert [(each.kind, each.record_partition, each.record_offset) for each in issues] == [("group_stuck", 1, 7)]


async def test_poison_record_after_the_only_commit_is_shown_before_it_is_certain(tmp_path: Path) -> None:
    app = Application(tmp_path, ALL)
    app.commit(0, 7)
    issues = await app.run(140) + await app.run(240)
    assert [(issue.kind, issue.record_offset) for issue in issues] == [("group_behind", 7), ("group_stuck", 7)]


async def test_clock_jump_does_not_make_the_first_commit_overdue(tmp_path: Path) -> None:
    app = Application(tmp_path, ALL)
    assert await app.run(30) == []
    app.harness.host.timers.advance_ms(3_600_000)
    assert await app.run(0) + await app.run(30) == []


@pytest.mark.parametrize(("offset", "expected"), [(1_000, []), (1_001, ["group_ahead"])])
async def test_offset_beyond_the_log_end_is_reported(tmp_path: Path, offset: int, expected: list[str]) -> None:
    app = Application(tmp_path)
    app.commit(0, offset)
    assert [issue.kind for issue in await app.run(40, live=())] == expected
