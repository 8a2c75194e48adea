"""Explains why a group is stuck, behind or rebalancing. The checks are pure functions of a snapshot."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from odradek.broker.coordinator.group.streams.topology import StatusCode
from odradek.broker.coordinator.runtime.rebalance_log import MAX_REBALANCES_PER_GROUP, Rebalance
from odradek.broker.runtime.names import shorten_name
from odradek.broker.web.console.diagnosis.problems import Finding, Problem
from odradek.broker.web.console.diagnosis.transactions import OpenTransaction
from odradek.broker.web.console.formatting import format_duration, format_partitions, pluralize
from odradek.protocol.messages.streams_group_heartbeat import Status

STUCK_MS = 2 * 60_000
"""A partition with lag whose offset has not moved for this long is stuck. Clients commit at least once a minute."""
STALLED_MS = 30_000
"""A growing lag is not blamed on slow processing if an offset has not moved for this long."""
ABANDONED_MS = 5 * 60_000
MARKER_LAG_MS = 14 * 60_000
"""A lag that is only a transaction marker is harmless, so it is reported just before OdradekGroupLags fires."""
RETIRED_MS = 86_400_000
"""A group without members that has not committed for this long is no longer expected to return."""
NOT_READY_MS = 30_000
"""A new streams group is not ready until its internal topics have been created."""
BEHIND_SECONDS = 300
GROWING_SECONDS = 60
"""A growing lag is reported from this age."""
REBALANCE_WINDOW_MS = 10 * 60_000
LOOP_REBALANCE_COUNT = 10
QUIET_MS = 60_000
CONSOLE_CONSUMER_PREFIX = "console-consumer-"
"""kafka-console-consumer.sh does not commit offsets for the groups whose ids it generates."""

_NOT_READY_ADVICE: dict[int, tuple[str, str]] = {
    StatusCode.MISSING_SOURCE_TOPICS: (
        "A source topic of its topology does not exist.",
        "Create the topic, or correct its name in the application.",
    ),
    StatusCode.INCORRECTLY_PARTITIONED_TOPICS: (
        "The partition counts of its topics do not fit its topology.",
        "Give joined topics the same partition count. If a source topic has received more partitions, reset the "
        "application and delete its internal topics.",
    ),
    StatusCode.MISSING_INTERNAL_TOPICS: (
        "A repartition or changelog topic of its topology has not been created.",
        "The application's log has the error. Check that it may create topics, and check its replication.factor.",
    ),
}
"""The cause and the next step by status. They name no topics."""


class Consumer(NamedTuple):
    """A group member."""

    client_id: str
    host: str

    def __str__(self) -> str:
        return f"{self.client_id or 'without a client id'} on {self.host.removeprefix('/')}"


class PartitionLag(NamedTuple):
    """A partition with unconsumed records.

    Attributes:
        partition: The partition index.
        offset: The committed offset, or the start offset of a share group.
        lag: The number of offsets from there to the end. Scheduled records count only once they are due.
        lag_seconds: The age of the first unconsumed record, if known.
        stalled_ms: How long the offset has not moved while there was a lag.
        log_start_offset: 0 for a share group, whose start offset follows it.
        commit_age_ms: The time since the last commit. None for a share group.
        blocker: The open transaction that a read_committed consumer at `offset` waits for.
        may_be_marker: Whether the lag may consist only of a transaction marker.
        owner: The member that the partition is assigned to. Set only if the partition is stuck.
    """

    partition: int
    offset: int
    lag: int
    lag_seconds: float | None = None
    stalled_ms: int = 0
    log_start_offset: int = 0
    commit_age_ms: int | None = None
    blocker: OpenTransaction | None = None
    may_be_marker: bool = False
    owner: Consumer | None = None


class RepeatedError(NamedTuple):
    """An error that a client of a group has received several times, most recently within STUCK_MS."""

    api: str
    error: str
    consumer: Consumer
    total: int


class Consumption(NamedTuple):
    """A group's progress in one topic.

    Attributes:
        group_id: The group.
        topic: The topic.
        partitions: The partitions with a lag.
        member_count: The members of the group.
        idle_ms: The time since the group's last commit in any topic. None for a share group.
        recent_lags: The topic's total lag during the last minutes, oldest first. Empty if the history is too short.
        is_rebalancing: Whether a classic group is between two assignments.
        is_ready: False for a streams group in the state NotReady, which explains its lag.
        is_unassigned: Whether it is known that no member owns the first stuck partition.
        error: The most frequent recent error of the group's clients.
    """

    group_id: str
    topic: str
    partitions: Sequence[PartitionLag]
    member_count: int = 0
    idle_ms: int | None = 0
    recent_lags: Sequence[float] = ()
    is_rebalancing: bool = False
    is_ready: bool = True
    is_unassigned: bool = False
    error: RepeatedError | None = None

    def report(self, problem: Problem, message: str, cause: str = "", next_step: str = "") -> Finding:
        """Return a finding of `problem` with `message`, and optionally a specific `cause` and `next_step`."""
        return Finding(problem, message, topic=self.topic, group_id=self.group_id, cause=cause, next_step=next_step)


def find_stuck(partitions: Sequence[PartitionLag]) -> list[PartitionLag]:
    """Return those `partitions` whose offset should have moved by now, the largest lag first."""
    stuck = (each for each in partitions if each.stalled_ms >= (MARKER_LAG_MS if each.may_be_marker else STUCK_MS))
    return sorted(stuck, key=lambda each: -each.lag)


def check_consumption(consumption: Consumption) -> Finding | None:
    """Return the most serious problem of a group in a topic, if `consumption` shows one."""
    group_id, partitions = consumption.group_id, consumption.partitions
    stuck = find_stuck(partitions)
    idle_ms = consumption.idle_ms
    if idle_ms is None:
        idle_ms = min(each.stalled_ms for each in partitions)
    if not consumption.member_count and idle_ms >= RETIRED_MS:
        return None
    if lost := [each for each in partitions if each.offset < each.log_start_offset]:
        return consumption.report(
            Problem.GROUP_LOSES_RECORDS,
            f"Group {shorten_name(group_id)} has missed "
            f"{pluralize(sum(p.log_start_offset - p.offset for p in lost), 'record')} "
            f"in {format_partitions(consumption.topic, [each.partition for each in lost])}: its offset "
            f"{lost[0].offset:,} is below the log start offset {lost[0].log_start_offset:,}",
        )
    if not consumption.is_ready:
        return None
    if not stuck:
        return _check_speed(consumption)
    # A consumer that assigns partitions itself commits without being a member.
    if consumption.member_count or idle_ms < STUCK_MS or all(each.may_be_marker for each in stuck):
        return _explain_stuck(consumption, stuck)
    if max(each.stalled_ms for each in stuck) < ABANDONED_MS:
        return None
    message = f"Group {shorten_name(group_id)} is not consuming {consumption.topic}: {_describe_lag(partitions)}"
    if (error := consumption.error) is not None:
        return consumption.report(Problem.GROUP_ABANDONED, message, *_explain_error(error))
    return consumption.report(Problem.GROUP_ABANDONED, message)


def check_uncommitted(group_id: str, topic: str, waiting_ms: int, error: RepeatedError | None) -> Iterator[Finding]:
    """Report a group with members but no offsets, if `topic` has had records for `waiting_ms`.

    Args:
        group_id: The group.
        topic: A topic that it subscribes to.
        waiting_ms: How long the group has had members while the topic had records.
        error: The most frequent recent error of the group's clients.
    """
    if waiting_ms >= STUCK_MS and not group_id.startswith(CONSOLE_CONSUMER_PREFIX):
        message = (
            f"Group {shorten_name(group_id)} has never committed an offset, "
            f"although it has had members and records in {topic} "
            f"for {format_duration(waiting_ms / 1000)}"
        )
        cause, next_step = ("", "") if error is None else _explain_error(error)
        yield Finding(
            Problem.GROUP_NEVER_COMMITTED, message, topic=topic, group_id=group_id, cause=cause, next_step=next_step
        )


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
            f"Streams group {shorten_name(group_id)} has not been ready for {format_duration(waiting_ms / 1000)}",
            group_id=group_id,
            detail="" if status is None else status.status_detail.removesuffix(".") + ".",
            cause=cause,
            next_step=next_step,
        )


def _describe_lag(partitions: Sequence[PartitionLag]) -> str:
    seconds = max((each.lag_seconds for each in partitions if each.lag_seconds is not None), default=None)
    age = "" if seconds is None else f" and {format_duration(seconds)}"
    return f"{pluralize(sum(each.lag for each in partitions), 'record')}{age} behind"


def _check_speed(consumption: Consumption) -> Finding | None:
    lags = [*consumption.recent_lags, sum(each.lag for each in consumption.partitions)]
    partitions = [each for each in consumption.partitions if not each.may_be_marker]
    seconds = max((each.lag_seconds or 0 for each in partitions), default=0)
    if len(lags) == 1 or min(lags) <= 0:
        return None
    middle = len(lags) // 2
    is_growing = min(lags[middle:]) > min(lags[:middle]) and lags[-1] > 1.1 * lags[0]
    if consumption.idle_ms is None:  # the age of a share group's records is unknown
        is_slow = is_growing and lags[-1] > 1.5 * lags[0] and lags[-1] > 1_000
    else:
        is_slow = seconds > (GROWING_SECONDS if is_growing else BEHIND_SECONDS)
    if not is_slow or not partitions:
        return None
    subject, lag = f"Group {shorten_name(consumption.group_id)}", _describe_lag(partitions)
    if is_growing:
        message = f"{subject} is falling behind in {consumption.topic}: {lag}"
        stalled = max(partitions, key=lambda each: each.stalled_ms)
        if stalled.stalled_ms < STALLED_MS:
            return consumption.report(Problem.GROUP_BEHIND, message)
        return consumption.report(
            Problem.GROUP_BEHIND,
            message,
            f"Its offset in partition {stalled.partition} has not moved for "
            f"{format_duration(stalled.stalled_ms / 1000)}, so it may be stuck rather than slow.",
            "Look at the next record. If the offset does not move for 2 minutes, this warning names the cause.",
        )._replace(record=(stalled.partition, stalled.offset))
    message = f"{subject} lags in {consumption.topic}: {lag}"
    if lags[-1] < lags[0]:
        cause = "The consumers are working through a backlog, which is shrinking."
        return consumption.report(Problem.GROUP_BEHIND, message, cause, "Wait, or add consumers to catch up sooner.")
    return consumption.report(Problem.GROUP_BEHIND, message, "The consumers keep pace, but do not reduce the backlog.")


def _explain_stuck(consumption: Consumption, stuck: Sequence[PartitionLag]) -> Finding:
    first = stuck[0]
    names = format_partitions(consumption.topic, [each.partition for each in stuck])
    message = (
        f"Group {shorten_name(consumption.group_id)} has been stuck in {names}"
        f" for {format_duration(first.stalled_ms / 1000)}: {_describe_lag(stuck)}"
    )
    finding = consumption.report(Problem.GROUP_STUCK, message, *_find_cause(consumption, first))
    transactional_id = None if first.blocker is None else first.blocker.transactional_id
    return finding._replace(record=(first.partition, first.offset), transactional_id=transactional_id)


def _find_cause(consumption: Consumption, stuck: PartitionLag) -> tuple[str, str]:
    """Return the cause and the next step. The conditions go from the most to the least conclusive."""
    position = f"offset {stuck.offset:,} of partition {stuck.partition}"
    consumer = "The consumer" if stuck.owner is None else f"The member {stuck.owner}"
    if (blocker := stuck.blocker) is not None:
        producer = "" if blocker.producer_id is None else f" of producer id {blocker.producer_id}"
        return (
            f"An open transaction{producer} holds the last stable offset of partition {stuck.partition} at "
            f"{blocker.first_offset:,}. A consumer with isolation.level=read_committed cannot read past it.",
            "The producer writes to the mirror's source. Check the transaction there, and the lag of the mirror."
            if blocker.is_mirrored
            else "Make the producer commit or abort, or restart it. "
            "After 5 minutes, the transaction gets its own warning.",
        )
    if stuck.may_be_marker:
        return (
            f"The lag is probably only a transaction marker, at {position}. Consumers never receive markers.",
            "No record is waiting in that case. To remove the lag, commit the consumer's position.",
        )
    if consumption.error is not None:
        return _explain_error(consumption.error, stuck.owner)
    if consumption.is_rebalancing:
        return (
            "The group is rebalancing, and its members do not consume until all have rejoined.",
            "Look for a member that is busy for a long time between two calls of poll(), or keeps restarting.",
        )
    is_committing = stuck.commit_age_ms is not None and stuck.commit_age_ms < STUCK_MS
    if (consumption.is_unassigned or not consumption.member_count) and not is_committing:
        return (
            f"Partition {stuck.partition} is not assigned to any member, so no consumer reads it.",
            "Check the subscriptions. If the group no longer needs the topic, delete its offsets for it.",
        )
    if stuck.commit_age_ms is None:
        return (
            f"The group has members, but none has accepted or rejected the record at {position}.",
            "Check whether the workers still poll and acknowledge, and whether one keeps renewing its lock.",
        )
    if is_committing:
        return (
            f"{consumer} keeps committing {position}, so it polls but does not get past that record.",
            "Check whether it has paused the partition, or fails on that record and seeks back to it.",
        )
    return (
        f"{consumer} is alive but does not commit in partition {stuck.partition}. Its last commit there, offset "
        f"{stuck.offset:,}, was {format_duration(stuck.commit_age_ms / 1000)} ago.",
        "Check that consumer's log and threads: it is blocked, fails on the next record, or never calls commit(). "
        "To skip the record, stop the group and shift the partition's offset by 1.",
    )


def _explain_error(error: RepeatedError, owner: Consumer | None = None) -> tuple[str, str]:
    """Name the client only if it is the member `owner`. DESCRIBE on a group does not reveal other clients."""
    client = f"the member {owner}" if str(owner) == str(error.consumer) else "a client"
    return (
        f"{error.api} requests of {client} have failed {error.total:,} times with {error.error}.",
        "Fix the cause of that error. The recent request errors on the overview have the details.",
    )


def check_rebalances(group_id: str, rebalances: Sequence[Rebalance], now_ms: int) -> Iterator[Finding]:
    """Report a loop if the `rebalances` of the group `group_id`, oldest first, are frequent at `now_ms`."""
    recent = [each for each in rebalances if now_ms - each.time_ms < REBALANCE_WINDOW_MS]
    if len(recent) < LOOP_REBALANCE_COUNT:
        return
    may_have_lasted = len(rebalances) > len(recent) or len(rebalances) == MAX_REBALANCES_PER_GROUP
    if now_ms - recent[-1].time_ms > QUIET_MS and not may_have_lasted:
        return  # a deployment or a test run that has ended, for which the alert does not fire
    # A member that drops out and returns causes two rebalances, of which the first tells why.
    causes = [each for each in recent if each.reason != "joined the group"] or recent
    reason = Counter(each.reason for each in causes).most_common(1)[0][0]
    causes = [each for each in causes if each.reason == reason]
    consumers = Counter(Consumer(each.client_id, each.client_host) for each in causes if each.client_host)
    cause = f"{len(causes)} of them had the reason “{reason}”"
    if consumers:
        consumer, count = consumers.most_common(1)[0]
        cause += f", {'all' if count == len(causes) else count} caused by the member {consumer}"
    next_step = ""
    if reason.startswith("session"):
        next_step = "The member stops sending heartbeats. Look for crashes and pauses, or raise its session timeout."
    elif reason.startswith("failed"):
        next_step = "The member does not call poll() in time. Lower max.poll.records or raise max.poll.interval.ms."
    elif reason.startswith("left"):
        next_step = "Check whether the member restarts, is created for each task, or exceeds max.poll.interval.ms."
    elif "subscri" in reason:
        next_step = "Check whether the application keeps calling subscribe(), or keeps creating topics that it matches."
    yield Finding(
        Problem.REBALANCE_LOOP,
        f"Group {shorten_name(group_id)} has rebalanced "
        f"{'at least ' * (len(recent) == MAX_REBALANCES_PER_GROUP)}{len(recent)} "
        "times in 10 minutes",
        group_id=group_id,
        detail=f"the client's reason was “{text}”." if (text := causes[-1].client_reason) else "",
        cause=f"{cause}.",
        next_step=next_step,
    )
