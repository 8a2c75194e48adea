"""Reports groups that are stalled, behind or rebalancing. The checks are pure functions of a snapshot.

The broker sees commits, not processing. It therefore never singles out a record, and names a cause only if a member has
reported it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise, takewhile
from typing import NamedTuple

from odradek.broker.coordinator.group.streams.topology import StatusCode
from odradek.broker.coordinator.runtime.rebalance_log import GroupEvent
from odradek.broker.monitoring.lag.history import LagSample
from odradek.broker.runtime.names import shorten_name
from odradek.broker.web.console.diagnosis.problems import Explanation, Finding, Problem
from odradek.broker.web.console.diagnosis.transactions import OpenTransaction
from odradek.broker.web.console.formatting import format_duration, format_partitions, pluralize
from odradek.broker.web.console.model import RequestErrorRow
from odradek.protocol.messages.streams_group_heartbeat import Status

STALLED_MS = 6 * 60_000
"""Longer than the default max.poll.interval.ms, so a consumer that commits after each poll is not reported."""
MIN_OBSERVED_MS = 2 * 60_000
"""No lag is reported earlier. A stall is reported this early if a member has departed, or no member remains."""
RETIRED_MS = 86_400_000
"""A group that has left a topic, and has not committed for this long, is no longer expected to return."""
NOT_READY_MS = 30_000
"""A new streams group is not ready until its internal topics have been created."""
BEHIND_SECONDS = 300
REBALANCE_WINDOW_MS = 10 * 60_000
LOOP_REBALANCE_COUNT = 10
QUIET_MS = 60_000
POLL_TIMEOUT_REASON = "poll timeout has expired"
"""Part of the reason that Java's consumer gives for leaving (AbstractCoordinator.handlePollTimeoutExpiry)."""

_NOT_READY_ADVICE: dict[int, tuple[str, str]] = {
    StatusCode.MISSING_SOURCE_TOPICS: (
        "A source topic of its topology does not exist.",
        "Create the topic, or correct its name in the application.",
    ),
    StatusCode.INCORRECTLY_PARTITIONED_TOPICS: (
        "The partition counts of its topics do not fit its topology.",
        "Give joined topics the same partition count. If a source topic has received more partitions, see “Fix a "
        "group that is not ready” in the Kafka Streams guide.",
    ),
    StatusCode.MISSING_INTERNAL_TOPICS: (
        "A repartition or changelog topic of its topology has not been created.",
        "The application's log has the error. Check that it may create topics, and check its replication.factor.",
    ),
}
"""The cause and the next step by status. They name no topics."""


class PartitionLag(NamedTuple):
    """A partition with a lag.

    Attributes:
        partition: The partition index.
        offset: The committed offset, or the start offset of a share group. Without a commit, see `bound_lags`.
        lag: The number of offsets from there to the end. Scheduled records count only once they are due.
        is_start_known: False if `offset` is only the log start offset.
        stalled_ms: How long a record has waited without the offset moving. 0 if no record waits.
        lag_seconds: The age of the next record if it was over BEHIND_SECONDS old when the offset last moved.
        deleted_count: The number of offsets from `offset` to the log start offset.
        blocker: The open transaction to which the next record belongs.
    """

    partition: int
    offset: int
    lag: int
    has_commit: bool = True
    is_start_known: bool = True
    stalled_ms: int = 0
    lag_seconds: float = 0
    deleted_count: int = 0
    blocker: OpenTransaction | None = None


class Consumption(NamedTuple):
    """A group's progress in one topic. Times are epoch milliseconds.

    Attributes:
        is_simple: Whether the group has only ever stored offsets, as for consumers that assign partitions themselves.
        is_unsubscribed: Whether the members subscribe only to other topics.
        last_commit_ms: None if the group has no commit in the topic.
        moved_ms: When an offset in the topic last moved, if that has been observed.
        samples: The topic's lag history, oldest first. Empty if no finding needs it.
        events: The group's rebalance log.
        errors: The recent errors of requests that name the group.
    """

    group_id: str
    topic: str
    partitions: Sequence[PartitionLag]
    state: str
    member_count: int
    is_simple: bool = False
    is_share: bool = False
    is_unsubscribed: bool = False
    last_commit_ms: int | None = None
    moved_ms: int | None = None
    samples: Sequence[LagSample] = ()
    events: Sequence[GroupEvent] = ()
    errors: Sequence[RequestErrorRow] = ()

    def report(self, problem: Problem, predicate: str, explanation: Explanation) -> Finding:
        """Return a finding of `problem` with `explanation`, whose message is the group's name and `predicate`."""
        message = f"Group {shorten_name(self.group_id)} {predicate}"
        return Finding(problem, message, topic=self.topic, group_id=self.group_id, explanation=explanation)


def check_consumption(consumption: Consumption, now_ms: int) -> Finding | None:
    """Return the most serious problem of a group in a topic, if `consumption` shows one."""
    partitions = consumption.partitions
    # A group that has read everything can be one offset behind, because a transaction ends with a marker.
    if lost := [each for each in partitions if each.deleted_count > 1]:
        return _report_loss(consumption, lost)
    stalled_ms = max(each.stalled_ms for each in partitions)
    is_empty = not consumption.member_count and not consumption.is_simple
    departures = [
        each for each in consumption.events if each.is_departure and (is_empty or now_ms - each.time_ms <= stalled_ms)
    ]
    if stalled_ms >= (MIN_OBSERVED_MS if is_empty or departures else STALLED_MS):
        stalled = [each for each in partitions if each.stalled_ms >= MIN_OBSERVED_MS]
        return _report_stall(consumption, stalled, departures[-1] if departures else None, now_ms)
    return _check_age(consumption, now_ms)


def _report_loss(consumption: Consumption, lost: Sequence[PartitionLag]) -> Finding:
    first, names = lost[0], format_partitions(consumption.topic, [each.partition for each in lost])
    evidence = (
        f"In partition {first.partition}, its committed offset is {first.offset:,}, and everything before offset "
        f"{first.offset + first.deleted_count:,} has been deleted."
    )
    if not consumption.member_count:
        evidence += " It has no members."
    predicate = f"is {sum(each.deleted_count for each in lost):,} offsets behind the start of {names}"
    return consumption.report(Problem.GROUP_LOSES_RECORDS, predicate, Explanation(evidence=evidence))


def _report_stall(
    consumption: Consumption, stalled: Sequence[PartitionLag], departure: GroupEvent | None, now_ms: int
) -> Finding:
    names = format_partitions(consumption.topic, [each.partition for each in stalled])
    stalled_ms = min(each.stalled_ms for each in stalled)
    predicate = (
        f"{'has not moved its start offset' if consumption.is_share else 'has committed no progress'} in {names} "
        f"for at least {_format_ms(stalled_ms)}, with {_describe_lag(stalled)}"
    )
    facts = list(_list_facts(consumption, stalled_ms, now_ms))
    if (longest := max(stalled, key=lambda each: each.stalled_ms)).stalled_ms - stalled_ms >= MIN_OBSERVED_MS:
        facts.append(f"Partition {longest.partition} has been stalled for at least {_format_ms(longest.stalled_ms)}.")
    explanation = Explanation()
    if not consumption.member_count and not consumption.is_simple:
        explanation = Explanation(next_step="Check whether the application is running, and read its log.")
    if not all(each.is_start_known for each in stalled):
        facts.append(
            "Without a commit, the lag counts from the oldest record, because the coordinator does not know where "
            "the consumers have started. If they have started at the end, the older records are not waiting."
        )
    elif not all(each.has_commit for each in stalled):
        facts.append("Without a commit, the lag counts from the group's first fetch since this broker started.")
    blocked = next((each for each in stalled if each.blocker), None)
    if blocked is not None:
        facts.append(
            f"The next record of partition {blocked.partition} belongs to an open transaction, so the broker "
            "withholds it from read_committed consumers."
        )
    if departure is not None:
        facts.append(f"Last departure, {_describe_event(departure, now_ms)}")
        explanation = _explain_departure(departure) or explanation
    finding = consumption.report(Problem.GROUP_STALLED, predicate, explanation._replace(evidence=" ".join(facts)))
    has_readable_record = any(each.is_start_known and not each.blocker for each in stalled)
    return finding._replace(
        client_reason="" if departure is None else departure.client_reason,
        transactional_id=blocked.blocker.transactional_id if blocked and blocked.blocker else None,
        offers_skip=has_readable_record and not (consumption.is_share or consumption.is_unsubscribed),
    )


def _list_facts(consumption: Consumption, stalled_ms: int, now_ms: int) -> Iterator[str]:
    if consumption.member_count:
        yield f"It has {pluralize(consumption.member_count, 'member')}, and its state is {consumption.state}."
    else:
        yield "Its offsets were committed without joining the group." if consumption.is_simple else "It has no members."
    if consumption.is_unsubscribed:
        yield "Its members subscribe only to other topics."
    if consumption.moved_ms is not None and now_ms - consumption.moved_ms < stalled_ms:
        yield f"Its offset in another partition moved about {_format_ms(now_ms - consumption.moved_ms)} ago."
        yield from filter(None, [_describe_trend(consumption, now_ms)])
    elif consumption.last_commit_ms is not None:
        yield f"Its last commit in this topic was {_format_ms(now_ms - consumption.last_commit_ms)} ago."
    elif not consumption.is_share:
        yield "It has no committed offset in this topic."
    if error := max(consumption.errors, key=lambda each: each.total, default=None):
        yield (
            f"A client's {error.api} requests for this group have failed {pluralize(error.total, 'time')} with "
            f"{error.error}."
        )


def _check_age(consumption: Consumption, now_ms: int) -> Finding | None:
    age_s = max(each.lag_seconds for each in consumption.partitions)
    if not age_s or not (trend := _describe_trend(consumption, now_ms)):
        return None
    predicate = (
        f"is at least {format_duration(age_s)} behind in {consumption.topic}, "
        f"with {_describe_lag(consumption.partitions)}"
    )
    return consumption.report(Problem.GROUP_BEHIND, predicate, Explanation(evidence=trend))


def _describe_trend(consumption: Consumption, now_ms: int) -> str:
    """Return an empty string unless there has been a lag for MIN_OBSERVED_MS."""
    lagging = list(takewhile(lambda sample: sample.lag > 0, reversed(consumption.samples)))
    earlier = next((each for each in lagging if now_ms - each.time_ms >= MIN_OBSERVED_MS), None)
    if earlier is None:
        return ""
    change = (lagging[0].lag if consumption.is_share else sum(p.lag for p in consumption.partitions)) - earlier.lag
    trend = f"{'grown' if change > 0 else 'fallen'} by {abs(change):,}" if change else "not changed"
    return f"Its lag in the topic has {trend} in the last {_format_ms(now_ms - earlier.time_ms)}."


def check_rebalances(group_id: str, events: Sequence[GroupEvent], now_ms: int) -> Iterator[Finding]:
    """Report the group `group_id` if its `events`, oldest first, show frequent rebalances that continue at `now_ms`."""
    rebalances = [each for each in events if each.starts_rebalance]
    recent = [each for each in rebalances if now_ms - each.time_ms < REBALANCE_WINDOW_MS]
    if len(recent) < LOOP_REBALANCE_COUNT:
        return
    # A loop can come in bursts, with pauses that recur, also after it has reached the count. Other long pauses are
    # only the time before a rolling restart.
    times_ms = [each.time_ms for each in rebalances if now_ms - each.time_ms < 2 * REBALANCE_WINDOW_MS]
    pauses_ms = [later - earlier for earlier, later in pairwise(times_ms)]
    recurring_pause_ms = min(sorted(pauses_ms)[-2], max(pauses_ms[LOOP_REBALANCE_COUNT - 1 :], default=0))
    if now_ms - times_ms[-1] > max(QUIET_MS, 1.5 * recurring_pause_ms):
        return
    departures = [each for each in events if each.is_departure and each.time_ms >= recent[0].time_ms]
    last = (departures or recent)[-1]
    evidence = f"Last {'departure' if departures else 'rebalance'}, {_describe_event(last, now_ms)}"
    yield Finding(
        Problem.REBALANCE_LOOP,
        f"Group {shorten_name(group_id)} has rebalanced at least {len(recent)} times in 10 minutes",
        group_id=group_id,
        client_reason=last.client_reason,
        explanation=(_explain_departure(last) or Explanation())._replace(evidence=evidence),
    )


def _explain_departure(event: GroupEvent) -> Explanation | None:
    if POLL_TIMEOUT_REASON not in event.client_reason:
        return None
    return Explanation(
        "A member has reported that it did not call poll() within max.poll.interval.ms.",
        next_step="Read its log. If it needs that long for the records of one poll, lower max.poll.records or raise "
        "max.poll.interval.ms.",
    )


def _describe_event(event: GroupEvent, now_ms: int) -> str:
    member = f" ({event.client_id or 'a member'} on {event.client_host.removeprefix('/')})" if event.client_host else ""
    return f"{_format_ms(now_ms - event.time_ms)} ago: {event.reason}{member}."


def explain_not_ready(status: Status | None) -> tuple[str, str]:
    """Return the cause and the next step for a streams group that is not ready. `status` is None if it is unknown."""
    default = Problem.GROUP_NOT_READY.value
    return (default.cause, default.next_step) if status is None else _NOT_READY_ADVICE[status.status_code]


def check_not_ready(group_id: str, waiting_ms: int, status: Status | None) -> Iterator[Finding]:
    """Report the streams group `group_id`, which has not been ready for `waiting_ms` because of `status`."""
    if waiting_ms >= NOT_READY_MS:
        cause, next_step = explain_not_ready(status)
        yield Finding(
            Problem.GROUP_NOT_READY,
            f"Streams group {shorten_name(group_id)} has not been ready for {_format_ms(waiting_ms)}",
            group_id=group_id,
            detail="" if status is None else status.status_detail.removesuffix(".") + ".",
            explanation=Explanation(cause, next_step=next_step),
        )


def _format_ms(duration_ms: int) -> str:
    return format_duration(max(duration_ms, 0) / 1000)


def _describe_lag(partitions: Sequence[PartitionLag]) -> str:
    is_exact = all(each.is_start_known for each in partitions)
    return f"a lag of {'' if is_exact else 'up to '}{sum(each.lag for each in partitions):,}"
