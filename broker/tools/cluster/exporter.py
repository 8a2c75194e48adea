"""Exports a stopped cluster into the empty directories of a single node. Deletes nothing from the cluster.

Each log is built as by a new leader: it is restored at its offloaded offset, the write-ahead logs are replayed, and all
remote segments are downloaded. No broker starts on incomplete directories, and a repeated export empties them.

A damaged partition is exported as `odradek cluster repair` would leave it, but that repair is not committed.
"""

from __future__ import annotations

import asyncio
import os.path
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, nullcontext
from dataclasses import replace
from functools import partial
from itertools import cycle
from tempfile import TemporaryFile
from typing import Final

from odradek.broker.cluster.catalog.hydration import DamagedSegment, LogHydrator
from odradek.broker.cluster.catalog.offloaded_state import restore_log
from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.controller import load_image
from odradek.broker.cluster.database import StoredPartition
from odradek.broker.cluster.startup import describe_topic_defaults
from odradek.broker.cluster.wal.replay import Replay, replay_wals
from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig
from odradek.broker.metadata.image import BROKER_RESOURCE, TOPIC_RESOURCE, MetadataImage, PartitionImage
from odradek.broker.metadata.snapshot import image_records
from odradek.broker.remote.fence import adopt_claim
from odradek.broker.tools.cluster.partition_repair import PartitionRepair
from odradek.broker.tools.cluster.session import (
    MigrationError,
    MigrationSummary,
    check_store_is_current,
    connect,
    deactivate,
    read_current_cluster,
    single_node_config,
)
from odradek.broker.tools.cluster.transaction_log import TransactionLogReader
from odradek.broker.tools.cluster.verifier import ClusterVerifier, check_rows
from odradek.broker.tools.inventory import DATA_CONCURRENCY, Progress, ProgressCounter, for_each
from odradek.broker.tools.repair.plan import Change
from odradek.broker.tools.restore.directories import TargetDirs
from odradek.broker.tools.restore.restorer import write_metadata_log
from odradek.config.builders import build_broker_config, cordoned_log_dirs
from odradek.config.constants import LONG_MAX
from odradek.config.resolver import ConfigResolver
from odradek.storage.checkpoints.checkpoint_file import write_leader_epochs, write_offsets
from odradek.storage.dirs.loader import CHECKPOINT_FILES
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.clock import SystemClock, SystemRng
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import OffsetOutOfRange
from odradek.storage.log.cluster_state import StoredState, encode_stored_state
from odradek.storage.log.hydration import needs_hydration
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.producers.snapshot import encode_snapshot, snapshot_path
from odradek.storage.remote.metadata import TopicIdPartition
from odradek.storage.segment import names
from odradek.storage.types import TopicPartition

MAX_OPEN_LOGS: Final = 100
_TIERING_KEY: Final = "remote.storage.enable"


class ClusterExport:
    """One run of `odradek cluster export`.

    Args:
        resolver: The config with which the single node will run, and the URLs of the cluster.
        notify: Receives a line for the operator.
    """

    def __init__(
        self, fs: FileSystem, resolver: ConfigResolver, progress: Progress, notify: Callable[[str], None]
    ) -> None:
        self._fs = fs
        self._resolver = resolver
        self._progress = progress
        self._notify = notify
        self._config = build_broker_config(single_node_config(resolver))
        self._dynamic_config = DynamicBrokerConfig(resolver, self._config.node_id)
        self._dirs = TargetDirs(fs, self._config, not_empty_advice="set log.dirs to empty directories")
        self._placement: dict[TopicIdPartition, LogDir] = {}
        self._checkpoints: dict[tuple[str, str], dict[TopicPartition, int]] = defaultdict(dict)  # by directory and file
        self._size_bytes = 0
        self._changes: list[Change] = []

    def run(self) -> MigrationSummary:
        """Deactivate the cluster and export it.

        Raises:
            MigrationError, RestoreError, MetadataError: A broker is running, or a directory or the cluster is unfit.
            ClusterError, StorageError, OSError: The database, the store or a disk has failed. Run the export again.
        """
        with self._dirs.lock(create=True):
            self._dirs.check_empty()
            return asyncio.run(self._export())

    async def _export(self) -> MigrationSummary:
        async with connect(self._resolver) as context:
            database, cluster = context.database, await read_current_cluster(context)
            await deactivate(database)
            self._notify("the cluster is inactive; `odradek cluster activate` lets brokers join it again")
            image = await load_image(database, cluster.cluster_id)
            context = replace(context, image=lambda: image)
            transaction_log = TransactionLogReader(context, self._progress)
            self._dirs.begin(cluster.cluster_id)
            partitions = self._place_partitions(image)
            [row] = await database.catalog_connection.fetch(
                "SELECT coalesce(sum(size), 0)::bigint FROM odradek.segments"
            )
            with self._progress("downloading", row[0] + len(partitions)) as counter:
                for start in range(0, len(partitions), MAX_OPEN_LOGS):
                    ids = partitions[start : start + MAX_OPEN_LOGS]
                    stored = dict.fromkeys(ids, StoredPartition(0, 0, None, (), []))
                    stored |= await database.read_partitions(ids)
                    for key in await self._write_logs(context, image, stored, counter):
                        repaired = await self._repair(context, key, stored[key], transaction_log)
                        transaction_log.repaired[key] = repaired
                        if failures := await self._write_logs(context, image, {key: repaired}, counter):
                            raise MigrationError(f"cannot export {key}: {failures[key]}")
            self._changes += await transaction_log.find_hanging()
            for log_dir in self._dirs.log_dirs:
                for name in CHECKPOINT_FILES:
                    write_offsets(self._fs, os.path.join(log_dir.path, name), self._checkpoints[log_dir.path, name])
            records = list(image_records(self._convert_metadata(image)))
            write_metadata_log(self._fs, self._dirs.metadata_dir, cluster.cluster_id, self._config, records)
            if self._config.is_tiering_enabled:
                await adopt_claim(self._fs, self._dirs.metadata_dir.path, context.store)
            await self._report_topic_defaults(context)
            # Raises WriterFenced if the cluster has been activated meanwhile.
            await database.metadata_connection.fetch("SELECT odradek.lock_writer($1)", context.writer.id)
            self._dirs.commit(self._progress)
        return MigrationSummary(
            cluster.cluster_id, len(image.topics_by_id), len(partitions), self._size_bytes, self._changes
        )

    async def _report_topic_defaults(self, context: ClusterContext) -> None:
        """Compare the static config with that of the latest broker. A shorter retention would delete records."""
        query = """
            SELECT topic_defaults FROM odradek.writers WHERE topic_defaults IS NOT NULL
            ORDER BY registered_at DESC LIMIT 1
        """
        own = describe_topic_defaults(self._resolver)
        for [settings] in await context.database.metadata_connection.fetch(query):
            if differing := " ".join(setting for setting in settings if setting not in own):
                self._notify(
                    f"not exported; configure the cluster's topic defaults before the node starts: {differing}"
                )

    def _place_partitions(self, image: MetadataImage) -> list[TopicIdPartition]:
        cordoned, log_dirs = cordoned_log_dirs(self._resolver), self._dirs.log_dirs
        eligible = cycle([log_dir for log_dir in log_dirs if log_dir.path not in cordoned] or log_dirs[:1])
        for name, topic in sorted(image.topics_by_name.items()):
            for index in range(len(topic.partitions)):
                self._placement[TopicIdPartition(topic.topic_id, name, index)] = next(eligible)
        return list(self._placement)

    async def _write_logs(
        self,
        context: ClusterContext,
        image: MetadataImage,
        stored: Mapping[TopicIdPartition, StoredPartition],
        counter: ProgressCounter,
    ) -> dict[TopicIdPartition, object]:
        """Write logs, and return the failures that damage may have caused. Those logs are deleted."""
        failures: dict[TopicIdPartition, object] = {
            key: damage.description for key, rows in stored.items() for damage in check_rows(key, rows)
        }

        def on_replayed(key: TopicIdPartition, failure: Exception | None) -> None:
            if failure is not None:
                failures[key] = failure

        async def complete(key: TopicIdPartition) -> None:
            try:
                await _download(context, logs[key], stored[key].log_start_offset, counter)
            except (DamagedSegment, OffsetOutOfRange) as failure:
                failures[key] = failure
            else:
                self._close_log(logs[key], self._placement[key])

        with ExitStack() as stack:
            ids, replays = [key for key in stored if key not in failures], []
            logs = {key: stack.enter_context(closing(self._create_log(key, stored[key], image))) for key in ids}
            for key, log in logs.items():
                restore_log(log, stored[key])
                sources = list(stored[key].source_writers)
                replays.append(Replay((key.topic_id, key.partition), log, sources, partial(on_replayed, key)))
            await replay_wals(context, replays)
            await for_each(
                [key for key in ids if key not in failures], complete, DATA_CONCURRENCY, nullcontext(counter)
            )
        for key in failures.keys() & logs.keys():
            for entry in self._fs.list_dir(logs[key].path):
                self._fs.unlink(os.path.join(logs[key].path, entry.name))
        return failures

    async def _repair(
        self,
        context: ClusterContext,
        key: TopicIdPartition,
        stored: StoredPartition,
        transaction_log: TransactionLogReader,
    ) -> StoredPartition:
        """Return the rows of a repaired partition. The cluster later deletes the new objects as orphans."""
        try:
            await check_store_is_current(context)
        except MigrationError as error:
            raise MigrationError(f"{error}. To abandon the export, run `odradek cluster activate`") from None
        findings = (await ClusterVerifier(context, self._progress, download=True).verify([key])).get(key, [])
        if unfit := [each for each in findings if each.kind == "database"]:
            self._changes.append(Change("unrepaired", str(key), f"{unfit[0].description}; exported without records"))
            offset = max(stored.log_start_offset, stored.offloaded_offset)
            return StoredPartition(offset, offset, encode_stored_state(StoredState(offset, 0, 0, [], [])), (), [])
        await context.store.claim(context.image().cluster_id, is_shared=True)
        await context.store.probe(context.writer.node_id)
        with TemporaryFile() as file:
            repair = PartitionRepair(context, key, stored, file)
            await repair.plan(findings, transaction_log, self._progress)
            self._changes += repair.changes
            return (await repair.upload())[1]

    def _create_log(self, key: TopicIdPartition, stored: StoredPartition, image: MetadataImage) -> PartitionLog:
        return PartitionLog.open(
            self._fs,
            SystemClock(),
            SystemRng(),
            os.path.join(self._placement[key].path, str(key)),
            TopicPartition(key.topic, key.partition),
            self._dynamic_config.log_config(key.topic, image),
            topic_id=key.topic_id,
            log_start_offset=stored.offloaded_offset,
            producer_id_expiration_ms=LONG_MAX,
        )

    def _close_log(self, log: PartitionLog, log_dir: LogDir) -> None:
        """Write the files that a cache does without, and note the log's offsets for the checkpoint files."""
        assert log.remote is not None
        end_offset, epochs, snapshot = log.log_end_offset, log.epoch_entries(), encode_snapshot(log.active_producers())
        offsets = dict.fromkeys((names.RECOVERY_POINT_CHECKPOINT, names.HIGH_WATERMARK_CHECKPOINT), end_offset)
        offsets[names.LOG_START_CHECKPOINT] = log.log_start_offset
        if log.remote.cleaner_offset:
            offsets[names.CLEANER_CHECKPOINT] = min(log.remote.cleaner_offset, end_offset)
        for name, offset in offsets.items():
            self._checkpoints[log_dir.path, name][log.tp] = offset
        self._size_bytes += log.size_bytes
        log.close()
        write_leader_epochs(self._fs, os.path.join(log.path, names.LEADER_EPOCH_CHECKPOINT), epochs)
        if end_offset:
            self._fs.write_file(snapshot_path(log.path, end_offset), snapshot, sync=False)

    def _convert_metadata(self, image: MetadataImage) -> MetadataImage:
        """Assign all partitions to the single node, and remove what it cannot honour."""
        node_id, topics, configs = self._config.node_id, {}, {}
        if deleted_count := len(image.retained_topics.keys() - image.topics_by_id.keys()):
            self._notify(f"not exported: {deleted_count} deleted topics")
        image = image.without_deleted_topics()
        for name, topic in image.topics_by_name.items():
            partitions = []
            for index, partition in enumerate(topic.partitions):
                directory_id = self._placement[TopicIdPartition(topic.topic_id, name, index)].directory_id
                epochs = partition.leader_epoch + 1, partition.partition_epoch + 1
                partitions.append(PartitionImage(node_id, *epochs, (node_id,), (node_id,), (directory_id,)))
            topics[topic.topic_id] = topic._replace(partitions=tuple(partitions))
        for (kind, name), values in image.configs.items():
            if kind == BROKER_RESOURCE and name not in ("", str(node_id)):
                self._notify(f"not exported: the dynamic configs of broker {name}")
            elif kind == TOPIC_RESOURCE and _TIERING_KEY in values and not self._config.is_tiering_enabled:
                self._notify(f"not exported: {_TIERING_KEY} of topic {name}, because tiered storage is disabled")
                configs[kind, name] = {key: value for key, value in values.items() if key != _TIERING_KEY}
            else:
                configs[kind, name] = dict(values)
        return replace(image, topics_by_id=topics, configs=configs, brokers={})


async def _download(context: ClusterContext, log: PartitionLog, start_offset: int, counter: ProgressCounter) -> None:
    log.advance_high_watermark(log.log_end_offset)
    log.increment_log_start_offset(start_offset)
    # Only a compacted log needs all its segments to be local, and a scheduled one never counts as compacted.
    log.config = replace(log.config, cleanup_policy=frozenset({"compact"}), delivery_mode="immediate")
    hydrator = LogHydrator(context)
    while needs_hydration(log):
        previous_bytes = hydrator.downloaded_bytes
        await hydrator.prepend_segment(log)
        counter.advance(hydrator.downloaded_bytes - previous_bytes)
    assert log.local_log_start_offset <= log.log_start_offset, f"the export of {log.tp} is incomplete"
