"""Form input, error messages, and the audit of each action."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from urllib.parse import urlencode

from tornado.httputil import HTTPInputError, parse_body_arguments

from odradek.broker.admin.client import Topic
from odradek.broker.admin.errors import RECREATED_TOPIC, OperationError
from odradek.broker.admin.parsing import parse_integer, parse_time_ms
from odradek.broker.metadata.image import TopicImage
from odradek.broker.runtime.names import shorten_name
from odradek.broker.security.acl import TOPIC_DESCRIBE, AclOperation, Permission, ResourceType
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.pagination import encode_path_segment
from odradek.broker.web.policy import NO_DATA_ACCESS_REASON
from odradek.broker.web.server import HttpError, HttpResponse, text_response

FORM_CONTENT_TYPE = "application/x-www-form-urlencoded"
INT32_MAX, INT64_MAX = 2**31 - 1, 2**63 - 1
MAX_NAME_LENGTH = 4096
"""Limit on a name or setting, well below the 32767 bytes of a protocol string."""


FormError = OperationError
"""A reason to show the form again, and the name of the field that caused it, if any."""


class Form(dict[str, str]):
    """The values of a form by field name. A missing field is an empty string."""

    def __missing__(self, field: str) -> str:
        return ""

    def get_text(self, field: str) -> str:
        """Return a name or setting without surrounding whitespace, or raise FormError if it is too long."""
        if len(self[field]) > MAX_NAME_LENGTH:
            raise FormError(f"Enter at most {MAX_NAME_LENGTH} characters.", field)
        return self[field].strip()

    def get_int(self, field: str, minimum: int, maximum: int, *, default: int | None = None) -> int:
        """Return a whole number within inclusive bounds, or `default` if the field is empty. Raises FormError."""
        text = self.get_text(field)
        if not text and default is not None:
            return default
        if (value := parse_integer(text)) is not None and minimum <= value <= maximum:
            return value
        bounds = "" if maximum >= INT32_MAX else f" from {minimum} to {maximum}"
        raise FormError(f"Enter a whole number{bounds or (f' of at least {minimum}' if minimum >= 0 else '')}.", field)

    def get_time_ms(self, field: str) -> int:
        """Return a time as epoch milliseconds, or raise OperationError."""
        return parse_time_ms(self.get_text(field), field)


async def read_form(page: PageContext) -> Form:
    """Parse the body of a POST request, or else the query. Raises HttpError (400 or 415)."""
    request = page.request
    if request.method == "POST" and not request.headers.get("Content-Type", "").startswith(FORM_CONTENT_TYPE):
        raise HttpError("415 Unsupported Media Type", f"forms must be sent as {FORM_CONTENT_TYPE}")
    data = request.body if request.method == "POST" else request.query.encode("latin-1")
    return await page.run_in_executor(partial(_parse_form, data))


def _parse_form(data: bytes) -> Form:
    fields: dict[str, list[bytes]] = {}
    try:
        parse_body_arguments(FORM_CONTENT_TYPE, data, fields, {})
        # Browsers submit every line break as CRLF.
        return Form({name: values[-1].decode().replace("\r\n", "\n") for name, values in fields.items()})
    except (HTTPInputError, UnicodeDecodeError):
        raise HttpError("400 Bad Request", "the form is malformed or not UTF-8") from None


async def handle_form(
    page: PageContext,
    form: Form,
    submit: Callable[[], Awaitable[PageRenderers | HttpResponse]],
    template: str,
    error: OperationError | None = None,
    **variables: object,
) -> PageRenderers | HttpResponse:
    """Return the result of `submit` for a POST request. Otherwise, or if that fails, show the form.

    The template also receives `name`, `form` and `error` (from `submit`, or else the argument).
    """
    status = "200 OK"
    if page.request.method == "POST":
        try:
            return await submit()
        except OperationError as failure:
            error, status = failure.with_traceback(None), "422 Unprocessable Content"
        except HttpError as failure:
            error, status = FormError(f"The request failed: {failure}."), failure.status
    return page.page(template, name=page.name, form=form, error=error, **variables)._replace(status=status)


def find_denial(page: PageContext, permission: Permission, name: str) -> str:
    """Return why the user cannot use a form that needs a permission on a resource, or an empty string."""
    if not page.user.has_data_access:
        return NO_DATA_ACCESS_REASON
    return "" if page.user.is_authorized(permission, name) else _describe_missing_permission(page, permission, name)


def _describe_missing_permission(page: PageContext, permission: Permission, name: str) -> str:
    operation, resource_type = AclOperation(permission.operation).name, ResourceType(permission.resource_type).name
    resource = (
        "cluster"
        if permission.resource_type == ResourceType.CLUSTER
        else f"{resource_type.lower()} {shorten_name(name)}"
    )
    return f"{page.user.principal} needs the {operation} permission on the {resource} for this."


def require_topic(page: PageContext) -> TopicImage:
    """Return the topic in the path, or raise HttpError (404) if it does not exist or the user may not describe it."""
    topic = page.client.image.topics_by_name.get(page.name)
    if not page.user.is_authorized(TOPIC_DESCRIBE, page.name, is_audited=True) or topic is None:
        raise HttpError("404 Not Found", "topic not found")
    return topic


def find_topic(page: PageContext, name: str) -> Topic:
    """Return a topic for an operation, or raise FormError if it does not exist or the user may not describe it."""
    if (topic := page.client.find_topic(name)) is None:
        raise FormError(f"The topic {name} does not exist.", "topic")
    return topic


def withdraw_preview(page: PageContext, form: Form, fields: Sequence[str], *segments: str) -> HttpResponse | None:
    """Redirect to a new preview if a POST request asks for one, or its `fields` differ from the previewed ones.

    The inputs and the confirmation are one form, so that the confirmation of an outdated preview can be recognized.
    """
    inputs = {field: form[field] for field in fields if form[field]}
    if page.request.method != "POST":
        form["previewed"] = urlencode(inputs)
    elif form["operation"] == "preview":
        return redirect(*segments, **inputs)
    elif form["previewed"] != urlencode(inputs):
        return redirect(*segments, **inputs, edited=1)
    return None


def check_topic_id(form: Form, topic_id: bytes) -> None:
    """Raise FormError unless the form was opened for this topic, rather than for an earlier one with its name."""
    if form["topic_id"] != topic_id.hex():
        raise FormError(f"{RECREATED_TOPIC} Nothing was changed.")


def require_confirmation(form: Form) -> None:
    """Raise FormError unless the form's confirmation box is checked."""
    if not form["confirmation"]:
        raise FormError("Check the box to confirm. Nothing was changed.", "confirmation")


def redirect(*segments: str, **query: object) -> HttpResponse:
    """Redirect to a console path. The segments are escaped, so the target is never another site."""
    location = "/" + "/".join(map(encode_path_segment, segments))
    return text_response("done", "303 See Other")._replace(
        location=location + (f"?{urlencode(query)}" if query else "")
    )
