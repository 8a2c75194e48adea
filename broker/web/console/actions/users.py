"""The users that have SCRAM credentials, and the forms that create, change and delete them.

A password is hashed in an executor, and appears in no Kafka request, log or page. A change covers all of the user's
mechanisms, because the old password would still work with any other. Kafka needs one request for each mechanism.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from odradek.broker.client.credentials import build_scram_upsertion
from odradek.broker.runtime.names import MAX_NAME_BYTES, is_long_name, shorten_name
from odradek.broker.security.acl import (
    CLUSTER_ALTER,
    CLUSTER_DESCRIBE,
    CLUSTER_DESCRIBE_CONFIGS,
    CLUSTER_RESOURCE_NAME,
    WILDCARD_PRINCIPAL,
)
from odradek.broker.security.scram import MIN_ITERATIONS, SCRAM_MECHANISMS, get_mechanism_name
from odradek.broker.web.console.actions.acls import ACL_SORT_KEYS, describe_acls, paginate_acls
from odradek.broker.web.console.actions.forms import (
    Form,
    FormError,
    find_denial,
    handle_form,
    read_form,
    redirect,
    require_confirmation,
    send_action,
    send_lookup,
)
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.pagination import KEEP_ORDER, ListQuery, ResultPage, paginate, parse_list_query
from odradek.broker.web.server import HttpError, HttpResponse
from odradek.protocol.messages.alter_user_scram_credentials import (
    AlterUserScramCredentialsRequest,
    ScramCredentialDeletion,
    ScramCredentialUpsertion,
)
from odradek.protocol.messages.describe_client_quotas import ComponentData, DescribeClientQuotasRequest
from odradek.protocol.messages.describe_user_scram_credentials import DescribeUserScramCredentialsRequest, UserName

MAX_PASSWORD_LENGTH = 1024
_MISSING_REASON = "No user with this name has SCRAM credentials."
_MATCH_EXACT, _MATCH_DEFAULT = 0, 1


class UserRow(NamedTuple):
    """A user, and the iteration count of each of its SCRAM mechanisms."""

    name: str
    iterations: dict[str, int]


class QuotaRow(NamedTuple):
    """A quota of a user or of the default user. `client_id` is None for the default client id, and empty for none."""

    is_default_user: bool
    client_id: str | None
    key: str
    value: float


async def _describe_users(page: PageContext, names: list[UserName] | None = None) -> list[UserRow]:
    response = await send_lookup(page, DescribeUserScramCredentialsRequest(users=names), CLUSTER_DESCRIBE)
    users: list[UserRow] = await page.run_in_executor(
        lambda: [
            UserRow(each.user, {get_mechanism_name(info.mechanism): info.iterations for info in each.credential_infos})
            for each in response.results
            if not each.error_code
        ]
    )
    page.reserve_memory(users)
    return users


async def _find_user(page: PageContext, shortened_name: str) -> UserRow | None:
    names = None if is_long_name(shortened_name) else [UserName(name=shortened_name)]
    matches = (user for user in await _describe_users(page, names) if shorten_name(user.name) == shortened_name)
    return await page.run_in_executor(lambda: next(matches, None))


def _list_enabled_mechanisms(page: PageContext) -> list[str]:
    listeners = [] if page.components.security is None else page.components.security.describe_listeners()
    return [name for name in SCRAM_MECHANISMS if any(name in listener.mechanisms for listener in listeners)]


def _find_denial(page: PageContext) -> str:
    return find_denial(page, CLUSTER_ALTER, CLUSTER_RESOURCE_NAME)


def _is_super_user(page: PageContext, user: UserRow) -> bool:
    return page.user.authorizer is not None and page.user.authorizer.is_super_user(f"User:{user.name}")


async def show_users(page: PageContext) -> PageRenderers:
    """Serve /users."""
    query, users = parse_list_query(page.request.query, KEEP_ORDER), await _describe_users(page)
    result = await page.run_in_executor(lambda: paginate(users, query, KEEP_ORDER, lambda row: row.name))
    return page.page(
        "users.html", page=result, mechanisms=_list_enabled_mechanisms(page), denial=_find_denial(page)
    )._replace(json_value=lambda: result)


async def create_user(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /new-user."""
    form, mechanisms = await read_form(page), _list_enabled_mechanisms(page) or list(SCRAM_MECHANISMS)

    async def submit() -> HttpResponse:
        name = form.get_text("name")
        if not name or is_long_name(name) or not name.isprintable() or name == "*" or name.startswith("User:"):
            raise FormError(f"Enter a name of up to {MAX_NAME_BYTES} bytes, without the prefix User:.", "name")
        if not _find_denial(page) and await _find_user(page, name):
            raise FormError("This user exists already. Change the password on the user's page.", "name")
        await _set_password(page, form, "create_user", UserRow(name, dict.fromkeys(mechanisms, MIN_ITERATIONS)))
        return redirect("user", name=name)

    return await handle_form(page, form, submit, "new_user.html", mechanisms=mechanisms, denial=_find_denial(page))


async def edit_user(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /user, which shows the ACLs and quotas of the user in the parameter `name`, and changes the password."""
    form, query = await read_form(page), parse_list_query(page.request.query, ACL_SORT_KEYS)
    if (user := await _find_user(page, form["name"])) is None:
        return _show_missing_user(page)
    acls = [await describe_acls(page, principal=each) for each in {f"User:{user.name}", WILDCARD_PRINCIPAL}]
    may_describe_configs = page.user.is_authorized(CLUSTER_DESCRIBE_CONFIGS, CLUSTER_RESOURCE_NAME)

    async def submit() -> HttpResponse:
        await _set_password(page, form, "change_password", user)
        return redirect("user", name=form["name"], saved="password")

    return await handle_form(
        page,
        form,
        submit,
        "user.html",
        account=user,
        is_super_user=may_describe_configs and _is_super_user(page, user),  # super.users is a broker config
        has_authorizer=page.user.authorizer is not None,
        acls=await page.run_in_executor(lambda: paginate_acls(chain(*acls), query, lambda acl: acl.resource_name)),
        quotas=await _describe_quotas(page, user.name) if may_describe_configs else None,
        denial=_find_denial(page),
    )


def _show_missing_user(page: PageContext) -> PageRenderers:
    if page.request.method == "POST":
        raise HttpError("404 Not Found", _MISSING_REASON)
    return page.page("error.html", title="Unknown user", reason=_MISSING_REASON)


async def _describe_quotas(page: PageContext, name: str) -> ResultPage[QuotaRow]:
    entries: list[Any] = []
    for match_type, match in ((_MATCH_EXACT, name), (_MATCH_DEFAULT, None)):
        component = ComponentData(entity_type="user", match_type=match_type, match=match)
        request = DescribeClientQuotasRequest(components=[component], strict=False)
        entries += (await send_lookup(page, request, CLUSTER_DESCRIBE_CONFIGS)).entries or ()
    page.reserve_memory(entries)
    named = (({part.entity_type: part.entity_name for part in entry.entity}, entry.values) for entry in entries)
    rows = (
        QuotaRow(names["user"] is None, names.get("client-id", ""), quota.key, quota.value)
        for names, quotas in named
        for quota in quotas
    )
    return await page.run_in_executor(lambda: paginate(rows, ListQuery(), KEEP_ORDER, str))


async def _set_password(page: PageContext, form: Form, action: str, user: UserRow) -> None:
    password, repeated = form.pop("password", ""), form.pop("repeated_password", "")
    if not 0 < len(password) <= MAX_PASSWORD_LENGTH:
        raise FormError(f"Enter a password of up to {MAX_PASSWORD_LENGTH} characters.", "password")
    if password != repeated:
        raise FormError("The passwords differ. Enter both again.", "password")
    requests = {}
    for mechanism, iterations in user.iterations.items():
        if _find_denial(page):  # the broker denies and audits this invalid credential, which needs no hashing
            upsertion = ScramCredentialUpsertion(name=user.name)
        else:
            build = partial(build_scram_upsertion, user.name, mechanism, password, iterations)
            upsertion = await page.run_in_executor(build)
        requests[mechanism] = AlterUserScramCredentialsRequest(upsertions=[upsertion])
    await _alter_credentials(page, action, user.name, requests)


async def delete_user(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /delete-user."""
    form = await read_form(page)
    if (user := await _find_user(page, form["name"])) is None:
        return _show_missing_user(page)

    async def submit() -> HttpResponse:
        require_confirmation(form)
        requests = {
            mechanism: AlterUserScramCredentialsRequest(
                deletions=[ScramCredentialDeletion(name=user.name, mechanism=SCRAM_MECHANISMS[mechanism].code)]
            )
            for mechanism in user.iterations
        }
        await _alter_credentials(page, "delete_user", user.name, requests)
        return redirect("users")

    return await handle_form(page, form, submit, "delete_user.html", account=user, denial=_find_denial(page))


async def _alter_credentials(
    page: PageContext, action: str, name: str, requests: Mapping[str, AlterUserScramCredentialsRequest]
) -> None:
    note = ""
    for mechanism, request in requests.items():
        try:
            details = {"user": name, "mechanism": mechanism}
            await send_action(page, action, request, lambda response: response.results, details=details)
        except (FormError, HttpError) as error:
            raise FormError(f"{note}{mechanism} failed: {error}") from None
        note += f"The {mechanism} credential was changed. "
