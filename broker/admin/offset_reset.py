"""Computes the new offsets of a consumer group or share group (KIP-122), without I/O.

The caller sends ListOffsets for each of `OffsetReset.required_timestamps`, and passes the results to
`OffsetReset.plan`. Mirrors Kafka's OffsetsUtils.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

from odradek.broker.admin.errors import OperationError
from odradek.broker.client.cluster import TopicPartition
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST, UNKNOWN_OFFSET

INACTIVE_STATES = ("Empty", "Dead")
"""The group states in which offsets can be reset."""

ResetStrategy = Literal["earliest", "latest", "current", "time", "offset", "shift"]


class NoCommittedOffset(OperationError):
    """A partition has no offset to shift."""


class NewOffset(NamedTuple):
    """The result of a reset in one partition."""

    offset: int
    requested: int | None
    """Differs from `offset` if it is outside the log. None if no record is as late as the requested time."""


class OffsetReset(NamedTuple):
    """Where to move the offset of a partition. The strategy "current" moves only a missing offset, to the log end."""

    strategy: ResetStrategy
    value: int = 0
    """Epoch milliseconds (not negative), an offset or a number of records, depending on the strategy."""

    def required_timestamps(self, committed: int | None) -> tuple[int, ...]:
        """Return the ListOffsets timestamps that `plan` needs, given the partition's committed offset."""
        match self.strategy:
            case "earliest":
                return (EARLIEST,)
            case "latest":
                return (LATEST,)
            case "current":
                return (LATEST,) if committed is None else ()
            case "time":
                return (self.value, LATEST)
            case "offset" | "shift":
                return (EARLIEST, LATEST)

    def plan(
        self, partition: TopicPartition, committed: int | None, listed: Mapping[int, Mapping[TopicPartition, int]]
    ) -> NewOffset:
        """Return the new offset of a partition.

        The result for a time is not limited to LATEST, which is lower if the record is scheduled and not yet due.

        Args:
            committed: The partition's committed offset, or its start offset in a share group. None if it has none.
            listed: The results of ListOffsets, by timestamp and partition.

        Raises:
            NoCommittedOffset: The strategy is "shift" and `committed` is None.
        """
        match self.strategy:
            case "earliest":
                offset = listed[EARLIEST][partition]
            case "latest":
                offset = listed[LATEST][partition]
            case "current":
                offset = listed[LATEST][partition] if committed is None else committed
            case "time":
                offset = listed[self.value][partition]
                if offset == UNKNOWN_OFFSET:
                    return NewOffset(listed[LATEST][partition], None)
            case "offset" | "shift":
                origin = 0 if self.strategy == "offset" else committed
                if origin is None:
                    raise NoCommittedOffset(
                        f"Cannot shift offset for partition {partition} since there is no current committed offset"
                    )
                requested = origin + self.value
                return NewOffset(min(max(requested, listed[EARLIEST][partition]), listed[LATEST][partition]), requested)
        return NewOffset(offset, offset)
