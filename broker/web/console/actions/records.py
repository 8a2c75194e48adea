"""The form that deletes the oldest records of a topic.

As for a reset of offsets, the preview is a GET request that puts the offsets in a hidden field. The POST request
deletes the records before exactly those offsets, and never a record that has been produced since.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.requests import build_delete_records
from odradek.broker.metadata.image import TopicImage
from odradek.broker.metadata.topic_names import CONSUMER_OFFSETS
from odradek.broker.security.acl import TOPIC_DELETE, TOPIC_DESCRIBE_CONFIGS
from odradek.broker.web.console.actions.forms import (
    INT32_MAX,
    INT64_MAX,
    REQUEST_TIMEOUT_MS,
    Form,
    FormError,
    check_topic_id,
    find_denial,
    handle_form,
    read_form,
    redirect,
    require_topic,
    send_action,
)
from odradek.broker.web.console.actions.offsets import MAX_LOGGED_OFFSETS, list_offsets, parse_partitions, parse_reset
from odradek.broker.web.console.actions.settings import describe_settings
from odradek.broker.web.console.actions.topics import find_read_only_reason
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.model import UnreadGroups
from odradek.broker.web.console.pagination import ROWS_PER_PAGE, top_groups
from odradek.broker.web.console.peers import read_from_all
from odradek.broker.web.console.readers.groups import read_unread_groups
from odradek.broker.web.server import HttpError, HttpResponse
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST

STRATEGIES = {"time": "Records before a time", "offset": "Records before an offset", "latest": "All current records"}
MAX_PARTITIONS = 1_000
"""The preview shows every partition."""


class Deletion(NamedTuple):
    """A row of the preview: the log start offset before and after the deletion, and the end offset."""

    partition: int
    start: int
    new_start: int
    end: int


async def delete_records(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /topics/NAME/delete-records."""
    topic, form = require_topic(page), await read_form(page)
    denial = find_read_only_reason(page) or find_denial(page, TOPIC_DELETE, topic.name) or await _check_policy(page)
    deletions: list[Deletion] = []
    error = None
    if page.request.method == "POST":
        deletions = await page.run_in_executor(partial(_decode_plan, form["plan"]))
    elif form["strategy"] and not denial:
        try:
            deletions = await _preview(page, form, topic)
        except FormError as failure:
            error = failure.with_traceback(None)
        except HttpError as failure:
            error = FormError(f"The offsets could not be looked up: {failure}.")
        plan = " ".join("_".join(map(str, row)) for row in deletions)
        form.update(plan=plan, topic_id=topic.topic_id.hex(), confirmation="")  # a link must not fill in the name
    return await handle_form(
        page,
        form,
        partial(_apply, page, form, deletions),
        "delete_records.html",
        strategies=STRATEGIES,
        deletions=deletions,
        unread=await _find_unread_groups(page, deletions) if deletions and not denial else None,
        error=error,
        denial=denial,
    )


async def _check_policy(page: PageContext) -> str:
    settings = await describe_settings(page) if page.user.is_authorized(TOPIC_DESCRIBE_CONFIGS, page.name) else None
    if settings and "delete" not in settings["cleanup.policy"].value:
        return "Records can be deleted only if cleanup.policy includes delete. To remove a key, produce a tombstone."
    return ""


async def _preview(page: PageContext, form: Form, topic: TopicImage) -> list[Deletion]:
    partitions = parse_partitions(form, topic)
    if len(partitions) > MAX_PARTITIONS:
        raise FormError(f"Choose at most {MAX_PARTITIONS} partitions.", "partitions")
    if form["strategy"] not in STRATEGIES:
        raise FormError("Choose which records to delete.", "strategy")
    reset = parse_reset(form)
    # LATEST comes first, so that a record that arrives after the search for a time is not included.
    listed = {
        timestamp: await list_offsets(page, partitions, timestamp)
        for timestamp in dict.fromkeys((LATEST, EARLIEST, *reset.required_timestamps(None)))
    }
    deletions = []
    for tp in partitions:
        start, end = listed[EARLIEST][tp], listed[LATEST][tp]
        new_start = min(reset.plan(tp, None, listed).offset, end)  # the broker keeps records that are not yet due
        if new_start > start:
            deletions.append(Deletion(tp.partition, start, new_start, end))
    return deletions


def _decode_plan(plan: str) -> list[Deletion]:
    """Parse the hidden field. An offset must not be negative, because -1 would delete all records."""
    try:
        rows = [Deletion(*map(int, entry.split("_", 3))) for entry in plan.split(" ", MAX_PARTITIONS - 1)]
    except (TypeError, ValueError):
        rows = []
    is_valid = all(
        0 <= row.partition <= INT32_MAX and 0 <= row.start < row.new_start <= row.end <= INT64_MAX for row in rows
    )
    if not rows or not is_valid:
        raise HttpError("400 Bad Request", "the form has no valid preview")
    return rows


async def _find_unread_groups(page: PageContext, deletions: Sequence[Deletion]) -> UnreadGroups:
    indexes, starts, new_starts, _ = map(list, zip(*deletions, strict=True))
    results, _ = await read_from_all(page, read_unread_groups, page.name, indexes, starts, new_starts)
    offsets_topic = page.client.image.topics_by_name.get(CONSUMER_OFFSETS)
    coordinator_ids = {partition.leader for partition in offsets_topic.partitions} if offsets_topic else set()
    return UnreadGroups(
        rows=top_groups([row for result in results.values() for row in result.rows], ROWS_PER_PAGE),
        total=sum(result.total for result in results.values()),
        is_complete=coordinator_ids <= results.keys() and all(result.is_complete for result in results.values()),
    )


async def _apply(page: PageContext, form: Form, deletions: Sequence[Deletion]) -> HttpResponse:
    if reason := find_read_only_reason(page):
        raise FormError(reason)
    if form.get_text("confirmation") != page.name:
        raise FormError("The name does not match. Nothing was deleted.", "confirmation")
    topic_id = require_topic(page).topic_id
    check_topic_id(form, topic_id)  # each leader also checks the id, because this broker's metadata may be stale
    is_authorized = page.user.is_authorized(TOPIC_DELETE, page.name)
    by_leader: dict[int | None, dict[TopicPartition, int]] = defaultdict(dict)
    for row in deletions:
        tp = TopicPartition(page.name, row.partition)
        by_leader[page.client.find_leader(*tp) if is_authorized else None][tp] = row.new_start
    applied_count = 0
    for node_id, offsets in by_leader.items():
        logged = ",".join(f"{tp.partition}:{offsets[tp]}" for tp in list(offsets)[:MAX_LOGGED_OFFSETS])
        try:
            await send_action(
                page,
                "delete_records",
                build_delete_records(offsets, timeout_ms=REQUEST_TIMEOUT_MS, topic_ids={page.name: topic_id}),
                lambda response: response.topics[0].partitions,
                details={"topic": page.name, "partitions": str(len(offsets)), "offsets": logged},
                node_id=node_id,
            )
        except (FormError, HttpError) as error:
            if not applied_count:
                raise
            done = f"Other brokers have deleted the records of {applied_count} of {len(deletions)} partitions"
            raise FormError(f"{done}, and it is safe to submit again. Broker {node_id} failed: {error}") from None
        applied_count += len(offsets)
    return redirect("topics", page.name)
