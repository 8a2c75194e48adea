"""The form that resets the offsets of a consumer group, share group or streams group.

The preview is a GET request. It puts the new offsets in a hidden field, and the POST request commits exactly those,
whatever has been produced since.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from heapq import nsmallest
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from odradek.broker.admin import offsets
from odradek.broker.admin.client import Topic
from odradek.broker.admin.offset_reset import OffsetReset
from odradek.broker.admin.offsets import GroupOffsets, OffsetChange, ResetPlan
from odradek.broker.admin.parsing import parse_offset, parse_time_ms
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import GROUP_DESCRIBE, GROUP_READ, TOPIC_READ
from odradek.broker.web.console.actions.forms import (
    INT32_MAX,
    INT64_MAX,
    Form,
    FormError,
    find_denial,
    find_topic,
    handle_form,
    read_form,
    redirect,
    withdraw_preview,
)
from odradek.broker.web.console.client import UNAVAILABLE
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.model import OffsetRow
from odradek.broker.web.console.peers import read_group_from
from odradek.broker.web.console.readers.groups import SHARE_GROUP_TYPE, STREAMS_GROUP_TYPE
from odradek.broker.web.server import HttpError, HttpResponse

STRATEGIES = {
    "earliest": "Earliest: read everything again",
    "latest": "Latest: skip everything",
    "time": "A time",
    "offset": "An offset",
    "shift": "Shift by a number of records",
}
MAX_PARTITIONS = 10_000
"""Keeps the hidden field within the size limit of a form."""
MAX_TOPIC_CHOICES = 2_000
FIELDS = ("topic", "partitions", "strategy", "value")


class Group(NamedTuple):
    """A group as its coordinator reports it."""

    group_type: str
    state: str
    current: GroupOffsets
    rows: tuple[OffsetRow, ...] = ()
    """The partitions on the group's page, including some without an offset."""


async def reset_offsets(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /groups/ID/reset-offsets."""
    if not page.user.is_authorized(GROUP_DESCRIBE, page.name, is_audited=True):
        raise HttpError("404 Not Found", "group not found")
    form = await read_form(page)
    if response := withdraw_preview(page, form, FIELDS, "groups", page.name, "reset-offsets"):
        return response
    group, denial = await describe_group(page), find_denial(page, GROUP_READ, page.name)
    plan, position, error = ResetPlan(page.name, group.current.is_share, (), {}), None, None
    if page.request.method == "POST":  # shown again if it fails, so that the user can stop the consumers and retry
        plan = await page.run_in_executor(partial(_decode_plan, form["plan"], plan))
    elif (form["strategy"] or form["value"]) and not denial:
        try:
            position = parse_reset(page, form, STRATEGIES)
            partitions = await _select_partitions(page, form, group)
            resets = dict.fromkeys(partitions, position)
            plan = await offsets.plan_offset_reset(page.client, group.current, resets, finds_ends=True)
            form["plan"] = await page.run_in_executor(partial(_encode_plan, plan))
        except FormError as failure:
            error = failure.with_traceback(None)

    async def submit() -> HttpResponse:
        await offsets.apply_offset_reset(page.client, plan)
        return redirect("groups", page.name, reset=1)

    topics = await page.run_in_executor(
        lambda: nsmallest(MAX_TOPIC_CHOICES, {tp.topic for tp in group.current.offsets})
    )
    no_topic_label = "Choose a source topic" if group.group_type == STREAMS_GROUP_TYPE else "All topics of the group"
    return await handle_form(
        page,
        form,
        submit,
        "reset_offsets.html",
        group=group,
        topics={"": no_topic_label} | {name: name for name in (*topics, form["topic"]) if name},
        strategies=STRATEGIES,
        position=position,
        changes=plan.changes,
        error=error,
        denial=denial,
    )


async def describe_group(page: PageContext) -> Group:
    """Read the group in the path from its coordinator, or raise HttpError (404 or 503)."""
    if (detail := await read_group_from(page, await page.client.find_coordinator(page.name))) is None:
        raise HttpError("404 Not Found", "group not found")
    is_share = detail.group.group_type == SHARE_GROUP_TYPE
    try:
        current = await offsets.fetch_group_offsets(page.client, page.name, is_share=is_share)
    except FormError as error:
        raise HttpError(UNAVAILABLE, error.message) from None
    return Group(detail.group.group_type, detail.group.state, current, detail.offsets)


async def _select_partitions(page: PageContext, form: Form, group: Group) -> list[TopicPartition]:
    if form["topic"]:
        partitions = parse_partitions(form, find_topic(page, form.get_text("topic")), MAX_PARTITIONS)
    elif form.get_text("partitions"):
        raise FormError("Choose a topic to reset only some of its partitions.", "partitions")
    elif group.group_type == STREAMS_GROUP_TYPE:
        raise FormError("Choose a source topic. Resetting a repartition topic would skip or repeat records.", "topic")
    elif not 0 < len(partitions := list(group.current.offsets)) <= MAX_PARTITIONS:
        raise FormError(f"Choose between 1 and {MAX_PARTITIONS} partitions.", "topic")
    async for topic in sliced({tp.topic for tp in partitions}):
        if denial := find_denial(page, TOPIC_READ, topic):
            raise FormError(denial, "topic")
    return partitions


def parse_partitions(form: Form, topic: Topic, max_count: int) -> list[TopicPartition]:
    """Return the partitions in the field `partitions`, or all if it is empty. Raises FormError."""
    listed, count = form.get_text("partitions").replace(",", " ").split(), topic.partition_count
    if not all(text.isdecimal() and int(text) < count for text in listed):
        raise FormError(f"Enter partitions from 0 to {count - 1}, separated by commas.", "partitions")
    if len(indexes := sorted(set(map(int, listed))) or range(count)) > max_count:
        raise FormError(f"Choose at most {max_count} partitions.", "partitions")
    return [TopicPartition(topic.name, index) for index in indexes]


def parse_reset(page: PageContext, form: Form, strategies: Collection[str]) -> OffsetReset:
    """Return the position in the fields `strategy` and `value`, or raise FormError."""
    value = form.get_text("value")
    match form["strategy"] if form["strategy"] in strategies else None:
        case "earliest" | "latest" if value:
            raise FormError(
                "This choice would ignore the value that you entered. Change it, or clear the value.", "strategy"
            )
        case "earliest":
            return OffsetReset("earliest")
        case "latest":
            return OffsetReset("latest")
        case "time":
            return OffsetReset("time", parse_time_ms(value, "value", now_ms=page.components.clock.now_ms()))
        case "offset":
            return OffsetReset("offset", parse_offset(value, "value"))
        case "shift":
            return OffsetReset("shift", parse_offset(value, "value", is_signed=True))
    raise FormError("Choose a position.", "strategy")


def _encode_plan(plan: ResetPlan) -> str:
    """Return a line "name id partition_old_new_end..." for each topic. Without an old offset, it is -1."""
    return "\n".join(
        " ".join([name, plan.topic_ids[name].hex(), *map(_encode_change, rows)])
        for name, rows in groupby(plan.changes, attrgetter("partition.topic"))
    )


def _encode_change(row: OffsetChange) -> str:
    return f"{row.partition.partition}_{-1 if row.old is None else row.old}_{row.new}_{row.end}"


def _decode_plan(text: str, empty: ResetPlan) -> ResetPlan:
    changes: list[OffsetChange] = []
    topic_ids = {}
    try:
        for line in text.split("\n"):
            topic, topic_id, *entries = line.split(" ")
            topic_ids[topic] = bytes.fromhex(topic_id)
            for entry in entries:
                index, old, new, end = map(int, entry.split("_"))
                is_valid = 0 <= index <= INT32_MAX and 0 <= new <= end <= INT64_MAX and -1 <= old <= INT64_MAX
                if not is_valid or len(changes) == MAX_PARTITIONS:
                    raise ValueError(entry)
                changes.append(OffsetChange(TopicPartition(topic, index), None if old < 0 else old, new, new, end))
            if not entries:
                raise ValueError(line)
    except ValueError:
        raise HttpError("400 Bad Request", "the form has no valid preview") from None
    return empty._replace(changes=tuple(changes), topic_ids=topic_ids)
