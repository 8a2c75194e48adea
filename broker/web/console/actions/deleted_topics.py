"""The page that lists deleted topics, and its forms that undelete or erase one."""

from __future__ import annotations

from odradek.broker.admin import deleted_topics as operations
from odradek.broker.web.console.actions.forms import FormError, handle_form, read_form, redirect, require_confirmation
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.server import HttpResponse


async def manage_deleted_topics(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /deleted-topics. With a `topic_id`, the page has the forms for that topic."""
    form, topics = await read_form(page), await operations.list_deleted_topics(page.client)
    selected = next((topic for topic in topics if topic.topic_id.hex() == form["topic_id"]), None)
    missing = FormError("The topic is no longer among the deleted topics.")

    async def submit() -> HttpResponse:
        if selected is None:
            raise missing
        if form["operation"] == "erase":
            require_confirmation(form)
            await operations.erase_topic(page.client, selected.name, selected.topic_id)
            return redirect("deleted-topics", deleted="permanently")
        await operations.undelete_topic(page.client, selected, name := form.get_text("name"))
        return redirect("topics", name)

    if selected is not None:
        form.setdefault("name", selected.name)
    error = missing if form["topic_id"] and selected is None else None
    return await handle_form(
        page,
        form,
        submit,
        "deleted_topics.html",
        error,
        topics=topics if selected is None else [selected],
        selected=selected,
        has_actions=page.user.has_data_access,
    )
