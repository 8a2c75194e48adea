"""The topic and group pages and their lists. In a cluster, they combine the state of all brokers."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain

from odradek.broker.runtime.names import shorten_name
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import TOPIC_DESCRIBE, TOPIC_DESCRIBE_CONFIGS
from odradek.broker.web.console.actions.settings import describe_settings
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.model import (
    GroupDetail,
    GroupRow,
    Inventory,
    OffsetRow,
    PartitionRow,
    SettingRow,
    TopicDetail,
    TopicRow,
)
from odradek.broker.web.console.pagination import (
    BAD_REQUEST,
    GROUP_SORT_KEYS,
    KEEP_ORDER,
    MAX_SEARCH_LENGTH,
    ROWS_PER_PAGE,
    TOPIC_SORT_KEYS,
    ListQuery,
    ResultPage,
    find_page,
    list_user_topics,
    paginate,
    parse_list_query,
    parse_page,
    parse_params,
    sorted_range,
    top_groups,
)
from odradek.broker.web.console.peers import (
    find_fetched_offsets,
    list_peers,
    read_from,
    read_from_all,
    read_from_peers,
    read_peer_ranges,
    read_peer_topics,
    require_group,
)
from odradek.broker.web.console.readers.groups import (
    FIRST_MEMBERS,
    MAX_TIMESTAMP_LOOKUPS,
    NO_RECORD_MS,
    SHARE_GROUP_TYPE,
    STREAMS_GROUP_TYPE,
    MemberQuery,
    read_groups,
    read_members,
    read_record_timestamps,
)
from odradek.broker.web.console.readers.health import read_broker_summary
from odradek.broker.web.console.readers.resources import (
    read_hosted_topics,
    read_inventory,
    read_partition_range,
    read_topic,
)
from odradek.broker.web.console.readers.retention import read_retention
from odradek.broker.web.console.readers.streams_groups import MAX_TOPOLOGY_ROWS, read_streams_group
from odradek.broker.web.console.schema_access import find_subjects
from odradek.broker.web.console.serialization import select_page
from odradek.broker.web.server import HttpError

NOT_FOUND = "404 Not Found"
MAX_NUMBER_DIGITS = 19
GROUPS_PER_TOPIC_PAGE = 20
SUBJECT_TIMEOUT_S = 1.0
"""A topic's page is shown without the link to a subject if the registry takes longer."""
_SUMMED_FIELDS = [
    "segment_count",
    "size_bytes",
    "record_count",
    "records_in",
    "bytes_in",
    "bytes_out",
    "pending_count",
    "remote_size_bytes",
]


async def gather_inventory(page: PageContext) -> Inventory:
    """Return the inventory of this broker, with the topic totals and the groups of all brokers that respond."""
    own = await read_from(page, page.components.config.node_id, read_inventory)
    groups, silent_ids = await read_from_peers(page, read_groups, None)
    topics = await read_peer_topics(page, groups.keys())  # a silent broker delays the page only once
    errors = [own.groups_error, *(error for _, error in groups.values())]
    errors += (f"no report from broker {node_id}" for node_id in silent_ids)

    def merge() -> Inventory:
        return own._replace(
            topics=tuple(merge_topics(own.topics, *topics.values())),
            groups=_merge_groups((own.groups, *(rows for rows, _ in groups.values()))),
            groups_error=next(filter(None, errors), ""),
        )

    return await page.run_in_executor(merge) if groups or silent_ids else own


async def show_topics(page: PageContext) -> PageRenderers:
    """List the topics."""
    query = parse_list_query(page.request.query, TOPIC_SORT_KEYS)
    own_rows = await read_from(page, page.components.config.node_id, read_hosted_topics)
    peer_ids = list_peers(page)
    results = await read_peer_topics(page, peer_ids)
    missing_brokers = [node_id for node_id in peer_ids if node_id not in results]
    broker = read_broker_summary(page.components, page.user)

    def result_page() -> ResultPage[TopicRow]:
        rows = merge_topics(own_rows, *results.values())
        return paginate(
            rows if query.shows_internal else list_user_topics(rows), query, TOPIC_SORT_KEYS, lambda row: row.name
        )

    return PageRenderers(
        lambda: page.render(
            "topics.html",
            broker=broker,
            page=result_page(),
            internal_count=len(own_rows) - len(list_user_topics(own_rows)),
            missing_brokers=missing_brokers,
            has_actions=page.user.has_data_access,
        ),
        result_page,
    )


def merge_topics(own_rows: Iterable[TopicRow], *peer_rows: Iterable[TopicRow]) -> list[TopicRow]:
    """Add the partitions that other brokers have reported. `elsewhere_count` is then the number of unreported ones."""
    rows = {row.name: row for row in own_rows}
    for peer in chain(*peer_rows):
        hosted_count = peer.partition_count - peer.offline_count - peer.elsewhere_count
        if hosted_count and (row := rows.get(peer.name)) is not None:
            sums = {
                name: (getattr(row, name) or 0) + value
                for name in _SUMMED_FIELDS
                if (value := getattr(peer, name)) is not None
            }
            rows[peer.name] = row._replace(elsewhere_count=max(row.elsewhere_count - hosted_count, 0), **sums)
    return list(rows.values())


async def show_groups(page: PageContext) -> PageRenderers:
    """List the groups."""
    query = parse_list_query(page.request.query, GROUP_SORT_KEYS)
    results, missing_brokers = await read_from_all(page, read_groups, None)
    error = next((error for _, error in results.values() if error), "")
    broker = read_broker_summary(page.components, page.user)

    def result_page() -> ResultPage[GroupRow]:
        rows = _merge_groups(rows for rows, _ in results.values())
        return paginate(rows, query, GROUP_SORT_KEYS, lambda row: row.group_id)

    return PageRenderers(
        lambda: page.render(
            "groups.html", broker=broker, page=result_page(), error=error, missing_brokers=missing_brokers
        ),
        result_page,
    )


def _merge_groups(lists: Iterable[Iterable[GroupRow]]) -> tuple[GroupRow, ...]:
    """Concatenate the lists. While its coordinator moves, a group can be in two of them."""
    return tuple({shorten_name(row.group_id): row for rows in lists for row in rows}.values())


async def show_topic(page: PageContext) -> PageRenderers:
    """Show a topic's totals, settings, consumers and partitions."""
    query = parse_list_query(page.request.query, KEEP_ORDER)
    groups_page = parse_page(params := parse_params(page.request.query), "consumers_page")
    _check_topic(page)
    if (own := await read_from(page, page.components.config.node_id, read_topic, page.name)) is None:
        raise HttpError(NOT_FOUND, "topic not found")
    peer_ids = list_peers(page)
    results = await read_peer_ranges(page, peer_ids, read_partition_range, page.name)
    missing_brokers = [node_id for node_id in peer_ids if node_id not in results]
    parts = [own, *(ranges[0] for ranges in results.values() if ranges[0] is not None)]
    broker, settings = read_broker_summary(page.components, page.user), await _read_settings(page)
    is_mirrored = page.components.is_mirror_topic(page.name)
    subjects = await find_subjects(page, SUBJECT_TIMEOUT_S)

    def build_detail() -> TopicDetail:
        ranges = filter(None, chain(*results.values()))
        led = {row.partition: row for each in ranges for row in each.partitions if not row.is_elsewhere}
        return TopicDetail(
            broker=broker,
            name=page.name,
            partitions=tuple(led.get(row.partition, row) if row.is_elsewhere else row for row in own.partitions),
            totals=merge_topics(*([part.totals] for part in parts))[0],
            settings=settings,
            groups=_merge_groups(part.groups for part in parts),
            groups_error=next((part.groups_error for part in parts if part.groups_error), ""),
            missing_brokers=tuple(missing_brokers),
        )

    def paginate_partitions(detail: TopicDetail) -> ResultPage[PartitionRow]:
        return paginate(detail.partitions, query, KEEP_ORDER, lambda row: str(row.partition))

    def render_html() -> str:
        detail = build_detail()
        group_range = find_page(groups_page, len(detail.groups), GROUPS_PER_TOPIC_PAGE)
        return page.render(
            "topic.html",
            params=params,
            group_range=group_range,
            shown_groups=top_groups(detail.groups, group_range.stop)[group_range],
            page=paginate_partitions(detail),
            is_mirrored=is_mirrored,
            subjects=subjects,
            has_actions=page.user.has_data_access,
            **detail._asdict(),
        )

    def build_json() -> dict[str, object]:
        detail = build_detail()
        shown = detail._replace(groups=top_groups(detail.groups, ROWS_PER_PAGE))
        return select_page(shown, "partitions", paginate_partitions(detail))

    return PageRenderers(render_html, build_json)


def _check_topic(page: PageContext) -> None:
    coordinators = page.components.get_coordinators()
    is_authorized = page.user.is_authorized(TOPIC_DESCRIBE, page.name, is_audited=True)
    if not is_authorized or coordinators is None or page.name not in coordinators.image.topics_by_name:
        raise HttpError(NOT_FOUND, "topic not found")


async def _read_settings(page: PageContext) -> tuple[SettingRow, ...] | None:
    """Return None if the user may not describe the settings, and no rows if they are unavailable."""
    if not page.user.is_authorized(TOPIC_DESCRIBE_CONFIGS, page.name):
        return None
    try:
        settings = await describe_settings(page) or {}
    except HttpError:
        return ()
    values = {name: setting.value for name, setting in settings.items()}
    relevant = {"cleanup.policy", "retention.ms", "retention.bytes", "segment.ms", "segment.bytes"}
    if "compact" in values.get("cleanup.policy", ""):
        relevant |= {"min.compaction.lag.ms", "max.compaction.lag.ms", "delete.retention.ms"}
    if values.get("remote.storage.enable") == "true" or page.components.is_clustered:
        relevant |= {"local.retention.ms", "local.retention.bytes"}
    return tuple(
        SettingRow(name, setting.value, setting.explain(setting.value), setting.source, setting.is_override)
        for name, setting in settings.items()
        if setting.is_override or name in relevant
    )


async def show_retention(page: PageContext) -> PageRenderers:
    """Show a partition's segments, and when the record at the requested offset will be deleted."""
    _check_topic(page)
    if not page.user.is_authorized(TOPIC_DESCRIBE_CONFIGS, page.name, is_audited=True):
        raise HttpError("403 Forbidden", "deletion times reveal the topic's settings, so they require DESCRIBE_CONFIGS")
    page_number = parse_list_query(page.request.query, KEEP_ORDER).page
    params = parse_params(page.request.query)
    partition, offset = _parse_number(params, "partition") or 0, _parse_number(params, "offset")
    leader = page.client.find_leader(page.name, partition)
    partition_count = len(page.client.image.topics_by_name[page.name].partitions)
    detail = await read_from(page, leader, read_retention, page.name, partition, offset, page_number)
    if detail is None:
        raise HttpError("503 Service Unavailable", f"partition {partition} is offline or is moving to another broker")
    return page.page(
        "retention.html",
        name=page.name,
        partition=partition,
        partition_count=partition_count,
        offset=offset,
        log=detail,
        is_mirrored=page.components.is_mirror_topic(page.name),
    )._replace(json_value=lambda: detail)


def _parse_number(params: dict[str, str], name: str) -> int | None:
    text = params.get(name, "").replace(",", "").strip()  # offsets are shown with thousands separators
    if text and not (text.isascii() and text.isdigit() and len(text) <= MAX_NUMBER_DIGITS):
        raise HttpError(BAD_REQUEST, f"{name} must be a non-negative integer")
    return int(text) if text else None


async def show_group(page: PageContext) -> PageRenderers:
    """Show a group's lag, members and offsets, as its coordinator reports them."""
    query, detail = parse_list_query(page.request.query, KEEP_ORDER), await require_group(page)
    params, member_count, streams, topology_range = (
        parse_params(page.request.query),
        detail.group.member_count,
        None,
        None,
    )
    member_query = MemberQuery(
        page=parse_page(params, "members_page"),
        topic=params.get("topic", "")[:MAX_SEARCH_LENGTH],
        partition=_parse_number(params, "partition") or 0,
    )
    if member_query != FIRST_MEMBERS:
        members, member_count = await read_from(page, detail.coordinator, read_members, page.name, member_query)
        detail = detail._replace(members=members)
    if detail.group.group_type == STREAMS_GROUP_TYPE:
        topology_page = parse_page(params, "topology_page")
        if streams := await read_from(
            page, detail.coordinator, read_streams_group, page.name, member_query, topology_page
        ):
            topology_range = find_page(
                topology_page, len(streams.topics) + streams.omitted_topic_count, MAX_TOPOLOGY_ROWS
            )
    shown_page = await page.run_in_executor(lambda: _paginate_offsets(detail.offsets, query))
    offsets = await _add_lag_seconds(page, detail, shown_page.rows)
    if fetched := await find_fetched_offsets(page, shown_page.rows):
        offsets = tuple(
            [row._replace(fetched_offset=fetched.get((row.topic, row.partition))) async for row in sliced(offsets)]
        )
    shown = detail._replace(offsets=offsets, broker=read_broker_summary(page.components, page.user))
    return PageRenderers(
        lambda: page.render(
            "group.html",
            page=_paginate_offsets(offsets, query),
            has_actions=page.user.has_data_access,
            streams=streams,
            topology_range=topology_range,
            member_query=member_query,
            member_count=member_count,
            params=params,
            **shown._asdict(),
        ),
        lambda: select_page(shown, "offsets", _paginate_offsets(offsets, query)) | {"streams": streams},
    )


def _paginate_offsets(offsets: Sequence[OffsetRow], query: ListQuery) -> ResultPage[OffsetRow]:
    return paginate(offsets, query, KEEP_ORDER, lambda row: row.topic)


async def _add_lag_seconds(
    page: PageContext, detail: GroupDetail, shown_rows: Sequence[OffsetRow]
) -> tuple[OffsetRow, ...]:
    """Ask the leaders for the ages of the next records of the rows on the page, and of those with the most lag."""

    def select_rows() -> list[OffsetRow]:
        largest = sorted_range(detail.offsets, lambda row: -(row.lag or 0), 0, MAX_TIMESTAMP_LOOKUPS)
        candidates = dict.fromkeys((*shown_rows, *largest))
        return [row for row in candidates if (row.lag or 0) > 0 and row.committed_offset >= 0][:MAX_TIMESTAMP_LOOKUPS]

    if detail.group.group_type == SHARE_GROUP_TYPE or not (rows := await page.run_in_executor(select_rows)):
        return detail.offsets
    columns = ([row.topic for row in rows], [row.partition for row in rows], [row.committed_offset for row in rows])
    results, _ = await read_from_all(page, read_record_timestamps, *columns)
    now_ms = page.components.clock.now_ms()
    updated = {
        row: row._replace(
            lag_seconds=max(now_ms - timestamp_ms, 0) / 1000,
            stalled_ms=None if timestamp_ms == NO_RECORD_MS else row.stalled_ms,
        )
        for timestamps in results.values()
        for row, timestamp_ms in zip(rows, timestamps, strict=True)
        if timestamp_ms is not None
    }
    return tuple([updated.get(row, row) async for row in sliced(detail.offsets)])
