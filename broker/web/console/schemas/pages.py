"""The handlers for the subject list and for one version. Subjects are parameters, because paths shorten long names."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from odradek.broker.runtime.slicing import sliced
from odradek.broker.schemas.client import RegistryClient, RegistryRequestError, expect, get_member
from odradek.broker.schemas.formats.model import SchemaError
from odradek.broker.schemas.subjects import GUID_PATTERN, acl_resource_name, get_schema_path
from odradek.broker.security.acl import TOPIC_DESCRIBE
from odradek.broker.web.console.client import UNAVAILABLE
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.pagination import BAD_REQUEST, KEEP_ORDER, paginate, parse_list_query, parse_params
from odradek.broker.web.console.records.query import parse_number
from odradek.broker.web.console.schema_access import is_registry_writable, open_schemas
from odradek.broker.web.console.schemas.listing import compare_schemas, format_schema
from odradek.broker.web.policy import require_data_access
from odradek.broker.web.server import HttpError
from odradek.protocol.stored.schema_registry import SchemaVersion

NEARBY_VERSIONS = 10
"""A page links to this many versions on each side of its own, and to the first and the latest."""
_STATUS_BY_REGISTRY_STATUS = {400: BAD_REQUEST, 403: "403 Forbidden", 404: "404 Not Found", 422: BAD_REQUEST}

MAX_SUBJECT_LIST_BYTES = 2 * 1024 * 1024


async def show_subjects(page: PageContext) -> PageRenderers:
    """Serve /schemas."""
    if (access := open_schemas(page)) is None:
        return page.page("schemas.html")
    require_data_access(page.request)
    query = parse_list_query(page.request.query, KEEP_ORDER)
    with _convert_errors():
        subjects = await access.registry.list_subjects(MAX_SUBJECT_LIST_BYTES)
    page.reserve_memory(subjects)
    result = await page.run_in_executor(lambda: paginate(subjects, query, KEEP_ORDER, str))
    topics = [_find_topic(page, subject) for subject in result.rows]
    return page.page("schemas.html", page=result, topics=topics, has_actions=is_registry_writable(page))


async def show_schema(page: PageContext) -> PageRenderers:
    """Serve /schema: a `version` of a `subject`, or the version with an `id`, and its changes since `compare`."""
    if (access := open_schemas(page)) is None:
        return page.page("schemas.html")
    require_data_access(page.request)
    params, registry = parse_params(page.request.query), access.registry
    versions, compatibility, may_list = [], "", True
    with _convert_errors():
        shown = await _find_version(registry, params)
        try:
            versions = await registry.list_versions(shown.subject)
            compatibility = await registry.get_compatibility(shown.subject)
        except RegistryRequestError as error:
            may_list = error.status != 403  # a reference can be readable without the rest of its subject
            if may_list and error.status != 404:  # a soft-deleted subject has no versions
                raise
        listing = await access.run(format_schema, shown.definition)
    index = bisect_left(versions, shown.version)
    compared = versions[index - 1] if index else None
    if params.get("compare"):
        compared = parse_number(params["compare"], "version")
    difference, difference_error = None, ""
    if compared is not None:
        try:
            other = await registry.get_version(shown.subject, compared, deleted=True)
            difference = await access.run(compare_schemas, other.definition, shown.definition)
        except SchemaError as error:
            difference_error = str(error)
    nearby = versions[max(index - NEARBY_VERSIONS, 0) : index + NEARBY_VERSIONS + 1]
    return page.page(
        "schema.html",
        shown=shown,
        has_actions=is_registry_writable(page),
        is_deleted=may_list and shown.version not in versions,
        topic=_find_topic(page, shown.subject),
        versions=sorted({*versions[:1], *nearby, *versions[-1:]}),
        compatibility=compatibility,
        listing=listing,
        compared=compared,
        difference=difference,
        difference_error=difference_error,
    )


async def _find_version(registry: RegistryClient, params: Mapping[str, str]) -> SchemaVersion:
    """With an id or a GUID, `subject` only chooses among the subjects that have the schema."""
    subject = params.get("subject", "")
    if params.get("id"):
        schema_id = (
            params["id"] if re.fullmatch(GUID_PATTERN, params["id"]) else parse_number(params["id"], "schema id")
        )
        uses = expect(await registry.call("GET", *get_schema_path(schema_id), "versions", query="deleted=true"), list)
        versions = {get_member(use, "subject", str): get_member(use, "version", int) async for use in sliced(uses)}
        if not versions:
            raise RegistryRequestError(f"schema {schema_id} not found", 404)
        subject = subject if subject in versions else next(iter(versions))
        return await registry.get_version(subject, versions[subject], deleted=True)
    if params.get("version"):
        return await registry.get_version(subject, parse_number(params["version"], "version"), deleted=True)
    return await registry.get_version(subject)


def _find_topic(page: PageContext, subject: str) -> str:
    name = acl_resource_name(subject)
    exists = name != subject and name in page.client.image.topics_by_name
    return name if exists and page.user.is_authorized(TOPIC_DESCRIBE, name) else ""


@contextmanager
def _convert_errors() -> Iterator[None]:
    try:
        yield
    except RegistryRequestError as error:
        raise HttpError(_STATUS_BY_REGISTRY_STATUS.get(error.status, UNAVAILABLE), str(error)) from None
    except SchemaError as error:
        raise HttpError(UNAVAILABLE, str(error)) from None
