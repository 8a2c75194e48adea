"""The form that resets the offsets of a consumer group or share group.

The preview is a GET request. It puts the new offsets in a hidden field, and the POST request commits exactly those,
whatever has been produced since. The strategies are those of kafka-consumer-groups.sh --reset-offsets (KIP-122).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

from odradek.broker.api.fetch.list_offsets import EARLIEST, LATEST
from odradek.broker.metadata.image import MetadataImage, TopicImage
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import GROUP_READ, TOPIC_DESCRIBE, TOPIC_READ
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
from odradek.broker.web.server import HttpError, HttpResponse
from odradek.protocol.messages import alter_share_group_offsets as alter
from odradek.protocol.messages import describe_share_group_offsets as describe
from odradek.protocol.messages import offset_commit as commit
from odradek.protocol.messages.list_groups import ListGroupsRequest
from odradek.protocol.messages.list_offsets import ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic
from odradek.protocol.messages.offset_fetch import OffsetFetchRequest, OffsetFetchRequestGroup
from odradek.storage.types import TopicPartition

STRATEGIES = {
    "earliest": "Earliest: read everything again",
    "latest": "Latest: skip everything",
    "time": "A time",
    "offset": "An offset",
    "shift": "Shift by a number of records",
}
MAX_PARTITIONS = 10_000
"""Keeps the hidden field within the size limit of a form."""
_STALE_NOTE = "more than in the preview"
_CONSUMER_REPLICA_ID = -1
_MAX_LOGGED_OFFSETS = 10
_LAST_OFFSET_FETCH_VERSION_WITH_NAMES = 9


class Group(NamedTuple):
    """A group, and its committed offsets or start offsets on the topics that the user may describe."""

    coordinator_id: int
    is_share: bool
    state: str
    offsets: dict[TopicPartition, int]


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
    form, group = await read_form(page), await _describe_group(page)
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
    topics = sorted({tp.topic for tp in group.offsets} | {form["topic"]})
    return await handle_form(
        page,
        form,
        partial(_apply, page, form, group, changes),
        "reset_offsets.html",
        group=group,
        topics={"": "All topics of the group"} | {name: name for name in topics if name},
        strategies=STRATEGIES,
        changes=changes,
        error=preview_error,
        denial=denial,
    )


async def _describe_group(page: PageContext) -> Group:
    node_id = await page.client.find_coordinator(page.name)
    send = partial(page.client.request, node_id=node_id)
    listing = await send(ListGroupsRequest())  # the one API that covers all group types
    listed = next((each for each in listing.groups if each.group_id == page.name), None)
    if listed is None:
        if listing.error_code:
            raise HttpError(UNAVAILABLE, describe_error(listing))
        raise HttpError("404 Not Found", "group not found")
    is_share = listed.group_type.lower() == "share"
    if is_share:
        share_group = describe.DescribeShareGroupOffsetsRequestGroup(group_id=page.name, topics=None)
        (result,) = (await send(describe.DescribeShareGroupOffsetsRequest(groups=[share_group]))).groups
        rows = ((t.topic_name, p.partition_index, p.start_offset) for t in result.topics for p in t.partitions)
    else:
        request = OffsetFetchRequest(groups=[OffsetFetchRequestGroup(group_id=page.name, topics=None)])
        (result,) = (await send(request, version=_LAST_OFFSET_FETCH_VERSION_WITH_NAMES)).groups
        rows = ((t.name, p.partition_index, p.committed_offset) for t in result.topics for p in t.partitions)
    if result.error_code:
        raise HttpError(UNAVAILABLE, describe_error(result))
    offsets = {TopicPartition(topic, partition): offset async for topic, partition, offset in sliced(rows)}
    return Group(node_id, is_share, listed.group_state, offsets)


def _find_topic(page: PageContext, name: str) -> TopicImage:
    topic = page.client.image.topics_by_name.get(name)
    if topic is None or not page.user.is_authorized(TOPIC_DESCRIBE, name):
        raise FormError(f"The topic {name} does not exist.", "topic")
    return topic


def _select_partitions(page: PageContext, form: Form, group: Group) -> list[TopicPartition]:
    listed = form.get_text("partitions").replace(",", " ").split()
    if not form["topic"]:
        if listed:
            raise FormError("Choose a topic to reset only some of its partitions.", "partitions")
        return sorted(group.offsets)
    topic = _find_topic(page, form.get_text("topic"))
    count = len(topic.partitions)
    if not all(text.isdecimal() and int(text) < count for text in listed):
        raise FormError(f"Enter partitions from 0 to {count - 1}, separated by commas.", "partitions")
    return [TopicPartition(topic.name, index) for index in sorted(set(map(int, listed))) or range(count)]


async def _preview(page: PageContext, form: Form, group: Group) -> list[OffsetChange]:
    strategy, partitions = form["strategy"], _select_partitions(page, form, group)
    if not 0 < len(partitions) <= MAX_PARTITIONS:
        raise FormError(f"Choose between 1 and {MAX_PARTITIONS} partitions.", "topic")
    async for topic in sliced({tp.topic for tp in partitions}):
        if denial := find_denial(page, TOPIC_READ, topic):
            raise FormError(denial, "topic")
    requested: Mapping[TopicPartition, int] = {}
    if strategy == "time":
        requested = await _list_offsets(page, partitions, form.get_time_ms("value"))
    elif strategy == "offset":
        requested = dict.fromkeys(partitions, form.get_int("value", 0, INT64_MAX))
    elif strategy == "shift":
        shift = form.get_int("value", -INT64_MAX, INT64_MAX)
        if missing := next((tp for tp in partitions if group.offsets.get(tp, -1) < 0), None):
            raise FormError(f"Partition {missing.partition} of {missing.topic} has no offset to shift.", "partitions")
        requested = {tp: group.offsets[tp] + shift for tp in partitions}
    elif strategy not in STRATEGIES:
        raise FormError("Choose where to move the offsets.", "strategy")
    starts, ends = await _list_offsets(page, partitions, EARLIEST), await _list_offsets(page, partitions, LATEST)
    requested = {"earliest": starts, "latest": ends}.get(strategy, requested)
    changes = []
    async for tp in sliced(partitions):
        new, note = min(max(requested[tp], starts[tp]), ends[tp]), ""
        if strategy == "time" and requested[tp] < 0:
            new, note = ends[tp], "no record since that time"
        elif new != requested[tp]:
            note = "limited to the log start" if new > requested[tp] else "limited to the log end"
        changes.append(OffsetChange(tp.topic, tp.partition, _get_old_offset(group, tp), new, ends[tp], note))
    return changes


def _get_old_offset(group: Group, tp: TopicPartition) -> int | None:
    return None if (offset := group.offsets.get(tp, -1)) < 0 else offset


async def _list_offsets(
    page: PageContext, partitions: Iterable[TopicPartition], timestamp: int
) -> dict[TopicPartition, int]:
    by_leader: dict[int, dict[str, list[ListOffsetsPartition]]] = defaultdict(lambda: defaultdict(list))
    async for topic, index in sliced(partitions):
        entry = ListOffsetsPartition(partition_index=index, timestamp=timestamp)
        by_leader[page.client.find_leader(topic, index)][topic].append(entry)
    offsets = {}
    for node_id, topics in by_leader.items():
        request = ListOffsetsRequest(
            replica_id=_CONSUMER_REPLICA_ID,
            topics=[ListOffsetsTopic(name=name, partitions=entries) for name, entries in topics.items()],
            timeout_ms=REQUEST_TIMEOUT_MS,
        )
        response = await page.client.request(request, node_id=node_id)
        async for name, result in sliced((each.name, result) for each in response.topics for result in each.partitions):
            if result.error_code:
                raise FormError(f"Partition {result.partition_index} of {name}: {describe_error(result)}")
            offsets[TopicPartition(name, result.partition_index)] = result.offset
    return offsets


def _group_by_topic(changes: Iterable[OffsetChange]) -> dict[str, list[OffsetChange]]:
    by_topic = defaultdict(list)
    for change in changes:
        by_topic[change.topic].append(change)
    return by_topic


def _encode_plan(changes: Iterable[OffsetChange], image: MetadataImage) -> str:
    """Return a line "name id partition_old_new_end..." for each topic. The id detects a re-created topic."""
    return "\n".join(
        " ".join([name, _get_topic_id(image, name).hex(), *map(_encode_change, rows)])
        for name, rows in _group_by_topic(changes).items()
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
                old = _get_old_offset(group, TopicPartition(topic, partition))
                note = _STALE_NOTE if old is not None and old < min(previewed_old, new) else ""
                changes.append(OffsetChange(topic, partition, old, new, end, note))
            if not entries:
                raise ValueError(line)
    except ValueError:
        raise HttpError("400 Bad Request", "the form has no valid preview") from None
    return changes


async def _apply(page: PageContext, form: Form, group: Group, changes: list[OffsetChange]) -> HttpResponse:
    topics = {}
    async for line in sliced(form["plan"].split("\n")):
        name, topic_id, _ = line.split(" ", 2)
        topics[name] = _find_topic(page, name)
        if topics[name].topic_id.hex() != topic_id:
            raise FormError(f"The topic {name} was deleted and created again. Preview the offsets again.")
    if any(row.note == _STALE_NOTE for row in changes):
        raise FormError("The group's offsets have changed, and this would now skip more records. Preview them again.")
    build = _build_share_request if group.is_share else _build_commit_request
    request = await page.run_in_executor(lambda: build(page.name, _group_by_topic(changes), topics))

    def get_results(response: Any) -> list[Any]:
        if group.is_share and response.error_code:
            return [response]
        return [
            row for topic in (response.responses if group.is_share else response.topics) for row in topic.partitions
        ]

    details = {
        "group": page.name,
        "partitions": str(len(changes)),
        "offsets": ",".join(f"{row.topic}-{row.partition}:{row.new}" for row in changes[:_MAX_LOGGED_OFFSETS]),
    }
    await send_action(page, "reset_offsets", request, get_results, details=details, node_id=group.coordinator_id)
    return redirect("groups", page.name)


def _build_commit_request(
    group_id: str, changes: Mapping[str, list[OffsetChange]], topics: Mapping[str, TopicImage]
) -> Any:
    request = commit.OffsetCommitRequest(group_id=group_id)
    for name, rows in changes.items():
        partitions = [
            commit.OffsetCommitRequestPartition(partition_index=row.partition, committed_offset=row.new) for row in rows
        ]
        request.topics.append(commit.OffsetCommitRequestTopic(topic_id=topics[name].topic_id, partitions=partitions))
    return request


def _build_share_request(
    group_id: str, changes: Mapping[str, list[OffsetChange]], topics: Mapping[str, TopicImage]
) -> Any:
    request = alter.AlterShareGroupOffsetsRequest(group_id=group_id)
    for name, rows in changes.items():
        partitions = [
            alter.AlterShareGroupOffsetsRequestPartition(partition_index=row.partition, start_offset=row.new)
            for row in rows
        ]
        request.topics.append(alter.AlterShareGroupOffsetsRequestTopic(topic_name=name, partitions=partitions))
    return request
