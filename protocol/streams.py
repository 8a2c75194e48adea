"""The structs that the messages and the stored records of streams groups (KIP-1071) have in common."""

from collections.abc import Iterable, Iterator
from typing import Any

from odradek.protocol.codec.primitives import INT16, INT32, INT64, STRING, UINT16, array
from odradek.protocol.codec.schema import field, message


@message
class KeyValue:
    """A topic config or a client tag."""

    key: str = field(STRING)
    value: str = field(STRING)


@message
class TopicInfo:
    """A changelog or repartition topic. A partition count or replication factor of 0 is unspecified."""

    name: str = field(STRING)
    partitions: int = field(INT32)
    replication_factor: int = field(INT16)
    topic_configs: list[KeyValue] = field(array(KeyValue))


@message
class CopartitionGroup:
    """Topics that must have the same partition count, as indexes into the lists of their Subtopology."""

    source_topics: list[int] = field(array(INT16))
    source_topic_regex: list[int] = field(array(INT16))
    repartition_source_topics: list[int] = field(array(INT16))


@message
class Subtopology:
    """A part of a topology whose tasks read the same topics."""

    subtopology_id: str = field(STRING)
    source_topics: list[str] = field(array(STRING))
    source_topic_regex: list[str] = field(array(STRING))
    state_changelog_topics: list[TopicInfo] = field(array(TopicInfo))
    repartition_sink_topics: list[str] = field(array(STRING))
    repartition_source_topics: list[TopicInfo] = field(array(TopicInfo))
    copartition_groups: list[CopartitionGroup] = field(array(CopartitionGroup))


@message
class Topology:
    """The topics that a Kafka Streams application reads and writes."""

    epoch: int = field(INT32)
    subtopologies: list[Subtopology] = field(array(Subtopology))


@message
class TaskIds:
    """The tasks of one subtopology."""

    subtopology_id: str = field(STRING)
    partitions: list[int] = field(array(INT32))


@message
class Endpoint:
    """The address at which a Streams client serves interactive queries."""

    host: str = field(STRING)
    port: int = field(UINT16)


@message
class TaskOffset:
    """The sum of the changelog offsets of one task."""

    subtopology_id: str = field(STRING)
    partition: int = field(INT32)
    offset: int = field(INT64)


def iterate_topics(subtopologies: Iterable[Any]) -> Iterator[tuple[str, str, str]]:
    """Yield the subtopology id, role and name of each topic, for stored or described subtopologies."""
    for each in subtopologies:
        for role, names in (
            ("source", each.source_topics),
            ("repartition-source", (topic.name for topic in each.repartition_source_topics)),
            ("repartition-sink", each.repartition_sink_topics),
            ("changelog", (topic.name for topic in each.state_changelog_topics)),
        ):
            yield from ((each.subtopology_id, role, name) for name in names)
