"""Inputs and results of verifying one log."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from odradek.broker.coordinator.consistency import SurvivingLog
from odradek.config.views import LogConfig
from odradek.storage.log.loader import LoadParameters
from odradek.storage.remote.metadata import RemoteLog
from odradek.storage.segment.names import (
    CLUSTER_METADATA_TOPIC,
    CONSUMER_OFFSETS_TOPIC,
    FUTURE_DIR_SUFFIX,
    SCHEMAS_TOPIC,
    SHARE_GROUP_STATE_TOPIC,
    TRANSACTION_STATE_TOPIC,
)
from odradek.storage.types import TopicPartition

COMPACTED_TOPICS = (CONSUMER_OFFSETS_TOPIC, TRANSACTION_STATE_TOPIC, SHARE_GROUP_STATE_TOPIC, SCHEMAS_TOPIC)


class LogContentType(Enum):
    """The kind of records in a log."""

    USER_DATA = "clients"
    GROUP_COORDINATOR = "groups"
    TRANSACTION_COORDINATOR = "transactions"
    SHARE_COORDINATOR = "share state"
    METADATA = "metadata"


_CONTENT_TYPE_BY_TOPIC = {
    CONSUMER_OFFSETS_TOPIC: LogContentType.GROUP_COORDINATOR,
    TRANSACTION_STATE_TOPIC: LogContentType.TRANSACTION_COORDINATOR,
    SHARE_GROUP_STATE_TOPIC: LogContentType.SHARE_COORDINATOR,
    CLUSTER_METADATA_TOPIC: LogContentType.METADATA,
}


class LogCheckContext(NamedTuple):
    """The expected state of a log, according to checkpoints and cluster metadata."""

    tp: TopicPartition
    directory: str
    parameters: LoadParameters = LoadParameters(had_clean_shutdown=True)
    """The checkpointed offsets with which startup loads the log."""
    config: LogConfig = LogConfig()
    may_have_gaps: bool = False
    """Whether gaps between offsets are expected, because the log may have been compacted or mirrored."""
    topic_id: bytes | None = None
    """Topic id from the cluster metadata, or None if unknown."""
    is_tiered: bool = False
    """Whether the offsets from the log start offset to the first segment may be in the remote tier."""
    remote: RemoteLog | None = None
    """The log's segments in the catalog, or None if the log is not tiered or they are unknown."""

    @property
    def content_type(self) -> LogContentType:
        """The kind of records in the log."""
        return _CONTENT_TYPE_BY_TOPIC.get(self.tp.topic, LogContentType.USER_DATA)

    @property
    def is_future(self) -> bool:
        """Whether the log is the destination of a log directory move."""
        return self.directory.endswith(FUTURE_DIR_SUFFIX)

    @property
    def may_have_crashed(self) -> bool:
        """Whether a crash can explain damage. In a future log, it may precede the last shutdown."""
        return not self.parameters.had_clean_shutdown or self.is_future

    @property
    def log_start_offset(self) -> int:
        """Offsets below this are logically deleted, even if they are still on disk."""
        return self.parameters.log_start_offset


class LogCheckResult(NamedTuple):
    """Offset range and statistics of a verified log."""

    tp: TopicPartition
    directory: str
    start_offset: int = 0
    end_offset: int = 0
    is_corrupt: bool = False
    """Whether corruption or an I/O error made `end_offset` unreliable."""
    segment_count: int = 0
    batch_count: int = 0
    record_count: int = 0
    size_bytes: int = 0
    may_have_gaps: bool = True
    """Whether the log is configured for compaction or shows signs of it."""
    kept_end_offset: int | None = None
    """The offset after the last damage that startup keeps, 0 if it keeps none, or None if it cannot load the log."""
    is_emptied: bool = False
    """Whether startup removes all records because the log start checkpoint is above the log end."""
    surviving: SurvivingLog | None = None
    """The state after recovery, or None if the log is damaged or mirrored."""
