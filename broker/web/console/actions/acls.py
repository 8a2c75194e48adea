"""The list of ACLs, and the forms that create and delete them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import IntEnum
from hashlib import sha256
from typing import Any, NamedTuple, TypeVar

from odradek.broker.admin.acls import AclPlan, ResourcePattern, apply_acl_plan, describe_acls, plan_acl_change
from odradek.broker.admin.operator import Operator
from odradek.broker.client.errors import ResponseError, is_retriable
from odradek.broker.security.acl import (
    CLUSTER_ALTER,
    CLUSTER_DESCRIBE,
    CLUSTER_RESOURCE_NAME,
    PATTERN_HINT,
    VALID_OPERATIONS,
    WILDCARD,
    Acl,
    AclOperation,
    AclPermissionType,
    PatternType,
    ResourceType,
    find_acl_mistake,
    find_pattern_mistake,
    is_user_principal,
    normalize_host,
    parse_pattern,
)
from odradek.broker.web.console.actions.forms import (
    Form,
    FormError,
    find_denial,
    handle_form,
    read_form,
    redirect,
)
from odradek.broker.web.console.client import UNAVAILABLE
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.pagination import ListQuery, ResultPage, paginate, parse_list_query, parse_params
from odradek.broker.web.policy import FORBIDDEN
from odradek.broker.web.server import HttpError, HttpResponse
from odradek.protocol.errors import ErrorCode

Choice = TypeVar("Choice", bound=IntEnum)

NO_AUTHORIZER_REASON = (
    "This broker has no authorizer, so every client that can connect has full access. "
    "Set authorizer.class.name to use ACLs."
)
RESOURCE_TYPES = {each.name: each.name.capitalize().replace("_", " ") for each in VALID_OPERATIONS}
ACL_SORT_KEYS = {"": lambda acl: (acl.principal, acl)}
_FILTER_FIELDS = ("q", "resource_type", "resource_name")
_MAX_REDIRECT_SEARCH_LENGTH = 128


class AclRow(NamedTuple):
    """An ACL with the names of its codes. `digest` identifies it in links, for which its names can be too long."""

    principal: str
    resource_type: str
    resource_name: str
    pattern_type: str
    permission_type: str
    operation: str
    host: str
    digest: str
    mistake: str


def build_acl_row(acl: Acl) -> AclRow:
    """Describe an ACL for a page."""
    return AclRow(
        principal=acl.principal,
        resource_type=ResourceType(acl.resource_type).name,
        resource_name=acl.resource_name,
        pattern_type=PatternType(acl.pattern_type).name,
        permission_type=AclPermissionType(acl.permission_type).name,
        operation=AclOperation(acl.operation).name,
        host=acl.host,
        digest=compute_digest(acl),
        mistake=find_acl_mistake(acl),
    )


def paginate_acls(acls: Iterable[Acl], query: ListQuery, get_name: Callable[[Acl], str]) -> ResultPage[AclRow]:
    """Like `paginate`. Rows are built only for the requested page, because their digests are slow to compute."""
    result: ResultPage[Any] = paginate(acls, query, ACL_SORT_KEYS, get_name)
    return result._replace(rows=tuple(map(build_acl_row, result.rows)))


def compute_digest(value: object) -> str:
    """Return a short text that identifies an ACL or a plan in a link or a form."""
    return sha256(ascii(value).encode()).hexdigest()[:32]


@contextmanager
def open_operator(page: PageContext) -> Iterator[Operator]:
    """Yield the page's user for operations on users and ACLs. An error response becomes an HttpError."""
    user = page.user
    try:
        yield Operator(page.client, user.principal, "", user.host, user.authorizer)
    except ResponseError as error:
        if error.code != ErrorCode.CLUSTER_AUTHORIZATION_FAILED:
            raise HttpError(
                UNAVAILABLE if is_retriable(error.code) else "422 Unprocessable Content", error.message
            ) from None
        denial = find_denial(page, CLUSTER_DESCRIBE, CLUSTER_RESOURCE_NAME) or _find_denial(page)
        raise HttpError(FORBIDDEN, denial.removesuffix(".") or error.message) from None


def confirm_side_effects(form: Form, plan: AclPlan) -> None:
    """Raise FormError if a change has side effects, unless the user has confirmed the same plan."""
    if plan.side_effects and form["confirmation"] != (digest := compute_digest(plan)):
        form["expected_confirmation"] = digest
        raise FormError(" ".join([*plan.side_effects, "Nothing has been changed yet."]), "confirmation")


async def _change_acls(
    page: PageContext, form: Form, *, create: Sequence[Acl] = (), delete: Sequence[Acl] = ()
) -> None:
    with open_operator(page) as operator:
        confirm_side_effects(form, plan := await plan_acl_change(operator, create=create, delete=delete))
        await apply_acl_plan(operator, plan)


async def _describe_filtered(page: PageContext, filters: dict[str, str]) -> list[Acl]:
    if page.user.authorizer is None:
        return []
    resource_type = ResourceType.__members__.get(filters.get("resource_type", ""), ResourceType.ANY)
    with open_operator(page) as operator:
        acls = await describe_acls(
            operator, ResourcePattern(resource_type, filters.get("resource_name"), PatternType.MATCH)
        )
    page.reserve_memory(acls)
    return acls


def _parse_filters(page: PageContext) -> dict[str, str]:
    params = parse_params(page.request.query)
    return {name: value for name in _FILTER_FIELDS if (value := params.get(name, "").strip())}


def _find_denial(page: PageContext) -> str:
    if page.user.authorizer is None:
        return NO_AUTHORIZER_REASON
    return find_denial(page, CLUSTER_ALTER, CLUSTER_RESOURCE_NAME)


async def show_acls(page: PageContext) -> PageRenderers:
    """Serve /acls."""
    query, filters = parse_list_query(page.request.query, ACL_SORT_KEYS), _parse_filters(page)
    acls = await _describe_filtered(page, filters)
    result = await page.run_in_executor(lambda: paginate_acls(acls, query, lambda acl: acl.principal))
    return page.page(
        "acls.html",
        page=result,
        form=Form(filters),
        error=None,
        resource_types=RESOURCE_TYPES,
        has_authorizer=page.user.authorizer is not None,
        denial=_find_denial(page),
    )._replace(json_value=lambda: result)


async def create_acls(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /new-acl, which creates one ACL for each selected operation."""
    form = await read_form(page)

    async def submit() -> HttpResponse:
        acls = _parse_acls(form)
        await _change_acls(page, form, create=acls)
        return redirect("acls", q=acls[0].principal[:_MAX_REDIRECT_SEARCH_LENGTH])

    types_by_operation = {
        operation.name: [each.name for each in VALID_OPERATIONS if _is_valid(operation, each)]
        for operation in AclOperation
        if operation != AclOperation.ANY
    }
    return await handle_form(
        page,
        form,
        submit,
        "new_acl.html",
        resource_types=RESOURCE_TYPES,
        types_by_operation=types_by_operation,
        denial=_find_denial(page),
    )


def _is_valid(operation: AclOperation, resource_type: ResourceType) -> bool:
    return operation == AclOperation.ALL or operation in VALID_OPERATIONS[resource_type]


def _parse_acls(form: Form) -> list[Acl]:
    principal = form.get_text("principal")
    if not is_user_principal(principal):
        raise FormError("Enter User: and an exact name, such as User:alice, or User:* for everyone.", "principal")
    permission_type = _parse_choice(form, "permission_type", (AclPermissionType.ALLOW, AclPermissionType.DENY))
    resource_type = _parse_choice(form, "resource_type", tuple(VALID_OPERATIONS))
    name, pattern_type = CLUSTER_RESOURCE_NAME, PatternType.LITERAL
    if resource_type != ResourceType.CLUSTER:
        name, pattern_type = parse_pattern(form.get_text("resource_name"))
    if not name or find_pattern_mistake(resource_type, name, pattern_type):
        raise FormError(PATTERN_HINT, "resource_name")
    operations = [operation for operation in AclOperation if form[operation.name]]
    if not operations or not all(_is_valid(operation, resource_type) for operation in operations):
        names = ", ".join(operation.name for operation in VALID_OPERATIONS[resource_type])
        raise FormError(f"Select operations of this resource type: {names} or ALL.", "operations")
    if (host := normalize_host(form.get_text("host") or WILDCARD)) is None:
        raise FormError("Enter an IP address or a CIDR block. ACLs do not match host names.", "host")
    return [Acl(resource_type, name, pattern_type, principal, host, each, permission_type) for each in operations]


def _parse_choice(form: Form, field: str, choices: Sequence[Choice]) -> Choice:
    for choice in choices:
        if choice.name == form[field]:
            return choice
    raise FormError("Choose one of the options.", field)


async def delete_acl(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /delete-acl. The query has the ACL's `digest`, and the filters of the list to return to."""
    form, filters = await read_form(page), _parse_filters(page)
    acls = await _describe_filtered(page, filters)
    acl = await page.run_in_executor(
        lambda: next((each for each in acls if compute_digest(each) == form["digest"]), None)
    )
    missing_reason = "This ACL does not exist. It may have been deleted already."

    async def submit() -> HttpResponse:
        if acl is None:
            raise FormError("Nothing was deleted.")
        await _change_acls(page, form, delete=[acl])
        return redirect("acls", **filters)

    denial = _find_denial(page) or ("" if acl else missing_reason)
    return await handle_form(page, form, submit, "delete_acl.html", row=acl and build_acl_row(acl), denial=denial)
