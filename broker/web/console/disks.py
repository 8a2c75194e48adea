"""The page with this broker's disk forecast, its early deletions and the preview of a disk budget."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import NamedTuple

from odradek.broker.background.disk_budget import DirUsage, DiskBudgetManager
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import GROUP_DESCRIBE, TOPIC_DESCRIBE
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.forecast import DiskForecast
from odradek.broker.web.console.pagination import ROWS_PER_PAGE, parse_params
from odradek.broker.web.console.readers.forecast import read_forecasts
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.errors import StorageError

MAX_GROUPS = 10
_BUDGET = re.compile(r"(\d{1,18}(?:\.\d{1,3})?) ?(?:(%)|([kmgt])(i?)b?|b?)", re.IGNORECASE | re.ASCII)


class UnreadRow(NamedTuple):
    """The deleted records that a group had not read."""

    group_id: str
    record_count: int


class LossRow(NamedTuple):
    """The data that a topic has lost, or would lose, to a disk budget."""

    topic: str
    size_bytes: int = 0
    record_count: int = 0
    effective_retention_ms: int | None = None
    """None if only local copies of remote data are deleted."""
    time_ms: int | None = None
    groups: tuple[UnreadRow, ...] = ()
    group_count: int = 0


class BudgetPreview(NamedTuple):
    """The early deletions that a proposed disk budget would cause. It is sufficient if the protected data fits."""

    max_bytes: int
    is_sufficient: bool
    topics: tuple[LossRow, ...]
    emptied_partitions: tuple[str, ...]
    """The partitions that would lose all their records, up to ROWS_PER_PAGE."""


class DiskRow(NamedTuple):
    """A log directory. The forecast and the preview are None if it cannot be measured."""

    path: str
    usable_bytes: int
    budget_bytes: int | None
    forecast: DiskForecast | None
    preview: BudgetPreview | None


async def show_disks(page: PageContext) -> PageRenderers:
    """Show the losses of the topics that the user may describe and, with DESCRIBE on the cluster, the directories."""
    components, text = page.components, parse_params(page.request.query).get("budget", "").strip()
    match, rows = _BUDGET.fullmatch(text), []
    if page.user.may_describe_cluster() and components.lifecycle.current_phase == "running":
        async with components.console_readers:
            forecasts = await read_forecasts(components)
            for log_dir, space in components.log_dir_monitor.disk_space.items():
                forecast, budget, preview = forecasts.get(log_dir.path), log_dir.disk.budget, None
                if forecast is not None:
                    topics = (each for each in forecast.topics if page.user.is_authorized(TOPIC_DESCRIBE, each.topic))
                    forecast = forecast._replace(topics=tuple(topics))
                if match is not None:
                    with suppress(StorageError):
                        preview = await _preview(page, log_dir, match)
                budget_bytes = None if budget is None else budget.max_bytes
                rows.append(DiskRow(log_dir.path, space.usable_bytes, budget_bytes, forecast, preview))
    view = {"log_dirs": tuple(rows), "early_deletions": await _read_losses(page)}
    return page.page("disks.html", budget=text, is_valid=match is not None, **view)._replace(
        json_value=lambda: view, status="400 Bad Request" if text and match is None else "200 OK"
    )


async def _measure(manager: DiskBudgetManager, log_dir: LogDir, budget: re.Match[str]) -> DirUsage:
    number, percent, prefix, binary = budget.groups()
    if percent and float(number):
        return await manager.measure(log_dir, max_percent=float(number))
    unit = (1024 if binary else 1000) ** " kmgt".index((prefix or " ").lower())
    return await manager.measure(log_dir, max_bytes=max(int(float(number) * unit), 1))


async def _preview(page: PageContext, log_dir: LogDir, budget: re.Match[str]) -> BudgetPreview:
    manager, now_ms = page.components.disk_budget, page.components.clock.now_ms()
    usage = await _measure(manager, log_dir, budget)
    rows: dict[str, LossRow] = {}
    emptied = []
    splits = await manager.plan_splits(usage, now_ms)
    plan = sorted((await manager.plan(usage, splits)).items(), key=lambda item: item[1][-1].timestamp_ms)
    async for partition, segments in sliced(plan):
        row, last = rows.get(partition.tp.topic, LossRow(partition.tp.topic)), segments[-1]
        record_count = max(last.end_offset - partition.log.log_start_offset, 0) if last.is_only_copy else 0
        is_emptied = record_count and last.end_offset >= partition.log.log_end_offset
        if is_emptied and page.user.is_authorized(TOPIC_DESCRIBE, row.topic):
            emptied.append(str(partition.tp))
        rows[row.topic] = row._replace(
            size_bytes=row.size_bytes + sum(segment.size_bytes for segment in segments),
            record_count=row.record_count + record_count,
            effective_retention_ms=max(now_ms - last.timestamp_ms, 0) if last.is_only_copy else None,
        )
    freed_bytes = usage.deleted_bytes + sum(row.size_bytes for row in rows.values())
    visible = [row async for row in sliced(rows.values()) if page.user.is_authorized(TOPIC_DESCRIBE, row.topic)]
    is_sufficient = usage.spare_bytes + freed_bytes > 0
    return BudgetPreview(usage.max_bytes, is_sufficient, _select_largest(visible), tuple(emptied[-ROWS_PER_PAGE:]))


async def _read_losses(page: PageContext) -> tuple[LossRow, ...]:
    rows, is_authorized = [], page.user.is_authorized
    async for topic, loss in sliced(page.components.list_early_deletions()):
        if is_authorized(TOPIC_DESCRIBE, topic):
            groups = [UnreadRow(*each) for each in loss.unread_counts.items() if is_authorized(GROUP_DESCRIBE, each[0])]
            row = LossRow(topic, loss.size_bytes, loss.record_count, loss.effective_retention_ms, loss.time_ms)
            rows.append(row._replace(groups=tuple(groups[:MAX_GROUPS]), group_count=len(groups)))
    return _select_largest(rows)


def _select_largest(rows: list[LossRow]) -> tuple[LossRow, ...]:
    return tuple(sorted(rows, key=lambda row: -row.size_bytes)[:ROWS_PER_PAGE])
