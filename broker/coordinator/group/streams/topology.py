"""The topology of a streams group, and its configuration: the partition counts that follow from the source topics.

A topology consists of subtopologies. Each reads source topics and repartition topics, may write to repartition topics,
and has one changelog topic per state store. Repartition and changelog topics are the application's internal topics,
which the broker creates.

Mirrors Kafka's StreamsTopology and InternalTopicManager. The partition counts must equal those that Kafka derives,
because an application stops if an existing internal topic has another count.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from typing import NamedTuple

from odradek.broker.coordinator.errors import InvalidRequest, StreamsInvalidTopology
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES
from odradek.broker.coordinator.runtime.internal_topics import java_string_hash
from odradek.broker.metadata.image import TopicImage
from odradek.protocol.messages.streams_group_heartbeat import Status
from odradek.protocol.streams import Subtopology, TopicInfo, Topology

MAX_TOPOLOGY_ENTRIES = 10_000
"""Limit on `count_entries`. A topology is encoded, replayed and configured in single steps on the event loop."""
MAX_SUBTOPOLOGY_ID_LENGTH = 64
"""Every assignment repeats the ids. Kafka Streams uses small numbers."""
MAX_INPUT_PARTITIONS = 20_000
"""Limit on the partitions that all subtopologies read, and therefore on the number of tasks."""

_ENTRIES_PER_SUBTOPOLOGY = 5
_MAX_LISTED_TOPICS = 3


class StatusCode(IntEnum):
    """A condition that heartbeat responses report without failing."""

    STALE_TOPOLOGY = 0
    MISSING_SOURCE_TOPICS = 1
    INCORRECTLY_PARTITIONED_TOPICS = 2
    MISSING_INTERNAL_TOPICS = 3
    SHUTDOWN_APPLICATION = 4
    ASSIGNMENT_DELAYED = 5
    MISSING_CLIENT_TAGS = 6


class StreamsTopology:
    """An immutable topology and the indexes derived from it.

    Attributes:
        epoch: The topology epoch, which the application sets.
        subtopologies: By id, in the order in which Kafka derives their partition counts.
        readers: The id of the subtopology that reads each source or repartition topic.
        required_topics: The topics that must exist before tasks are assigned.
        size_bytes: The estimated memory.
    """

    def __init__(self, epoch: int, subtopologies: Sequence[Subtopology]) -> None:
        self.epoch = epoch
        self.subtopologies = {each.subtopology_id: each for each in _sort_like_hash_map(subtopologies)}
        self.readers = {name: key for key, each in self.subtopologies.items() for name in input_topics(each)}
        internal_topics = [topic for each in subtopologies for topic in _internal_topics(each)]
        self.required_topics = frozenset(self.readers).union(topic.name for topic in internal_topics)
        texts_size = sum(map(len, all_topics(subtopologies))) + sum(map(len, self.subtopologies))
        texts_size += sum(c.key.__sizeof__() + c.value.__sizeof__() for t in internal_topics for c in t.topic_configs)
        self.size_bytes = 3 * ENTRY_BYTES * count_entries(subtopologies) + texts_size


class ConfiguredTopology(NamedTuple):
    """The result of matching a topology with the existing topics.

    Attributes:
        metadata_hash: The hash of the required topics.
        status: Why the group is not ready for an assignment, or None if it is.
        task_counts: The number of tasks by subtopology id. Empty unless the group is ready.
        partition_counts: The partition count of each internal topic.
        missing_topics: The internal topics to create.
    """

    metadata_hash: int
    status: Status | None = None
    task_counts: Mapping[str, int] = {}
    partition_counts: Mapping[str, int] = {}
    missing_topics: Sequence[TopicInfo] = ()


class _TopicConfigurationError(Exception):
    """The existing topics do not fit a valid topology. The arguments are a StatusCode and its detail."""


def input_topics(subtopology: Subtopology) -> list[str]:
    """Return the source and repartition topics that a subtopology reads."""
    return subtopology.source_topics + [topic.name for topic in subtopology.repartition_source_topics]


def all_topics(subtopologies: Iterable[Subtopology]) -> Iterator[str]:
    """Yield every topic name in a topology, possibly more than once."""
    for subtopology in subtopologies:
        yield from subtopology.source_topics
        yield from subtopology.repartition_sink_topics
        yield from (topic.name for topic in _internal_topics(subtopology))


def count_entries(subtopologies: Iterable[Subtopology]) -> int:
    """Return the size of a topology: its topics, topic configs and copartition groups, plus a few per subtopology."""
    return sum(
        _ENTRIES_PER_SUBTOPOLOGY
        + len(each.source_topics)
        + len(each.repartition_sink_topics)
        + sum(1 + len(topic.topic_configs) for topic in _internal_topics(each))
        + sum(
            1 + len(group.source_topics) + len(group.source_topic_regex) + len(group.repartition_source_topics)
            for group in each.copartition_groups
        )
        for each in subtopologies
    )


def reject_regexes(topology: Topology) -> None:
    """Raise InvalidRequest if a topology selects its source topics by pattern, which Kafka 4.4 does not support."""
    if any(each.source_topic_regex for each in topology.subtopologies):
        raise InvalidRequest("Regular expressions for source topics are not supported yet.")


def validate_topology(topology: Topology) -> None:
    """Raise StreamsInvalidTopology unless the topology of a joining member is well-formed and within the limits."""
    subtopologies = topology.subtopologies
    if len(subtopologies) > MAX_TOPOLOGY_ENTRIES or count_entries(subtopologies) > MAX_TOPOLOGY_ENTRIES:
        raise StreamsInvalidTopology(f"The topology has more than {MAX_TOPOLOGY_ENTRIES} entries.")
    if fixed := [topic for each in subtopologies for topic in each.state_changelog_topics if topic.partitions]:
        topic = fixed[0]
        raise StreamsInvalidTopology(
            f"Changelog topic {topic.name} must have an undefined partition count, but it is set to {topic.partitions}."
        )
    if topology.epoch < 0:
        raise StreamsInvalidTopology("The topology epoch is negative.")
    _reject_duplicates([each.subtopology_id for each in subtopologies], "subtopology ids")
    for each in subtopologies:
        if len(each.subtopology_id) > MAX_SUBTOPOLOGY_ID_LENGTH:
            raise StreamsInvalidTopology(f"A subtopology id is longer than {MAX_SUBTOPOLOGY_ID_LENGTH} characters.")
        for topics in (each.repartition_source_topics, each.state_changelog_topics):
            _reject_duplicates([topic.name for topic in topics], "internal topics in a subtopology")
            for topic in topics:
                _reject_duplicates([config.key for config in topic.topic_configs], "configs of an internal topic")
                if topic.partitions < 0:
                    raise StreamsInvalidTopology(f"Repartition topic {topic.name} has a negative partition count.")
        _check_copartition_indexes(each)


def _check_copartition_indexes(subtopology: Subtopology) -> None:
    for group in subtopology.copartition_groups:
        if not all(0 <= index < len(subtopology.source_topics) for index in group.source_topics) or not all(
            0 <= index < len(subtopology.repartition_source_topics) for index in group.repartition_source_topics
        ):
            raise StreamsInvalidTopology("A copartition group has an index that is out of range.")


def configure_topology(
    topology: StreamsTopology, topics: Mapping[str, TopicImage], metadata_hash: int
) -> ConfiguredTopology:
    """Derive the task counts and the internal topics' partition counts from the existing topics.

    Args:
        topology: The stored topology, or the first member's topology.
        metadata_hash: The hash of the topology's required topics.

    Raises:
        StreamsInvalidTopology: A partition count cannot be derived.
    """
    existing = {name: len(topics[name].partitions) for name in topology.required_topics if name in topics}
    try:
        return _configure(list(topology.subtopologies.values()), existing, metadata_hash)
    except _TopicConfigurationError as error:
        return ConfiguredTopology(metadata_hash, Status(*error.args))


def _configure(subtopologies: list[Subtopology], existing: dict[str, int], metadata_hash: int) -> ConfiguredTopology:
    if missing := {name for each in subtopologies for name in each.source_topics if name not in existing}:
        detail = f"Source topics {_summarize(sorted(missing))} are missing."
        raise _TopicConfigurationError(StatusCode.MISSING_SOURCE_TOPICS, detail)
    derived = _derive_repartition_counts(subtopologies, existing)
    _enforce_copartitioning(subtopologies, existing, derived)

    task_counts, input_count, current = {}, 0, derived | existing
    for each in subtopologies:
        if not (counts := [current[name] for name in input_topics(each)]):
            raise StreamsInvalidTopology(f"No source topics found for subtopology {each.subtopology_id}")
        task_counts[each.subtopology_id], input_count = max(counts), input_count + sum(counts)
        derived.update({topic.name: task_counts[each.subtopology_id] for topic in each.state_changelog_topics})
    if input_count > MAX_INPUT_PARTITIONS:
        raise _incorrectly_partitioned(
            f"The topology reads {input_count} partitions, but the broker allows at most {MAX_INPUT_PARTITIONS}."
        )

    internal = {topic.name: topic for each in subtopologies for topic in _internal_topics(each)}
    partition_counts = {name: topic.partitions or derived[name] for name, topic in internal.items()}
    for name, count in partition_counts.items():
        if existing.get(name, count) != count:
            raise _incorrectly_partitioned(
                f"Existing topic {name} has different number of partitions: expected {count}, found {existing[name]}"
            )
    if names := sorted(internal.keys() - existing.keys()):
        status = Status(StatusCode.MISSING_INTERNAL_TOPICS, f"Internal topics are missing: {_summarize(names)}")
        return ConfiguredTopology(metadata_hash, status, {}, partition_counts, [internal[name] for name in names])
    return ConfiguredTopology(metadata_hash, None, task_counts, partition_counts)


def _derive_repartition_counts(subtopologies: Sequence[Subtopology], existing: Mapping[str, int]) -> dict[str, int]:
    """Derive the partition count of each repartition topic for which the topology does not specify one.

    The result is the maximum partition count of the source topics of the upstream subtopology, which writes the topic.
    Kafka passes over the subtopologies repeatedly, and uses the inputs that are known when it first reaches a writer
    that has any. The heap of (pass, position) pairs visits the writers in the same order, but each only once.
    """
    counts: dict[str, int] = {}
    readers: dict[str, list[int]] = {}
    for position, each in enumerate(subtopologies):
        for topic in each.repartition_source_topics:
            readers.setdefault(topic.name, []).append(position)
            if topic.partitions:
                counts[topic.name] = topic.partitions

    def find_input_counts(each: Subtopology) -> list[int]:
        known = [counts[topic.name] for topic in each.repartition_source_topics if topic.name in counts]
        return known + [existing[name] for name in each.source_topics]

    heap = [(0, position) for position, each in enumerate(subtopologies) if find_input_counts(each)]
    reached = {position for _, position in heap}
    while heap:
        pass_number, position = heapq.heappop(heap)
        count = max(find_input_counts(subtopologies[position]))
        for name in subtopologies[position].repartition_sink_topics:
            counts.setdefault(name, count)
            for reader in set(readers.pop(name, ())) - reached:
                reached.add(reader)
                heapq.heappush(heap, (pass_number + (reader < position), reader))
    if any(name not in counts for each in subtopologies for name in each.repartition_sink_topics):
        raise StreamsInvalidTopology(
            "Failed to compute number of partitions for all repartition topics. "
            "There may be loops in the topology that cannot be resolved."
        )
    if any(name not in counts for name in readers):
        raise StreamsInvalidTopology(
            "Failed to compute number of partitions for all repartition topics, "
            "because a repartition source topic is never used as a sink topic."
        )
    return counts


def _enforce_copartitioning(
    subtopologies: Sequence[Subtopology], existing: Mapping[str, int], derived: dict[str, int]
) -> None:
    """Check that joined topics have the same partition count, and adjust the repartition topics in `derived` to it."""
    repartition_topics = [topic for each in subtopologies for topic in each.repartition_source_topics]
    repartition_names = {topic.name for topic in repartition_topics}
    fixed_names = {topic.name for topic in repartition_topics if topic.partitions}
    fixed_counts = {existing.get(name) or derived[name] for name in fixed_names}
    for each in subtopologies:
        _check_copartition_indexes(each)  # a topology that Kafka stored has not passed `validate_topology`
        for group in each.copartition_groups:
            names = {each.source_topics[index] for index in group.source_topics}
            names.update(each.repartition_source_topics[index].name for index in group.repartition_source_topics)
            if not names:
                continue
            counts = {name: existing.get(name) or derived[name] for name in sorted(names)}
            sources = {name: count for name, count in counts.items() if name not in repartition_names}
            # Without a source topic, Kafka uses the fixed counts of the whole topology, even those outside the group.
            required = set(sources.values()) or fixed_counts or {max(counts.values())}
            if len(required) > 1:
                listed = ", ".join(f"{name}={count}" for name, count in (sources or counts).items())
                raise _incorrectly_partitioned(
                    f"Following topics do not have the same number of partitions: [{{{listed[:10_000]}}}]"
                )
            (required_count,) = required
            for name in counts.keys() - sources.keys():
                derived[name] = required_count
            for name, count in counts.items():
                if name in fixed_names and count != required_count:
                    raise _incorrectly_partitioned(
                        f"Number of partitions [{count}] of repartition topic [{name}] doesn't match number of "
                        f"partitions [{required_count}] of the source topic."
                    )


def _internal_topics(subtopology: Subtopology) -> list[TopicInfo]:
    return subtopology.repartition_source_topics + subtopology.state_changelog_topics


def _sort_like_hash_map(subtopologies: Sequence[Subtopology]) -> list[Subtopology]:
    """Return subtopologies in the iteration order of a Java HashMap that has their ids as keys."""
    capacity = 16
    while len(subtopologies) > capacity * 3 // 4:
        capacity *= 2

    def find_bucket(subtopology: Subtopology) -> int:
        hash_code = java_string_hash(subtopology.subtopology_id) & 0xFFFFFFFF
        return (hash_code ^ hash_code >> 16) % capacity

    return sorted(subtopologies, key=find_bucket)


def _reject_duplicates(names: Collection[str], description: str) -> None:
    if len(set(names)) < len(names):
        raise StreamsInvalidTopology(f"The topology has duplicate {description}.")


def _incorrectly_partitioned(detail: str) -> _TopicConfigurationError:
    return _TopicConfigurationError(StatusCode.INCORRECTLY_PARTITIONED_TOPICS, detail)


def _summarize(names: Sequence[str]) -> str:
    omitted_count = len(names) - _MAX_LISTED_TOPICS
    return ", ".join(names[:_MAX_LISTED_TOPICS]) + (f" and {omitted_count} additional topics" * (omitted_count > 0))
