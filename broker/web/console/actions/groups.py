"""The form that deletes a group of any type."""

from __future__ import annotations

from odradek.broker.admin import groups
from odradek.broker.security.acl import GROUP_DELETE
from odradek.broker.web.console.actions.forms import (
    find_denial,
    handle_form,
    read_form,
    redirect,
    require_confirmation,
)
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.peers import require_group
from odradek.broker.web.server import HttpResponse


async def delete_group(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /groups/ID/delete."""
    detail, form = await require_group(page), await read_form(page)
    denial = find_denial(page, GROUP_DELETE, page.name)

    async def submit() -> HttpResponse:
        require_confirmation(form)
        await groups.delete_group(page.client, page.name)
        return redirect("groups", deleted="group")

    return await handle_form(page, form, submit, "delete_group.html", group=detail.group, denial=denial)
