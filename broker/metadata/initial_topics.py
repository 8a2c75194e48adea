"""Parses `odradek.create.topics` and creates the topics that it declares."""

from __future__ import annotations

import re
from collections.abc import Sequence

from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.topics import USE_DEFAULT, NewTopic
from odradek.broker.metadata.errors import TopicAlreadyExists
from odradek.config.errors import InvalidConfig

CONFIG_KEY = "odradek.create.topics"

_TOPIC = re.compile(r"(?:\[[^\]]*\]|[^\s,])+")
_CONFIG = re.compile(r":([\w.]+)=(?:\[([^\]]*)\]|([^:\[\]]*))(?=:|$)")
_POSITIONAL_FIELDS = re.compile(r"([^:=]+)(?::(\d{0,9})(?::(\d{0,4})(?::([a-z]+))?)?)?")


def parse_initial_topics(text: str) -> list[NewTopic]:
    """Parse topics such as `orders:3,users:cleanup.policy=[compact,delete]`.

    Args:
        text: Entries of the form `name[:partitions[:replicas[:cleanup policy]]][:config=value]...`, separated by
            commas or white space. A value in square brackets may contain separators.

    Raises:
        InvalidConfig: An entry is malformed. Names and configs are validated when the topic is created.
    """
    return [_parse_topic(entry) for entry in _TOPIC.findall(text)]


def _parse_topic(entry: str) -> NewTopic:
    match = _POSITIONAL_FIELDS.fullmatch(_CONFIG.sub("", entry))
    if match is None:
        raise InvalidConfig(f"{CONFIG_KEY}: expected name[:partitions[:replicas]][:config=value]..., not {entry!r}")
    name, partitions, replicas, cleanup_policy = match.groups()
    configs = {"cleanup.policy": cleanup_policy} if cleanup_policy else {}
    configs.update((key, bracketed or plain) for key, bracketed, plain in _CONFIG.findall(entry))
    return NewTopic(name, int(partitions or USE_DEFAULT), int(replicas or USE_DEFAULT), configs=tuple(configs.items()))


async def create_initial_topics(controller: Controller, topics: Sequence[NewTopic]) -> None:
    """Create the topics that do not exist. Existing topics are not changed.

    Raises:
        InvalidConfig: The controller rejected a topic. No topic is created if one of them is invalid.
        MetadataError: The topics could not be committed.
    """
    missing = [topic for topic in topics if topic.name not in controller.image.topics_by_name]
    if not missing:
        return
    for validate_only in (True, False):
        for result in await controller.create_topics(missing, validate_only=validate_only):
            # Another broker of the cluster may have created the topic in the meantime.
            if result.error is not None and not isinstance(result.error, TopicAlreadyExists):
                raise InvalidConfig(f"{CONFIG_KEY}: cannot create topic {result.name}: {result.error}")
