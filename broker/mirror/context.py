"""The broker components that mirroring uses, and a collector of messages for the operator."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from odradek.broker.client.peers import Peers
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.mirror.groups import GroupSynchronizer
from odradek.broker.mirror.log import MirrorLogs
from odradek.broker.mirror.source import SourceCluster, to_printable
from odradek.broker.partition.manager import PartitionManager
from odradek.config.resolver import ConfigResolver
from odradek.storage.env.clock import Clock, Rng

if TYPE_CHECKING:
    from odradek.broker.remote.reader import RemoteLogReader

MAX_MESSAGES = 50


class MirrorContext(NamedTuple):
    """The components of one broker.

    Attributes:
        get_resolver: Returns the config that topics currently inherit.
        create_source: Takes the configs of a mirror, and the source's cluster id unless it is still unknown.
        measure_free_space: Returns the `free_bytes` and `has_disk_budget` of AlterMirrorResponse.
    """

    node_id: int
    controller: Controller
    partitions: PartitionManager
    logs: MirrorLogs
    groups: GroupSynchronizer
    peers: Peers
    clock: Clock
    rng: Rng
    get_resolver: Callable[[], ConfigResolver]
    create_source: Callable[[Mapping[str, str], str | None], SourceCluster]
    measure_free_space: Callable[[], Awaitable[tuple[int, bool]]]
    remote_reader: RemoteLogReader | None = None


@dataclass(slots=True)
class Findings:
    """Sentences for the operator. Errors prevent the creation of a mirror and a planned promotion."""

    errors: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def limit_messages(messages: list[str]) -> list[str]:
    """Remove duplicates and limit the number and length of messages, whose content the source can influence."""
    distinct = list(dict.fromkeys(messages))
    if len(distinct) > MAX_MESSAGES:
        distinct[MAX_MESSAGES - 1 :] = [f"{len(distinct) - MAX_MESSAGES + 1} more messages are omitted."]
    return list(map(to_printable, distinct))
