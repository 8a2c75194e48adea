"""The form that checks a schema and registers it. The registry applies the user's ACLs and the compatibility rules."""

from __future__ import annotations

from typing import NamedTuple

from odradek.broker.schemas.client import RegistryClient, RegistryRequestError, parse_reference
from odradek.broker.schemas.errors import RegistryErrorCode
from odradek.broker.schemas.formats.model import MAX_DEPENDENCIES, SchemaError
from odradek.broker.web.console.actions.forms import Form, FormError, handle_form, read_form, redirect
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.schema_access import PROCESS_TIMEOUT_S, SchemaAccess, is_registry_writable, open_schemas
from odradek.broker.web.console.schemas.listing import format_for_editing
from odradek.broker.web.policy import require_data_access
from odradek.broker.web.server import HttpResponse
from odradek.protocol.stored.schema_registry import SchemaDefinition

_TEMPLATE = "new_schema.html"
_READ_ONLY_REASON = "The console only reads from an external registry. Use odradek schemas register instead."


class CompatibilityCheck(NamedTuple):
    """The registry's result for a schema, and the compatibility level of the subject."""

    is_compatible: bool
    reasons: list[str]
    level: str
    has_versions: bool


async def register_schema(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /new-schema. With the parameter `subject`, the form starts with that subject's latest version."""
    if (access := open_schemas(page, PROCESS_TIMEOUT_S)) is None:  # the registry also waits for a schema process
        return page.page("schemas.html")
    require_data_access(page.request)
    form, error = await read_form(page), None
    denial = "" if is_registry_writable(page) else _READ_ONLY_REASON
    if page.request.method != "POST" and form["subject"] and not denial:
        error = await _fill_in_latest_version(access, form)

    async def submit() -> PageRenderers | HttpResponse:
        subject, schema = form.get_text("subject"), _parse_schema(form)
        if form["check"]:
            check = await _check(access.registry, subject, schema)
            return page.page(_TEMPLATE, form=form, error=None, denial=denial, check=check)
        return redirect("schema", subject=subject, id=await _register(page, access.registry, subject, schema))

    return await handle_form(page, form, submit, _TEMPLATE, error, denial=denial, check=None)


async def _fill_in_latest_version(access: SchemaAccess, form: Form) -> FormError | None:
    try:
        schema = (await access.registry.get_version(form["subject"])).definition
        form["schema"] = await access.run(format_for_editing, schema)
    except SchemaError as error:
        is_new_subject = isinstance(error, RegistryRequestError) and error.status == 404
        return None if is_new_subject else FormError(f"The latest version could not be read: {error}")
    form["type"] = schema.schema_type
    form["references"] = "\n".join(f"{each.name}={each.subject}:{each.version}" for each in schema.references)
    return None


def _parse_schema(form: Form) -> SchemaDefinition:
    if form["references"].count("\n") > MAX_DEPENDENCIES:
        raise FormError(f"Enter at most {MAX_DEPENDENCIES} references.", "references")
    try:
        references = tuple(parse_reference(line.strip()) for line in form["references"].split("\n") if line.strip())
    except ValueError:
        raise FormError("Enter one reference per line, as name=subject:version.", "references") from None
    return SchemaDefinition(form.get_text("type"), form["schema"], references)


async def _check(registry: RegistryClient, subject: str, schema: SchemaDefinition) -> CompatibilityCheck:
    try:
        is_compatible, reasons = await registry.check_compatibility(subject, schema)
        level = await registry.get_compatibility(subject)
        return CompatibilityCheck(is_compatible, reasons, level, await _has_versions(registry, subject))
    except RegistryRequestError as error:
        raise FormError(f"The schema could not be checked: {error}") from None


async def _has_versions(registry: RegistryClient, subject: str) -> bool:
    try:
        return bool(await registry.list_versions(subject))
    except RegistryRequestError as error:
        if error.status != 404:
            raise
        return False


async def _register(page: PageContext, registry: RegistryClient, subject: str, schema: SchemaDefinition) -> int:
    """Register a schema, log and count the result, and return the schema id."""
    outcome = "NO_RESPONSE"
    try:
        schema_id = await registry.register(subject, schema)
        outcome = "NONE"
    except RegistryRequestError as error:
        outcome = next((code.name for code in RegistryErrorCode if code == error.error_code), outcome)
        result = "may not have been registered, and it is safe to retry" if error.status >= 500 else "was rejected"
        raise FormError(f"The schema {result}: {error}") from None
    finally:
        page.components.audit.record_console_action(
            "register_schema",
            principal=page.user.principal,
            host=page.user.host,
            error=outcome,
            details={"subject": subject},
        )
    return schema_id
