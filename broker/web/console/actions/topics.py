"""The forms that create a topic, add partitions to it and delete it."""

from __future__ import annotations

from functools import partial

from odradek.broker.admin import topics as operations
from odradek.broker.admin.deleted_topics import list_deleted_topics
from odradek.broker.security.acl import (
    CLUSTER_CREATE,
    CLUSTER_RESOURCE_NAME,
    TOPIC_ALTER,
    TOPIC_CREATE,
    TOPIC_DELETE,
    TOPIC_DESCRIBE,
)
from odradek.broker.web.console.actions.forms import (
    INT32_MAX,
    Form,
    FormError,
    check_topic_id,
    find_denial,
    find_topic,
    handle_form,
    read_form,
    redirect,
    require_confirmation,
    require_topic,
)
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.policy import NO_DATA_ACCESS_REASON
from odradek.broker.web.server import HttpResponse


async def create_topic(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /new-topic."""
    user, form, denial = page.user, await read_form(page), ""
    if not user.has_data_access:
        denial = NO_DATA_ACCESS_REASON
    elif not (
        user.authorizer is None
        or user.is_authorized(CLUSTER_CREATE, CLUSTER_RESOURCE_NAME)
        or user.authorizer.authorize_by_resource_type(user.principal, user.host, TOPIC_CREATE)
    ):
        denial = f"{user.principal} needs the CREATE permission on the cluster or on a topic name for this."
    return await handle_form(page, form, partial(_submit_creation, page, form), "new_topic.html", denial=denial)


async def _submit_creation(page: PageContext, form: Form) -> HttpResponse:
    name = form.get_text("name")
    lines = filter(str.strip, form.get_text("settings").split("\n"))
    await operations.create_topic(
        page.client,
        name,
        partition_count=_get_optional_int(form, "partitions"),
        replication_factor=_get_optional_int(form, "replication_factor"),
        configs=[operations.parse_config(line, "settings") for line in lines],
    )
    return redirect("topics", name) if page.user.is_authorized(TOPIC_DESCRIBE, name) else redirect("topics")


def _get_optional_int(form: Form, field: str) -> int | None:
    return form.get_int(field, -INT32_MAX, INT32_MAX) if form.get_text(field) else None


def find_read_only_reason(page: PageContext) -> str:
    """Return why no user may change the records or partitions of the page's topic, or an empty string."""
    return operations.find_read_only_reason(topic) if (topic := page.client.find_topic(page.name)) else ""


async def add_partitions(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /topics/NAME/add-partitions. The form has the new total, so submitting it twice adds nothing more."""
    topic, form = require_topic(page), await read_form(page)

    async def submit() -> HttpResponse:
        count = form.get_int("count", -INT32_MAX, INT32_MAX)
        plan = operations.plan_partition_addition([current := find_topic(page, topic.name)], count)
        check_topic_id(form, current.topic_id)
        require_confirmation(form)
        await operations.apply_partition_addition(page.client, plan)
        return redirect("topics", topic.name)

    denial = find_read_only_reason(page) or find_denial(page, TOPIC_ALTER, topic.name)
    return await handle_form(page, form, submit, "add_partitions.html", topic=topic, denial=denial)


async def delete_topic(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /topics/NAME/delete."""
    topic, plan = find_topic(page, require_topic(page).name), None
    form = await read_form(page) if page.request.method == "POST" else Form()  # a link must not fill in the name
    denial = find_denial(page, TOPIC_DELETE, topic.name)
    try:
        is_shown = not denial and (page.request.method != "POST" or form.get_text("confirmation") != topic.name)
        plan = await operations.plan_topic_deletion(page.client, [topic], counts_records=is_shown)
    except FormError as error:
        denial = error.message

    async def submit() -> HttpResponse:
        if plan is None:
            raise FormError(denial)
        check_topic_id(form, topic.topic_id)
        if form.get_text("confirmation") != topic.name:
            raise FormError("The name does not match. Nothing was deleted.", "confirmation")
        await operations.apply_topic_deletion(page.client, plan._replace(is_permanent=bool(form["permanently"])))
        is_kept = any(each.topic_id == topic.topic_id for each in await list_deleted_topics(page.client))
        return redirect("topics", deleted="topic" if is_kept else "permanently")

    return await handle_form(page, form, submit, "delete_topic.html", topic=topic, plan=plan, denial=denial)
