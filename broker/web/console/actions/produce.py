"""The form that produces one record."""

from __future__ import annotations

import json
import random  # noqa: TID251 - HTTP is not simulated
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial

from odradek._json import parse_json
from odradek.broker.admin.errors import check_results
from odradek.broker.client.record_filter import KEY_TYPE_SIZES, parse_binary_key
from odradek.broker.client.record_json import headers_from_json
from odradek.broker.client.requests import build_produce, parse_produce
from odradek.broker.client.retention import find_max_age_ms
from odradek.broker.metadata.image import TopicImage
from odradek.broker.schemas import operations
from odradek.broker.schemas.client import RegistryRequestError
from odradek.broker.schemas.formats.framing import add_header
from odradek.broker.schemas.formats.model import SchemaError
from odradek.broker.security.acl import TOPIC_READ, TOPIC_WRITE
from odradek.broker.web.console.actions.forms import (
    Form,
    FormError,
    find_denial,
    handle_form,
    read_form,
    redirect,
    require_topic,
)
from odradek.broker.web.console.actions.resend import hash_key, read_fields
from odradek.broker.web.console.actions.topics import find_read_only_reason
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.records.content import format_error
from odradek.broker.web.console.records.decoding import RecordDecoder, find_schemas
from odradek.broker.web.console.records.pages import RecordBrowser, StoredRecord
from odradek.broker.web.console.records.query import MAX_COPIED_HEADERS
from odradek.broker.web.console.schema_access import SchemaAccess, find_subjects, open_schemas
from odradek.broker.web.server import MAX_BODY_BYTES, HttpResponse
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.partitioner import partition_for_key
from odradek.protocol.records.schema_id import SCHEMA_ID_HEADERS

MAX_ERROR_BYTES = 1000


async def produce_record(page: PageContext, browser: RecordBrowser) -> PageRenderers | HttpResponse:
    """Handle /topics/NAME/produce. `source_partition` and `source_offset` name a record to edit and send again."""
    topic, form = require_topic(page), await read_form(page)
    denial = find_read_only_reason(page) or find_denial(page, TOPIC_WRITE, topic.name)
    find_source = partial(browser.find_record, page, partition=form["source_partition"], offset=form["source_offset"])
    if form["source_offset"] and not denial and page.request.method != "POST":
        form.update(await read_fields(page, await find_source()))
    subjects = {} if denial or page.request.method == "POST" else await find_subjects(page)
    for field in subjects:
        form.setdefault(f"{field}_format", "schema")

    async def submit() -> HttpResponse:
        now_ms = page.components.clock.now_ms()
        may_write = page.user.is_authorized(TOPIC_WRITE, topic.name)
        if may_write and form["timestamp"].strip():
            _check_retained(page, now_ms - form.get_time_ms("timestamp"))
        encoded = await _encode_with_schemas(page, form, find_source) if may_write else {}
        partition, batch = await page.run_in_executor(partial(build_record, form, topic, now_ms, encoded))
        response = await page.client.send_change(
            "produce",
            build_produce(topic.name, {partition: batch}, timeout_ms=page.client.timeout_ms, topic_id=topic.topic_id),
            parse_produce,
            details={"topic": topic.name, "partition": str(partition)},
            node_id=page.client.find_leader(topic.name, partition) if may_write else None,
        )
        check_results(parse_produce(response))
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


def _check_retained(page: PageContext, age_ms: int) -> None:
    """Raise FormError if retention would delete a record of this age immediately."""
    resolver, overrides = page.components.get_config_resolver(), page.client.image.topic_config(page.name)
    max_age_ms = find_max_age_ms(lambda name: resolver.topic_value(name, overrides))
    if max_age_ms is not None and age_ms > max_age_ms:
        advice = "Enter a later time, or raise the topic's retention.ms."
        raise FormError(f"The topic would delete a record this old immediately. {advice}", "timestamp")


async def _encode_with_schemas(
    page: PageContext, form: Form, find_source: Callable[[], Awaitable[StoredRecord]]
) -> dict[str, bytes]:
    """Encode the fields whose format is "schema" (the latest) or "original" (the source's), or raise FormError."""
    access = open_schemas(page)
    encoded = {}
    for field, is_null in (("key", not form["key"]), ("value", bool(form["tombstone"]))):
        if is_null or form[f"{field}_format"] == "hex":
            continue
        if form[f"{field}_format"] not in ("schema", "original"):
            if access and not form["without_schema"]:
                await _check_has_no_schema(access, page.name, field)
            continue
        if access is None:
            raise FormError("This broker has no schema registry.", field)
        try:
            if form[f"{field}_format"] == "schema":
                latest = await access.registry.get_version(f"{page.name}-{field}")
                source = await access.registry.resolve(latest.definition)
                data = add_header(latest.id, await access.run(operations.encode, source, form[field].encode()))
            else:
                key, value = find_schemas((await find_source()).record)
                if (item := key if field == "key" else value) is None:
                    raise SchemaError("the original has no schema")
                data = await RecordDecoder(access).encode_like(item, form[field].encode())
        except SchemaError as error:
            raise FormError(f"The {field} cannot be encoded: {format_error(error, MAX_ERROR_BYTES)}.", field) from None
        if len(data) > MAX_BODY_BYTES:  # the defaults of a schema can expand a short text
            raise FormError(f"The encoded {field} is larger than {MAX_BODY_BYTES >> 20} MiB.", field)
        encoded[field] = data
    return encoded


async def _check_has_no_schema(access: SchemaAccess, topic: str, field: str) -> None:
    """Raise FormError unless the registry confirms that the topic has no subject for its "key" or "value"."""
    try:
        await access.registry.list_versions(f"{topic}-{field}")
        reason = f"The topic has a schema for the {field}. Choose the format JSON with schema"
    except SchemaError as error:
        if isinstance(error, RegistryRequestError) and error.status == 404:
            return
        reason = f"The lookup of the {field}'s schema failed: {format_error(error, MAX_ERROR_BYTES)}. Try again"
    raise FormError(f"{reason}, or check Send without a schema.", f"{field}_format")


def build_record(form: Form, topic: TopicImage, now_ms: int, encoded: Mapping[str, bytes] = {}) -> tuple[int, bytes]:
    """Return the partition and the batch of a form's record, or raise FormError. Call this in an executor.

    `encoded` replaces the fields that have been encoded with a schema.
    """
    key = _decode_field(form, "key", encoded) if form["key"] or form["key_format"] == "empty" else None
    if form["tombstone"] and form["value"]:
        raise FormError("A tombstone has no value. Clear the value or the Tombstone box.", "value")
    value = None if form["tombstone"] else _decode_field(form, "value", encoded)
    lines = list(filter(str.strip, form["headers"].split("\n")))
    if len(lines) > MAX_COPIED_HEADERS:
        raise FormError(f"Enter up to {MAX_COPIED_HEADERS} headers.", "headers")
    # A copied schema header would take precedence over the id of the latest schema.
    replaced = [SCHEMA_ID_HEADERS[field] for field in encoded if form[f"{field}_format"] == "schema"]
    headers = [(name, data) for name, data in map(_parse_header, lines) if name not in replaced]
    count = len(topic.partitions)
    default = random.randrange(count) if key is None else partition_for_key(key, count)
    if form["source_key"] == hash_key(key):  # the original's producer may use another partitioner
        default = form.get_int("source_partition", 0, count - 1)
    partition = form.get_int("partition", 0, count - 1, default=default)
    timestamp_ms = form.get_time_ms("timestamp") if form["timestamp"].strip() else now_ms
    return partition, bytes(build_batch([(key, value, headers)], timestamp=timestamp_ms))


def _parse_header(line: str) -> tuple[str, bytes | None]:
    name, separator, text = line.strip().partition(":")
    if name.startswith('["'):
        with suppress(ValueError, RecursionError):
            return headers_from_json([parse_json(line)])[0]
    elif name and separator:
        return name.strip(), text.strip().encode()
    raise FormError('Enter one header per line, as name: value or as JSON such as ["name", null].', "headers")


def _decode_field(form: Form, field: str, encoded: Mapping[str, bytes]) -> bytes:
    if field in encoded:
        return encoded[field]
    if (data_format := form[f"{field}_format"]) in KEY_TYPE_SIZES:
        try:
            return parse_binary_key(data_format, form[field])
        except ValueError:
            raise FormError(f"Enter a valid {data_format}, or choose another format.", field) from None
    if data_format == "json":
        try:
            json.loads(form[field], parse_int=str)
        except (ValueError, RecursionError) as error:
            raise FormError(f"Invalid JSON: {error}. Correct it, or choose the format Text.", field) from None
    if data_format != "hex":
        return form[field].encode()
    try:
        return bytes.fromhex(form[field])
    except ValueError:
        raise FormError("Enter pairs of hexadecimal digits, such as 00 ff 2a.", field) from None
