"""The Mirrors page. It shows the DescribeMirrors response for the user, which covers all brokers."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from odradek.broker.admin.errors import describe_error
from odradek.broker.monitoring.mirrors import MirrorProgress
from odradek.broker.web.console.client import UNAVAILABLE
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.pagination import ListQuery, ResultPage, SortKey, paginate, parse_list_query
from odradek.broker.web.server import HttpError
from odradek.protocol.errors import ErrorCode

if TYPE_CHECKING:
    from odradek.protocol.messages.describe_mirrors import MirrorDescription, MirrorPartitionStatus

MAX_MESSAGES = 10
"""The number of errors, and of notes, that are shown for a mirror."""
SORT_KEYS: Mapping[str, SortKey] = {
    "state": lambda row: (row.state != "FAILED", not row.warning, not row.error, row.state, row.topic, row.partition),
    "name": lambda row: (row.topic, row.partition),
    "records": lambda row: (-(row.lag_records or 0), row.topic, row.partition),
    "seconds": lambda row: (-(row.lag_seconds or 0), row.topic, row.partition),
}


class MirrorPartitionRow(NamedTuple):
    """A `MirrorPartitionStatus`, with None for unknown values."""

    mirror: str
    topic: str
    partition: int
    state: str
    end_offset: int | None
    source_end_offset: int | None
    lag_records: int | None
    lag_seconds: float | None
    error: str
    warning: str
    gap_end_offset: int | None


class MirrorRow(NamedTuple):
    """A mirror and its `MirrorProgress`. `omitted_count` is the number of errors and notes that are not listed."""

    name: str
    state: str
    source_cluster_id: str
    state_counts: dict[str, int]
    lag_records: int | None
    max_lag_seconds: float | None
    errors: tuple[str, ...]
    notes: tuple[str, ...]
    omitted_count: int


class MirrorsView(NamedTuple):
    """All mirrors, and one page of their partitions."""

    mirrors: tuple[MirrorRow, ...]
    partitions: ResultPage[MirrorPartitionRow]


async def show_mirrors(page: PageContext) -> PageRenderers:
    """List the mirrors and their partitions, by default with the failed ones first."""
    query = parse_list_query(page.request.query, SORT_KEYS)
    mirrors = await _describe(page) if page.components.list_mirrors() else []  # the request would load the feature
    for mirror in mirrors:
        page.reserve_memory(mirror.partitions)
    view = await page.run_in_executor(lambda: _build_view(mirrors, query))
    return page.page("mirrors.html", quote=shlex.quote, **view._asdict())._replace(json_value=lambda: view)


async def _describe(page: PageContext) -> Sequence[MirrorDescription]:
    from odradek.protocol.messages.describe_mirrors import DescribeMirrorsRequest, DescribeMirrorsResponse

    response: DescribeMirrorsResponse = await page.client.request(DescribeMirrorsRequest())
    if response.error_code:
        status = "403 Forbidden" if response.error_code == ErrorCode.CLUSTER_AUTHORIZATION_FAILED else UNAVAILABLE
        raise HttpError(status, describe_error(response.error_code, response.error_message))
    return response.mirrors


def _build_view(mirrors: Sequence[MirrorDescription], query: ListQuery) -> MirrorsView:
    rows = (_build_partition_row(mirror.name, status) for mirror in mirrors for status in mirror.partitions)
    return MirrorsView(
        mirrors=tuple(map(_build_mirror_row, mirrors)),
        partitions=paginate(rows, query, SORT_KEYS, lambda row: f"{row.mirror} {row.topic}-{row.partition}"),
    )


def _build_mirror_row(mirror: MirrorDescription) -> MirrorRow:
    progress = MirrorProgress()
    for status in mirror.partitions:
        progress.add(status)
    return MirrorRow(
        name=mirror.name,
        state=mirror.state,
        source_cluster_id=mirror.source_cluster_id,
        state_counts=dict(progress.state_counts.most_common()),
        lag_records=progress.lag_records,
        max_lag_seconds=progress.max_lag_seconds,
        errors=tuple(mirror.errors[:MAX_MESSAGES]),
        notes=tuple(mirror.notes[:MAX_MESSAGES]),
        omitted_count=len(mirror.errors[MAX_MESSAGES:]) + len(mirror.notes[MAX_MESSAGES:]),
    )


def _build_partition_row(mirror: str, status: MirrorPartitionStatus) -> MirrorPartitionRow:
    return MirrorPartitionRow(
        mirror=mirror,
        topic=status.topic,
        partition=status.partition,
        state=status.state,
        end_offset=None if status.end_offset < 0 else status.end_offset,
        source_end_offset=None if status.source_end_offset < 0 else status.source_end_offset,
        lag_records=None if status.lag_records < 0 else status.lag_records,
        lag_seconds=None if status.lag_ms < 0 else status.lag_ms / 1000,
        error=status.error,
        warning=status.warning,
        gap_end_offset=status.gap_end_offset or None,
    )
