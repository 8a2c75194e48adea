"""Synchronises topics, partition counts and topic configs from the source to the destination."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple, TypeVar

from odradek.broker.metadata.controller.partitions import NewPartitions, plan_create_partitions
from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.controller.topics import NewTopic, TopicControlContext, plan_create_topics
from odradek.broker.metadata.controller.usage import CreateBudget, MetadataBudget
from odradek.broker.metadata.errors import MetadataError, PolicyViolation
from odradek.broker.metadata.image import TOPIC_RESOURCE, MetadataImage
from odradek.broker.metadata.snapshot import config_records
from odradek.broker.metadata.topic_names import TOPIC_PROTECTIONS, protected_topics
from odradek.broker.mirror.context import Findings, MirrorContext
from odradek.broker.mirror.model import MirrorDefinition, MirrorState, MirrorTopic, find_mirror, find_mirror_topic
from odradek.broker.mirror.records import PROMOTED_STATES, replace_configs, store_topic
from odradek.broker.mirror.source import SourceCluster
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import AclOperation
from odradek.config.constants import MIRROR_NAME_CONFIG
from odradek.config.definition import format_value
from odradek.config.errors import InvalidConfig
from odradek.config.keys import TOPIC_KEYS
from odradek.config.legacy import find_closest_topic_value, upgrade_topic_configs
from odradek.config.mirror import MirrorConfig
from odradek.config.resolver import ConfigSource
from odradek.config.validation import is_scheduled, validate_topic_configs
from odradek.protocol.messages.describe_configs import DescribeConfigsResourceResult
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from odradek.protocol.messages.metadata import MetadataResponseTopic
from odradek.protocol.stored.cluster import RemoveTopicRecord
from odradek.protocol.uuids import ZERO_UUID, random_uuid
from odradek.storage.types import TopicPartition

T = TypeVar("T", MirrorTopic, "_SourceTopic")
_Plan = ControllerResult[dict[str, str]]
_Planner = Callable[[Sequence["_SourceTopic"], MetadataImage, TopicControlContext, MetadataBudget], _Plan]

MAX_PARTITIONS_PER_CHANGE = 2_000
MAX_TOPICS_PER_CHANGE = 200
LOCAL_CONFIG_PREFIXES = (
    "flush.",
    "follower.replication.",
    "journal.",
    "leader.replication.",
    "local.retention.",
    "lost.offsets.",
    "min.insync.replicas",
    "mirror.",
    "preallocate",
    "remote.",
    "unclean.leader.election.",
)
"""Topic configs that describe a cluster's storage instead of the topic's data. They are not copied."""
TIERING_CONFIGS = ("remote.storage.enable", "local.retention.bytes", "local.retention.ms")
"""The exceptions: a tiered topic stays tiered if this cluster has an object store."""


def split_by_partitions(topics: Iterable[T]) -> Iterator[list[T]]:
    """Divide topics into groups that each fit in one metadata operation."""
    group: list[T] = []
    total = 0
    for topic in topics:
        if group and (total + topic.partition_count > MAX_PARTITIONS_PER_CHANGE or len(group) == MAX_TOPICS_PER_CHANGE):
            yield group
            group, total = [], 0
        group.append(topic)
        total += topic.partition_count
    if group:
        yield group


class _SourceTopic(NamedTuple):
    """A topic at the source, with the overrides that it should have here. `entry` is None until it is mirrored."""

    name: str
    metadata: MetadataResponseTopic
    partition_count: int
    entry: MirrorTopic | None
    configs: Mapping[str, str] = {}
    start_offsets: tuple[int, ...] = ()


class TopicSynchronizer:
    """One pass over the source's topics.

    Args:
        mirror: The definition. Nothing is changed if it is no longer current.
        validate_only: Only report what would fail, and the configs that would differ. The mirror need not exist.
        replaced: If any, the pass only replaces these mirror topics with empty ones, provided that the source has them.

    Attributes:
        topics: The source's metadata of the topics that are mirrored or should be.
        errors: Why a topic is not synchronised, by topic name.
    """

    def __init__(
        self,
        context: MirrorContext,
        mirror: MirrorDefinition,
        config: MirrorConfig,
        source: SourceCluster,
        *,
        validate_only: bool = False,
        replaced: Iterable[MirrorTopic] = (),
    ) -> None:
        self._context = context
        self._mirror = mirror
        self._config = config
        self._source = source
        self._validate_only = validate_only
        self._replaced = {topic.name: topic.topic_id for topic in replaced}
        self.topics: dict[str, MetadataResponseTopic] = {}
        self.errors: dict[str, str] = {}
        self._differences = defaultdict[str, list[str]](list)  # the topics, by the description of a difference
        resolver = context.get_resolver()
        self._defaults = {key: format_value(resolver.topic_value(key, {})) for key in TOPIC_KEYS}
        self._has_object_store = resolver.is_clustered or resolver.get("remote.log.storage.system.enable")

    async def run(self, findings: Findings, names: Sequence[str] | None = None) -> None:
        """Synchronise some topics, or all. Raises ClientError, or MetadataError if the controller is unavailable."""
        response = await self._source.metadata(sorted(self._replaced) or names, with_operations=True)
        selected = [topic async for metadata in sliced(response.topics) if (topic := self._select(metadata))]
        for group in split_by_partitions(selected):
            described = await self._source.describe_topic_configs([topic.name for topic in group])
            topics = [t async for topic in sliced(group) if (t := self._add_configs(topic, described.get(topic.name)))]
            await self._execute(self._plan_updates, [topic for topic in topics if self._is_outdated(topic)])
            new_topics = [topic for topic in topics if topic.entry is None and self._is_name_free(topic.name)]
            if new_topics and not self._validate_only:
                new_topics = await self._add_start_offsets(new_topics)
            await self._execute(self._plan_creations, new_topics)
        findings.errors += (f"Topic {name}: {error}" for name, error in self.errors.items())
        for difference, (first, *others) in self._differences.items():
            findings.notes.append(f"Topic {first}{f' and {len(others)} more' if others else ''}: {difference}.")

    def _select(self, metadata: MetadataResponseTopic) -> _SourceTopic | None:
        name = metadata.name or ""
        entry = find_mirror_topic(self._context.controller.image, name)
        if entry is not None and entry.mirror == self._mirror.name and name not in self._replaced:
            is_followed = entry.state.is_copying or (self._validate_only and entry.state is MirrorState.PAUSED)
            is_selected = is_followed and entry.source_topic_id == metadata.topic_id  # the fetcher reports another id
        else:
            is_new = self._mirror.state.is_copying and not metadata.is_internal and self._config.includes_topic(name)
            is_selected, entry = is_new or name in self._replaced, None
        if not is_selected or name in self.topics:
            return None
        self.topics[name] = metadata
        return _SourceTopic(name, metadata, len(metadata.partitions), entry)

    def _add_configs(
        self, topic: _SourceTopic, entries: Sequence[DescribeConfigsResourceResult] | None
    ) -> _SourceTopic | None:
        """Return the topic with its configs, or record why it cannot be mirrored."""
        values = upgrade_topic_configs({entry.name: entry.value for entry in entries or () if entry.value is not None})
        sources = {entry.name: entry.config_source for entry in entries or ()}
        topic = topic._replace(configs=dict(self._select_configs(values, sources)))
        needed = {"Read": AclOperation.READ, "DescribeConfigs": AclOperation.DESCRIBE_CONFIGS}
        if is_scheduled(values):
            needed["AlterConfigs (to read pending scheduled records)"] = AclOperation.ALTER_CONFIGS
        granted = topic.metadata.topic_authorized_operations  # negative if the source does not report them
        if missing := [label for label, operation in needed.items() if granted >= 0 and not granted >> operation & 1]:
            self.errors[topic.name] = f"The mirror's user needs these permissions at the source: {', '.join(missing)}."
        elif entries is None or topic.metadata.error_code or not topic.metadata.partitions:
            self.errors[topic.name] = "The topic is missing or unavailable at the source."
        elif topic.metadata.topic_id == ZERO_UUID:
            self.errors[topic.name] = "The source has no topic ids. Raise its inter.broker.protocol.version to 2.8."
        else:
            for difference in self._compare_configs(topic, values, sources) if self._validate_only else ():
                self._differences[difference].append(topic.name)
            return topic
        return None

    def _is_copied(self, key: str) -> bool:
        if key == "delivery.mode":  # it decides which records must be fetched, so it cannot be excluded
            return True
        return not key.startswith(LOCAL_CONFIG_PREFIXES) and self._config.includes_topic_property(key)

    def _select_configs(self, values: Mapping[str, str], sources: Mapping[str, int]) -> Iterator[tuple[str, str]]:
        """Yield the source's overrides, and each other effective value that the topic would not inherit here."""
        is_tiered = self._has_object_store and values.get("remote.storage.enable") == "true"
        for key, text in values.items():
            if is_tiered and key in TIERING_CONFIGS:
                is_wanted = self._config.includes_topic_property(key)
            else:
                is_inherited = sources.get(key) != ConfigSource.DYNAMIC_TOPIC and text == self._defaults.get(key)
                is_wanted = not is_inherited and self._is_copied(key)
            if is_wanted and (value := find_closest_topic_value(key, text)) is not None:
                yield key, value

    def _compare_configs(self, topic: _SourceTopic, values: dict[str, str], sources: dict[str, int]) -> Iterator[str]:
        """Describe each remaining difference. A source that lacks a key behaves like the key's default."""
        local = self._defaults | self._merge_configs(self._context.controller.image, topic)
        for key, text in ({key: each.default_text for key, each in TOPIC_KEYS.items()} | values).items():
            is_unused = key.startswith("mirror.") or (key not in local and sources.get(key) == ConfigSource.DEFAULT)
            if text != local.get(key) and not is_unused:
                yield f"{key} is {text} at the source, but {local.get(key, 'unsupported') or 'empty'} here"
        if values.get("remote.storage.enable") == "true":
            yield "the records in the source's remote tier are copied too, and need space beyond the estimate"

    def _merge_configs(self, image: MetadataImage, topic: _SourceTopic) -> dict[str, str]:
        local = {key: value for key, value in image.topic_config(topic.name).items() if not self._is_copied(key)}
        return {**local, **topic.configs}

    def _is_outdated(self, topic: _SourceTopic) -> bool:
        image = self._context.controller.image
        return topic.entry is not None and (
            topic.partition_count > topic.entry.partition_count
            or self._merge_configs(image, topic) != image.topic_config(topic.name)
        )

    def _is_name_free(self, name: str) -> bool:
        if name in self._context.controller.image.topics_by_name and name not in self._replaced:
            self.errors[name] = "A topic with this name already exists here. Delete it, or exclude it from the mirror."
        return name not in self.errors

    async def _add_start_offsets(self, topics: Sequence[_SourceTopic]) -> list[_SourceTopic]:
        """Fix where copying begins, so that any later deletion of those records at the source is noticed."""
        config = self._config
        list_offsets = partial(self._source.list_offsets, [topic.metadata for topic in topics])
        wanted = earliest = await list_offsets(EARLIEST)
        if config.start_timestamp_ms >= 0:
            latest = await list_offsets(LATEST)  # first, or a record that is written in between is missed
            found = await list_offsets(config.start_timestamp_ms)
            wanted = {tp: latest[tp] if offset < 0 else offset for tp, offset in found.items() if tp in latest}
        elif config.start_offset:
            wanted = {tp: min(end, config.start_offset) for tp, end in (await list_offsets(LATEST)).items()}
        resolved = []
        async for topic in sliced(topics):
            partitions = [TopicPartition(topic.name, index) for index in range(topic.partition_count)]
            if all(tp in earliest and tp in wanted for tp in partitions):
                offsets = tuple(max(0, earliest[tp], wanted[tp]) for tp in partitions)
                resolved.append(topic._replace(start_offsets=offsets))
            else:
                self.errors[topic.name] = "The source did not return the start offsets of all partitions."
        return resolved

    # --- planners, which may run in an executor and return the errors by topic name ---

    async def _execute(self, planner: _Planner, topics: Sequence[_SourceTopic]) -> None:
        def plan(image: MetadataImage, policy: TopicControlContext, create_budget: CreateBudget) -> _Plan:
            if not self._validate_only and find_mirror(image, self._mirror.name) != self._mirror:
                return ControllerResult([], {})
            return planner(topics, image, policy, create_budget())

        if topics:
            size = sum(topic.partition_count + len(topic.configs) for topic in topics)
            execute, principal = self._context.controller.execute_growth, f"Mirror:{self._mirror.name}"
            try:
                errors = await execute(principal, plan, validate_only=self._validate_only, size=size)
            except PolicyViolation as error:  # a size limit; the other topics and the groups must continue
                errors = {topic.name: str(error) for topic in topics}
            self.errors.update(errors)

    def _plan_creations(
        self, topics: Sequence[_SourceTopic], image: MetadataImage, policy: TopicControlContext, budget: MetadataBudget
    ) -> _Plan:
        """Create each topic together with its entry, so that it is never writable, and a replaced one never missing."""
        names = [topic.name for topic in topics if self._replaced.get(topic.name) in image.topics_by_id]
        entries = filter(None, (find_mirror_topic(image, name) for name in names))
        old = {entry.name: entry for entry in entries if entry.state not in PROMOTED_STATES}
        others = replace(image, topics_by_name={name: t for name, t in image.topics_by_name.items() if name not in old})
        requests = []
        for topic in topics:
            configs = [item for item in self._merge_configs(image, topic).items() if item[0] != MIRROR_NAME_CONFIG]
            requests.append(NewTopic(topic.name, topic.partition_count, configs=tuple(configs)))
        new_topic_id = partial(random_uuid, self._context.rng.random_bytes)
        records, results = plan_create_topics(others, requests, policy, new_topic_id, budget=budget)
        for topic, result in zip(topics, results, strict=True):
            if result.topic is not None:
                if topic.name in old:
                    records.insert(0, RemoveTopicRecord(topic_id=old[topic.name].topic_id))
                entry = MirrorTopic(
                    name=topic.name,
                    mirror=self._mirror.name,
                    state=old.get(topic.name, self._mirror).state,
                    topic_id=result.topic.topic_id,
                    source_topic_id=topic.metadata.topic_id,
                    start_offsets=topic.start_offsets[: len(result.topic.partitions)],  # a protected topic has one
                    created_ms=self._context.clock.now_ms(),
                )
                marker = [(MIRROR_NAME_CONFIG, self._mirror.name)]
                records += config_records((TOPIC_RESOURCE, topic.name), marker)
                records += store_topic(image, entry, budget)
        return ControllerResult(records, {result.name: str(result.error) for result in results if result.error})

    def _plan_updates(
        self, topics: Sequence[_SourceTopic], image: MetadataImage, policy: TopicControlContext, budget: MetadataBudget
    ) -> _Plan:
        records: list[object] = []
        errors = {}
        for topic in topics:
            entry = topic.entry
            if entry is None or entry.find_image(image) is None or entry != find_mirror_topic(image, topic.name):
                continue
            try:
                records += _plan_partitions(image, entry, topic.partition_count, policy, budget)
                configs = self._merge_configs(image, topic)
                if topic.name in protected_topics(policy.broker_config):
                    configs |= TOPIC_PROTECTIONS[topic.name].fixed_configs
                validated = {key: value for key, value in configs.items() if key != MIRROR_NAME_CONFIG}
                validate_topic_configs(validated, policy.resolver(image))
                records += replace_configs(image, (TOPIC_RESOURCE, topic.name), configs, budget)
            except (MetadataError, InvalidConfig) as error:
                errors[topic.name] = str(error)
        return ControllerResult(records, errors)


def _plan_partitions(
    image: MetadataImage, entry: MirrorTopic, count: int, policy: TopicControlContext, budget: MetadataBudget
) -> list[object]:
    """Add the partitions that the source has added. All their records are wanted. Raises MetadataError."""
    if count <= entry.partition_count:
        return []
    records, (result,) = plan_create_partitions(
        replace(image, configs={}),  # hides mirror.name, which forbids this change to clients
        [NewPartitions(entry.name, count)],
        policy.cordoned_brokers(image),
        protected=protected_topics(policy.broker_config),
        policy=policy.replicas,
        budget=budget,
    )
    if result.error is not None:
        raise result.error
    start_offsets = entry.start_offsets + (0,) * (count - entry.partition_count)
    return records + store_topic(image, entry._replace(start_offsets=start_offsets), budget)
