"""The form with which a user chooses a record for a group to skip.

The broker cannot know on which record a consumer fails, so the form never suggests one.
"""

from __future__ import annotations

import shlex
from functools import partial
from heapq import nsmallest
from typing import NamedTuple

from odradek.broker.admin.client import Topic
from odradek.broker.admin.offsets import MOVED_REASON, ResetPlan, apply_offset_reset, plan_record_skip
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.runtime.names import shorten_name
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import GROUP_DESCRIBE, GROUP_READ, TOPIC_READ
from odradek.broker.web.console.actions.forms import (
    INT64_MAX,
    Form,
    FormError,
    check_topic_id,
    find_denial,
    find_topic,
    handle_form,
    read_form,
    redirect,
)
from odradek.broker.web.console.actions.offsets import (
    MAX_TOPIC_CHOICES,
    Group,
    describe_group,
)
from odradek.broker.web.console.connect import read_connect_guide
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.model import OffsetRow
from odradek.broker.web.console.pagination import KEEP_ORDER, ResultPage, paginate, parse_list_query
from odradek.broker.web.console.peers import find_fetched_offsets
from odradek.broker.web.console.readers.groups import STREAMS_GROUP_TYPE
from odradek.broker.web.console.records.client import TopicClient
from odradek.broker.web.console.records.pages import RecordBrowser
from odradek.broker.web.console.records.scan import RecordRow
from odradek.broker.web.server import HttpError, HttpResponse
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST

MAX_COUNTED_RECORDS = 1_000
_SHARE_GROUP_REASON = (
    "A share group has no committed offset to move past one record. The broker stops delivering a record when a "
    "consumer rejects it, or when it reaches the group's delivery count limit."
)


class WaitingPartition(NamedTuple):
    """A partition whose end the group has not committed. `record` is None if no record is left before the end."""

    partition: int
    committed: int | None
    fetched_offset: int | None
    progress: OffsetRow | None
    record: RecordRow | None


class SkipPlan(NamedTuple):
    """The effect of committing the offset after `record`."""

    reset: ResetPlan
    topic: Topic
    record: RecordRow
    committed: int | None
    start_offset: int
    """The first of the skipped offsets."""
    earlier_count: int
    """The number of uncommitted records before `record`, which are skipped too."""
    aborted_count: int | None
    """How many of those are aborted. None if they were not all read, so that `earlier_count` is an upper bound."""


async def skip_record(page: PageContext, *, browser: RecordBrowser) -> PageRenderers | HttpResponse:
    """Handle /groups/ID/skip: the choice, with `offset` the confirmation, and with `skipped` the result."""
    if not page.user.is_authorized(GROUP_DESCRIBE, page.name, is_audited=True):
        raise HttpError("404 Not Found", "group not found")
    form, group = await read_form(page), await describe_group(page)
    topics = await page.run_in_executor(lambda: nsmallest(MAX_TOPIC_CHOICES, {row.topic for row in group.rows}))
    if not form["topic"] and len(topics) == 1:
        form["topic"] = topics[0]
    denial = _SHARE_GROUP_REASON if group.current.is_share else find_denial(page, GROUP_READ, page.name)
    if form["topic"] and not denial:
        denial = find_denial(page, TOPIC_READ, form["topic"])
    topic = plan = waiting = error = undo_command = None
    try:
        if form["topic"] and not denial:
            topic = find_topic(page, form.get_text("topic"))
            if form["offset"]:
                plan = await _plan(page, browser, form, group, topic)
                undo_command = _format_undo_command(page, group, topic, plan.record.partition, plan.committed)
            elif form["skipped"].isdecimal():
                partition = _parse_partition(form, topic)
                undo_command = _format_undo_command(page, group, topic, partition, _parse_committed(form))
    except FormError as failure:
        error = failure.with_traceback(None)
    if topic is not None and undo_command is None:
        waiting = await _list_waiting(page, browser, group, topic)

    async def submit() -> HttpResponse:
        if plan is None:
            raise error or FormError(denial or "Choose a record.")
        await apply_offset_reset(page.client, plan.reset)
        shown = {"partition": plan.record.partition, "skipped": plan.record.offset, "committed": form["committed"]}
        return redirect("groups", page.name, "skip", topic=plan.topic.name, **shown)

    return await handle_form(
        page,
        form,
        submit,
        "skip_record.html",
        error=error,
        denial=denial,
        group=group,
        topics=topics,
        topic=topic.name if topic else "",
        waiting=waiting,
        plan=plan,
        undo_command=undo_command,
    )


def _parse_partition(form: Form, topic: Topic) -> int:
    return form.get_int("partition", 0, topic.partition_count - 1)


def _parse_committed(form: Form) -> int | None:
    return form.get_int("committed", 0, INT64_MAX) if form["committed"] else None


async def _find_uncommitted(
    page: PageContext, group: Group, topic: str, partitions: range
) -> tuple[dict[int, range], dict[int, str]]:
    """Return the stored offsets from each partition's commit to its end, and the errors of the other partitions.

    Without a commit, a range begins where the group's lag does: at its first fetch, or else at the oldest record.
    """
    positions = {
        row.partition: row.end_offset - row.lag
        async for row in sliced(group.rows)
        if row.topic == topic and row.end_offset is not None and row.lag is not None
    }
    positions |= {
        tp.partition: offset or 0 async for tp, offset in sliced(group.current.offsets.items()) if tp.topic == topic
    }
    client = TopicClient(page.client, topic)
    errors: dict[int, str] = {}
    starts = await client.list_offsets(partitions, EARLIEST, errors)
    ends = await client.list_offsets(partitions, LATEST, errors)
    ranges = {
        index: range(max(starts[index], positions.get(index, 0)), end) async for index, end in sliced(ends.items())
    }
    return ranges, {index: f"Partition {index} cannot be read: {reason}." for index, reason in errors.items()}


async def _list_waiting(
    page: PageContext, browser: RecordBrowser, group: Group, topic: Topic
) -> ResultPage[WaitingPartition]:
    partitions, query = range(topic.partition_count), parse_list_query(page.request.query, KEEP_ORDER)
    ranges, errors = await _find_uncommitted(page, group, topic.name, partitions)
    indexes = (index for index in partitions if index in errors or ranges[index])
    shown = await page.run_in_executor(partial(paginate, indexes, query, KEEP_ORDER, str))
    readable = {index: ranges[index] for index in shown.rows if index in ranges}
    found = await browser.list_first_records(page._replace(name=topic.name), readable, limit=1, includes_aborted=False)
    progress = {row.partition: row async for row in sliced(group.rows) if row.topic == topic.name}
    fetched = await find_fetched_offsets(page, (progress[index] for index in shown.rows if index in progress))
    rows = tuple(
        WaitingPartition(
            partition=index,
            committed=group.current.offsets.get(TopicPartition(topic.name, index)),
            fetched_offset=fetched.get((topic.name, index)),
            progress=progress.get(index),
            record=RecordRow(index, 0, error=errors[index]) if index in errors else next(iter(found[index]), None),
        )
        for index in shown.rows
    )
    return ResultPage(rows, shown.total, shown.matching, shown.page_count, shown.query)


async def _plan(page: PageContext, browser: RecordBrowser, form: Form, group: Group, topic: Topic) -> SkipPlan:
    partition, offset = _parse_partition(form, topic), form.get_int("offset", 0, INT64_MAX)
    committed = group.current.offsets.get(TopicPartition(topic.name, partition))
    if page.request.method == "POST":
        check_topic_id(form, topic.topic_id)
        if _parse_committed(form) != committed:
            raise FormError(MOVED_REASON)
    reset = plan_record_skip(group.current, TopicPartition(topic.name, partition), topic.topic_id, offset)
    ranges, errors = await _find_uncommitted(page, group, topic.name, range(partition, partition + 1))
    if errors:
        raise FormError(errors[partition])
    topic_page = page._replace(name=topic.name)
    try:
        stored = await browser.find_record(topic_page, partition=str(partition), offset=str(offset))
    except HttpError as error:
        raise FormError(str(error), "offset") from None
    if stored.batch.is_control:
        raise FormError("This offset is a transaction marker, which applications never receive.", "offset")
    start_offset = ranges[partition].start
    if offset < start_offset:
        raise FormError(f"The group started after this record, at offset {start_offset:,}.", "offset")
    if offset not in ranges[partition]:
        raise FormError("Consumers cannot read this record yet.", "offset")
    earlier = range(start_offset, offset)
    found = await browser.list_first_records(
        topic_page, {partition: earlier}, limit=MAX_COUNTED_RECORDS, includes_aborted=True
    )
    rows = found[partition]
    if len(rows) == MAX_COUNTED_RECORDS or any(row.error for row in rows):
        return SkipPlan(reset, topic, stored.row, committed, start_offset, len(earlier), aborted_count=None)
    return SkipPlan(
        reset, topic, stored.row, committed, start_offset, len(rows), sum("aborted" in row.marks for row in rows)
    )


def _format_undo_command(page: PageContext, group: Group, topic: Topic, partition: int, committed: int | None) -> str:
    """Return the shell command that restores a commit or its absence. Options use "=", as a name can start with "-"."""
    is_streams = group.group_type == STREAMS_GROUP_TYPE
    tool, topic_option = ("streams-groups", "--input-topic") if is_streams else ("groups", "--topic")
    group_id = page.name if page.name.isprintable() and shorten_name(page.name) == page.name else "GROUP_ID"
    target = f"--group={shlex.quote(group_id)} {topic_option}={topic.name}:{partition}"
    connection = guide.selected.cli_options if (guide := read_connect_guide(page)) else "-b HOST:PORT"
    if committed is None:
        return f"odradek {tool} delete-offsets {target} {connection}"
    return f"odradek {tool} reset-offsets {target} --to-offset {committed} --execute {connection}"
