"""OffsetCommit and TxnOffsetCommit as the coordinator sees them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from odradek.broker.coordinator.group.records import CommittedOffset, OffsetKey
from odradek.config.constants import ANONYMOUS_PRINCIPAL

NO_RETENTION_TIME: Final = -1


class CommitRequest:
    """A version-independent offset commit. The defaults describe a client that is not a member of the group.

    Args:
        offsets: The offsets of existing partitions. The shard sets their timestamps and then stores these objects.
        generation_id: The generation of a classic member, or the epoch of any other member.
        supports_member_epochs: False before OffsetCommit v9, which KIP-848 members must use.

    Attributes:
        is_beyond_log_end: Returns whether an offset exceeds its partition's log end. Only a restored broker sets this.
    """

    def __init__(
        self,
        group_id: str,
        offsets: list[tuple[OffsetKey, CommittedOffset]],
        *,
        generation_id: int = -1,
        member_id: str = "",
        group_instance_id: str | None = None,
        retention_time_ms: int = NO_RETENTION_TIME,
        supports_member_epochs: bool = True,
        principal: str = ANONYMOUS_PRINCIPAL,
    ) -> None:
        self.group_id = group_id
        self.offsets = offsets
        self.generation_id = generation_id
        self.member_id = member_id
        self.group_instance_id = group_instance_id
        self.retention_time_ms = retention_time_ms
        self.supports_member_epochs = supports_member_epochs
        self.principal = principal
        self.is_beyond_log_end: Callable[[OffsetKey, int], bool] | None = None
