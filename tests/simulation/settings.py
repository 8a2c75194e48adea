"""The broker settings and constants that each seed chooses, so that a short run with little data reaches rare paths."""

from __future__ import annotations

import importlib
import random
import sys
from collections.abc import Collection, Mapping, Sequence
from functools import partial

from odradek.broker.metadata import loader
from odradek.config.views import LogConfig

KIB, MIB = 1 << 10, 1 << 20

ALWAYS_SET = {  # the defaults are too expensive
    "log.index.size.max.bytes": (64, KIB, 64 * KIB, 64 * KIB),
    "offsets.topic.num.partitions": (1, 3),
    "transaction.state.log.num.partitions": (1, 3),
    "share.coordinator.state.topic.num.partitions": (1, 3),
}
INTERVALS_MS = {
    "log.cleaner.backoff.ms": (500, 3_000),
    "log.flush.interval.ms": (500, 5_000),
    "log.flush.offset.checkpoint.interval.ms": (1_000, 10_000),
    "log.flush.start.offset.checkpoint.interval.ms": (1_000, 10_000),
    "log.retention.check.interval.ms": (1_000, 7_000),
    "log.roll.ms": (2_000, 15_000),
    "metadata.log.max.snapshot.interval.ms": (2_000, 20_000),
    "metadata.log.segment.ms": (3_000, 30_000),
    "odradek.cluster.offload.interval.ms": (700, 2_000, 8_000),
    "odradek.cluster.maintenance.interval.ms": (1_500, 10_000),
    "odradek.cluster.snapshot.interval.ms": (4_000, 20_000),
    "odradek.remote.orphan.sweep.interval.ms": (3_000, 20_000),
    "producer.id.expiration.check.interval.ms": (5_000,),
    "remote.log.manager.task.interval.ms": (1_000, 5_000),
    "replica.high.watermark.checkpoint.interval.ms": (1_000, 60_000),
    "share.coordinator.cold.partition.snapshot.interval.ms": (3_000, 20_000),
    "share.coordinator.state.topic.prune.interval.ms": (2_000, 15_000),
}
"""Intervals of periodic work, which are stretched in a long scenario."""
SETTINGS = {
    # Logs
    "log.index.interval.bytes": (0, 200),
    "log.initial.task.delay.ms": (0, 2_000),
    "log.segment.bytes": (MIB,),
    "log.segment.delete.delay.ms": (0, 1_000),
    "num.recovery.threads.per.data.dir": (1, 4),
    "odradek.log.read.buffer.cap.bytes": (100, 4 * KIB),
    "odradek.log.timestamp.scan.window.bytes": (1, 300),
    "odradek.log.validate.on.open": ("false",),
    "odradek.log.writeback.window.bytes": (0, 4 * KIB),
    "replica.fetch.max.bytes": (1, KIB),
    # Compaction
    "log.cleaner.dedupe.buffer.size": (4 * MIB,),
    "log.cleaner.io.buffer.size": (256, 4 * KIB),
    "log.cleaner.io.max.bytes.per.second": (20 * KIB,),
    "log.cleaner.min.cleanable.ratio": (0.01,),
    "log.cleaner.threads": (2,),
    # Internal topics
    "share.coordinator.snapshot.update.records.per.snapshot": (0, 5),
    # Metadata log
    "internal.metadata.delete.delay.millis": (0, 1_000),
    "metadata.log.max.record.bytes.between.snapshots": (1, 2 * KIB),
    "metadata.max.retention.bytes": (1, 8 * KIB),
    "metadata.max.retention.ms": (1_000,),
    # Remote tier
    "remote.fetch.max.wait.ms": (1, 50),
    "remote.log.index.file.cache.total.size.bytes": (1, 16 * KIB),
    "remote.log.index.file.cache.ttl.ms": (0, 2_000),
    "remote.log.manager.copier.thread.pool.size": (1,),
    "remote.log.manager.task.retry.backoff.max.ms": (2_000,),
    "remote.log.reader.max.pending.tasks": (1, 4),
    "remote.log.reader.threads": (1, 2),
    # Cluster mode
    "odradek.cluster.offload.bytes": (4 * KIB, 32 * KIB),
    "odradek.cluster.object.deletion.delay.ms": (0, 3_000, 20_000),
    "odradek.cluster.session.timeout.ms": (3_000, 10_000),
    "odradek.cluster.snapshot.retention.ms": (0, 15_000),
    "odradek.cluster.wal.inline.bytes.per.second": (0, 500),
}
DURABILITY_SETTINGS = (
    *[{}] * 7,
    {"odradek.log.flush.on.append": "true"},
    *[{"odradek.log.journal.enable": "false"}] * 2,
)
"""A single node takes one of these. Without a journal, the faults that cut the power add flush.on.append."""
CONSTANTS = {
    "broker.background.moves.swap.CATCH_UP_THRESHOLD_BYTES": (0,),
    "broker.cluster.catalog.compaction.MERGE_COUNT": (3,),
    "broker.cluster.catalog.garbage.COLLECTIONS_PER_SWEEP": (1, 3),
    "broker.cluster.catalog.merge.MAX_BATCH_SEGMENTS": (20,),
    "broker.cluster.catalog.merge.MAX_DOWNLOAD_BYTES": (KIB,),
    "broker.cluster.catalog.merge.MAX_SHARED_AGE_MS": (30_000,),
    "broker.cluster.catalog.pack_cache.MAX_PACK_FILES": (3,),
    "broker.cluster.catalog.packs.LARGE_SEGMENT_BYTES": (300, 2 * KIB),
    "broker.cluster.catalog.packs.MAX_CACHED_PACK_BYTES": (0, KIB),
    "broker.cluster.catalog.packs.MAX_SHARED_PACK_BYTES": (2 * KIB,),
    "broker.cluster.catalog.packs.MIN_LINKED_CHUNK_BYTES": (1,),
    "broker.cluster.controller.BATCHES_PER_READ": (2,),
    "broker.cluster.database.SEGMENTS_PER_PAGE": (5,),
    "broker.cluster.host.PARTITIONS_PER_STEP": (2,),
    "broker.cluster.wal.reader.DIRECTORY_PAGE_BYTES": (200,),
    "broker.cluster.wal.reader.PAGE_BYTES": (KIB,),
    "broker.metadata.controller.base.MAX_INLINE_OPERATION_SIZE": (2,),
    "broker.metadata.controller.base.MIN_RECORDS_BETWEEN_SNAPSHOTS": (5,),
    "broker.partition.internal_scan.LOAD_BUFFER_BYTES": (300,),
    "broker.remote.cache.BLOCK_BYTES": (KIB, 4 * KIB),
    "broker.remote.topic_catalog.MIN_OBSOLETE_RECORDS": (4,),
    "broker.runtime.limits.MAX_OPEN_SEGMENT_FILES": (0,),  # selects the minimum
    "storage.remote.metadata.SEGMENTS_PER_BLOCK": (2,),
    "storage.remote.read_index.CHUNK_BYTES": (512, 4 * KIB),
    "storage.log.direct_writes.MAX_INLINE_WRITE_BYTES": (0, 200),
    "broker.coordinator.group.consumer.target_assignment.MAX_INLINE_COST": (0,),
    "storage.journal.files.MAX_FILE_BYTES": (4 * KIB, 16 * KIB, 64 * KIB),
    "broker.partition.journal.MIN_GENERATION_S": (0.0,),
    "broker.partition.journal.MIN_GENERATION_BYTES": (8 * KIB,),
    "broker.partition.journal.GENERATION_BYTES_PER_LOG": (KIB,),
    "broker.partition.journal.MAX_BATCH_BYTES": (150, 500),
    "storage.journal.replay.MAX_BUFFERED_BYTES": (300,),
    "broker.partition.journal.MIN_COALESCING_APPENDS": (0,),
}
"""Sizes that have no config key, and that only gigabytes of data or thousands of partitions would otherwise reach."""


def draw_settings(rng: random.Random, time_scale: float) -> dict[str, object]:
    """Return the broker settings that differ from the defaults."""
    intervals = {key: [int(each * time_scale) for each in choices] for key, choices in INTERVALS_MS.items()}
    return {key: rng.choice(choices) for key, choices in ALWAYS_SET.items()} | _draw(rng, intervals | SETTINGS)


def shrink_constants(rng: random.Random, kept: Collection[str] = ()) -> dict[str, object]:
    """Change some of CONSTANTS, except those in `kept`, for the rest of this process, and return their values."""
    # A power failure copies each file, and the metadata log's preallocated indexes would have 10 MiB each.
    loader.LogConfig = partial(LogConfig, segment_index_bytes=64 * KIB)
    values = {path: value for path, value in _draw(rng, CONSTANTS).items() if path not in kept}
    set_constants(values)
    return values


def set_constants(values: Mapping[str, object]) -> None:
    """Change constants, which are named as in CONSTANTS, for the rest of this process."""
    for path, value in values.items():
        module_name, _, name = f"odradek.{path}".rpartition(".")
        original = getattr(importlib.import_module(module_name), name)
        for key, module in sys.modules.items():  # including those that have imported the name
            if key.startswith("odradek.") and vars(module).get(name) is original:
                setattr(module, name, value)


def _draw(rng: random.Random, table: Mapping[str, Sequence[object]]) -> dict[str, object]:
    probability = rng.choice((0.1, 0.5, 0.5, 0.9))
    return {key: rng.choice(choices) for key, choices in table.items() if rng.random() < probability}
