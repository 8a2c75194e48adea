"""Imports a stopped single node into an empty database. The steps can be repeated after an interruption at any point.

1. Verify the directories, so that no damage becomes the only copy.
2. Record their fingerprint. If an earlier run had another one, the node has run in between, and that work is discarded.
3. Register the segments of tiered storage, and upload the other records. A later run continues after the last commit.
4. Store each partition's state.
5. Mark the directories, and claim the store's prefix. Up to here the single node can still be started; from here on,
   neither it nor a copy of it can diverge from the cluster or delete its segments.
6. Store the metadata and activate the cluster, in one transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import chain
from typing import Final

from odradek.broker.cluster.catalog.packs import PlannedSegment, upload_segments
from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.controller import EPOCH
from odradek.broker.cluster.database import OffloadedState
from odradek.broker.cluster.schema import ensure_schema
from odradek.broker.cluster.snapshots.generations import (
    GENERATIONS_PREFIX,
    LAST_DELETION_KEY,
    list_generations,
    read_store_time,
)
from odradek.broker.cluster.startup import claim_store
from odradek.broker.cluster.writer import NewObject
from odradek.broker.metadata.features import METADATA_VERSION
from odradek.broker.metadata.image import NO_LEADER, TOPIC_RESOURCE, MetadataImage
from odradek.broker.metadata.snapshot import encode_snapshot, image_records
from odradek.broker.metadata.topic_names import REMOTE_LOG_METADATA
from odradek.broker.remote.fence import revoke_claim
from odradek.broker.tools.cluster.session import (
    MigrationError,
    MigrationSummary,
    begin_import,
    check_config,
    complete_import,
    connect,
    read_cluster,
    single_node_config,
)
from odradek.broker.tools.cluster.source import SourceLog, SourceNode
from odradek.broker.tools.inventory import Progress
from odradek.broker.tools.verify.catalog import RemoteTier
from odradek.broker.tools.verify.findings import FindingCollector
from odradek.broker.tools.verify.object_store import ObjectStoreVerifier
from odradek.config.resolver import POSTGRES_URL_KEY, ConfigResolver
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.env.clock import SystemClock
from odradek.storage.env.fs import FileSystem
from odradek.storage.log.cluster_state import encode_stored_state
from odradek.storage.remote.layout import SNAPSHOTS_PREFIX, data_range, topic_descriptor_key
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition

MAX_PARTITIONS_PER_STEP: Final = 500
MAX_SEGMENTS_PER_COMMIT = 1_000
MAX_BYTES_PER_COMMIT: Final = 1 << 30
"""An interruption loses the uploads since the last commit."""


class ClusterImport:
    """One run of `odradek cluster import`.

    Args:
        resolver: The single node's config, with the URLs of the cluster.
        notify: Receives a line for the operator.
        broker_config: The config of the cluster's brokers, if it is known.
        extra_records: Metadata records to add, such as the credential of those brokers.
    """

    def __init__(
        self,
        fs: FileSystem,
        resolver: ConfigResolver,
        progress: Progress,
        notify: Callable[[str], None],
        *,
        broker_config: ConfigResolver | None = None,
        extra_records: Sequence[object] = (),
    ) -> None:
        self._broker_config = broker_config or ConfigResolver({})
        self._extra_records = extra_records
        self._resolver = resolver
        self._progress = progress
        self._notify = notify
        self._source = SourceNode(fs, single_node_config(resolver))

    def run(self) -> MigrationSummary:
        """Import the node, unless that has been done.

        Raises:
            MigrationError, RestoreError, MetadataError, VerificationError: The directories or the database are unfit.
            ClusterError, StorageError, OSError: The database, the store or a disk has failed. Run the import again.
        """
        source = self._source
        with source.dirs.lock(create=False):
            source.read()
            if asyncio.run(self._check_target()):
                asyncio.run(self._import(*source.verify(self._progress)))
            else:
                self._notify("these directories have already been imported")
            if defaults := " ".join(source.find_own_topic_defaults(self._broker_config)):
                self._notify(
                    f"not imported; configure these topic defaults on each broker before it starts: {defaults}"
                )
            return asyncio.run(self._summarize())

    async def _check_target(self) -> bool:
        """Fail before the long verification if possible. Return False if the import is already complete."""
        source, cluster_id = self._source, self._source.image.cluster_id
        async with connect(self._resolver) as context:
            # A store in the database does not exist before the schema, and cannot belong to another cluster.
            owner = None if context.config.is_store_in_database else await context.store.get_owner()
            if owner not in (None, cluster_id):
                raise MigrationError(f"{context.store.url} belongs to cluster {owner}, not to {cluster_id}")
            await ensure_schema(context.database.metadata_connection, cluster_id, is_active=False)
            await check_config(context)
            cluster = await read_cluster(context.database)
            has_history = bool(
                owner and (await read_store_time(context.store) or await list_generations(context.store))
            )
        is_resumed = source.is_marked and cluster.import_source == source.fingerprint
        if cluster.cluster_id != cluster_id or ((cluster.is_active or cluster.has_metadata) and not is_resumed):
            raise MigrationError(
                f"the database already holds cluster {cluster.cluster_id}; set {POSTGRES_URL_KEY} to an empty database"
            )
        if source.is_marked and not is_resumed:
            raise MigrationError(
                "the directories have been imported into another database, or have changed since; to import them "
                f"anyway, remove {' and '.join(source.marker_paths)}"
            )
        if has_history and not cluster.has_metadata:
            raise MigrationError(
                f"{context.store.url} has been used with another database; choose a new prefix or, if that cluster "
                f"will never run again, delete {SNAPSHOTS_PREFIX}/, {GENERATIONS_PREFIX}/ and {LAST_DELETION_KEY}"
            )
        return not cluster.has_metadata

    async def _import(self, logs: Sequence[SourceLog], tier: RemoteTier) -> None:
        source = self._source
        async with connect(self._resolver) as context:
            database, connection = context.database, context.database.metadata_connection
            await self._check_tiered_segments(context, tier)
            await claim_store(context, await ensure_schema(connection, tier.cluster_id))
            await context.store.probe(context.writer.node_id, is_strict=True)
            if await begin_import(database, source.fingerprint):
                self._notify("the directories have changed since the interrupted import, which starts again")
            uploaded: dict[TopicIdPartition, int] = {}
            with self._progress("creating partitions", len(logs)) as counter:
                for group in _groups(logs):
                    uploaded |= await self._register_partitions(context, group)
                    counter.advance(len(group))
            await self._upload(context, logs, uploaded)
            with self._progress("storing producer state", len(logs)) as counter:
                for group in _groups(logs):
                    await _store_states(context, group)
                    counter.advance(len(group))
            await _register_garbage(context, tier)
            snapshot = _encode_metadata(source.image, logs, self._extra_records)
            source.mark()
            await revoke_claim(context.store)
            await complete_import(database, source.image.end_offset, snapshot)

    async def _check_tiered_segments(self, context: ClusterContext, tier: RemoteTier) -> None:
        if not tier.segments:
            return
        findings = FindingCollector()
        await ObjectStoreVerifier(
            store=context.store, tier=tier, topics=(), download=False, progress=self._progress, findings=findings
        ).run()
        if errors := [finding for finding in findings.to_list() if finding.is_error]:
            raise MigrationError(
                f"the remote tier has {len(errors)} errors, such as {errors[0].path}: {errors[0].description}; "
                "odradek.object.store.url must be the one that tiered storage has used"
            )

    async def _register_partitions(
        self, context: ClusterContext, logs: Sequence[SourceLog]
    ) -> dict[TopicIdPartition, int]:
        """Create the partitions with their tiered segments, and return the offset at which each upload continues."""
        database, image = context.database, self._source.image
        epochs = {log.id: image.topics_by_id[log.id.topic_id].partitions[log.id.partition].leader_epoch for log in logs}
        await database.acquire_partitions(epochs, image.end_offset)
        await database.advance_log_starts({log.id: log.log_start_offset for log in logs})
        stored = await database.read_partitions(list(epochs))
        end_offsets = {key: max((s.end_offset for s in value.segments), default=0) for key, value in stored.items()}
        tiered = [
            segment for log in logs for segment in log.tiered_segments if segment.end_offset > end_offsets[log.id]
        ]
        for start in range(0, len(tiered), MAX_SEGMENTS_PER_COMMIT):
            segments = tiered[start : start + MAX_SEGMENTS_PER_COMMIT]
            await _commit(
                context, [NewObject(data_range(segment).key, 0, segment.size) for segment in segments], segments
            )
        return end_offsets | {segment.partition: segment.end_offset for segment in tiered}

    async def _upload(
        self, context: ClusterContext, logs: Sequence[SourceLog], uploaded: dict[TopicIdPartition, int]
    ) -> None:
        def plan() -> Iterator[PlannedSegment]:
            return (source for log in logs for source in log.plan_segments(uploaded[log.id]))

        with self._progress("uploading", sum(source.batches.size for source in plan())) as counter:
            for planned in _group_segments(plan()):
                async with upload_segments(context, planned) as packs:
                    await _commit(context, packs.objects, packs.segments)
                counter.advance(sum(segment.size for segment in packs.segments))

    async def _summarize(self) -> MigrationSummary:
        query = """
            SELECT count(DISTINCT topic_id), count(*), (SELECT coalesce(sum(size), 0)::bigint FROM odradek.segments)
            FROM odradek.partitions
        """
        async with connect(self._resolver) as context:
            [row] = await context.database.catalog_connection.fetch(query)
        return MigrationSummary(self._source.image.cluster_id, *row)


def _groups(logs: Sequence[SourceLog]) -> Iterator[Sequence[SourceLog]]:
    return (logs[start : start + MAX_PARTITIONS_PER_STEP] for start in range(0, len(logs), MAX_PARTITIONS_PER_STEP))


def _group_segments(planned: Iterator[PlannedSegment]) -> Iterator[list[PlannedSegment]]:
    group, size = [], 0
    for source in planned:
        group.append(source)
        size += source.batches.size
        if size >= MAX_BYTES_PER_COMMIT or len(group) >= MAX_SEGMENTS_PER_COMMIT:
            yield group
            group, size = [], 0
    if group:
        yield group


async def _commit(context: ClusterContext, objects: Sequence[NewObject], segments: Sequence[RemoteSegment]) -> None:
    await context.database.commit_offload(objects=objects, segments=segments, states=(), trim_sequence=0)


async def _store_states(context: ClusterContext, logs: Sequence[SourceLog]) -> None:
    database, states = context.database, []
    stored = await database.read_partitions([log.id for log in logs])
    for log in logs:
        state = log.read_state(list(stored[log.id].segments), SystemClock().now_ms())
        states.append(OffloadedState(log.id, -1, log.end_offset, encode_stored_state(state)))
    await database.commit_offload(objects=(), segments=(), states=states, trim_sequence=0)
    await database.release_partitions({log.id: log.end_offset for log in logs})


async def _register_garbage(context: ClusterContext, tier: RemoteTier) -> None:
    """Leave the unused objects of tiered storage, including each topic.json, to garbage collection."""
    segments = [*tier.catalog.garbage.values(), *(s for remote in tier.catalog.remote_logs.values() for s in remote)]
    sizes = {data_range(segment).key: segment.size for segment in segments}
    sizes |= {topic_descriptor_key(s.partition.topic, s.partition.topic_id): 0 for s in segments}
    query = """
        INSERT INTO odradek.objects (key, size)
        SELECT o.* FROM odradek.lock_writer($1), unnest($2::text[], $3::bigint[]) o ON CONFLICT DO NOTHING
    """
    arguments = context.writer.id, list(sizes), list(sizes.values())
    await context.database.catalog_connection.fetch(query, *arguments, timeout_s=600)


def _encode_metadata(image: MetadataImage, logs: Sequence[SourceLog], extra_records: Sequence[object]) -> bytes:
    """Return a snapshot without the catalog topic, brokers and leaders. The first broker to join elects the leaders."""
    log_epochs = {log.id: log.epochs[-1][0] for log in logs if log.epochs}
    topics = {}
    for topic in image.topics_by_id.values():
        if topic.name != REMOTE_LOG_METADATA:
            partitions = (
                partition._replace(
                    leader=NO_LEADER,
                    leader_epoch=max(
                        partition.leader_epoch, log_epochs.get(TopicIdPartition(topic.topic_id, topic.name, index), 0)
                    ),
                    directories=(ZERO_UUID,) * len(partition.replicas),
                )
                for index, partition in enumerate(topic.partitions)
            )
            topics[topic.topic_id] = topic._replace(partitions=tuple(partitions))
    image = image.without_deleted_topics()
    configs = {key: values for key, values in image.configs.items() if key != (TOPIC_RESOURCE, REMOTE_LOG_METADATA)}
    return encode_snapshot(
        chain(image_records(replace(image, topics_by_id=topics, configs=configs, brokers={})), extra_records),
        metadata_version=image.features[METADATA_VERSION],
        epoch=EPOCH,
        last_timestamp_ms=image.last_timestamp_ms,
        now_ms=SystemClock().now_ms(),
    )
