"""Decides what `odradek restore` rebuilds: which topics, with which configs, and from which uploads."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby

from odradek.broker.remote.store import ObjectStore
from odradek.broker.tools.inventory import (
    DAMAGE,
    METADATA_CONCURRENCY,
    Inventory,
    Progress,
    StoredSegment,
    for_each,
    load_manifest,
    read_descriptor,
)
from odradek.broker.tools.repair.plan import Change
from odradek.config.constants import MIRROR_TOPIC_CONFIGS
from odradek.config.resolver import ConfigResolver
from odradek.storage.env.clock import SystemClock
from odradek.storage.remote import layout
from odradek.storage.remote.layout import SegmentManifest, TopicDescriptor
from odradek.storage.remote.metadata import RemoteLog, RemoteSegment, TopicIdPartition
from odradek.storage.segment.names import is_valid_topic_name
from odradek.storage.types import TopicPartition

DAMAGED = "damaged"
"""The kind of the report lines that make the command fail."""
IGNORED = "ignored"

MAX_PARTITIONS = 100_000
"""Per topic. Otherwise the name of one stray object could make the restore create billions of partitions."""

_UNKNOWN_TOPIC_CONFIGS = {
    "remote.storage.enable": "true",
    "cleanup.policy": "delete",
    "retention.ms": "-1",
    "retention.bytes": "-1",
}


class RestoreError(Exception):
    """The restore cannot run. The message includes the remedy."""


@dataclass(slots=True)
class PartitionPlan:
    """The restore plan for one partition: its log start offset and remote segments."""

    partition: TopicIdPartition
    log_start_offset: int
    manifests: list[SegmentManifest] = field(default_factory=list)
    """The segments for the catalog, in offset order and without overlaps."""

    @property
    def tp(self) -> TopicPartition:
        """The topic name and partition index."""
        return TopicPartition(self.partition.topic, self.partition.partition)

    @property
    def end_offset(self) -> int:
        """The offset after the last restored record."""
        return max(self.log_start_offset, self.manifests[-1].segment.end_offset if self.manifests else 0)


@dataclass(slots=True)
class TopicPlan:
    """The restore plan for one topic: its identity, configs and partitions."""

    name: str
    topic_id: bytes
    configs: Mapping[str, str]
    partitions: list[PartitionPlan]


def last_epoch(segment: RemoteSegment) -> int:
    """Return the leader epoch of a segment's last batch, or -1 if it has none."""
    return segment.leader_epochs[-1][0] if segment.leader_epochs else -1


async def load_manifests(
    store: ObjectStore, segments: Sequence[StoredSegment], cluster_id: str, progress: Progress
) -> dict[TopicIdPartition, list[StoredSegment]]:
    """Fetch the manifests of sorted segments concurrently, and return the segments by partition."""
    bar = progress("reading manifests", len(segments))
    await for_each(segments, lambda stored: load_manifest(store, stored, cluster_id), METADATA_CONCURRENCY, bar)
    return {partition: list(group) for partition, group in groupby(segments, lambda stored: stored.key.partition)}


async def plan_topics(
    store: ObjectStore,
    inventory: Inventory,
    uploads: Mapping[TopicIdPartition, Sequence[StoredSegment]],
    *,
    cluster_id: str,
    resolver: ConfigResolver,
    report: list[Change],
    progress: Progress,
) -> list[TopicPlan]:
    """Return the topics to restore, sorted by name, and add their damage and unused objects to `report`.

    Args:
        uploads: The result of `load_manifests`.
        cluster_id: The owner of the store.
        resolver: The config of the restored broker.
        report: Receives the lines for the operator.
    """
    # The objects of a deleted topic remain if the disk was lost while the store was unreachable.
    newest: dict[str, bytes] = {}
    for (name, topic_id), info in sorted(inventory.descriptors.items(), key=lambda item: -item[1].modified_ms):
        if is_valid_topic_name(name) and name not in newest:
            newest[name] = topic_id
        else:
            report.append(
                Change(IGNORED, info.key, "a newer topic has this name" if name in newest else "invalid name")
            )
    partition_counts: dict[bytes, int] = {}
    max_timestamps: dict[bytes, int] = {}
    for (topic_id, name, index), segments in uploads.items():
        if index >= MAX_PARTITIONS:
            report.append(Change(DAMAGED, segments[0].stem.rpartition("/")[0], "not restored: invalid partition"))
            continue
        partition_counts[topic_id] = max(partition_counts.get(topic_id, 0), index + 1)
        timestamps = [stored.manifest.segment.max_timestamp for stored in segments if stored.manifest]
        max_timestamps[topic_id] = max([max_timestamps.get(topic_id, -1), *timestamps])
        if (name, topic_id) not in inventory.descriptors:
            report.append(_describe_missing_descriptor(segments))
    topics: list[TopicPlan] = []

    async def plan_topic(topic: tuple[str, bytes]) -> None:
        name, topic_id = topic
        start_offsets: Sequence[int] = ()
        try:
            descriptor = await read_descriptor(store, name, topic_id, cluster_id)
            configs, start_offsets = _pin_retention(descriptor, resolver, report), descriptor.log_start_offsets
        except DAMAGE as error:
            configs = dict(_UNKNOWN_TOPIC_CONFIGS)
            if max_timestamps.get(topic_id, -1) > SystemClock().now_ms():
                configs["delivery.mode"] = "scheduled"  # delivering late can be corrected, but not delivering early
            settings = ", ".join(f"{key}={value}" for key, value in configs.items())
            remedy = f"restored with {settings}; check its configs, partition count and log start offsets"
            report.append(Change(DAMAGED, layout.topic_descriptor_key(name, topic_id), f"{error}; {remedy}"))
        partitions = []
        for index in range(max(len(start_offsets), partition_counts.get(topic_id, 1))):
            partition = TopicIdPartition(topic_id, name, index)
            segments = uploads.get(partition, ())
            first_offset = 0 if start_offsets else min((stored.key.base_offset for stored in segments), default=0)
            start_offset = start_offsets[index] if index < len(start_offsets) else first_offset
            partitions.append(plan_partition(partition, start_offset, segments, report))
        topics.append(TopicPlan(name, topic_id, configs, partitions))

    await for_each(newest.items(), plan_topic, METADATA_CONCURRENCY, progress("reading topics", len(newest)))
    return sorted(topics, key=lambda topic: topic.name)


def _describe_missing_descriptor(segments: Sequence[StoredSegment]) -> Change:
    """Report a partition whose topic has no descriptor. Deleting a topic removes that first."""
    prefix = segments[0].stem.rpartition("/")[0]
    if not any(layout.MANIFEST_SUFFIX in stored.sizes for stored in segments):
        return Change(IGNORED, prefix, "incomplete deletion of a topic")
    end_offset = max(s.manifest.segment.end_offset if s.manifest else s.key.base_offset + 1 for s in segments)
    description = f"not restored: the topic was being deleted, or its {layout.TOPIC_DESCRIPTOR_NAME} is lost"
    return Change(DAMAGED, prefix, description, offsets=range(segments[0].key.base_offset, end_offset))


def _describe_without_manifest(stored: StoredSegment, is_after_end: bool) -> Change:
    """Report an upload without a manifest. If it has its indexes, local retention may have relied on it."""
    if not is_after_end:
        return Change(IGNORED, stored.stem, "incomplete upload or deletion: it has no manifest")
    prefix = f"offsets from {stored.key.base_offset} are not restored"
    if layout.INDEXES_SUFFIX in stored.sizes:
        return Change(DAMAGED, stored.stem, f"{prefix}: the manifest is lost, or the upload stopped just before it")
    return Change(IGNORED, stored.stem, f"{prefix}: incomplete upload")


def _pin_retention(descriptor: TopicDescriptor, resolver: ConfigResolver, report: list[Change]) -> dict[str, str]:
    """Return the topic's configs, plus the former retention defaults that the restored broker does not have."""
    # Mirrors are not restored, so their topics could never be promoted.
    configs = {key: value for key, value in descriptor.configs.items() if key not in MIRROR_TOPIC_CONFIGS}
    for key, value in descriptor.retention_configs.items():
        if key not in configs and resolver.topic_value(key, {key: value}) != resolver.topic_value(key, configs):
            configs[key] = value
            report.append(Change("configured", descriptor.topic, f"{key}={value}, the default of the lost broker"))
    return configs


def plan_partition(
    partition: TopicIdPartition,
    log_start_offset: int,
    uploads: Sequence[StoredSegment],
    report: list[Change],
    *,
    has_local_log: bool = False,
) -> PartitionPlan:
    """Choose one upload for each offset, and add damage and unused uploads to `report`.

    A segment with a valid manifest is chosen even if its other objects are damaged, unless there is an intact copy. Its
    offsets are then not reused, and it becomes readable if the objects are put back.

    Args:
        log_start_offset: Damage below this offset is not reported.
        uploads: The partition's entry in the result of `load_manifests`.
        report: Receives the lines for the operator.
    """
    remote = RemoteLog()
    plan = PartitionPlan(partition, log_start_offset)
    complete = [(stored, stored.manifest) for stored in uploads if stored.manifest is not None]
    # A higher epoch means that an earlier restore has reused the offsets.
    complete.sort(key=lambda item: (last_epoch(item[1].segment), not item[0].find_damage(), item[0].modified_ms))
    unused = []
    for stored, manifest in reversed(complete):
        segment = manifest.segment
        offsets = range(segment.base_offset, segment.end_offset)
        if remote.overlapping(offsets.start, offsets.stop):
            unused.append((stored, segment, offsets))
            continue
        remote.replace((), (segment,))
        plan.manifests.append(manifest)
        if (damage := stored.find_damage()) and offsets.stop > log_start_offset:
            report.append(Change(DAMAGED, stored.stem, damage, offsets=offsets))
    plan.manifests.sort(key=lambda manifest: manifest.segment.base_offset)
    for stored, segment, offsets in unused:
        last = remote.find(offsets[-1])
        is_copy = (
            last and remote.covers(offsets.start, offsets.stop) and last_epoch(segment) in dict(last.leader_epochs)
        )
        if is_copy or offsets.stop <= log_start_offset:
            report.append(Change(IGNORED, stored.stem, "duplicate upload", offsets=offsets))
        else:
            report.append(Change(DAMAGED, stored.stem, "not restored: a newer upload overlaps it", offsets=offsets))
    for gap in remote.find_gaps(log_start_offset, plan.end_offset):
        report.append(Change(DAMAGED, str(partition), "no usable segment has these offsets", offsets=gap))
    for stored in uploads:
        base_offset = stored.key.base_offset
        if stored.manifest is not None:
            continue
        if not stored.manifest_error:
            report.append(_describe_without_manifest(stored, not has_local_log and base_offset >= plan.end_offset))
        elif remote.find(base_offset) or base_offset < log_start_offset < plan.end_offset:
            report.append(Change(IGNORED, stored.stem, stored.manifest_error))  # any gap is reported above
        else:
            report.append(Change(DAMAGED, stored.stem, f"offsets from {base_offset}: {stored.manifest_error}"))
    return plan
