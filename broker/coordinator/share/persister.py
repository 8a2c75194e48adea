"""The interface through which the group coordinator and share-partition leaders use the share coordinator."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Protocol

from odradek.broker.coordinator.errors import ApiError
from odradek.broker.coordinator.share.state import SharePartitionKey, ShareState
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.errors import ErrorCode


class ShareStateError(ApiError):
    """An operation on the state of a share-partition failed.

    Args:
        error_code: One of these, or an unexpected one such as UNKNOWN_SERVER_ERROR:
            FENCED_STATE_EPOCH: The state has been initialized with a later state epoch.
            FENCED_LEADER_EPOCH: A later leader of the topic partition has read the state.
            UNKNOWN_TOPIC_OR_PARTITION: The topic partition does not exist.
            INVALID_REQUEST: The state was never initialized or has been deleted, or an argument is invalid.
            COORDINATOR_NOT_AVAILABLE, COORDINATOR_LOAD_IN_PROGRESS, NOT_COORDINATOR: The operation may still take
                effect.
        message: Error message for the client. Defaults to the text of the error code.
    """

    def __init__(self, error_code: ErrorCode, message: str | None = None) -> None:
        super().__init__(error_code, "share state operation failed")
        self.message = message or error_code.text
        self.args = (self.message,)


class Persister(Protocol):
    """Durable storage for the state of share-partitions. Mirrors Kafka's Persister.

    Every method finds the coordinator, creates its topic if necessary, and retries for a few seconds while the
    coordinator is unavailable. With a local coordinator and an idle disk, `read` and `write` return without suspending.
    """

    async def initialize(
        self, start_offsets: Mapping[SharePartitionKey, int], *, state_epoch: int, principal: str = ANONYMOUS_PRINCIPAL
    ) -> dict[SharePartitionKey, ShareStateError]:
        """Create the state of share-partitions, replacing any that they have.

        Args:
            start_offsets: The start offset of each, or UNINITIALIZED to leave it to `share.auto.offset.reset`.
            state_epoch: The group epoch. Fences writes with an earlier one.
            principal: The principal that the state budget charges.

        Returns:
            The failures.
        """

    async def read(self, key: SharePartitionKey, *, leader_epoch: int) -> ShareState:
        """Return the state of a share-partition, and fence earlier leaders of its topic partition.

        Raises:
            ShareStateError: The state is not available to this leader.
        """

    async def write(self, key: SharePartitionKey, update: ShareState) -> None:
        """Merge an update into the state of a share-partition, and wait until it is committed.

        Concurrent writes may be applied in any order: see `combine_batches`. The start offset never decreases.

        Args:
            update: The state epoch that `read` returned, the leader epoch that was passed to it, the current start
                offset and delivery complete count, and the batches that have changed.

        Raises:
            ShareStateError: The update was rejected, or its outcome is unknown.
        """

    async def delete(self, keys: Collection[SharePartitionKey]) -> dict[SharePartitionKey, ShareStateError]:
        """Delete the state of share-partitions, if they have any, and return the failures."""

    async def read_summary(
        self, keys: Collection[SharePartitionKey]
    ) -> dict[SharePartitionKey, ShareState | ShareStateError]:
        """Return the state of each share-partition without its batches, or `ShareState()` if it has none."""
