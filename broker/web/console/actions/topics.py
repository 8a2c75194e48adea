"""The forms that create a topic, add partitions to it and delete it."""

from __future__ import annotations

from functools import partial

from odradek.broker.client.requests import BROKER_DEFAULT, build_create_topic
from odradek.broker.metadata.topic_names import INTERNAL_TOPICS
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
    REQUEST_TIMEOUT_MS,
    Form,
    FormError,
    check_topic_id,
    find_denial,
    handle_form,
    read_form,
    redirect,
    require_confirmation,
    require_topic,
    send_action,
)
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.policy import NO_DATA_ACCESS_REASON
from odradek.broker.web.server import HttpResponse
from odradek.protocol.messages.create_partitions import CreatePartitionsRequest, CreatePartitionsTopic
from odradek.protocol.messages.delete_topics import DeleteTopicsRequest, DeleteTopicState

MAX_REPLICATION_FACTOR = 2**15 - 1
INTERNAL_TOPIC_REASON = "The broker keeps its own state in this topic, so the console does not change or delete it."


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
    partition_count = form.get_int("partitions", 1, INT32_MAX, default=BROKER_DEFAULT)
    factor = form.get_int("replication_factor", 1, MAX_REPLICATION_FACTOR, default=BROKER_DEFAULT)
    configs = []
    for line in filter(str.strip, form.get_text("settings").split("\n")):
        key, separator, value = line.partition("=")
        if not separator:
            raise FormError("Enter one setting per line, as name=value.", "settings")
        configs.append((key.strip(), value.strip()))
    request = build_create_topic(
        name, timeout_ms=REQUEST_TIMEOUT_MS, partition_count=partition_count, replication_factor=factor, configs=configs
    )
    await send_action(page, "create_topic", request, lambda response: response.topics, details={"topic": name})
    return redirect("topics", name) if page.user.is_authorized(TOPIC_DESCRIBE, name) else redirect("topics")


def find_read_only_reason(page: PageContext) -> str:
    """Return why no user may change the records or partitions of the page's topic, or an empty string."""
    if page.components.is_mirror_topic(page.name):
        return "A mirror topic is read-only until it is promoted."
    return INTERNAL_TOPIC_REASON if page.name in INTERNAL_TOPICS else ""


async def add_partitions(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /topics/NAME/add-partitions. The form has the new total, so submitting it twice adds nothing more."""
    topic, form = require_topic(page), await read_form(page)

    async def submit() -> HttpResponse:
        if reason := find_read_only_reason(page):
            raise FormError(reason)
        check_topic_id(form, topic.topic_id)
        count = form.get_int("count", len(topic.partitions) + 1, INT32_MAX)
        require_confirmation(form)
        grown = CreatePartitionsTopic(name=topic.name, count=count, assignments=None)
        request = CreatePartitionsRequest(topics=[grown], timeout_ms=REQUEST_TIMEOUT_MS)
        details = {"topic": topic.name, "partitions": str(count)}
        await send_action(page, "add_partitions", request, lambda response: response.results, details=details)
        return redirect("topics", topic.name)

    denial = find_read_only_reason(page) or find_denial(page, TOPIC_ALTER, topic.name)
    return await handle_form(page, form, submit, "add_partitions.html", topic=topic, denial=denial)


async def delete_topic(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /topics/NAME/delete."""
    topic = require_topic(page)
    form = await read_form(page) if page.request.method == "POST" else Form()  # a link must not fill in the name
    is_internal = topic.name in INTERNAL_TOPICS

    async def submit() -> HttpResponse:
        if is_internal:
            raise FormError(INTERNAL_TOPIC_REASON)
        check_topic_id(form, topic.topic_id)
        if form.get_text("confirmation") != topic.name:
            raise FormError("The name does not match. Nothing was deleted.", "confirmation")
        request = DeleteTopicsRequest(topics=[DeleteTopicState(topic_id=topic.topic_id)], timeout_ms=REQUEST_TIMEOUT_MS)
        details = {"topic": topic.name}
        await send_action(page, "delete_topic", request, lambda response: response.responses, details=details)
        return redirect("topics")

    denial = INTERNAL_TOPIC_REASON if is_internal else find_denial(page, TOPIC_DELETE, topic.name)
    return await handle_form(page, form, submit, "delete_topic.html", topic=topic, denial=denial)
