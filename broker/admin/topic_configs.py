"""Changing the configs of a topic, which can make the broker delete records."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from odradek.broker.admin.client import AdminClient
from odradek.broker.admin.topics import check_controller_results
from odradek.broker.client.requests import TOPIC_RESOURCE, build_alter_configs, build_describe_configs
from odradek.config.units import format_short_duration

RETENTION_CONFIGS = (
    "cleanup.policy",
    "delete.retention.ms",
    "min.compaction.lag.ms",
    "remote.storage.enable",
    "retention.bytes",
    "retention.ms",
)
"""The configs that decide which records a topic keeps."""


class ConfigChange(NamedTuple):
    """The new values of a topic's configs, of which None removes an override."""

    topic: str
    changes: tuple[tuple[str, str | None], ...]
    current: Mapping[str, str]
    planned: Mapping[str, str]
    loss: str
    """Which records the change makes the broker delete, or an empty string."""


async def fetch_topic_configs(client: AdminClient, topic: str) -> dict[str, str]:
    """Return the effective configs of a topic. There are none if it is unknown or the user may not describe them."""
    (result,) = (await client.request(build_describe_configs(TOPIC_RESOURCE, [topic]))).results
    return {config.name: config.value or "" for config in result.configs}


async def plan_config_change(
    client: AdminClient, topic: str, changes: Iterable[tuple[str, str | None]], inherited: Mapping[str, str] = {}
) -> ConfigChange:
    """Plan to change configs atomically.

    Args:
        inherited: The values that apply without an override, if they are known. DescribeConfigs does not have them all.
    """
    changes, current = tuple(changes), await fetch_topic_configs(client, topic)
    values = {name: inherited.get(name) if value is None else value for name, value in changes}
    planned = current | {name: value for name, value in values.items() if value is not None}
    losses = [
        f"The new value of {name} may delete records."
        if value is None or name not in current
        else find_data_loss(name, value, planned | {name: current[name]})
        for name, value in values.items()
        if name in RETENTION_CONFIGS
    ]
    return ConfigChange(topic, changes, current, planned, " ".join(filter(None, losses)))


async def apply_config_change(client: AdminClient, plan: ConfigChange) -> None:
    """Change the configs."""
    names = [name for name, _ in plan.changes]
    response = await client.send_change(
        "change_setting" if any(value is not None for _, value in plan.changes) else "revert_setting",
        build_alter_configs(TOPIC_RESOURCE, plan.topic, plan.changes),
        lambda each: each.responses,
        details={
            "topic": plan.topic,
            "setting": ",".join(names),
            "old": ",".join(plan.current.get(name, "") for name in names),
            "new": ",".join(plan.planned.get(name, "") for name in names),
        },
    )
    check_controller_results(response.responses)


def find_data_loss(name: str, value: str, current: Mapping[str, str]) -> str:
    """Return which records a change makes the broker delete, or an empty string.

    Args:
        name: The topic setting.
        value: Its new value. An invalid one deletes nothing, because the broker rejects it.
        current: The effective values of all settings before the change.
    """
    from odradek.config.errors import InvalidConfig
    from odradek.config.keys import TOPIC_KEYS  # slow to import

    try:
        old, new = TOPIC_KEYS[name].parse(current[name]), TOPIC_KEYS[name].parse(value)
        policies = TOPIC_KEYS["cleanup.policy"].parse(current["cleanup.policy"])
    except InvalidConfig:
        return ""
    if name == "cleanup.policy":
        losses = {
            "compact": "Compaction will delete every record that has a newer one with the same key, or has no key.",
            "delete": "Records beyond retention.ms or retention.bytes will be deleted, even the latest of each key.",
        }
        return " ".join(loss for policy, loss in losses.items() if policy in new and policy not in old)
    if name == "remote.storage.enable" and old and not new:
        return "The records that are only in the remote tier will be deleted."
    if (
        name in ("retention.ms", "retention.bytes")
        and "delete" in policies
        and 0 <= new < (old if old >= 0 else math.inf)
    ):
        if name == "retention.ms":
            return f"Segments whose newest record is older than {format_short_duration(new)} will be deleted."
        return f"The oldest segments of each partition that is larger than {new:,} bytes will be deleted."
    if name in ("delete.retention.ms", "min.compaction.lag.ms") and "compact" in policies and new < old:
        return f"Compaction will delete {'tombstones' if name.startswith('delete') else 'replaced records'} sooner."
    return ""
