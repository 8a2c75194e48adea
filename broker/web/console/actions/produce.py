"""The form that produces one record."""

from __future__ import annotations

import random  # noqa: TID251 - HTTP is not simulated
from collections.abc import Mapping
from functools import partial

from odradek.broker.client.requests import build_produce, parse_produce
from odradek.broker.metadata.image import TopicImage
from odradek.broker.schemas import operations
from odradek.broker.schemas.formats.framing import add_header
from odradek.broker.schemas.formats.model import SchemaError
from odradek.broker.security.acl import TOPIC_READ, TOPIC_WRITE
from odradek.broker.web.console.actions.forms import (
    REQUEST_TIMEOUT_MS,
    Form,
    FormError,
    find_denial,
    handle_form,
    read_form,
    redirect,
    require_topic,
    send_action,
)
from odradek.broker.web.console.actions.topics import find_read_only_reason
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.records.content import format_error
from odradek.broker.web.console.schema_access import SchemaAccess, find_subjects, open_schemas
from odradek.broker.web.server import MAX_BODY_BYTES, HttpResponse
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.partitioner import partition_for_key

MAX_HEADERS = 1000
MAX_ERROR_BYTES = 1000


async def produce_record(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /topics/NAME/produce."""
    topic, form = require_topic(page), await read_form(page)
    denial = find_read_only_reason(page) or find_denial(page, TOPIC_WRITE, topic.name)
    access = open_schemas(page)
    subjects = {} if denial or page.request.method == "POST" else await find_subjects(page)
    for field in subjects:
        form.setdefault(f"{field}_format", "schema")

    async def submit() -> HttpResponse:
        now_ms = page.components.clock.now_ms()
        may_write = page.user.is_authorized(TOPIC_WRITE, topic.name)
        encoded = await _encode_with_schemas(access, form, topic.name) if may_write else {}
        partition, batch = await page.run_in_executor(partial(build_record, form, topic, now_ms, encoded))
        response = await send_action(
            page,
            "produce",
            build_produce(topic.name, {partition: batch}, timeout_ms=REQUEST_TIMEOUT_MS, topic_id=topic.topic_id),
            parse_produce,
            details={"topic": topic.name, "partition": str(partition)},
            node_id=page.client.find_leader(topic.name, partition) if may_write else None,
        )
        offset = parse_produce(response)[0].base_offset
        return redirect("topics", topic.name, "produce", produced_partition=partition, produced_offset=offset)

    return await handle_form(
        page,
        form,
        submit,
        "produce.html",
        partition_count=len(topic.partitions),
        may_read=page.user.is_authorized(TOPIC_READ, topic.name),
        subjects=subjects,
        denial=denial,
    )


async def _encode_with_schemas(access: SchemaAccess | None, form: Form, topic: str) -> dict[str, bytes]:
    """Encode the fields whose format is "schema" with the latest version of their subjects, or raise FormError."""
    encoded = {}
    for field, is_null in (("key", not form["key"]), ("value", bool(form["tombstone"]))):
        if is_null or form[f"{field}_format"] != "schema":
            continue
        if access is None:
            raise FormError("This broker has no schema registry.", field)
        try:
            latest = await access.registry.get_version(f"{topic}-{field}")
            source = await access.registry.resolve(latest.definition)
            payload = await access.run(operations.encode, source, form[field].encode())
        except SchemaError as error:
            raise FormError(f"The {field} cannot be encoded: {format_error(error, MAX_ERROR_BYTES)}.", field) from None
        if len(payload) > MAX_BODY_BYTES:  # the defaults of a schema can expand a short text
            raise FormError(f"The encoded {field} is larger than {MAX_BODY_BYTES >> 20} MiB.", field)
        encoded[field] = add_header(latest.id, payload)
    return encoded


def build_record(form: Form, topic: TopicImage, now_ms: int, encoded: Mapping[str, bytes] = {}) -> tuple[int, bytes]:
    """Return the partition and the batch of a form's record, or raise FormError. Call this in an executor.

    `encoded` replaces the fields that have been encoded with a schema.
    """
    key = (encoded.get("key") or _decode_field(form, "key")) if form["key"] else None
    if form["tombstone"] and form["value"]:
        raise FormError("A tombstone has no value. Clear the value or the Tombstone box.", "value")
    value = None if form["tombstone"] else encoded.get("value") or _decode_field(form, "value")
    headers: list[tuple[str, bytes | None]] = []
    for line in filter(str.strip, form["headers"].split("\n")):
        name, separator, text = line.partition(":")
        if not separator or not name.strip() or len(headers) == MAX_HEADERS:
            raise FormError(f"Enter up to {MAX_HEADERS} headers, one per line, as name: value.", "headers")
        headers.append((name.strip(), text.strip().encode()))
    count = len(topic.partitions)
    default = random.randrange(count) if key is None else partition_for_key(key, count)
    partition = form.get_int("partition", 0, count - 1, default=default)
    timestamp_ms = form.get_time_ms("timestamp") if form["timestamp"].strip() else now_ms
    return partition, bytes(build_batch([(key, value, headers)], timestamp=timestamp_ms))


def _decode_field(form: Form, field: str) -> bytes:
    if form[f"{field}_format"] != "hex":
        return form[field].encode()
    try:
        return bytes.fromhex(form[field])
    except ValueError:
        raise FormError("Enter pairs of hexadecimal digits, such as 00 ff 2a.", field) from None
