"""Runs the checks that need history or a scan, and gathers the problems of the other brokers.

The findings do not depend on the user, so concurrent and closely following requests share them.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from odradek._platform import get_fd_limit, memory_limit_bytes, read_process_usage
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.coordinators import Coordinators
from odradek.broker.monitoring.health_history import HealthSample
from odradek.broker.monitoring.health_sampling import sample_health
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.names import shorten_name
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.security.acl import AclPermissionType, ResourceType, find_acl_mistake
from odradek.broker.web.console.diagnosis.disks import describe_disk_usage
from odradek.broker.web.console.diagnosis.groups import check_consumption, check_not_ready, check_rebalances
from odradek.broker.web.console.diagnosis.problems import Explanation, Finding, Problem, get_visibility
from odradek.broker.web.console.diagnosis.transactions import check_hanging, check_long_running
from odradek.broker.web.console.diagnosis.trends import DISK_HORIZON_MS, check_trends
from odradek.broker.web.console.formatting import (
    format_bytes,
    format_duration,
    format_milliseconds,
    format_partitions,
    format_time_until,
    pluralize,
)
from odradek.broker.web.console.model import HealthIssue, Visibility
from odradek.broker.web.console.readers.diagnosis_snapshots import (
    ConsumptionReader,
    read_active_transactions,
    read_open_transactions,
)
from odradek.broker.web.console.readers.forecast import read_forecasts
from odradek.broker.web.console.readers.health import check_broker
from odradek.broker.web.console.readers.next_records import NextRecords
from odradek.broker.web.server import HttpUser

CACHE_NS = 1_000_000_000
BACKGROUND_REFRESH_NS = 10_000_000_000
MAX_STALE_NS = 90_000_000_000
"""A page of a large broker shows findings up to this age, which exceeds the interval of their periodic refresh."""
MAX_PEER_ISSUES = 2_000
MAX_MEMORY_USAGE = 0.9
MAX_DESCRIPTOR_USAGE = 0.8
EARLY_DELETION_WARNING_MS = 3_600_000
UPLOAD_BACKLOG_MS = 30 * 60_000
BLOCKED_DELIVERY_MS = 30 * 86_400_000


@dataclass
class _Cache:
    refresh: asyncio.Task[None] | None = None
    refreshed_ns: float = -math.inf
    findings: list[Finding] = field(default_factory=list)
    next_records: NextRecords = field(default_factory=NextRecords)


_caches: WeakKeyDictionary[MonitoredComponents, _Cache] = WeakKeyDictionary()


async def diagnose(components: MonitoredComponents, user: HttpUser, *, may_be_stale: bool = True) -> list[HealthIssue]:
    """Return the problems in `components` that `user` may see, except for those of `check_broker`.

    If `may_be_stale`, a large broker returns its previous findings instead of waiting for new ones.
    """
    cache = _caches.setdefault(components, _Cache())
    age_ns = components.clock.monotonic_ns() - cache.refreshed_ns
    if age_ns >= (MAX_STALE_NS if may_be_stale and components.is_large else CACHE_NS):
        await asyncio.shield(start_diagnosis(components))
    elif age_ns >= BACKGROUND_REFRESH_NS:
        start_diagnosis(components)
    age_seconds = int(components.clock.monotonic_ns() - max(cache.refreshed_ns, 0)) // 10**9
    return [issue._replace(age_seconds=age_seconds) async for issue in sliced(await _to_issues(cache.findings, user))]


def start_diagnosis(components: MonitoredComponents) -> asyncio.Task[None]:
    """Return the task that refreshes the findings for `components`, starting one unless it is running."""
    cache = _caches.setdefault(components, _Cache())

    async def refresh() -> None:
        cache.findings = await _find_problems(components)
        cache.refreshed_ns = components.clock.monotonic_ns()

    if cache.refresh is None or cache.refresh.done():
        cache.refresh = components.console_tasks.spawn("diagnosis", refresh())
    return cache.refresh


async def read_issues(components: MonitoredComponents, user: HttpUser) -> list[HealthIssue]:
    """Return all problems in `components` that `user` may see, for the console of another broker."""
    diagnosed = await diagnose(components, user)  # also takes the sample that explains a full disk
    issues = await _to_issues(list(check_broker(components)), user) + diagnosed
    return issues[:MAX_PEER_ISSUES]


async def _to_issues(findings: list[Finding], user: HttpUser) -> list[HealthIssue]:
    visibility = get_visibility(user)
    return [issue async for finding in sliced(findings) if (issue := finding.to_issue(user, visibility)) is not None]


async def _find_problems(components: MonitoredComponents) -> list[Finding]:
    coordinators = components.get_coordinators()
    if coordinators is None or components.lifecycle.current_phase != "running":
        return []
    current = await sample_health(components)
    samples = [*components.health_history.samples, current]
    return [
        *await _check_trends(components, samples),
        *await _check_early_deletions(components),
        *await components.executors.run(Pool.MONITORING, _check_process),
        *await _check_partitions(components),
        *await _check_mirrors(components),
        *await _check_acls(coordinators),
        *await _check_coordinators(components, coordinators),
    ]


async def _check_trends(components: MonitoredComponents, samples: list[HealthSample]) -> list[Finding]:
    """A warning of a filling disk is dropped unless the forecast confirms it, so that the two always agree."""
    trends = list(check_trends(samples))
    growing = {each.log_dir: each for each in trends if each.problem is Problem.DISK_FILLS_SOON}
    for path, forecast in (await read_forecasts(components)).items() if growing else ():
        finding, full_in_ms = growing.pop(path, None), forecast.full_in_ms
        if finding is not None and full_in_ms is not None and full_in_ms < DISK_HORIZON_MS:
            evidence = f"{describe_disk_usage(samples, path)} Forecast: {forecast.describe()}"
            growing[path] = finding._replace(explanation=Explanation(evidence=evidence))
    return [*growing.values(), *(each for each in trends if each.problem is not Problem.DISK_FILLS_SOON)]


async def _check_early_deletions(components: MonitoredComponents) -> list[Finding]:
    findings = []
    async for topic, loss in sliced(components.list_early_deletions()):
        if components.clock.now_ms() - loss.time_ms < EARLY_DELETION_WARNING_MS:
            message = (
                f"The disk budget has deleted {format_bytes(loss.size_bytes)} of {topic} early, which leaves an "
                f"effective retention of {format_milliseconds(loss.effective_retention_ms)}"
            )
            detail = f"{pluralize(count, 'group')} had not read it all." if (count := len(loss.unread_counts)) else ""
            findings.append(Finding(Problem.EARLY_DELETION, message, topic=topic, detail=detail))
    return findings


def _check_process() -> list[Finding]:
    """Check the memory and the file descriptors. Blocks while reading /proc."""
    resident_bytes, fd_count = read_process_usage()
    findings = []
    if resident_bytes > MAX_MEMORY_USAGE * (limit := memory_limit_bytes()):
        message = f"The broker uses {format_bytes(resident_bytes)} of its memory limit of {format_bytes(limit)}"
        findings.append(Finding(Problem.LOW_MEMORY, message, Visibility.CLUSTER))
    if fd_count > MAX_DESCRIPTOR_USAGE * (limit := get_fd_limit()):
        message = f"The broker uses {fd_count:,} of its {limit:,} file descriptors"
        findings.append(Finding(Problem.FEW_DESCRIPTORS, message, Visibility.CLUSTER))
    return findings


async def _check_partitions(components: MonitoredComponents) -> list[Finding]:
    """Find the topics with an upload backlog, or with scheduled records behind one that is due in the far future."""
    now_ms, remote = components.clock.now_ms(), components.remote
    blocked: defaultdict[str, dict[int, int]] = defaultdict(dict)  # due times by partition
    backlogs: defaultdict[str, dict[int, tuple[int, int]]] = defaultdict(dict)  # waiting times and sizes
    async for partition in sliced(tuple(components.partitions)):
        (topic, index), delivery = partition.tp, partition.delivery
        due_ms = None if delivery is None or delivery.unreleased_offset_count <= 1 else delivery.due_ms
        if due_ms is not None and due_ms - now_ms > BLOCKED_DELIVERY_MS:
            blocked[topic][index] = due_ms
        tiered = None if remote is None else remote.describe_log(partition.log)
        if tiered is not None and (waiting_ms := now_ms - (tiered.waiting_since_ms or now_ms)) > UPLOAD_BACKLOG_MS:
            backlogs[topic][index] = waiting_ms, tiered.copy_lag_bytes
    findings = []
    async for topic, due_times in sliced(blocked.items()):
        message = (
            f"Scheduled records in {format_partitions(topic, due_times)} wait behind one that is due in "
            f"{format_time_until(min(due_times.values()), now_ms)}"
        )
        findings.append(Finding(Problem.DELIVERY_BLOCKED, message, topic=topic))
    async for topic, backlog in sliced(backlogs.items()):
        message = (
            f"{format_bytes(sum(size for _, size in backlog.values()))} of {format_partitions(topic, backlog)} have "
            f"waited for up to {format_duration(max(backlog.values())[0] / 1000)} to be uploaded to the remote tier"
        )
        findings.append(Finding(Problem.UPLOAD_BACKLOG, message, topic=topic))
    return findings


async def _check_mirrors(components: MonitoredComponents) -> list[Finding]:
    """Find the mirror topics with a warning or a failure in the partitions that this broker leads."""
    warnings: dict[str, str] = {}
    reasons: defaultdict[str, dict[int, str]] = defaultdict(dict)
    async for status in sliced(each for _, mirror in components.list_mirrors() for each in mirror.iter_statuses()):
        if status.state == "FAILED":
            reasons[status.topic][status.partition] = status.error
        elif status.warning:
            warnings[status.topic] = status.warning
    findings = [
        Finding(Problem.MIRROR_INCOMPLETE, f"The copy of {topic} has missed records", topic=topic, detail=warning)
        async for topic, warning in sliced(warnings.items())
    ]
    async for topic, found in sliced(reasons.items()):
        message = f"Mirroring of {format_partitions(topic, found)} has failed"
        findings.append(Finding(Problem.MIRROR_FAILED, message, topic=topic, detail=found[min(found)]))
    return findings


async def _check_acls(coordinators: Coordinators) -> list[Finding]:
    """Find ACLs with a mistake. An ALLOW rule can be deliberate for a group, or for a schema subject that is a path."""
    found = [
        f"The ACL on {shorten_name(acl.resource_name)} for {shorten_name(acl.principal)} {mistake}"
        async for acl in sliced(coordinators.image.access.acls.values())
        if (mistake := find_acl_mistake(acl))
        and (
            acl.permission_type == AclPermissionType.DENY
            or (acl.resource_type == ResourceType.TOPIC and "/" not in acl.resource_name)
        )
    ]
    message = f"Found {pluralize(len(found), 'ACL')} with a probable mistake"
    return [Finding(Problem.INEFFECTIVE_ACL, message, Visibility.CLUSTER, detail=f"{each}.") for each in found[:1]]


async def _check_offsets_ahead(components: MonitoredComponents, coordinators: Coordinators) -> list[Finding]:
    """Find the committed offsets beyond the end of the logs that this broker leads."""
    findings, time_slice = [], TimeSlice()
    topics = (
        (group.group_id, topic, commits)
        for shard in coordinators.groups.shards()
        for group in list(shard.all_groups())
        for topic, commits in list(shard.offsets.get_group_offsets(group.group_id).items())
    )
    async for group_id, topic, commits in sliced(topics, time_slice):
        ahead = {
            index: f"Offset {commit.offset:,} of partition {index} is above {hosted.log.log_end_offset:,}."
            async for index, commit in sliced(list(commits.items()), time_slice)
            if (hosted := components.partitions.find((topic, index))) is not None
            and hosted.is_leader
            and commit.offset > hosted.log.log_end_offset
        }
        if ahead and not components.is_mirror_topic(topic):
            text = f"Group {shorten_name(group_id)} has committed beyond the end of {format_partitions(topic, ahead)}"
            evidence = Explanation(evidence=ahead[min(ahead)])
            findings.append(Finding(Problem.GROUP_AHEAD, text, topic=topic, group_id=group_id, explanation=evidence))
    return findings


async def _check_coordinators(components: MonitoredComponents, coordinators: Coordinators) -> list[Finding]:
    """Check the transactions and the groups."""
    now_ms, transactions = components.clock.now_ms(), coordinators.transactions
    counts = transactions.count_partitions()
    knows_all_transactions = not (components.is_clustered or counts["loading"] or counts["failed"])
    max_timeout_ms = None if knows_all_transactions else transactions.max_timeout_ms
    active = await read_active_transactions(coordinators)
    open_transactions = await read_open_transactions(components, active)
    findings = [each async for each in sliced(check_hanging(open_transactions, max_timeout_ms))]
    findings += [each async for each in sliced(check_long_running(active, now_ms))]
    reader = ConsumptionReader(components, coordinators, open_transactions, _caches[components].next_records)
    lagging = [
        (consumption.last_commit_ms or now_ms, finding)
        async for consumption in reader.read()
        if (finding := check_consumption(consumption, reader.now_ms)) is not None
    ]
    # The latest commit is first, so that the groups of retired applications do not hide a current outage.
    findings += (finding for _, finding in sorted(lagging, key=lambda pair: -pair[0]))
    findings += await _check_offsets_ahead(components, coordinators)
    async for group_id, waiting_ms, status in reader.read_not_ready():
        findings += check_not_ready(group_id, waiting_ms, status)
    async for group_id, events in sliced(coordinators.groups.group_stats.rebalance_log.items()):
        findings += check_rebalances(group_id, events, now_ms)
    shards = coordinators.groups.shards() if findings else []
    # Another broker may have become the coordinator of a group in the meantime.
    group_ids = {group.group_id for shard in shards async for group in sliced(list(shard.all_groups()))}
    return [finding for finding in findings if finding.group_id is None or finding.group_id in group_ids]
