"""Stall detection and lag reporting for healthy, slow, blocked and crashing consumers."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from odradek.broker.coordinator.group.classic.group import ClassicGroup
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.coordinator.runtime.rebalance_log import GroupEvent
from odradek.broker.coordinator.runtime.timers import TimerQueue
from odradek.broker.metadata.image import TOPIC_RESOURCE
from odradek.broker.monitoring.lag import monitor
from odradek.broker.security.acl import GROUP_DESCRIBE, TOPIC_DESCRIBE
from odradek.broker.web.console.diagnosis.groups import check_rebalances
from odradek.broker.web.console.model import HealthIssue
from odradek.broker.web.console.readers.diagnosis import diagnose
from odradek.broker.web.console.readers.groups import read_group, read_groups
from odradek.broker.web.server import HttpRequest, HttpUser
from odradek.protocol.records.builder import build_batch
from tests.support.harnesses.console import StatusHarness
from tests.support.harnesses.monitored_security import FakeSecurity, create_acl
from tests.support.sim.groups import SimTime

ALL = range(12)
POLL_TIMEOUT = "consumer poll timeout has expired."


class Application:
    """A group with one member for each assignment, on a topic with 1,000 old records in each partition."""

    def __init__(self, directory: Path, *assignments: Iterable[int], group_id: str = "g") -> None:
        self.harness = harness = StatusHarness(directory)
        harness.host.create("t", len(ALL))
        self._partitions = [harness.host.manager.find(("t", index)) for index in ALL]
        self._append(ALL, 1_000)
        harness.host.timers.advance_ms(1_000)
        timer = TimerQueue(SimTime()).create_timer(print)
        harness.host.manager.fetch_positions.max_bytes = 1 << 20
        self.log = harness.groups.group_stats.rebalance_log
        self.group = group = (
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
        harness.groups.add(group, {})
        self._offsets = harness.groups.committed[group_id]

    def _append(self, indexes: Iterable[int], count: int) -> None:
        for index in indexes:
            self._partitions[index].append(build_batch([(None, b"x")] * count, timestamp=self._now_ms()))

    def _now_ms(self) -> int:
        return self.harness.host.clock.now_ms()

    def commit(self, index: int, offset: int) -> None:
        self._offsets.setdefault("t", {})[index] = CommittedOffset(offset, -1, "", self._now_ms())

    def fetch(self, offset: int, connection_id: int = 1) -> None:
        for partition in self._partitions:
            self.harness.host.manager.fetch_positions.record(partition, offset, connection_id, "", "")

    def leave(self, reason: str = "") -> ConsumerGroupMember:
        member, topics = self.group.members["m0"], self.group.subscribed_topic_names
        self.log.add("g", self._now_ms(), "left the group", member, reason, former_topics=topics)
        self.group.remove_member("m0")
        return member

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


async def test_partitions_that_a_slow_consumer_has_not_reached_are_listed_with_its_progress(tmp_path: Path) -> None:
    app = Application(tmp_path, ALL)
    for offset in range(20, 800, 20):
        app.commit(0, offset)
        issues = await app.run(live=())
    [issue] = issues
    assert "in t-1, t-2, t-3 and 8 more for at least 6\xa0min" in issue.message and "up to 11,000" in issue.message
    assert "another partition moved" in issue.evidence and "fallen by 220" in issue.evidence and not issue.cause
    detail = await read_group(app.harness.context, HttpUser(), "g")
    assert [(row.committed_offset, row.stalled_ms) for row in detail.offsets] == [(780, 10_000)] + [(-1, 390_000)] * 11
    assert await read_groups(app.harness.context, HttpUser()) == ([detail.group], "")


async def test_the_group_with_the_latest_commit_is_listed_first(tmp_path: Path) -> None:
    app = Application(tmp_path)
    app.commit(0, 1)
    for group_id, age_ms in (("retired", 3_600_000), ("current", -1), ("old", 7_200_000)):
        timer = TimerQueue(SimTime()).create_timer(print)
        app.harness.groups.add(ClassicGroup(group_id, now_ms=0, join_timer=timer, sync_timer=timer), {})
        commit = CommittedOffset(1, -1, "", app.harness.host.clock.now_ms() - age_ms)
        app.harness.groups.committed[group_id]["t"] = {0: commit}
    assert [issue.group_id for issue in await app.run(400)] == ["current", "g", "retired", "old"]


async def test_consumer_that_advances_all_partitions_is_only_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "LOOKUP_TIMEOUT_SECONDS", 60)
    app, kinds = Application(tmp_path, ALL), set()
    for offset in range(1, 5):
        for index in ALL:
            app.commit(index, offset)
        kinds |= {issue.kind for _ in range(5) for issue in await app.run(50)}
    assert kinds == {"group_behind"}


@pytest.mark.parametrize("assignments", [(), (ALL,)], ids=["assign", "subscribe"])
async def test_rare_commits_are_no_problem_until_they_stop(tmp_path: Path, assignments: tuple[range, ...]) -> None:
    app = Application(tmp_path, *assignments)
    for _ in range(3):
        assert [issue for _ in range(10) for issue in await app.run(30)] == []
        app.catch_up()
    assert [issue.kind for issue in await app.run(380)] == ["group_stalled"]


@pytest.mark.parametrize(("group_id", "expected"), [("g", ["group_stalled"]), ("console-consumer-7", [])])
async def test_consumer_that_starts_at_the_end_must_commit_only_new_records(
    tmp_path: Path, group_id: str, expected: list[str]
) -> None:
    app = Application(tmp_path, ALL, group_id=group_id)
    app.fetch(1_000)
    assert await app.run(700, live=()) == []
    assert not any((await app.harness.context.read_lag()).max_lags)
    for _ in range(10):
        assert await app.run(40, live=[0]) == []
        app.catch_up([0])
    assert [issue.kind for issue in await app.run(400, live=[1])] == expected


@pytest.mark.parametrize(
    ("policy", "commits", "grows_later", "is_stalled"),
    [
        ("compact", True, False, False),
        ("compact,delete", True, False, False),
        ("compact", True, True, True),
        ("compact", False, False, True),
        ("delete", True, False, True),
    ],
)
async def test_changelog_needs_no_commit_unless_the_group_is_stuck(
    tmp_path: Path, policy: str, commits: bool, grows_later: bool, is_stalled: bool
) -> None:
    """Quix Streams subscribes to its changelog, here t, but commits only the offsets of its source."""
    app = Application(tmp_path, ALL)
    host = app.harness.host
    host.create("source")
    host.current_image = replace(host.image(), configs={(TOPIC_RESOURCE, "t"): {"cleanup.policy": policy}})
    for _ in range(7):
        issues = await app.run(60)
        if commits:
            app.harness.groups.committed["g"]["source"] = {0: CommittedOffset(0, -1, "", host.clock.now_ms())}
    assert bool(issues) == (is_stalled and not grows_later)
    issues = await app.run(480, live=ALL if grows_later else ())
    assert [(each.kind, each.topic) for each in issues] == [("group_stalled", "t")] * is_stalled


@pytest.mark.parametrize("seconds_before_start", [0, 20])
@pytest.mark.parametrize("is_fetch_seen", [True, False])
async def test_history_of_a_consumer_that_starts_at_the_end_has_no_lag(
    tmp_path: Path, seconds_before_start: int, is_fetch_seen: bool
) -> None:
    app = Application(tmp_path, ALL)
    await app.run(seconds_before_start, live=())
    app.fetch(1_000) if is_fetch_seen else app.catch_up()
    await app.run(20, live=())
    assert [sample.lag for sample in app.harness.context.lag_history.samples("g")] == [0, 0]


async def test_history_of_a_group_begins_when_the_lag_of_every_topic_is_known(tmp_path: Path) -> None:
    app = Application(tmp_path, ALL)
    app.harness.host.create("other").append(build_batch([(None, b"x")] * 10, timestamp=0))
    app.harness.groups.committed["g"]["other"] = {0: CommittedOffset(3, -1, "", 0)}
    await app.run(20, live=())
    app.fetch(900)
    await app.run(10, live=())
    assert [sample.lag for sample in app.harness.context.lag_history.samples("g")] == [len(ALL) * 100 + 7]


@pytest.mark.parametrize("connection_id", [1, 2], ids=["prefetch", "another client with the same id"])
async def test_fetch_at_the_end_does_not_hide_a_blocked_consumer(tmp_path: Path, connection_id: int) -> None:
    app = Application(tmp_path, ALL)
    app.fetch(0)
    app.fetch(1_000, connection_id)
    app.harness.context.socket_server.connection_ids.remove(1)  # franz-go closes an idle connection
    [issue] = await app.run(370, live=())
    assert (issue.kind, issue.offers_skip) == ("group_stalled", connection_id == 1)


async def test_idle_consumer_is_not_confused_with_an_older_one_that_has_the_same_client_id(tmp_path: Path) -> None:
    app = Application(tmp_path, ALL)
    app.fetch(0, connection_id=2)
    app.harness.host.timers.advance_ms(1)
    app.log.add("g", app.harness.host.clock.now_ms(), "joined the group")
    await app.run(live=())
    app.fetch(1_000)
    assert await app.run(400, live=()) == []


async def test_earlier_client_with_the_same_id_does_not_hide_a_member_that_never_fetches(tmp_path: Path) -> None:
    app = Application(tmp_path, ALL)
    app.fetch(1_000)
    app.harness.host.timers.advance_ms(1_000)
    app.log.add("g", app.harness.host.clock.now_ms(), "joined the group")
    assert [issue.kind for issue in await app.run(400, live=())] == ["group_stalled"]


async def test_topic_that_the_members_have_left_is_listed_for_a_day_without_a_skip(tmp_path: Path) -> None:
    app = Application(tmp_path, ALL)
    app.catch_up()
    app.group.update_member(ConsumerGroupMember("m0", topic_names=frozenset("u")))
    [issue] = await app.run(400)
    assert "other topics" in issue.evidence and not issue.offers_skip
    app.harness.host.timers.advance_ms(86_400_000)
    app.group.update_member(app.leave())
    assert await app.run(400) == []


@pytest.mark.parametrize("has_left", [False, True])
@pytest.mark.parametrize(("other_topic", "expected"), [("t", None), ("u", 7)])
async def test_fetches_are_shown_unless_another_group_reads_the_topic_with_the_same_client_id(
    tmp_path: Path, has_left: bool, other_topic: str, expected: int | None
) -> None:
    app, other = Application(tmp_path, ALL), ConsumerGroup("other")
    other.update_member(ConsumerGroupMember("m", topic_names=frozenset(other_topic)))
    app.harness.groups.add(other, {})
    app.commit(0, 3)
    app.fetch(7)
    if has_left:
        app.leave()
    response = await app.harness.pages.handle(HttpRequest("/groups/g", "", "application/json"))
    assert {row["fetched_offset"] for row in json.loads(response.body)["offsets"]} == {expected}


async def test_blocked_consumer_has_no_cause_and_no_record_is_singled_out(tmp_path: Path) -> None:
    app = Application(tmp_path, ALL)
    app.catch_up()
    for index, offset in enumerate((50, 46, 30)):
        app.commit(index, offset)
    [issue] = await app.run(370, live=())
    assert "t-0, t-1, t-2" in issue.message and issue.offers_skip
    assert (issue.cause, issue.record_partition, issue.record_offset) == ("", None, None)


@pytest.mark.parametrize("reason", [POLL_TIMEOUT, "the consumer is being closed", ""])
async def test_stall_without_a_commit_lasts_across_rejoins(tmp_path: Path, reason: str) -> None:
    app = Application(tmp_path, ALL)
    app.fetch(0)
    assert await app.run(300, live=()) == []
    for minutes in (6, 12, 18):
        member = app.leave(reason)
        [issue] = await app.run(60, live=())
        assert f"at least {minutes}\xa0min" in issue.message and "12,000" in issue.message
        assert issue.client_reason == reason and "g" in app.log.awaited_group_ids
        assert (bool(issue.cause), "max.poll.records" in issue.next_step) == (reason == POLL_TIMEOUT,) * 2
        assert (await app.harness.context.read_lag()).max_lags == [1_000]
        app.group.update_member(member)
        assert [each.client_reason for each in await app.run(300, live=())] == [reason]
    app.catch_up()
    assert await app.run(live=()) == []
    assert [(each.cause, each.client_reason) for each in await app.run(400)] == [("", "")]


async def test_member_that_crashes_between_two_samples_is_listed_for_an_hour(tmp_path: Path) -> None:
    app = Application(tmp_path, ALL)
    app.leave()
    assert [issue.kind for issue in await app.run(130, live=())] == ["group_stalled"]
    assert await app.run(3_600, live=()) == [] and "g" not in app.log.awaited_group_ids


async def test_lag_of_a_group_without_members_or_commits_is_unknown(tmp_path: Path) -> None:
    app = Application(tmp_path)
    page = (await app.harness.pages.handle(HttpRequest("/groups/g", "", "text/html"))).body.decode()
    assert "no known partitions" in page and 'id="lag-chart"' not in page


async def test_reason_of_a_client_needs_access_to_everything(tmp_path: Path) -> None:
    app = Application(tmp_path, ALL)
    app.leave("secret")
    await app.run(130)
    user = FakeSecurity(lambda: 0).create_user(create_acl(GROUP_DESCRIBE, "g"), create_acl(TOPIC_DESCRIBE, "t"))
    for each in (user, HttpUser()):
        for view in (await diagnose(app.harness.context, each), await read_group(app.harness.context, each, "g")):
            assert "left the group" in repr(view) and ("secret" in repr(view)) == (each is not user)


async def test_group_that_stopped_a_day_ago_is_not_listed(tmp_path: Path) -> None:
    app = Application(tmp_path)
    app.commit(0, 7)
    app.harness.host.timers.advance_ms(86_400_000)
    assert await app.run(400) == []


@pytest.mark.parametrize(
    ("count", "minutes", "is_reported"), [(10, 6, True), (9, 6, False), (10, 8, False), (22, 15, True)]
)
def test_frequent_rebalances_are_reported_with_the_last_departure(count: int, minutes: int, is_reported: bool) -> None:
    causes = [("session timeout expired", "flaky", "/10.0.0.2", "", True), ("joined the group", "other", "/10.0.0.3")]
    events = [GroupEvent(index * 40_000, *causes[index % 2]) for index in range(count)]
    findings = check_rebalances("g", events, minutes * 60_000)
    assert ["flaky on 10.0.0.2" in each.explanation.evidence for each in findings] == [True] * is_reported


@pytest.mark.parametrize("earlier_s", [[-86_400], [-300], [-600, -300]])
@pytest.mark.parametrize("member_count", [5, 12, 40])
def test_rolling_restart_is_not_reported_once_it_has_ended(earlier_s: list[int], member_count: int) -> None:
    """DAY-11: each member leaves and joins, after the group has formed."""
    times_s = [*earlier_s, *range(0, 20 * member_count, 10)][-24:]
    events = [GroupEvent(1_000 * each, "joined the group") for each in times_s]
    assert not any(list(check_rebalances("g", events, 1_000 * (times_s[-1] + s))) for s in range(61, 700))


@pytest.mark.parametrize(("period_s", "burst"), [(10, 1), (55, 1), (150, 3), (300, 6), (300, 10)])
def test_rebalance_loop_is_reported_without_interruption(period_s: int, burst: int) -> None:
    times_s = [start + 5 * index for start in range(0, 3_600, period_s) for index in range(burst)]
    for now_s in range(900, 3_600, 7):
        events = [GroupEvent(1_000 * each, "joined the group") for each in times_s if each <= now_s][-24:]
        assert list(check_rebalances("g", events, 1_000 * now_s))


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
