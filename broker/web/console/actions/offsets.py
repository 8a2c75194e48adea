"""The form that resets the offsets of a consumer group, share group or streams group.

The preview is a GET request. It puts the new offsets in a hidden field, and the POST request commits exactly those,
whatever has been produced since. The offsets are computed as for `odradek groups reset-offsets`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from functools import partial
from heapq import nsmallest
from itertools import groupby, islice
from operator import attrgetter
from typing import Any, NamedTuple

from odradek.broker.client import requests
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.offset_reset import NoCommittedOffset, OffsetReset
from odradek.broker.metadata.image import MetadataImage, TopicImage
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import GROUP_DESCRIBE, GROUP_READ, TOPIC_DESCRIBE, TOPIC_READ
from odradek.broker.web.console.actions.forms import (
    INT32_MAX,
    INT64_MAX,
    REQUEST_TIMEOUT_MS,
    Form,
    FormError,
    describe_error,
    find_denial,
    handle_form,
    read_form,
    redirect,
    send_action,
)
from odradek.broker.web.console.client import UNAVAILABLE
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.model import OffsetRow
from odradek.broker.web.console.peers import read_group_from
from odradek.broker.web.console.readers.groups import SHARE_GROUP_TYPE, STREAMS_GROUP_TYPE
from odradek.broker.web.server import HttpError, HttpResponse
from odradek.protocol.messages.list_offsets import (
    LATEST,
)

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
_STALE_NOTE = "more than in the preview"
MAX_LOGGED_OFFSETS = 10


class Group(NamedTuple):
    """A group, and its committed offsets or start offsets on the topics that the user may describe."""

    coordinator_id: int
    group_type: str
    state: str
    offsets: dict[TopicPartition, int | None]
    """None if a share group has state for a partition but no start offset yet."""
    rows: tuple[OffsetRow, ...] = ()
    """The partitions on the group's page, including some without an offset."""

    @property
    def is_share(self) -> bool:
        """Whether the group has start offsets instead of committed offsets."""
        return self.group_type == SHARE_GROUP_TYPE


class OffsetChange(NamedTuple):
    """A row of the preview. `old` is None without a committed offset, and `note` explains an adjusted offset."""

    topic: str
    partition: int
    old: int | None
    new: int
    end: int
    note: str


async def reset_offsets(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /groups/ID/reset-offsets."""
    if not page.user.is_authorized(GROUP_DESCRIBE, page.name, is_audited=True):
        raise HttpError("404 Not Found", "group not found")
    form, group = await read_form(page), await describe_group(page)
    denial = find_denial(page, GROUP_READ, page.name)
    changes: list[OffsetChange] = []
    preview_error = None
    if page.request.method == "POST":  # shown again if it fails, so that the user can stop the consumers and retry
        changes = await page.run_in_executor(partial(_decode_plan, form["plan"], group))
    elif form["strategy"] and not denial:
        try:
            changes = await _preview(page, form, group)
            form["plan"] = await page.run_in_executor(partial(_encode_plan, changes, page.client.image))
        except FormError as error:
            preview_error = error.with_traceback(None)
        except HttpError as error:
            preview_error = FormError(f"The offsets could not be looked up: {error}.")
    topics = await page.run_in_executor(lambda: nsmallest(MAX_TOPIC_CHOICES, {tp.topic for tp in group.offsets}))
    no_topic_label = "Choose a source topic" if group.group_type == STREAMS_GROUP_TYPE else "All topics of the group"
    return await handle_form(
        page,
        form,
        partial(_apply, page, form, group, changes),
        "reset_offsets.html",
        group=group,
        topics={"": no_topic_label} | {name: name for name in (*topics, form["topic"]) if name},
        strategies=STRATEGIES,
        changes=changes,
        error=preview_error,
        denial=denial,
    )


async def describe_group(page: PageContext) -> Group:
    """Read the group in the path from its coordinator, or raise HttpError (404 or 503)."""
    node_id = await page.client.find_coordinator(page.name)
    send = partial(page.client.request, node_id=node_id)
    if (detail := await read_group_from(page, node_id)) is None:
        raise HttpError("404 Not Found", "group not found")
    is_share = detail.group.group_type == SHARE_GROUP_TYPE
    if is_share:
        response = await send(requests.build_describe_share_offsets(page.name))
    else:
        response = await send(requests.build_offset_fetch(page.name), version=requests.MAX_OFFSET_FETCH_VERSION)
    result = requests.get_group_result(response)
    if result.error_code:
        raise HttpError(UNAVAILABLE, describe_error(result.error_code, getattr(result, "error_message", None)))
    offsets = await page.run_in_executor(partial(_parse_offsets, result, is_share))
    return Group(node_id, detail.group.group_type, detail.group.state, offsets, detail.offsets)


def _parse_offsets(result: Any, is_share: bool) -> dict[TopicPartition, int | None]:
    if is_share:
        return {tp: info.start_offset for tp, info in requests.parse_share_offsets(result).items()}
    return {tp: committed.offset for tp, committed in requests.parse_committed_offsets(result).items()}


def find_topic(page: PageContext, name: str) -> TopicImage:
    """Return a topic, or raise FormError if it does not exist or the user may not describe it."""
    topic = page.client.image.topics_by_name.get(name)
    if topic is None or not page.user.is_authorized(TOPIC_DESCRIBE, name):
        raise FormError(f"The topic {name} does not exist.", "topic")
    return topic


def _select_partitions(page: PageContext, form: Form, group: Group) -> list[TopicPartition]:
    if not form["topic"]:
        if form.get_text("partitions"):
            raise FormError("Choose a topic to reset only some of its partitions.", "partitions")
        if group.group_type == STREAMS_GROUP_TYPE:
            raise FormError(
                "Choose a source topic. Resetting a repartition topic would skip or repeat records.", "topic"
            )
        return sorted(group.offsets)
    return parse_partitions(form, find_topic(page, form.get_text("topic")))


def parse_partitions(form: Form, topic: TopicImage) -> list[TopicPartition]:
    """Return the partitions in the field `partitions`, or all if it is empty. Raises FormError."""
    listed, count = form.get_text("partitions").replace(",", " ").split(), len(topic.partitions)
    if not all(text.isdecimal() and int(text) < count for text in listed):
        raise FormError(f"Enter partitions from 0 to {count - 1}, separated by commas.", "partitions")
    return [TopicPartition(topic.name, index) for index in sorted(set(map(int, listed))) or range(count)]


async def _preview(page: PageContext, form: Form, group: Group) -> list[OffsetChange]:
    partitions = _select_partitions(page, form, group)
    if not 0 < len(partitions) <= MAX_PARTITIONS:
        raise FormError(f"Choose between 1 and {MAX_PARTITIONS} partitions.", "topic")
    async for topic in sliced({tp.topic for tp in partitions}):
        if denial := find_denial(page, TOPIC_READ, topic):
            raise FormError(denial, "topic")
    reset = parse_reset(form)
    listed = {
        timestamp: await list_offsets(page, partitions, timestamp)
        for timestamp in dict.fromkeys((*reset.required_timestamps(None), LATEST))
    }
    changes = []
    async for tp in sliced(partitions):
        old, note = group.offsets.get(tp), ""
        try:
            new, requested = reset.plan(tp, old, listed)
        except NoCommittedOffset:
            raise FormError(f"Partition {tp.partition} of {tp.topic} has no offset to shift.", "partitions") from None
        if requested is None:
            note = "no record since that time"
        elif new != requested:
            note = "limited to the log start" if new > requested else "limited to the log end"
        end = max(listed[LATEST][tp], new)  # a time can select a scheduled record that consumers cannot see yet
        changes.append(OffsetChange(tp.topic, tp.partition, old, new, end, note))
    return changes


def parse_reset(form: Form) -> OffsetReset:
    """Return the position in the fields `strategy` and `value`, or raise FormError."""
    match form["strategy"]:
        case "earliest":
            return OffsetReset("earliest")
        case "latest":
            return OffsetReset("latest")
        case "time":
            return OffsetReset("time", form.get_time_ms("value"))
        case "offset":
            return OffsetReset("offset", form.get_int("value", 0, INT64_MAX))
        case "shift":
            return OffsetReset("shift", form.get_int("value", -INT64_MAX, INT64_MAX))
    raise FormError("Choose where to move the offsets.", "strategy")


async def list_offsets(
    page: PageContext, partitions: Iterable[TopicPartition], timestamp: int
) -> dict[TopicPartition, int]:
    """Ask the leaders for the offsets at a timestamp. Raises FormError or HttpError."""
    by_leader = defaultdict(list)
    async for tp in sliced(partitions):
        by_leader[page.client.find_leader(*tp)].append(tp)
    offsets = {}
    for node_id, led in by_leader.items():
        build = partial(requests.build_list_offsets, led, timestamp, timeout_ms=REQUEST_TIMEOUT_MS)
        response = await page.client.request(await page.run_in_executor(build), node_id=node_id)
        async for tp, code, offset in sliced(requests.parse_list_offsets(response)):
            if code:
                raise FormError(f"Partition {tp.partition} of {tp.topic}: {describe_error(code)}")
            offsets[tp] = offset
    return offsets


def _encode_plan(changes: Iterable[OffsetChange], image: MetadataImage) -> str:
    """Return a line "name id partition_old_new_end..." for each topic. The id detects a re-created topic."""
    return "\n".join(
        " ".join([name, _get_topic_id(image, name).hex(), *map(_encode_change, rows)])
        for name, rows in groupby(changes, attrgetter("topic"))
    )


def _encode_change(row: OffsetChange) -> str:
    return f"{row.partition}_{row.new if row.old is None else row.old}_{row.new}_{row.end}"


def _get_topic_id(image: MetadataImage, name: str) -> bytes:
    return b"\0" if (topic := image.topics_by_name.get(name)) is None else topic.topic_id


def _decode_plan(plan: str, group: Group) -> list[OffsetChange]:
    changes: list[OffsetChange] = []
    try:
        for line in plan.split("\n"):
            topic, _, *entries = line.split(" ")
            for entry in entries:
                partition, previewed_old, new, end = map(int, entry.split("_"))
                if not (0 <= partition <= INT32_MAX and 0 <= new <= end <= INT64_MAX) or len(changes) == MAX_PARTITIONS:
                    raise ValueError(entry)
                old = group.offsets.get(TopicPartition(topic, partition))
                note = _STALE_NOTE if old is not None and old < min(previewed_old, new) else ""
                changes.append(OffsetChange(topic, partition, old, new, end, note))
            if not entries:
                raise ValueError(line)
    except ValueError:
        raise HttpError("400 Bad Request", "the form has no valid preview") from None
    return changes


async def _apply(page: PageContext, form: Form, group: Group, changes: list[OffsetChange]) -> HttpResponse:
    topic_ids = {}
    async for line in sliced(form["plan"].split("\n")):
        name, topic_id, _ = line.split(" ", 2)
        topic_ids[name] = find_topic(page, name).topic_id
        if topic_ids[name].hex() != topic_id:
            raise FormError(f"The topic {name} was deleted and created again. Preview the offsets again.")
    if any(row.note == _STALE_NOTE for row in changes):
        raise FormError("The group's offsets have changed, and this would now skip more records. Preview them again.")
    offsets = {TopicPartition(row.topic, row.partition): row.new async for row in sliced(changes)}
    await commit_offsets(page, "reset_offsets", group, offsets, topic_ids)
    return redirect("groups", page.name, reset=1)


async def commit_offsets(
    page: PageContext, action: str, group: Group, offsets: dict[TopicPartition, int], topic_ids: dict[str, bytes]
) -> None:
    """Store the offsets of a group without members, and audit this as `action`. Raises FormError."""
    build = (
        requests.build_alter_share_offsets
        if group.is_share
        else partial(requests.build_offset_commit, topic_ids=topic_ids)
    )
    get_results = requests.parse_alter_share_offsets if group.is_share else requests.parse_offset_commit
    request = await page.run_in_executor(lambda: build(page.name, offsets))
    details = {
        "group": page.name,
        "partitions": str(len(offsets)),
        "offsets": ",".join(f"{tp}:{offset}" for tp, offset in islice(offsets.items(), MAX_LOGGED_OFFSETS)),
    }
    node_id = group.coordinator_id if page.user.is_authorized(GROUP_READ, page.name) else None
    await send_action(page, action, request, get_results, details=details, node_id=node_id)
