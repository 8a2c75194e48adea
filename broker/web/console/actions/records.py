"""The form that deletes the oldest records of a topic.

As for a reset of offsets, the preview is a GET request that puts the offsets in a hidden field. The POST request
deletes the records before exactly those offsets, and never a record that has been produced since.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from odradek.broker.admin import records
from odradek.broker.admin.records import PartitionDeletion, RecordDeletion
from odradek.broker.metadata.topic_names import CONSUMER_OFFSETS
from odradek.broker.security.acl import TOPIC_DELETE
from odradek.broker.web.console.actions.forms import (
    INT32_MAX,
    INT64_MAX,
    FormError,
    check_topic_id,
    find_denial,
    find_topic,
    handle_form,
    read_form,
    redirect,
    require_topic,
    withdraw_preview,
)
from odradek.broker.web.console.actions.offsets import parse_partitions, parse_reset
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.model import UnreadGroups
from odradek.broker.web.console.pagination import ROWS_PER_PAGE, top_groups
from odradek.broker.web.console.peers import read_from_all
from odradek.broker.web.console.readers.groups import read_unread_groups
from odradek.broker.web.server import HttpError, HttpResponse

STRATEGIES = {"time": "Records before a time", "offset": "Records before an offset", "latest": "All current records"}
MAX_PARTITIONS = 1_000
"""The preview shows every partition."""


async def delete_records(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /topics/NAME/delete-records."""
    topic, form = find_topic(page, require_topic(page).name), await read_form(page)
    if response := withdraw_preview(
        page, form, ("strategy", "value", "partitions"), "topics", page.name, "delete-records"
    ):
        return response
    denial = find_denial(page, TOPIC_DELETE, topic.name) or await records.find_deletion_refusal(page.client, topic)
    plan, position, error = RecordDeletion(topic, ()), None, None
    if page.request.method == "POST":
        plan = RecordDeletion(topic, await page.run_in_executor(partial(_decode_plan, form["plan"])))
    elif form["previewed"] and not denial:
        try:
            position = parse_reset(page, form, STRATEGIES)
            partitions = parse_partitions(form, topic, MAX_PARTITIONS)
            plan = await records.plan_record_deletion(page.client, topic, partitions, position)
        except FormError as failure:
            error = failure.with_traceback(None)
        encoded = " ".join("_".join(map(str, row)) for row in plan.partitions)
        form.update(plan=encoded, topic_id=topic.topic_id.hex(), confirmation="")  # a link must not fill in the name

    async def submit() -> HttpResponse:
        if form.get_text("confirmation") != page.name:
            raise FormError("The name does not match. Nothing was deleted.", "confirmation")
        check_topic_id(form, topic.topic_id)
        await records.apply_record_deletion(page.client, plan)
        return redirect("topics", page.name, deleted="records")

    return await handle_form(
        page,
        form,
        submit,
        "delete_records.html",
        strategies=STRATEGIES,
        position=position,
        plan=plan,
        unread=await _find_unread_groups(page, plan.partitions) if plan.partitions and not denial else None,
        error=error,
        denial=denial,
    )


def _decode_plan(plan: str) -> tuple[PartitionDeletion, ...]:
    """Parse the hidden field. An offset must not be negative, because -1 would delete all records."""
    try:
        rows = [PartitionDeletion(*map(int, entry.split("_", 3))) for entry in plan.split(" ", MAX_PARTITIONS - 1)]
    except (TypeError, ValueError):
        rows = []
    is_valid = all(
        0 <= row.partition <= INT32_MAX and 0 <= row.start < row.new_start <= row.end <= INT64_MAX for row in rows
    )
    if not rows or not is_valid:
        raise HttpError("400 Bad Request", "the form has no valid preview")
    return tuple(rows)


async def _find_unread_groups(page: PageContext, deletions: Sequence[PartitionDeletion]) -> UnreadGroups:
    indexes, starts, new_starts, _ = map(list, zip(*deletions, strict=True))
    results, _ = await read_from_all(page, read_unread_groups, page.name, indexes, starts, new_starts)
    offsets_topic = page.client.image.topics_by_name.get(CONSUMER_OFFSETS)
    coordinator_ids = {partition.leader for partition in offsets_topic.partitions} if offsets_topic else set()
    return UnreadGroups(
        rows=top_groups([row for result in results.values() for row in result.rows], ROWS_PER_PAGE),
        total=sum(result.total for result in results.values()),
        is_complete=coordinator_ids <= results.keys() and all(result.is_complete for result in results.values()),
    )
