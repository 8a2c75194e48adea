"""Reads the catalog of remote segments from a stopped broker's files, and compares it with the local logs."""

from __future__ import annotations

from collections import deque
from contextlib import closing
from typing import NamedTuple

from odradek.broker.tools.files import list_files, open_segment, read_batch
from odradek.broker.tools.verify.context import LogCheckContext
from odradek.broker.tools.verify.findings import FindingCollector
from odradek.broker.tools.verify.startup import load_log
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCatalog
from odradek.storage.remote.catalog_log import CatalogReplay
from odradek.storage.remote.metadata import RemoteLog, RemoteSegment, TopicIdPartition
from odradek.storage.segment.damage import iter_segment
from odradek.storage.segment.log_file import BatchView
from odradek.storage.segment.names import LOG_SUFFIX


class RemoteTier(NamedTuple):
    """The cluster id and catalog from the log directories, against which the object store is verified."""

    cluster_id: str
    catalog: CatalogReplay
    segments: list[RemoteSegment]
    """The segments that consumers can read: those of tiered logs, unless they are below the log start offset."""


def check_tiers(
    catalog: CatalogReplay, context: LogCheckContext, local_start_offset: int, findings: FindingCollector
) -> list[RemoteSegment]:
    """Report the offsets of a tiered log that neither tier has, and return its readable remote segments."""
    remote = find_remote_log(catalog, context)
    for gap in remote.find_gaps(context.log_start_offset, local_start_offset):
        # A lost checkpoint reads as 0. Startup then derives the log start offset, unless the whole catalog is empty.
        has_records = bool(catalog.readable_ids or catalog.writers)
        is_harmless = gap.start == 0 and (bool(remote) or (has_records and context.may_have_crashed))
        description = f"offsets {gap[0]} to {gap[-1]} are neither in the catalog nor in a local segment"
        findings.add_error("remote-gap", context.directory, description, is_harmless=is_harmless)
    return [segment for segment in remote if segment.end_offset > context.log_start_offset]


def find_remote_log(catalog: CatalogReplay, context: LogCheckContext) -> RemoteLog:
    """Return the remote segments of a log, which are none if its topic id is unknown."""
    return catalog.remote_logs.get(TopicIdPartition(context.topic_id or b"", *context.tp), RemoteLog())


def read_catalog(fs: FileSystem, context: LogCheckContext) -> CatalogReplay:
    """Replay the catalog from the log that the next startup would recover.

    Raises:
        CorruptCatalog: Records are damaged or missing.
        ForeignCatalog: Apache Kafka wrote the records.
        OSError: A file cannot be read.
    """
    outcome = load_log(fs, context)
    if outcome.failure is not None:
        raise CorruptCatalog(str(outcome.failure.error))
    replay = CatalogReplay(outcome.offsets.start)
    for base_offset, path in list_files(outcome.overlay, context.directory, LOG_SUFFIX).items():
        with closing(open_segment(outcome.overlay, path)) as log:
            for item in iter_segment(log, base_offset):  # the replay notices the offsets of a damaged range
                if isinstance(item, BatchView) and item.last_offset >= outcome.offsets.start:
                    if (data := read_batch(log, item).data) is None:
                        raise CorruptCatalog(f"the batch at offset {item.base_offset} is too large")
                    deque(replay.replay(bytes(data)), maxlen=0)
    deque(replay.finish(outcome.offsets.stop), maxlen=0)
    return replay
