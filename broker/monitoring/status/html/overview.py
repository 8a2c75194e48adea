"""The first page: everything at a glance."""

from __future__ import annotations

from odradek.broker.monitoring.status.html.formatting import (
    NO_VALUE,
    format_bytes,
    format_count,
    format_duration,
    format_iso_timestamp,
    format_percent,
    format_rate,
    format_time_until,
    format_timestamp,
    pluralize,
)
from odradek.broker.monitoring.status.html.groups import group_table
from odradek.broker.monitoring.status.html.layout import health_section, render_page
from odradek.broker.monitoring.status.html.markup import Child, Html, element
from odradek.broker.monitoring.status.html.sparkline import sparkline
from odradek.broker.monitoring.status.html.tables import Column, progress_bar, table
from odradek.broker.monitoring.status.html.topics import topic_table
from odradek.broker.monitoring.status.model import (
    BackgroundJobRow,
    DeliverySummary,
    LogDirMoveRow,
    LogDirRow,
    Overview,
    TimeSeries,
)
from odradek.broker.monitoring.status.pagination import top_groups, top_topics
from odradek.broker.runtime.loggers import RecentLogEntry

TOP_COUNT = 8
DISK_USAGE_WARNING_RATIO = 0.9


def render_overview(status: Overview) -> str:
    """Write the page; before there is anything to serve, how far that is."""
    sections: tuple[Child, ...]
    if status.frame.health.is_ready:
        sections = (
            _traffic(status),
            _topics(status),
            _groups(status),
            _dirs(status),
            _moves(status) if status.move_count else None,
            _jobs(status.jobs),
        )
    else:
        sections = _jobs(status.jobs), _dirs(status)
    return render_page(status.frame, "", "/", health_section(status.frame), sections, _lines(status.lines))


def _section(name: str, title: str, *contents: Child) -> Html:
    heading = element("h2", title, id=f"{name}-title")
    return element("section", heading, contents, id=name, aria_labelledby=f"{name}-title")


# --- traffic ---


def _traffic(status: Overview) -> Html:
    cards = element("div", (_card(series) for series in status.traffic), class_="cards")
    connections = f"{pluralize(status.connection_count, 'connection')} open"
    note = f"{connections}, broker {format_percent(status.busy_share)} busy"
    first = status.traffic[0]
    if first.values:
        note = f"The last {format_duration(len(first.values) * first.interval_seconds)}. {note}"
    return _section("traffic", "Traffic", cards, element("p", note, class_="note"))


def _card(series: TimeSeries) -> Html:
    value = format_rate(series.latest, series.unit)
    peak = f"peak {format_rate(max(series.values), series.unit)}" if series.values else "not measured yet"
    return element(
        "div",
        element("h3", series.name),
        element("p", value, class_="value"),
        sparkline(series),
        element("p", peak, class_="note"),
        class_="card",
    )


# --- topics and groups ---


def _topics(status: Overview) -> Html:
    topics = status.inventory.topics
    if not topics:
        return _section("topics", "Topics", element("p", "There are no topics yet.", class_="empty"))
    partitions = sum(row.partition_count for row in topics)
    total = format_bytes(sum(row.size_bytes for row in topics))
    note = f"{pluralize(len(topics), 'topic')}, {pluralize(partitions, 'partition')}, {total}"
    return _section(
        "topics",
        "Topics",
        topic_table(top_topics(topics, TOP_COUNT), "Busiest topics"),
        element("p", note, " · ", element("a", "All topics", href="/topics", id="all-topics"), class_="note"),
        _schedule(status.inventory.schedule, status.frame.identity.now_ms),
    )


def _schedule(schedule: DeliverySummary | None, now_ms: int) -> Html | None:
    """Say what scheduled topics hold back; nothing where there are none."""
    if schedule is None:
        return None
    partitions = f"{format_count(schedule.holding_count)} of {pluralize(schedule.partition_count, 'partition')}"
    held = f"{pluralize(schedule.pending_count, 'record')} held back in {partitions}"
    if schedule.next_ms is not None:
        held += f", the next due in {format_time_until(schedule.next_ms, now_ms)}"
    if schedule.mean_lateness_seconds is not None:
        late_ms = 1000 * schedule.mean_lateness_seconds
        held += f"; {pluralize(schedule.released_count, 'batch', 'es')} released, {late_ms:,.1f} ms late on average"
    return element("p", f"Scheduled delivery: {held}", class_="note", id="scheduled")


def _groups(status: Overview) -> Html:
    inventory = status.inventory
    if inventory.groups_reason:
        text = f"Groups cannot be listed now: {inventory.groups_reason}"
        return _section("groups", "Groups", element("p", text, class_="empty"))
    if not inventory.groups:
        return _section("groups", "Groups", element("p", "There are no groups yet.", class_="empty"))
    groups = inventory.groups
    note = f"{pluralize(len(groups), 'group')}, {pluralize(sum(row.member_count for row in groups), 'member')}"
    return _section(
        "groups",
        "Groups",
        group_table(top_groups(groups, TOP_COUNT), "Groups that are furthest behind"),
        element("p", note, " · ", element("a", "All groups", href="/groups", id="all-groups"), class_="note"),
    )


# --- directories ---

_DIR_COLUMNS = (
    Column("Directory"),
    Column("State"),
    Column("Logs", is_number=True),
    Column("Size of logs", is_number=True),
    Column("Room used"),
    Column("Room left", is_number=True),
)


def _dirs(status: Overview) -> Html:
    rows = (_dir(row) for row in status.inventory.log_dirs)
    return _section("dirs", "Log directories", table("dirs", "Log directories", _DIR_COLUMNS, rows))


def _dir(row: LogDirRow) -> tuple[Child, ...]:
    if not row.is_online:
        state = element("span", "offline", class_="tag bad")
    else:
        state = element(
            "span", "cordoned" if row.is_cordoned else "online", class_="tag" if row.is_cordoned else "tag ok"
        )
    used: Child = NO_VALUE
    if row.total_bytes and row.usable_bytes is not None:
        share = 1 - row.usable_bytes / row.total_bytes
        used = (
            progress_bar(
                share,
                f"{format_percent(share)} of the file system used",
                level="warn" if share > DISK_USAGE_WARNING_RATIO else "",
            ),
            element("span", format_percent(share), class_="beside"),
        )
    return (
        row.path,
        state,
        format_count(row.log_count),
        format_bytes(row.size_bytes),
        used,
        format_bytes(row.usable_bytes),
    )


_MOVE_COLUMNS = (
    Column("Partition"),
    Column("To"),
    Column("Copied"),
    Column("Left", is_number=True),
    Column("Rate", is_number=True),
    Column("Time left", is_number=True),
)


def _moves(status: Overview) -> Html:
    rest = status.move_count - len(status.moves)
    note = element("p", f"and {format_count(rest)} more", class_="note") if rest else None
    rows = (_move(row) for row in status.moves)
    return _section("moves", "Moves between directories", table("moves", "Moves that run", _MOVE_COLUMNS, rows), note)


def _move(row: LogDirMoveRow) -> tuple[Child, ...]:
    share = row.done_bytes / max(row.done_bytes + row.left_bytes, 1)
    copied = (
        progress_bar(share, f"{format_percent(share)} of {row.partition} copied", level="warn" if row.failure else ""),
        element("span", format_percent(share), class_="beside"),
    )
    left = "held up" if row.failure else format_duration(row.left_seconds)
    return (
        row.partition,
        row.destination,
        copied,
        format_bytes(row.left_bytes),
        format_rate(row.bytes_per_second, "B"),
        left,
    )


# --- work ---

_JOB_COLUMNS = (Column("Work"), Column("State"), Column("Details"))


def _jobs(jobs: tuple[BackgroundJobRow, ...]) -> Html:
    rows = (_job(job) for job in jobs)
    return _section("work", "Background work", table("work", "Background work", _JOB_COLUMNS, rows))


def _job(job: BackgroundJobRow) -> tuple[Child, ...]:
    if job.progress is None:
        return job.name, job.state, job.detail
    progress = progress_bar(job.progress, f"{job.name}: {format_percent(job.progress)} done")
    return job.name, (progress, element("span", format_percent(job.progress), class_="beside")), job.detail


# --- the log ---


def _lines(lines: tuple[RecentLogEntry, ...]) -> Html:
    if not lines:
        return _section("log", "Recent warnings", element("p", "Nothing since the start.", class_="empty"))
    return _section("log", "Recent warnings", element("ol", (_line(line) for line in lines), class_="lines"))


def _line(line: RecentLogEntry) -> Html:
    is_bad = line.level not in ("WARNING", "INFO")
    return element(
        "li",
        element("time", format_timestamp(line.time_ms), datetime=format_iso_timestamp(line.time_ms)),
        " ",
        element("span", line.level.lower(), class_=f"tag {'bad' if is_bad else 'warn'}"),
        " ",
        element("span", line.text, class_="line"),
        f" ({format_count(line.times)} times)" if line.times > 1 else None,
    )
