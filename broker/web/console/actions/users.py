"""The users that have SCRAM credentials, and the forms that create, change and delete them."""

from __future__ import annotations

from itertools import chain
from typing import NamedTuple

from odradek.broker.admin import users
from odradek.broker.admin.credentials import Account, describe_accounts
from odradek.broker.admin.errors import OperationError
from odradek.broker.admin.rights import MONITOR_DESCRIPTION, PRESETS, parse_rights
from odradek.broker.runtime.names import is_long_name, shorten_name
from odradek.broker.security.acl import (
    CLUSTER_ALTER,
    CLUSTER_DESCRIBE_CONFIGS,
    CLUSTER_RESOURCE_NAME,
    Acl,
)
from odradek.broker.security.scram import SCRAM_MECHANISMS
from odradek.broker.web.console.actions.acls import (
    ACL_SORT_KEYS,
    compute_digest,
    confirm_side_effects,
    open_operator,
    paginate_acls,
)
from odradek.broker.web.console.actions.forms import (
    Form,
    FormError,
    find_denial,
    handle_form,
    read_form,
    redirect,
    require_confirmation,
)
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.pagination import KEEP_ORDER, ListQuery, ResultPage, paginate, parse_list_query
from odradek.broker.web.server import HttpError, HttpResponse

MAX_NAMES_PER_RIGHT = 50
_MISSING_REASON = "No user with this name has SCRAM credentials or ACLs."
_RIGHTS = {"presets": PRESETS, "monitor_description": MONITOR_DESCRIPTION}


class QuotaRow(NamedTuple):
    """A quota of a user or of the default user. `client_id` is None for the default client id, and empty for none."""

    is_default_user: bool
    client_id: str | None
    key: str
    value: float


async def _describe_accounts(page: PageContext) -> list[Account]:
    with open_operator(page) as operator:
        accounts = await describe_accounts(operator)
    page.reserve_memory(accounts)
    return accounts


async def _find_user(page: PageContext, name: str) -> users.User | None:
    """Find a user by the name in a link, which is shortened if it is long."""
    if is_long_name(name):
        matches = (each.name for each in await _describe_accounts(page) if shorten_name(each.name) == name)
        name = await page.run_in_executor(lambda: next(matches, ""))
    with open_operator(page) as operator:
        user = await users.describe_user(operator, name)
    page.reserve_memory([*user.acls, *user.common_acls])
    return user if user.exists else None


def _list_enabled_mechanisms(page: PageContext) -> list[str]:
    listeners = [] if page.components.security is None else page.components.security.describe_listeners()
    return [name for name in SCRAM_MECHANISMS if any(name in listener.mechanisms for listener in listeners)]


def _find_denial(page: PageContext) -> str:
    return find_denial(page, CLUSTER_ALTER, CLUSTER_RESOURCE_NAME)


def _is_super_user(page: PageContext, user: users.User) -> bool:
    return page.user.authorizer is not None and page.user.authorizer.is_super_user(f"User:{user.name}")


async def show_users(page: PageContext) -> PageRenderers:
    """Serve /users."""
    query, accounts = parse_list_query(page.request.query, KEEP_ORDER), await _describe_accounts(page)
    result = await page.run_in_executor(lambda: paginate(accounts, query, KEEP_ORDER, lambda row: row.name))
    return page.page(
        "users.html", page=result, mechanisms=_list_enabled_mechanisms(page), denial=_find_denial(page)
    )._replace(json_value=lambda: result)


async def create_user(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /new-user."""
    form, mechanisms = await read_form(page), _list_enabled_mechanisms(page) or list(SCRAM_MECHANISMS)

    async def submit() -> HttpResponse:
        users.check_name(name := form.get_text("name"))
        password, rights = _read_password(form), _parse_rights(form, name)
        with open_operator(page) as operator:
            plan = await users.plan_creation(operator, await users.describe_user(operator, name), rights, mechanisms)
            confirm_side_effects(form, plan.acls)
            await users.apply_user_plan(operator, plan, password)
        return redirect("user", name=name)

    return await handle_form(
        page,
        form,
        submit,
        "new_user.html",
        mechanisms=mechanisms,
        has_authorizer=page.user.authorizer is not None,
        denial=_find_denial(page),
        error=None,
        **_RIGHTS,
    )


async def edit_user(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /user, which shows the user in the parameter `name`, and changes its rights or its password."""
    form, query = await read_form(page), parse_list_query(page.request.query, ACL_SORT_KEYS)
    if (user := await _find_user(page, form["name"])) is None:
        return _show_missing_user(page)
    acls = chain(user.acls, user.common_acls)
    may_describe_configs = page.user.is_authorized(CLUSTER_DESCRIBE_CONFIGS, CLUSTER_RESOURCE_NAME)

    async def submit() -> HttpResponse:
        change, password = form["change"], ""
        with open_operator(page) as operator:
            if change not in ("grant", "revoke"):
                change, password = "password", _read_password(form)
                plan = await users.plan_password_change(operator, user, file_mechanism=None)
            elif rights := _parse_rights(form, user.name):
                plan = await (users.plan_grant if change == "grant" else users.plan_revocation)(operator, user, rights)
            else:
                raise FormError("Name at least one right.", "produce")
            # The page after the redirect cannot show the notes, so they are confirmed like side effects.
            confirm_side_effects(form, plan.acls._replace(side_effects=plan.acls.side_effects + plan.notes))
            await users.apply_user_plan(operator, plan, password)
        return redirect("user", name=form["name"], saved=change) if user.iterations else redirect("users")

    return await handle_form(
        page,
        form,
        submit,
        "user.html",
        account=user,
        is_super_user=may_describe_configs and _is_super_user(page, user),  # super.users is a broker config
        has_authorizer=page.user.authorizer is not None,
        acls=await page.run_in_executor(lambda: paginate_acls(acls, query, lambda acl: acl.resource_name)),
        quotas=await _describe_quotas(page, user.name) if may_describe_configs else None,
        denial=_find_denial(page),
        error=None,
        **_RIGHTS,
    )


def _show_missing_user(page: PageContext) -> PageRenderers:
    if page.request.method == "POST":
        raise HttpError("404 Not Found", _MISSING_REASON)
    return page.page("error.html", title="Unknown user", reason=_MISSING_REASON)


async def _describe_quotas(page: PageContext, name: str) -> ResultPage[QuotaRow]:
    with open_operator(page) as operator:
        entries = await users.describe_quotas(operator, name) + await users.describe_quotas(operator, None)
    page.reserve_memory(entries)
    named = (({part.entity_type: part.entity_name for part in entry.entity}, entry.values) for entry in entries)
    rows = (
        QuotaRow(names["user"] is None, names.get("client-id", ""), quota.key, quota.value)
        for names, quotas in named
        for quota in quotas
    )
    return await page.run_in_executor(lambda: paginate(rows, ListQuery(), KEEP_ORDER, str))


def _read_password(form: Form) -> str:
    password, repeated = form.pop("password", ""), form.pop("repeated_password", "")
    if password != repeated:
        raise FormError("The passwords differ. Enter both again.", "password")
    return password


def _parse_rights(form: Form, user: str) -> set[Acl]:
    names = {key: [name for line in form.get_text(key).splitlines() if (name := line.strip())] for key in PRESETS}
    for key in (key for key in names if len(names[key]) > MAX_NAMES_PER_RIGHT):
        raise FormError(f"Enter at most {MAX_NAMES_PER_RIGHT} names at a time, or a prefix.", key)
    return parse_rights(user, names, monitor=bool(form["monitor"]))


async def delete_user(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /delete-user, which shows what would be deleted. The confirmation is valid only for that plan."""
    form, plan, denial = await read_form(page), None, _find_denial(page)
    if (user := await _find_user(page, form["name"])) is None:
        return _show_missing_user(page)
    try:
        with open_operator(page) as operator:
            plan = await users.plan_deletion(operator, user)
    except OperationError as refusal:
        denial = denial or refusal.message
    digest = await page.run_in_executor(lambda: compute_digest(plan))

    async def submit() -> HttpResponse:
        if plan is None:
            raise FormError("Nothing was deleted.")
        require_confirmation(form)
        if form["confirmation"] != digest:
            raise FormError("The user has changed since you opened this page. Nothing was deleted.", "confirmation")
        with open_operator(page) as operator:
            await users.apply_user_plan(operator, plan)
        return redirect("users", deleted="user")

    return await handle_form(
        page, form, submit, "delete_user.html", account=user, plan=plan, digest=digest, denial=denial
    )
