"""A topic's settings with their sources, and the form that changes or reverts one of them."""

from __future__ import annotations

from typing import Any, NamedTuple

from odradek.broker.admin.errors import describe_error
from odradek.broker.admin.parsing import parse_config_value
from odradek.broker.admin.topic_configs import apply_config_change, plan_config_change
from odradek.broker.client.requests import TOPIC_RESOURCE, build_describe_configs
from odradek.broker.security.acl import TOPIC_ALTER_CONFIGS, TOPIC_DESCRIBE_CONFIGS
from odradek.broker.web.console.actions.forms import (
    INT64_MAX,
    FormError,
    check_topic_id,
    find_denial,
    handle_form,
    read_form,
    redirect,
    require_topic,
)
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.formatting import format_bytes, format_milliseconds
from odradek.broker.web.server import HttpError, HttpResponse
from odradek.config.definition import ConfigKey, ConfigType, OneOf
from odradek.config.keys import TOPIC_KEYS
from odradek.config.resolver import ConfigResolver, ConfigSource
from odradek.protocol.errors import ErrorCode

SOURCE_LABELS: dict[int, str] = {
    ConfigSource.DYNAMIC_TOPIC: "topic override",
    ConfigSource.DYNAMIC_BROKER: "dynamic broker setting",
    ConfigSource.DYNAMIC_DEFAULT_BROKER: "dynamic cluster default",
    ConfigSource.STATIC_BROKER: "broker config file",
    ConfigSource.DEFAULT: "default",
}
COMMON_SETTINGS = (
    "cleanup.policy",
    "max.message.bytes",
    "retention.bytes",
    "retention.ms",
    "segment.bytes",
    "segment.ms",
)
"""These are listed first."""


class Setting(NamedTuple):
    """A topic setting.

    Attributes:
        key: Its definition.
        value: The effective value.
        source: The label of the value's source.
        is_override: Whether it is set on the topic.
        synonyms: The name, value and source label of each setting that can supply the value, by precedence.
        inherited_value: The value without the topic's override.
    """

    key: ConfigKey
    value: str
    source: str
    is_override: bool
    synonyms: list[tuple[str, str, str]]
    inherited_value: str

    @property
    def choices(self) -> tuple[str, ...]:
        """All valid values, if there are only a few."""
        if self.key.type is ConfigType.BOOLEAN:
            return ("true", "false")
        return self.key.validator.choices if isinstance(self.key.validator, OneOf) else ()

    def explain(self, value: str) -> str:
        """Return a size or duration in readable units, or an empty string."""
        name = self.key.name
        if value == str(INT64_MAX) or (value == "-1" and name.endswith(("retention.ms", "retention.bytes"))):
            return "no limit"
        if value == "-2" and name.startswith("local."):
            return f"same as {name.removeprefix('local.')}"
        if not value.isdecimal() or int(value) < 1000:
            return ""
        if name.endswith(".ms"):
            return format_milliseconds(int(value))
        return format_bytes(int(value)) if name.endswith(".bytes") else ""


async def edit_settings(page: PageContext) -> PageRenderers | HttpResponse:
    """Handle /topics/NAME/settings. With the parameter `setting`, it is the form for that setting."""
    topic, form = require_topic(page), await read_form(page)
    denial = find_denial(page, TOPIC_ALTER_CONFIGS, topic.name)
    is_describable = page.user.is_authorized(TOPIC_DESCRIBE_CONFIGS, topic.name, is_audited=True)
    settings = await describe_settings(page) if is_describable else None
    if settings is None:
        reason = f"{page.user.principal} needs the DESCRIBE_CONFIGS permission on the topic {topic.name} for this."
        return page.page("settings.html", name=topic.name, settings=None, denial=reason)._replace(
            status="403 Forbidden"
        )
    if page.request.method != "POST" and not form["setting"]:
        return page.page("settings.html", name=topic.name, settings=settings, saved=form["saved"], denial=denial)
    setting = settings.get(form["setting"])
    if setting is None:
        raise HttpError("404 Not Found", "setting not found")
    if page.request.method != "POST":
        form["value"] = setting.value
    name, is_revert = setting.key.name, form["operation"] == "revert"

    async def submit() -> HttpResponse:
        check_topic_id(form, topic.topic_id)
        value = None if is_revert else parse_config_value(name, form.get_text("value"), "value")
        plan = await plan_config_change(page.client, topic.name, [(name, value)], {name: setting.inherited_value})
        change = f"{name}={plan.planned[name]}"
        if plan.loss and form["confirmed"] != change:  # a confirmation does not carry over to another value
            form["change"] = change
            raise FormError(plan.loss, "confirmed")
        await apply_config_change(page.client, plan)
        return redirect("topics", topic.name, "settings", saved=name)

    return await handle_form(page, form, submit, "setting.html", topic=topic, setting=setting, denial=denial)


async def describe_settings(page: PageContext) -> dict[str, Setting] | None:
    """Return the topic's settings by name, or None if the user may not describe them.

    Raises:
        HttpError: The broker is not ready, or the topic has just been deleted (503).
    """
    (result,) = (await page.client.request(build_describe_configs(TOPIC_RESOURCE, [page.name]))).results
    if result.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED:
        return None
    if result.error_code:
        raise HttpError("503 Service Unavailable", describe_error(result.error_code, result.error_message))
    entries = sorted(
        (entry for entry in result.configs if entry.name in TOPIC_KEYS),
        key=lambda entry: (entry.name not in COMMON_SETTINGS, entry.name),
    )
    resolver = page.components.get_config_resolver()
    return {entry.name: _to_setting(entry, resolver) for entry in entries}


def _to_setting(entry: Any, resolver: ConfigResolver) -> Setting:
    # The synonyms of DescribeConfigs are incomplete. As in Kafka, they hide that log.retention.hours is in effect.
    key, value, is_override = (
        TOPIC_KEYS[entry.name],
        entry.value or "",
        entry.config_source == ConfigSource.DYNAMIC_TOPIC,
    )
    inherited_value = resolver.resolve(key.name, {}).text or ""
    synonyms = [(each.name, each.text or "", SOURCE_LABELS[each.source]) for each in resolver.list_all_synonyms(key)]
    synonyms = synonyms or [(key.name, inherited_value, SOURCE_LABELS[ConfigSource.DEFAULT])]
    if is_override:
        synonyms.insert(0, (key.name, value, SOURCE_LABELS[ConfigSource.DYNAMIC_TOPIC]))
    _, _, source = synonyms[0]
    return Setting(
        key=key, value=value, source=source, is_override=is_override, synonyms=synonyms, inherited_value=inherited_value
    )
