"""Explains why a group is stuck, behind or rebalancing. The checks are pure functions of a snapshot.

A symptom is reported as soon as it is seen. A cause needs evidence from the current observation (see
`monitoring.lag.history`), because a failover, a restart or a rebalance makes a group look stuck or slow for a while.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from odradek.broker.coordinator.group.streams.topology import StatusCode
from odradek.broker.coordinator.runtime.rebalance_log import MAX_REBALANCES_PER_GROUP, Rebalance
from odradek.broker.monitoring.lag.history import ACTIVE_MS, LAG_SAMPLE_INTERVAL_MS, MAX_COMMIT_WAIT_MS
from odradek.broker.runtime.names import shorten_name
from odradek.broker.web.console.diagnosis.problems import Explanation, Finding, Problem, unknown
from odradek.broker.web.console.diagnosis.transactions import OpenTransaction
from odradek.broker.web.console.formatting import format_duration, format_partitions, pluralize
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.streams_group_heartbeat import Status

STUCK_MS = 2 * 60_000
"""A partition with lag whose offset has not moved for this long is stuck, unless its commits are rare."""
FIRST_COMMIT_WAIT_MS = 6 * 60_000
"""Applies until the commit interval is known. It exceeds the default max.poll.interval.ms."""
SAMPLES_PER_MINUTE = 60_000 // LAG_SAMPLE_INTERVAL_MS
TREND_SAMPLES = 3 * SAMPLES_PER_MINUTE + 1
TREND_RATIO = 0.1
"""A lag has a trend if it changes by this fraction of the consumed records, and is steady below half of it."""
MIN_REPETITIONS = 3
"""An error or a reason for a rebalance counts as a cause once it has occurred this often."""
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

_MEMBER_ERRORS = (ErrorCode.OFFSET_METADATA_TOO_LARGE.name, ErrorCode.INVALID_COMMIT_OFFSET_SIZE.name)
"""The coordinator returns these errors only after it has validated the member id.

Any other error can belong to another client with the same client id and host, which is common with default client ids.
"""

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

_DEPARTURE_ADVICE = {
    "session": (
        "Members have repeatedly missed their session timeout.",
        "Look for crashes, long pauses and network faults in the logs of the consumers.",
    ),
    "failed": (
        "Members have repeatedly missed the rebalance timeout.",
        "Check how long they take between two calls of poll(), and compare that with max.poll.interval.ms.",
    ),
    "left": (
        "Members have repeatedly left the group.",
        "Check whether they restart, run on a schedule, are created for each task, or exceed max.poll.interval.ms.",
    ),
}
"""The cause and the next step by the first word of the reason for a rebalance."""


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
        backlog: The lag just after the offset last moved, which does not depend on the commit interval.
        log_start_offset: 0 for a share group, whose start offset follows it.
        commit_age_ms: The time since the last commit. None for a share group.
        blocker: The open transaction that a read_committed consumer at `offset` waits for.
        may_be_marker: Whether the lag may consist only of transaction markers, aborted records and new records.
        owner: The member that the partition is assigned to. Set only if the partition is stuck.
        commit_wait_ms: The time after which a commit is overdue.
        is_queued: Whether it has stalled while its consumer works through the backlog of another partition.
    """

    partition: int
    offset: int
    lag: int
    lag_seconds: float | None = None
    stalled_ms: int = 0
    backlog: int = 0
    log_start_offset: int = 0
    commit_age_ms: int | None = None
    blocker: OpenTransaction | None = None
    may_be_marker: bool = False
    owner: Consumer | None = None
    commit_wait_ms: int = STUCK_MS
    is_queued: bool = False

    @property
    def is_stuck(self) -> bool:
        """Whether the offset should have moved by now."""
        return not self.is_queued and self.stalled_ms >= (
            MAX_COMMIT_WAIT_MS if self.may_be_marker else self.commit_wait_ms
        )


class RecentError(NamedTuple):
    """An error that a client of a group has received `total` times, most recently within ACTIVE_MS."""

    api: str
    error: str
    consumer: Consumer
    total: int
    is_transient: bool = False

    @property
    def is_conclusive(self) -> bool:
        """Whether the error proves that the requests of a member keep failing."""
        return self.error in _MEMBER_ERRORS and self.total >= MIN_REPETITIONS


class Consumption(NamedTuple):
    """A group's progress in one topic.

    Attributes:
        group_id: The group.
        topic: The topic.
        partitions: The partitions with a lag.
        member_count: The members of the group.
        idle_ms: The time since the group's last commit in any topic. None for a share group.
        recent_lags: The topic's total lag during the last minutes, oldest first. Empty if the history is too short.
        observed_ms: The length of the current observation.
        observed_lags: The topic's total lag in the last TREND_SAMPLES. Empty unless they belong to the observation,
            and all offsets kept moving or a partition is queued.
        observed_offsets: The sum of the committed offsets in the same samples.
        partition_count: The partitions of the topic.
        max_member_count: The most members that the group has recently had.
        is_simple: Whether the group has only ever stored offsets, as for consumers that assign partitions themselves.
        rebalances: The recent rebalances since the first stuck partition stalled. Empty if they have ended.
        is_rebalancing: Whether the first stuck partition waits for a new assignment.
        is_ready: False for a streams group in the state NotReady, which explains its lag.
        is_unassigned: Whether it is known that no member owns the first stuck partition.
        has_waiting_record: False if the log of that partition could not be checked for markers and aborted records.
        error: The most conclusive recent error of the group's clients.
        uncommitted_lag: The records of the partitions without a commit, which the lag samples include.
    """

    group_id: str
    topic: str
    partitions: Sequence[PartitionLag]
    member_count: int = 0
    idle_ms: int | None = 0
    recent_lags: Sequence[float] = ()
    observed_ms: int = 0
    observed_lags: Sequence[float] = ()
    observed_offsets: Sequence[float] = ()
    partition_count: int = 1
    max_member_count: int = 0
    is_simple: bool = False
    rebalances: Sequence[Rebalance] = ()
    is_rebalancing: bool = False
    is_ready: bool = True
    is_unassigned: bool = False
    has_waiting_record: bool = True
    error: RecentError | None = None
    uncommitted_lag: int = 0

    def report(self, problem: Problem, predicate: str, explanation: Explanation) -> Finding:
        """Return a finding of `problem` with `explanation`, whose message is the group's name and `predicate`."""
        message = f"Group {shorten_name(self.group_id)} {predicate}"
        return Finding(problem, message, topic=self.topic, group_id=self.group_id, explanation=explanation)


def find_stuck(partitions: Sequence[PartitionLag]) -> list[PartitionLag]:
    """Return those `partitions` whose offset should have moved by now, the oldest waiting record first."""
    stuck = (each for each in partitions if each.is_stuck)
    return sorted(stuck, key=lambda each: (each.may_be_marker, -(each.lag_seconds or 0), -(each.backlog or each.lag)))


def compute_commit_wait_ms(interval_ms: int) -> int:
    """Return when a commit is overdue if commits have been `interval_ms` apart. 0 means that this is unknown."""
    return min(max(interval_ms * 3 // 2, STUCK_MS), MAX_COMMIT_WAIT_MS) if interval_ms else FIRST_COMMIT_WAIT_MS


def select_error(errors: Iterable[RecentError]) -> RecentError | None:
    """Return the most conclusive of `errors`, and among equals the most frequent."""
    return max(
        errors,
        key=lambda error: (error.is_conclusive, error.total >= MIN_REPETITIONS, not error.is_transient, error.total),
        default=None,
    )


def check_consumption(consumption: Consumption) -> Finding | None:
    """Return the most serious problem of a group in a topic, if `consumption` shows one."""
    topic, partitions = consumption.topic, consumption.partitions
    stuck = find_stuck(partitions)
    idle_ms = consumption.idle_ms
    if idle_ms is None:
        idle_ms = min(each.stalled_ms for each in partitions)
    if not consumption.member_count and idle_ms >= RETIRED_MS:
        return None
    if lost := [each for each in partitions if each.offset < each.log_start_offset]:
        return _report_loss(consumption, lost)
    if not consumption.is_ready:
        return None
    behind = None if stuck else _check_speed(consumption)
    # Commits without members come from a consumer that assigns partitions itself, or from a tool that resets offsets.
    have_members_left = consumption.max_member_count > 0 and not consumption.observed_lags
    if not consumption.member_count and (
        (behind and not consumption.is_simple and (idle_ms >= ACTIVE_MS or have_members_left))
        or (any(not each.may_be_marker for each in stuck) and (idle_ms >= STUCK_MS or not consumption.is_simple))
    ):
        symptom = "has stopped committing in" if consumption.is_simple else "is not consuming"
        predicate = f"{symptom} {topic}: {_describe_lag(partitions, consumption.uncommitted_lag)}"
        return consumption.report(Problem.GROUP_ABANDONED, predicate, _explain_empty(consumption, idle_ms))
    if not stuck:
        return behind
    first, names = stuck[0], format_partitions(topic, [each.partition for each in stuck])
    predicate = f"has been stuck in {names} for {_format_ms(first.stalled_ms)}: {_describe_lag(stuck)}"
    return consumption.report(Problem.GROUP_STUCK, predicate, _explain_stuck(consumption, first))._replace(
        record=(first.partition, first.offset),
        transactional_id=None if first.blocker is None else first.blocker.transactional_id,
    )


def check_uncommitted(group_id: str, topic: str, waiting_ms: int, error: RecentError | None) -> Iterator[Finding]:
    """Report a group whose members have not committed in partitions of `topic` that have received records.

    Args:
        waiting_ms: The time since the first of these records.
        error: The most conclusive recent error of the group's clients.
    """
    if waiting_ms >= FIRST_COMMIT_WAIT_MS and not group_id.startswith(CONSOLE_CONSUMER_PREFIX):
        message = (
            f"Group {shorten_name(group_id)} has never committed an offset for partitions that received "
            f"records in {topic} {_format_ms(waiting_ms)} ago"
        )
        explanation = Explanation() if error is None else _explain_error(error)
        yield Finding(Problem.GROUP_NEVER_COMMITTED, message, topic=topic, group_id=group_id, explanation=explanation)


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


def _describe_lag(partitions: Sequence[PartitionLag], uncommitted_lag: int = 0) -> str:
    records = pluralize(sum(each.lag for each in partitions) + uncommitted_lag, "record")
    if uncommitted_lag:
        return f"up to {records} behind, {uncommitted_lag:,} of them in partitions without a commit"
    seconds = max((each.lag_seconds for each in partitions if each.lag_seconds is not None), default=None)
    age = "" if seconds is None else f" and {format_duration(seconds)}"
    return f"{records}{age} behind"


def _report_loss(consumption: Consumption, lost: Sequence[PartitionLag]) -> Finding:
    count = sum(each.log_start_offset - each.offset for each in lost)
    evidence = f"Its offset {lost[0].offset:,} is below the log start offset {lost[0].log_start_offset:,}."
    caveat = "The count includes any transaction markers and aborted records."
    explanation = Explanation(evidence=f"{evidence} {caveat}")
    if consumption.member_count or count == len(lost):
        hint = "The deleted offsets may have been unread, read but not yet committed, or only transaction markers."
        next_step = "If the logs of the consumers show an offset reset, increase the topic's retention."
        explanation = Explanation(unknown(hint), evidence, next_step)
    names = format_partitions(consumption.topic, [each.partition for each in lost])
    return consumption.report(
        Problem.GROUP_LOSES_RECORDS, f"may have missed {pluralize(count, 'record')} in {names}", explanation
    )


def _check_speed(consumption: Consumption) -> Finding | None:
    lags = [*consumption.recent_lags, sum(each.lag for each in consumption.partitions) + consumption.uncommitted_lag]
    partitions = [each for each in consumption.partitions if not each.may_be_marker]
    # The time behind when the offset last moved does not depend on the commit interval.
    seconds = max(
        ((p.lag_seconds or 0) - max(p.stalled_ms, p.commit_age_ms or 0) / 1000 for p in partitions), default=0
    )
    if len(lags) == 1 or min(lags) <= 0:
        return None
    middle = len(lags) // 2
    offsets = consumption.observed_offsets
    scale = min(lags[0], offsets[-1] - offsets[0]) if offsets else lags[0]
    is_growing = min(lags[middle:]) > min(lags[:middle]) and lags[-1] - lags[0] > TREND_RATIO * scale
    if consumption.idle_ms is None:  # the age of a share group's records is unknown
        is_slow = is_growing and lags[-1] > 1.5 * lags[0] and lags[-1] > 1_000
    else:
        is_slow = seconds > (GROWING_SECONDS if is_growing else BEHIND_SECONDS) or any(map(_is_left_behind, partitions))
    if not is_slow or not partitions:
        return None
    lag = _describe_lag(partitions, consumption.uncommitted_lag)
    predicate = f"{'is falling behind' if is_growing else 'lags'} in {consumption.topic}: {lag}"
    stalled = max(partitions, key=lambda each: each.stalled_ms)
    explanation = _explain_trend(consumption)
    if stalled.stalled_ms < ACTIVE_MS:
        return consumption.report(Problem.GROUP_BEHIND, predicate, explanation)
    if not stalled.is_queued or not explanation.cause:
        hint = "The consumer may be busy with a large batch or another partition, commit rarely, or fail on a record."
        explanation = Explanation(unknown(hint), explanation.evidence)
    stall = f"Its offset in partition {stalled.partition} has not moved for {_format_ms(stalled.stalled_ms)}."
    explanation = explanation._replace(evidence=f"{explanation.evidence} {stall}")
    finding = consumption.report(Problem.GROUP_BEHIND, predicate, explanation)
    return finding._replace(record=(stalled.partition, stalled.offset))


def _is_left_behind(partition: PartitionLag) -> bool:
    """Return whether a partition has stalled with a lag that rare commits cannot explain."""
    precedes_commit = 1000 * (partition.lag_seconds or 0) > (partition.commit_age_ms or 0)
    had_backlog = precedes_commit and 2 * partition.backlog > partition.lag
    return partition.stalled_ms >= STUCK_MS and (partition.is_queued or had_backlog)


def _describe_observation(consumption: Consumption) -> Explanation:
    return Explanation(
        evidence=f"The coordinator has observed the group for {_format_ms(consumption.observed_ms)} since the last "
        "rebalance, restart or outage."
    )


def _explain_trend(consumption: Consumption) -> Explanation:
    """Compare the lowest lag of each minute, which depends on neither the commit interval nor a short burst."""
    lags, offsets = consumption.observed_lags, consumption.observed_offsets
    if not lags:
        return _describe_observation(consumption)
    consumed = offsets[-1] - offsets[0]
    lows = [min(lags[start : start + SAMPLES_PER_MINUTE]) for start in range(1, len(lags), SAMPLES_PER_MINUTE)]
    least, most = sorted(after - before for before, after in pairwise(lows))
    threshold = TREND_RATIO * consumed / len(lows)
    evidence = (
        f"In the last 3 minutes, the topic received {max(consumed + lags[-1] - lags[0], 0):,.0f} records and the "
        f"group's offsets advanced by {consumed:,.0f}. The lag went from {lags[0]:,.0f} to {lags[-1]:,.0f}."
    )
    if not min(lows) or not all(before < after for before, after in pairwise(offsets[::SAMPLES_PER_MINUTE])):
        return Explanation(evidence=evidence)
    add_capacity = "Check whether a quota throttles the consumers. Otherwise, speed up their processing."
    if 0 < consumption.member_count < consumption.partition_count:
        add_capacity += f" You can also add consumers, up to {consumption.partition_count:,}."
    # A first commit may skip old records, and a queued partition may turn out to be stuck.
    is_exact = not consumption.uncommitted_lag and not any(each.is_queued for each in consumption.partitions)
    if is_exact and most < -threshold and lags[-1] < lags[0]:
        return Explanation("The consumers are working through a backlog, which is shrinking.", evidence, "Wait.")
    if is_exact and max(most, -least) < threshold / 2:
        return Explanation("The consumers keep pace, but do not reduce the backlog.", evidence, add_capacity)
    end_offsets = [offset + lag for offset, lag in zip(offsets, lags, strict=True)][::SAMPLES_PER_MINUTE]
    is_sustained = all(after - before > consumed / len(lows) for before, after in pairwise(end_offsets))
    if not is_sustained or least < max(threshold, most / 3):  # bursts, or a pause of the consumers
        return Explanation(evidence=evidence)
    if is_exact and consumption.partition_count > 1:
        largest = max(consumption.partitions, key=lambda each: each.lag)
        evidence += f" Partition {largest.partition} has the largest lag: {largest.lag:,}."
    return Explanation("The group reads records more slowly than they are produced.", evidence, add_capacity)


def _explain_empty(consumption: Consumption, idle_ms: int) -> Explanation:
    if restarts := _explain_restarts(consumption):
        return restarts
    evidence = (
        f"It has no members, which the coordinator has observed for {_format_ms(consumption.observed_ms)}. "
        f"Its offsets were last written {_format_ms(idle_ms)} ago."
    )
    if min(consumption.observed_ms, idle_ms) < ACTIVE_MS:
        return Explanation(evidence=evidence)
    if consumption.error is not None:
        return _explain_error(consumption.error)
    if consumption.is_simple:
        hint = "A consumer that assigns partitions itself is not a member, so it may be either stopped or blocked."
        return Explanation(unknown(hint), evidence, "Check that the application is running, and read its log.")
    return Explanation(
        "No consumer is in the group. This happens when the application is stopped, is between scheduled runs, cannot "
        "reach the broker, has exceeded max.poll.interval.ms, or now assigns partitions itself without committing.",
        evidence,
    )


def _explain_restarts(consumption: Consumption) -> Explanation | None:
    """Explain a stall by more departures than a rolling restart and a shutdown would cause."""
    departures = [each for each in consumption.rebalances if each.reason.split()[0] in _DEPARTURE_ADVICE]
    if len(departures) <= 2 * max(consumption.max_member_count, 1):
        return None
    explanation = _explain_rebalances(departures)
    evidence = f"Departing members have caused {len(departures)} rebalances since the offset last moved."
    return explanation._replace(evidence=f"{evidence} {explanation.evidence}")


def _explain_stuck(consumption: Consumption, stuck: PartitionLag) -> Explanation:
    """The conditions go from the most to the least conclusive."""
    position = f"offset {stuck.offset:,} of partition {stuck.partition}"
    if (blocker := stuck.blocker) is not None:
        return Explanation(
            "An open transaction blocks the group if its consumers use isolation.level=read_committed.",
            f"A transaction holds the last stable offset of partition {stuck.partition} at "
            f"{blocker.first_offset:,}, and the group has stopped at {stuck.offset:,}. The coordinator does not "
            "know the isolation level. With read_uncommitted, the group has stopped for another reason.",
            "The producer writes to the mirror's source. Check the transaction there, and the lag of the mirror."
            if blocker.is_mirrored
            else "Check why the producer does not end it. After 5 minutes, the transaction gets its own warning.",
        )
    if stuck.may_be_marker:
        return Explanation(
            unknown("The lag may be only transaction markers and aborted records, which consumers skip."),
            f"The lag begins at {position}.",
            "Open the records from that offset. If none is committed, nothing is waiting.",
        )
    if consumption.observed_ms < STUCK_MS:
        return _explain_restarts(consumption) or _describe_observation(consumption)
    is_committing = stuck.commit_age_ms is not None and stuck.commit_age_ms < STUCK_MS
    if (error := consumption.error) is not None:
        failure = _explain_error(error, stuck.owner)
        has_other_cause = consumption.is_rebalancing or (is_committing and error.api == "Fetch")
        if error.is_conclusive or error.is_transient or not has_other_cause:
            return failure
        # A pending rebalance and repeated commits are facts, whichever client has received the error.
        explanation = _explain_stuck(consumption._replace(error=None), stuck)
        return explanation._replace(evidence=f"{explanation.evidence} {failure.evidence}")
    observed = _format_ms(consumption.observed_ms)
    if consumption.is_rebalancing:
        return Explanation(
            "A rebalance does not complete.",
            f"The group has been rebalancing for at least {observed}.",
            "Look for a member that has stopped, or is busy for a long time between two calls of poll().",
        )
    if stuck.commit_age_ms is None:
        return Explanation(
            unknown(
                "The workers may not poll or acknowledge, one may keep renewing its lock, or a dead letter may wait."
            ),
            f"The group has members, but the record at {position} has not been completed.",
        )
    last_commit = f"The last commit of {position} was {_format_ms(stuck.commit_age_ms)} ago."
    if consumption.is_unassigned and not is_committing:
        return Explanation(
            "The partition is not assigned to any member.",
            f"The assignment has not included partition {stuck.partition} for at least {observed}. {last_commit}",
            "Check the subscriptions, and whether a part of the application is not running.",
        )
    if stuck.owner is None and not (consumption.is_simple and is_committing):
        return Explanation(unknown("The coordinator cannot tell which consumer reads the partition."), last_commit)
    evidence = last_commit
    if stuck.owner is not None:
        evidence = f"The member {stuck.owner} has owned the partition for at least {observed}. {last_commit}"
    if not consumption.has_waiting_record:
        hint = "The consumer may be blocked, or the lag may be only transaction markers and aborted records."
        return Explanation(unknown(hint), evidence, "Open the records from that offset, and read the consumer's log.")
    if stuck.lag == 1:
        evidence += " A lag of 1 also remains if a consumer commits the offset of its last record without adding 1."
    if is_committing:
        return Explanation(
            "The consumer keeps committing the same offset.",
            evidence,
            "Read its log and the recent request errors. It may fail on the record, be unable to fetch it, or have "
            "paused the partition.",
        )
    return Explanation(
        "The consumer holds the partition but does not commit.",
        f"{evidence} With librdkafka's automatic commits, a failing record is the one before that offset.",
        "Check its log, its threads and the recent request errors. It may be blocked, fail on a record, be busy with "
        "a large batch, be unable to fetch, or have paused the partition. A static member that has exited keeps its "
        "partitions until its session expires.",
    )


def _explain_error(error: RecentError, owner: Consumer | None = None) -> Explanation:
    """Name the client only if it resembles the member `owner`. DESCRIBE on a group does not reveal other clients."""
    client = f"the client {owner}" if str(owner) == str(error.consumer) else "a client"
    if error.is_transient or error.total < MIN_REPETITIONS:
        cause = unknown("Requests have failed, but the client may still recover from that error.")
    elif error.is_conclusive:
        cause = "The broker rejects the consumer's requests."
    else:
        cause = unknown("Requests keep failing, but they may come from a tool or another application.")
    return Explanation(
        cause,
        f"{error.api} requests of {client} have failed {pluralize(error.total, 'time')} with {error.error}.",
        "Look for this error in the consumer's log. The recent request errors on the overview have the details.",
    )


def _explain_rebalances(rebalances: Sequence[Rebalance]) -> Explanation:
    reason, count = Counter(each.reason for each in rebalances).most_common(1)[0]
    evidence = f"{count} of the rebalances had the reason “{reason}”"
    by_members = (each for each in rebalances if each.reason == reason and each.client_host)
    for consumer, total in Counter(Consumer(each.client_id, each.client_host) for each in by_members).most_common(1):
        evidence += f", {'all' if total == count else total} caused by the member {consumer}"
    cause, next_step = unknown("The reasons for the rebalances do not point to one cause."), ""
    if 2 * count > len(rebalances) and count >= MIN_REPETITIONS:
        cause, next_step = _DEPARTURE_ADVICE.get(reason.split()[0], (cause, next_step))
        if "subscri" in reason:
            cause = "The subscribed topics have repeatedly changed."
            next_step = "Check whether the application keeps calling subscribe(), or keeps creating matching topics."
    return Explanation(cause, f"{evidence}.", next_step)


def check_rebalances(
    group_id: str, rebalances: Sequence[Rebalance], now_ms: int, member_count: int = 0
) -> Iterator[Finding]:
    """Report a loop if the `rebalances` of the group `group_id`, oldest first, are frequent at `now_ms`.

    In a rolling restart, each of its `member_count` members leaves once, which is not a loop.
    """
    recent = [each for each in rebalances if now_ms - each.time_ms < REBALANCE_WINDOW_MS]
    if len(recent) < LOOP_REBALANCE_COUNT:
        return
    may_have_lasted = len(rebalances) > len(recent) or len(rebalances) == MAX_REBALANCES_PER_GROUP
    if now_ms - recent[-1].time_ms > QUIET_MS and not may_have_lasted:
        return  # a deployment or a test run that has ended, for which the alert does not fire
    # A member that drops out and returns causes two rebalances, of which the first tells why.
    causes = [each for each in recent if each.reason != "joined the group"]
    may_be_deployment = len(causes) <= member_count and all(each.reason == "left the group" for each in causes)
    if may_be_deployment and not may_have_lasted and len(recent) <= 3 * member_count:  # a join, a leave and a join each
        return
    causes = causes or recent
    explanation = _explain_rebalances(causes)
    if may_be_deployment:
        explanation = Explanation(unknown("A rolling restart or a scale-up may explain them."), explanation.evidence)
    yield Finding(
        Problem.REBALANCE_LOOP,
        f"Group {shorten_name(group_id)} has rebalanced "
        f"{'at least ' * (len(recent) == MAX_REBALANCES_PER_GROUP)}{len(recent)} "
        "times in 10 minutes",
        group_id=group_id,
        detail=f"the latest client's reason was “{text}”." if (text := causes[-1].client_reason) else "",
        explanation=explanation,
    )
