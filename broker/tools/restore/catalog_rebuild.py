"""Rebuilds a damaged or lost catalog from the manifests, and keeps all other logs (`odradek restore --catalog-only`).

The new log is written under a name that startup deletes, and then renamed into place. It starts above the old one's
checkpointed offsets, so no checkpoint needs to change. The old log is kept as a stray log.

Three options extend it. `--lost-partitions` creates the logs of tiered partitions whose log directory is lost, in the
same way. `--delete-stray` lists the segments of an unknown topic as garbage, which the broker then deletes.
`--take-over` makes a fenced broker the owner of the store.
"""

from __future__ import annotations

import os.path
from bisect import bisect_right
from collections.abc import Collection, Sequence
from contextlib import suppress

from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.loader import metadata_log_path, verify_and_check_has_records
from odradek.broker.metadata.replay import replay_metadata
from odradek.broker.remote.fence import adopt_claim
from odradek.broker.remote.store import ObjectStore
from odradek.broker.tools.files import list_files
from odradek.broker.tools.inventory import (
    DAMAGE,
    Progress,
    StoredSegment,
    list_store,
    read_descriptor,
    read_owner,
)
from odradek.broker.tools.repair.plan import Change, replay_journals
from odradek.broker.tools.restore.directories import TargetDirs, sync_tree
from odradek.broker.tools.restore.local_log import LocalLogRestore
from odradek.broker.tools.restore.plan import (
    DAMAGED,
    IGNORED,
    PartitionPlan,
    RestoreError,
    last_epoch,
    load_manifests,
    plan_partition,
)
from odradek.broker.tools.restore.restorer import write_catalog
from odradek.broker.tools.verify.directory import LogDirContents, read_log_dir
from odradek.broker.tools.verify.findings import FindingCollector
from odradek.config.builders import build_broker_config
from odradek.config.resolver import ConfigResolver
from odradek.config.views import build_log_config
from odradek.storage.checkpoints.checkpoint_file import read_leader_epochs, write_offsets
from odradek.storage.checkpoints.metadata_files import read_meta_properties
from odradek.storage.env.clock import SystemClock, SystemRng
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCheckpoint
from odradek.storage.remote.catalog_log import CATALOG_PARTITION
from odradek.storage.remote.layout import topic_descriptor_key, topic_prefix
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition
from odradek.storage.segment import names
from odradek.storage.types import TopicPartition

_ID_PREFIX = "0" * 16
"""Marks the directories of this tool, so that those of an interrupted run are not taken for a log's last copy."""


class CatalogRebuild:
    """One run of `odradek restore --catalog-only`. Its interface is that of ClusterRestore, with more arguments.

    Args:
        restore_lost_logs: Whether to create the logs of tiered partitions whose log directory is lost.
        stray_prefixes: The prefixes of the topics whose segments the broker is to delete.
        take_over: Whether the broker replaces the one that has claimed the store.
    """

    def __init__(
        self,
        fs: FileSystem,
        store: ObjectStore,
        resolver: ConfigResolver,
        progress: Progress,
        *,
        restore_lost_logs: bool = False,
        stray_prefixes: Collection[str] = (),
        take_over: bool = False,
    ) -> None:
        self._take_over = take_over
        self._restore_lost_logs = restore_lost_logs
        self._stray_prefixes = stray_prefixes
        self._fs = fs
        self._store = store
        self._resolver = resolver
        self._progress = progress
        self._config = build_broker_config(resolver)
        self._dirs = TargetDirs(fs, self._config)
        self.report: list[Change] = []

    async def run(self, *, dry_run: bool) -> list[PartitionPlan]:
        """Replace the catalog, and return the tiered partitions. Also raises MetadataError."""
        with self._dirs.lock(create=False):
            image = self._read_metadata()
            log_dirs = self._read_log_dirs()
            inventory = await list_store(self._store)
            if (owner := await read_owner(self._store, inventory)) != image.cluster_id:
                raise RestoreError(f"{self._store.url} belongs to cluster {owner}, not to {image.cluster_id}")
            uploads = await load_manifests(self._store, inventory.segments, owner, self._progress)
            plans, lost_plans = [], []
            for name, topic in sorted(image.topics_by_name.items()):
                if self._resolver.topic_value("remote.storage.enable", image.topic_config(name)):
                    for index in range(len(topic.partitions)):
                        partition = TopicIdPartition(topic.topic_id, name, index)
                        segments = uploads.pop(partition, [])
                        if self._restore_lost_logs and self._is_lost(partition, image, log_dirs):
                            lost_plans.append(await self._plan_lost_partition(partition, segments, owner))
                        else:
                            plans.append(self._plan_partition(partition, segments, log_dirs))
            garbage = self._select_garbage(uploads.values())
            logs = [
                await self._create_log(plan, image, None if dry_run else log_dirs[index % len(log_dirs)])
                for index, plan in enumerate(lost_plans)
            ]
            plans += lost_plans
            if not dry_run:
                self.report += replay_journals(self._fs, (log_dir.path for log_dir in log_dirs), self._progress)
                self._replace_catalog(plans, garbage, image, log_dirs)  # first, or a new log could follow a gap
                for index, log_dir in enumerate(log_dirs[: len(logs)]):
                    self._install_logs(logs[index :: len(log_dirs)], log_dir)
                if self._take_over:  # last, so that the outdated catalog never owns the store
                    await adopt_claim(self._fs, self._dirs.metadata_dir.path, self._store)
        return plans

    def _read_log_dirs(self) -> list[LogDirContents]:
        """Reject an unformatted directory: if it is only unmounted, its partitions must not be taken for lost."""
        paths = [log_dir.path for log_dir in self._dirs.log_dirs]
        for path in paths:
            if not self._fs.exists(os.path.join(path, names.META_PROPERTIES)):
                raise RestoreError(
                    f"{path} has no {names.META_PROPERTIES}; mount its disk or, if that is lost for good, remove the "
                    "directory from log.dirs, or format its replacement with `odradek storage format`"
                )
        return [read_log_dir(self._fs, path, FindingCollector()) for path in paths]

    def _select_garbage(self, uploads: Collection[Sequence[StoredSegment]]) -> list[RemoteSegment]:
        """Return the segments under the stray prefixes, given the uploads of all partitions that are not tiered."""
        garbage, unmatched = [], set(self._stray_prefixes)
        for segments in uploads:
            partition, path = segments[0].key.partition, segments[0].stem.rpartition("/")[0]
            if (prefix := topic_prefix(partition.topic, partition.topic_id)) not in self._stray_prefixes:
                self.report.append(Change(IGNORED, path, "not a tiered partition"))
                continue
            unmatched.discard(prefix)
            self.report.append(Change("removed", path, f"the broker will delete its {len(segments)} segments"))
            for _, offset, segment_id, _ in (stored.key for stored in segments):  # a deletion needs only the key
                garbage.append(RemoteSegment(partition, segment_id, offset, offset + 1, 0, ((0, offset),), 0, 0, 0))
        if unmatched:
            raise RestoreError(f"{min(unmatched)} has no segments, or belongs to a tiered topic")
        return garbage

    def _is_lost(self, partition: TopicIdPartition, image: MetadataImage, log_dirs: Sequence[LogDirContents]) -> bool:
        """Check the log directory too: while that exists, `odradek repair` knows which offsets must not be reused."""
        tp = TopicPartition(partition.topic, partition.partition)
        assigned = image.topics_by_id[partition.topic_id].partitions[tp.partition].directories
        if any(d.meta_properties and d.meta_properties.directory_id in assigned for d in log_dirs):
            return False
        logs = [log for log_dir in log_dirs for log in log_dir.logs if log.tp == tp]
        if logs and all(log.dir_suffix for log in logs):
            raise RestoreError(f"{logs[0].path} is an incomplete copy of a lost partition; move it away first")
        key = (partition.topic_id, tp.partition)
        leftovers = (path for log_dir in log_dirs for path in log_dir.missing_logs.copies.get(key, ()))
        if not logs and (copies := [path for path in leftovers if not _is_own_path(path)]):
            # Startup would delete them once the partition has a log again.
            raise RestoreError(f"{tp} has an earlier copy to restore or remove first: {', '.join(copies)}")
        return not logs

    async def _plan_lost_partition(
        self, partition: TopicIdPartition, uploads: Sequence[StoredSegment], cluster_id: str
    ) -> PartitionPlan:
        topic_id, name, index = partition
        try:
            start_offsets = (await read_descriptor(self._store, name, topic_id, cluster_id)).log_start_offsets
            start_offset = start_offsets[index] if index < len(start_offsets) else 0
        except DAMAGE as error:
            start_offset = min((stored.key.base_offset for stored in uploads), default=0)
            if uploads:
                description = f"{error}; check the log start offset of {partition}"
                self.report.append(Change(DAMAGED, topic_descriptor_key(name, topic_id), description))
        return plan_partition(partition, start_offset, uploads, self.report)

    async def _create_log(
        self, plan: PartitionPlan, image: MetadataImage, log_dir: LogDirContents | None
    ) -> LocalLogRestore:
        topic_id, name, index = plan.partition
        log = LocalLogRestore(
            fs=self._fs,
            clock=SystemClock(),
            store=self._store,
            plan=plan,
            config=build_log_config(self._resolver, image.topic_config(name)),
            directory=None if log_dir is None else _unique_path(log_dir.path, plan.tp, names.DELETE_DIR_SUFFIX),
            leader_epoch=image.topics_by_id[topic_id].partitions[index].leader_epoch,
            report=self.report,
        )
        await log.run()
        description = (
            f"{len(plan.manifests)} segments; any later records are lost, and offsets from {log.end_offset} reused"
        )
        offsets = range(plan.log_start_offset, plan.end_offset)
        self.report.append(Change("recreated", str(plan.partition), description, offsets=offsets))
        return log

    def _install_logs(self, logs: Sequence[LocalLogRestore], log_dir: LogDirContents) -> None:
        """Write the checkpoints first, or deleted records could become readable."""
        start_offsets = {log.plan.tp: log.plan.log_start_offset for log in logs}
        end_offsets = {log.plan.tp: log.end_offset for log in logs}
        for name in (names.LOG_START_CHECKPOINT, names.RECOVERY_POINT_CHECKPOINT, names.HIGH_WATERMARK_CHECKPOINT):
            offsets = start_offsets if name == names.LOG_START_CHECKPOINT else end_offsets
            write_offsets(self._fs, os.path.join(log_dir.path, name), log_dir.checkpoints[name] | offsets)
        for log in logs:
            assert log.directory is not None
            sync_tree(self._fs, log.directory)
            self._fs.rename(log.directory, os.path.join(log_dir.path, str(log.plan.tp)))
        self._fs.sync_dir(log_dir.path)

    def _read_metadata(self) -> MetadataImage:
        directory = self._dirs.metadata_dir
        properties = read_meta_properties(self._fs, directory.path)
        if properties is None or self._fs.exists(os.path.join(directory.path, names.RESTORE_IN_PROGRESS_FILE)):
            raise RestoreError(f"{directory.path} has no complete cluster metadata; restore without --catalog-only")
        verify_and_check_has_records(self._fs, metadata_log_path(directory))
        image = replay_metadata(self._fs, metadata_log_path(directory), properties.cluster_id).image
        if CATALOG_PARTITION.topic not in image.topics_by_name:
            raise RestoreError(f"the topic {CATALOG_PARTITION.topic} does not exist; create it and try again")
        return image

    def _plan_partition(
        self, partition: TopicIdPartition, uploads: Sequence[StoredSegment], log_dirs: Sequence[LogDirContents]
    ) -> PartitionPlan:
        """Use only uploads that match the local log, because local retention deletes the segments that they cover."""
        tp = PartitionPlan(partition, 0).tp
        base_offsets, epochs = [], []
        for log_dir in log_dirs:
            if self._fs.exists(path := os.path.join(log_dir.path, str(tp))):
                base_offsets = sorted(list_files(self._fs, path, names.LOG_SUFFIX))
                with suppress(CorruptCheckpoint):
                    epochs = read_leader_epochs(self._fs, os.path.join(path, names.LEADER_EPOCH_CHECKPOINT))
        usable = []
        for stored in uploads:
            if stored.manifest and base_offsets and (segment := stored.manifest.segment).end_offset > base_offsets[0]:
                index = bisect_right(epochs, segment.end_offset - 1, key=lambda entry: entry[1]) - 1
                if segment.end_offset > base_offsets[-1] or (index >= 0 and epochs[index][0] != last_epoch(segment)):
                    offsets = range(segment.base_offset, segment.end_offset)
                    kind = IGNORED if self._take_over else DAMAGED  # the original broker continues after a backup
                    self.report.append(Change(kind, stored.stem, "does not match the local log", offsets=offsets))
                    continue
            usable.append(stored)
        log_start_offset = max(log_dir.log_start_offset(tp) for log_dir in log_dirs)
        plan = plan_partition(partition, log_start_offset, usable, self.report, has_local_log=bool(base_offsets))
        if base_offsets and (gap := range(plan.end_offset, base_offsets[0])):
            self.report.append(Change(DAMAGED, str(partition), "no usable segment has these offsets", offsets=gap))
        offsets = range(log_start_offset, plan.end_offset)
        self.report.append(Change("restored", str(partition), f"{len(plan.manifests)} segments", offsets=offsets))
        return plan

    def _replace_catalog(
        self,
        plans: Sequence[PartitionPlan],
        garbage: Sequence[RemoteSegment],
        image: MetadataImage,
        log_dirs: Sequence[LogDirContents],
    ) -> None:
        fs, topic = self._fs, image.topics_by_name[CATALOG_PARTITION.topic]
        assigned = topic.partitions[0].directories
        parent = max(
            log_dirs, key=lambda d: bool(d.meta_properties and d.meta_properties.directory_id in assigned)
        ).path
        start_offset = max(offsets.get(CATALOG_PARTITION, 0) for d in log_dirs for offsets in d.checkpoints.values())
        new_path = _unique_path(parent, CATALOG_PARTITION, names.DELETE_DIR_SUFFIX)
        write_catalog(
            fs,
            new_path,
            plans,
            topic_id=topic.topic_id,
            node_id=self._config.node_id,
            start_offset=start_offset,
            garbage=garbage,
        )
        sync_tree(fs, new_path)
        for log_dir in log_dirs:
            for log in log_dir.logs:
                if log.tp == CATALOG_PARTITION:
                    fs.rename(
                        log.path, stray_path := _unique_path(log_dir.path, CATALOG_PARTITION, names.STRAY_DIR_SUFFIX)
                    )
                    fs.sync_dir(log_dir.path)
                    self.report.append(Change("saved", stray_path, "the previous catalog"))
        fs.rename(new_path, os.path.join(parent, str(CATALOG_PARTITION)))
        fs.sync_dir(parent)


def _unique_path(parent: str, tp: TopicPartition, suffix: str) -> str:
    return os.path.join(parent, names.suffixed_dir_name(tp, _ID_PREFIX + SystemRng().random_bytes(8).hex(), suffix))


def _is_own_path(path: str) -> bool:
    return path.rpartition(".")[2].startswith(_ID_PREFIX)
