"""Shows the progress of a mirror, and waits until it has caught up or has been promoted."""

from __future__ import annotations

import math
import signal
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.errors import BrokerConnectionError, ResponseError, is_retriable
from odradek.broker.client.mirrors import describe_mirror
from odradek.broker.mirror.model import MirrorState
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.output import Column, format_table, to_printable
from odradek.broker.tools.cli.progress import ProgressBar
from odradek.protocol.messages.alter_mirror import AlterMirrorResponse
from odradek.protocol.messages.describe_mirrors import MirrorDescription, MirrorPartitionStatus

POLL_INTERVAL_S = 0.25
CREATION_TIMEOUT_S = 15.0
MAX_CAUGHT_UP_LAG_MS = 5_000
"""Under load, the partitions never all have a lag of zero at the same time."""
_CHOICES = """
A failed partition keeps its records. Choose how to continue:
  Retry:                    odradek mirrors resume {name} --topics TOPIC
  Keep the copy as it is:   odradek mirrors promote {name} --topics TOPIC --force
  Discard and copy again:   odradek mirrors recopy {name} --topics TOPIC"""


def to_json(mirror: MirrorDescription) -> dict[str, Any]:
    """Return the `--json` form, in which unknown numbers and hidden settings are null."""
    return {
        "mirror": mirror.name,
        "state": mirror.state,
        "sourceClusterId": mirror.source_cluster_id,
        "configs": {entry.name: entry.value for entry in mirror.configs},
        "errors": mirror.errors,
        "notes": mirror.notes,
        "partitions": [
            {
                "topic": status.topic,
                "partition": status.partition,
                "state": status.state,
                "endOffset": _if_known(status.end_offset),
                "sourceEndOffset": _if_known(status.source_end_offset),
                "lagRecords": _if_known(status.lag_records),
                "lagMs": _if_known(status.lag_ms),
                "error": status.error or None,
                "warning": status.warning or None,
                "gapEndOffset": status.gap_end_offset or None,
            }
            for status in _sort(mirror.partitions)
        ],
    }


def format_mirror(mirror: MirrorDescription, *, is_verbose: bool) -> Iterator[str]:
    """Yield the lines of `--describe`."""
    yield f"Mirror: {mirror.name}  State: {mirror.state}  SourceClusterId: {to_printable(mirror.source_cluster_id)}"
    if is_verbose:
        for entry in sorted(mirror.configs, key=attrgetter("name")):
            yield to_printable(f"  {entry.name}={'[hidden]' if entry.value is None else entry.value}")
    yield from (_format_partitions if is_verbose else _format_topics)(_sort(mirror.partitions))
    yield from (line for _, line in _format_problems(mirror))
    for topic, statuses in groupby(_sort(s for s in mirror.partitions if s.gap_end_offset), attrgetter("topic")):
        first, *others = statuses
        where = f"{topic}-{first.partition} below offset {first.gap_end_offset}"
        more = f", and {len(others)} more of its partitions" if others else ""
        yield f"Gap: {where}{more}: the source deleted records before they were copied."
    yield from format_warnings(mirror)
    if any(status.warning and status.state != MirrorState.STOPPED for status in mirror.partitions):
        yield f"To discard a copy and start again: odradek mirrors recopy {mirror.name} --topics TOPIC"
    if any(status.state == MirrorState.FAILED for status in mirror.partitions):
        yield _CHOICES.format(name=mirror.name)


def format_warnings(mirror: MirrorDescription) -> list[str]:
    """Return a line for each topic that has missed records which its applications may need."""
    return sorted(
        {f"Warning: {each.topic}: {to_printable(each.warning)}" for each in mirror.partitions if each.warning}
    )


def format_disk_space(response: AlterMirrorResponse) -> Iterator[str]:
    """Yield the space that a preflight check has estimated, if any."""
    needed = "unknown" if response.needed_bytes < 0 else f"{response.needed_bytes / 2**20:,.1f} MiB"
    if response.free_bytes >= 0:
        yield f"Disk space needed: {needed}. Free: {response.free_bytes / 2**20:,.1f} MiB."
    elif response.needed_bytes >= 0:
        yield f"Space needed in the object store: up to {needed}. The disks of a cluster are only a cache."


def list_disk_warnings(response: AlterMirrorResponse) -> list[str]:
    """Return the warnings that follow from the disk space in a preflight check."""
    warnings = []
    if 0 <= response.free_bytes < response.needed_bytes:
        warnings.append("The topics need more disk space than is free.")
    if response.has_disk_budget:
        warnings.append(
            "The destination has a disk budget (odradek.log.dir.max.bytes or odradek.log.dir.max.percent). "
            "When the free space is used up, it deletes the oldest records before their retention ends."
        )
    return warnings


def format_final_lags(mirror: MirrorDescription) -> Iterator[str]:
    """Yield the report of a forced promotion."""
    lagging = [status for status in _sort(mirror.partitions) if status.lag_records]
    unknown_count = sum(status.lag_records < 0 for status in lagging)
    unknown = f", and unknown for {unknown_count} of {len(mirror.partitions)} partitions" if unknown_count else ""
    yield f"Last known lag: {_sum_known_lags(lagging)} records{unknown}. The source may have received more since then."
    for status in lagging:
        yield f"  {status.topic}-{status.partition}: {'unknown' if status.lag_records < 0 else status.lag_records}"


def wait_until_caught_up(client: ClusterClient, name: str, timeout_ms: int | None) -> MirrorDescription:
    """Wait until the records and group offsets that the source has now are copied, and each partition has little lag.

    Group offsets are capped at the end of the copy, so their synchronisation must begin after the records have arrived.
    """
    targets: dict[tuple[str, int], int] = {}
    started_s = polled_s = client.config.now_s()  # each description is newer than `polled_s`
    creation_deadline_s, caught_up_s = started_s + CREATION_TIMEOUT_S, math.inf

    def is_caught_up(status: MirrorPartitionStatus) -> bool:
        if status.state in (MirrorState.FAILED, MirrorState.PAUSED):
            raise CommandError(f"The mirror cannot catch up. {_explain_state(status)}")
        if status.state in (MirrorState.STOPPED, MirrorState.SOURCE_DELETED):
            return True
        if status.lag_records < 0 or status.error:
            return False
        target = targets.setdefault((status.topic, status.partition), status.source_end_offset)
        max_lag_ms = min(1000 * (polled_s - started_s), MAX_CAUGHT_UP_LAG_MS)
        return (status.lag_records == 0 or status.end_offset >= target) and 0 <= status.lag_ms <= max_lag_ms

    def is_done(mirror: MirrorDescription) -> bool:
        nonlocal polled_s, caught_up_s
        if not mirror.partitions:
            if client.config.now_s() >= creation_deadline_s:
                raise CommandError("The mirror has no topics to wait for. See `odradek mirrors describe`.")
            mirror.notes.append("The mirror has no topics yet, or you may not describe them.")
        behind = [status for status in mirror.partitions if not is_caught_up(status)]
        groups_synced_s, polled_s = polled_s - mirror.group_lag_ms / 1000, client.config.now_s()
        if behind or not mirror.partitions or mirror.errors:  # an error may be about a missing topic
            caught_up_s = math.inf
            return False
        caught_up_s = min(caught_up_s, polled_s)
        if groups_synced_s < caught_up_s and any(status.state == MirrorState.MIRRORING for status in mirror.partitions):
            mirror.notes.append("Waiting for the next synchronisation of group offsets.")
            return False
        return True

    return _wait(client, name, is_done, timeout_ms=timeout_ms, advice="Copying continues.")


def wait_for_topics(client: ClusterClient, name: str, topics: Sequence[str]) -> bool:
    """Wait briefly for a new mirror to create its topics in the background, and return whether it has."""
    backoff = client.new_backoff(CREATION_TIMEOUT_S)
    while missing := _find_missing(describe_mirror(client, name), topics):
        if not backoff.can_retry():
            break
        backoff.sleep()
    return not missing


def wait_until_promoted(
    client: ClusterClient, name: str, topics: Sequence[str] | None, timeout_ms: int | None, *, is_forced: bool
) -> MirrorDescription:
    """Wait until the topics are writable, and return the mirror with only their partitions.

    If `topics` is None, the whole mirror is being promoted, including the topics that it finds meanwhile.
    """
    advice = (
        "The promotion continues." if is_forced else "The promotion continues; `odradek mirrors resume` cancels it."
    )
    selected = frozenset(topics or ())

    def is_done(mirror: MirrorDescription) -> bool:
        if missing := _find_missing(mirror, selected):
            raise CommandError(f"Topic {min(missing)} was deleted, or you may not describe it. {advice}")
        mirror.partitions = [status for status in mirror.partitions if topics is None or status.topic in selected]
        states = {mirror.state} if topics is None else set()
        for status in mirror.partitions:
            if status.state == MirrorState.FAILED and not is_forced:
                raise CommandError(f"The promotion cannot finish. {_explain_state(status)}")
            states.add(status.state)
        if states & {MirrorState.MIRRORING, MirrorState.PAUSED}:
            raise CommandError("The promotion was cancelled.")
        if mirror.errors and MirrorState.DRAINING in states:
            mirror.notes.append("If the source is lost, promote with --force. Uncopied records are then lost too.")
        return states == {MirrorState.STOPPED}

    return _wait(client, name, is_done, timeout_ms=timeout_ms, advice=advice)


def _wait(
    client: ClusterClient,
    name: str,
    is_done: Callable[[MirrorDescription], bool],
    *,
    timeout_ms: int | None,
    advice: str,
) -> MirrorDescription:
    """Poll, also while the broker restarts, and print each obstacle once. `is_done` may edit what is reported."""
    now_s = client.config.now_s
    deadline_s = math.inf if timeout_ms is None else now_s() + timeout_ms / 1000
    printed: set[str] = set()
    try:
        with ProgressBar("copying") as progress:
            while True:
                try:
                    mirror = describe_mirror(client, name)
                except (BrokerConnectionError, ResponseError) as error:
                    if isinstance(error, ResponseError) and not is_retriable(error.code):
                        raise
                    client.close()
                    lines = [(error.message, f"Waiting for the broker: {error.message}")]
                else:
                    if is_done(mirror):
                        return mirror
                    progress.set_remaining(_sum_known_lags(mirror.partitions))
                    lines = list(_format_problems(mirror))
                if new_lines := [line for cause, line in lines if cause not in printed]:
                    progress.print("\n".join(new_lines))
                    printed.update(cause for cause, _ in lines)
                if now_s() >= deadline_s:
                    raise CommandError(f"Timed out. {advice}")
                client.config.sleep(POLL_INTERVAL_S)
    except KeyboardInterrupt:
        raise CommandError(f"Interrupted. {advice}", status=128 + signal.SIGINT) from None


def _find_missing(mirror: MirrorDescription, topics: Iterable[str]) -> set[str]:
    return set(topics) - {status.topic for status in mirror.partitions}


def _explain_state(status: MirrorPartitionStatus) -> str:
    reason = f": {to_printable(status.error).rstrip('.')}" if status.error else ""
    return f"Partition {status.topic}-{status.partition} is {status.state}{reason}. See `odradek mirrors describe`."


def _format_topics(partitions: Iterable[MirrorPartitionStatus]) -> list[str]:
    rows = []
    for topic, group in groupby(partitions, attrgetter("topic")):
        statuses = list(group)
        states = ",".join(sorted({status.state for status in statuses}))
        rows.append((topic, len(statuses), states, *_summarize_lags(statuses)))
    return _format_table("TOPIC PARTITIONS STATE LAG LAG-SECONDS", rows)


def _format_partitions(partitions: Iterable[MirrorPartitionStatus]) -> list[str]:
    rows = []
    for status in partitions:
        offsets = _if_known(status.end_offset), _if_known(status.source_end_offset)
        rows.append((status.topic, status.partition, status.state, *offsets, *_summarize_lags([status])))
    return _format_table("TOPIC PARTITION STATE END-OFFSET SOURCE-END-OFFSET LAG LAG-SECONDS", rows)


def _format_table(headers: str, rows: Iterable[Sequence[object]]) -> list[str]:
    columns = [Column(header, len(header) + 1) for header in headers.split()]
    return [line.rstrip() for line in format_table(columns, rows)]


def _format_problems(mirror: MirrorDescription) -> Iterator[tuple[str, str]]:
    """Yield the cause and the line of each problem. Partitions that retry after the same error share a line."""
    names_by_error: dict[str, list[str]] = {}
    for status in _sort(mirror.partitions):
        if status.state == MirrorState.FAILED:
            yield status.error, f"Failed: {status.topic}-{status.partition}: {to_printable(status.error)}"
        elif status.error:
            names_by_error.setdefault(status.error, []).append(f"{status.topic}-{status.partition}")
    for error, (first, *others) in names_by_error.items():
        yield error, f"Retrying: {first}{f' and {len(others)} more' if others else ''}: {to_printable(error)}"
    yield from ((error, f"Error: {to_printable(error)}") for error in mirror.errors)
    yield from ((note, f"Note: {to_printable(note)}") for note in mirror.notes)


def _summarize_lags(statuses: Sequence[MirrorPartitionStatus]) -> tuple[int | None, str | None]:
    """Return the total lag in records and the highest lag in seconds, each None if it is unknown for a partition."""
    lags, lags_ms = [status.lag_records for status in statuses], [status.lag_ms for status in statuses]
    return None if min(lags) < 0 else sum(lags), None if min(lags_ms) < 0 else f"{max(lags_ms) / 1000:.1f}"


def _sum_known_lags(statuses: Iterable[MirrorPartitionStatus]) -> int:
    return sum(max(status.lag_records, 0) for status in statuses)


def _sort(statuses: Iterable[MirrorPartitionStatus]) -> list[MirrorPartitionStatus]:
    return sorted(statuses, key=attrgetter("topic", "partition"))


def _if_known(value: int) -> int | None:
    return None if value < 0 else value
