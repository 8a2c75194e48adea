"""The metadata entry of a deleted topic, from which the topic can be undeleted.

A retained topic is stored as the configs of a resource that is named after its topic id. The entry outlasts an
undeletion for a while, because the reopened logs need its start offsets and transaction markers.

See docs/design/adr/0051-undeleting-topics.md.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

_SUMMARY_KEY: Final = "topic"
_CONFIG_PREFIX: Final = "config."
_START_PREFIX: Final = "start."
_MARKER_PREFIX: Final = "marker."


class RetainedMarker(NamedTuple):
    """The fields of a transaction marker that follow its producer id."""

    producer_epoch: int
    is_commit: bool
    coordinator_epoch: int
    transaction_version: int


class Deletion(NamedTuple):
    """A topic's name, leader epoch and time at one deletion. They identify the transactions that were open then."""

    name: str
    leader_epoch: int
    deleted_ms: int


class RetainedTopic(NamedTuple):
    """A topic as it was at its deletion.

    Attributes:
        leader_epoch: The highest one of its partitions. It also distinguishes two deletions of the same topic.
        principal: The user who deleted it.
        host: That user's address.
        max_age_ms: The time after the deletion for which the topic's own retention allows its records to be kept.
        earlier_deletions: Those that were undone recently, oldest first. A transaction can outlast several.
        log_start_offsets: By partition, those that the names of the segments do not reveal.
        markers: By a deletion's leader epoch and producer id, the end of the transaction that may have been open then.
    """

    topic_id: bytes
    name: str
    partition_count: int
    replication_factor: int
    leader_epoch: int
    principal: str
    host: str
    deleted_ms: int
    max_age_ms: int
    earlier_deletions: Sequence[Deletion]
    configs: Mapping[str, str]
    log_start_offsets: Mapping[int, int]
    markers: Mapping[tuple[int, int], RetainedMarker]

    @property
    def deletions(self) -> list[Deletion]:
        """The earlier deletions and the latest one."""
        return [*self.earlier_deletions, Deletion(self.name, self.leader_epoch, self.deleted_ms)]

    def get_expiry_ms(self, period_ms: int) -> int:
        """Return when the topic is erased, given odradek.deleted.topic.retention.ms."""
        return self.deleted_ms + min(period_ms, self.max_age_ms)


_SUMMARY_FIELDS: Final = RetainedTopic._fields[1:-3]


def format_retained_topic(topic: RetainedTopic) -> Iterator[tuple[str, str]]:
    """Yield the configs that store a topic. One value could not hold them all."""
    yield _SUMMARY_KEY, json.dumps({name: getattr(topic, name) for name in _SUMMARY_FIELDS})
    yield from ((_CONFIG_PREFIX + key, value) for key, value in topic.configs.items())
    yield from ((f"{_START_PREFIX}{index}", str(offset)) for index, offset in topic.log_start_offsets.items())
    yield from (format_marker(*key, marker) for key, marker in topic.markers.items())


def format_marker(leader_epoch: int, producer_id: int, marker: RetainedMarker) -> tuple[str, str]:
    """Return the config that adds a marker to a retained topic."""
    return f"{_MARKER_PREFIX}{leader_epoch}.{producer_id}", json.dumps(marker)


def parse_retained_topic(topic_id: bytes, values: Mapping[str, str]) -> RetainedTopic | None:
    """Return the topic that a resource's configs store, or None if they have been deleted."""

    def select(prefix: str) -> list[tuple[str, str]]:
        return [(key.removeprefix(prefix), value) for key, value in values.items() if key.startswith(prefix)]

    if _SUMMARY_KEY not in values:
        return None
    summary = json.loads(values[_SUMMARY_KEY])
    summary["earlier_deletions"] = [Deletion(*each) for each in summary["earlier_deletions"]]
    markers = ((key.split("."), RetainedMarker(*json.loads(text))) for key, text in select(_MARKER_PREFIX))
    return RetainedTopic(
        topic_id=topic_id,
        configs=dict(select(_CONFIG_PREFIX)),
        log_start_offsets={int(index): int(offset) for index, offset in select(_START_PREFIX)},
        markers={(int(epoch), int(producer_id)): marker for (epoch, producer_id), marker in markers},
        **{name: summary[name] for name in _SUMMARY_FIELDS},
    )
