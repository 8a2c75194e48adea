"""The client interface used by the consume-transform-produce process.

The implementations add error classification and workarounds for broker failures to the adapters in `support.clients`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from tests.support.checkers.history.model import Partition
from tests.support.clients.stock.base import EARLIEST, ConsumerRecord

SESSION_TIMEOUT_MS = 2000
HEARTBEAT_INTERVAL_MS = 300
TRANSACTION_TIMEOUT_MS = 20000


class AbortableError(Exception):
    """The transaction must be aborted, after which the producer can continue."""


class FatalClientError(Exception):
    """The client cannot continue and must be recreated."""


@dataclass(frozen=True)
class TransformOptions:
    """Connection options, topics and client ids of a worker process."""

    bootstrap: str
    source: str
    target: str
    partitions: int  # Partition count of both topics.
    group: str
    worker: str  # also its transactional id
    incarnation: str  # The worker name plus a launch number, unique to this process.
    journal: str
    protocol: str = "classic"
    is_static: bool = False
    transaction_timeout_ms: int = TRANSACTION_TIMEOUT_MS  # Only for librdkafka.
    max_idle_ms: int = 0  # If set, librdkafka's producer closes connections that have been idle for this long.

    @property
    def group_config(self) -> dict[str, Any]:
        """The consumer's configs."""
        return group_config(self.group, self.protocol, instance_id=self.worker if self.is_static else None)


def group_config(
    group: str, protocol: str = "classic", *, instance_id: str | None = None, isolation: str = "read_committed"
) -> dict[str, Any]:
    """Return the configs of a group member that commits explicitly. An `instance_id` makes it a static member."""
    config: dict[str, Any] = {"group_id": group, "group_protocol": protocol, "isolation_level": isolation}
    if protocol == "classic":
        config |= {"session_timeout_ms": SESSION_TIMEOUT_MS, "heartbeat_interval_ms": HEARTBEAT_INTERVAL_MS}
    if instance_id:
        config["group_instance_id"] = instance_id
    return {**config, "auto_offset_reset": EARLIEST, "enable_auto_commit": False}


class TransformClient(ABC):
    """An initialized pair of consumer and transactional producer."""

    def __init__(self, options: TransformOptions) -> None:
        self.options = options
        # Called with the partitions whose position was reset by a rebalance or seek.
        self.on_position_reset: Callable[[list[Partition]], None] = lambda partitions: None

    @abstractmethod
    def poll(self, limit: int) -> list[ConsumerRecord]:
        """Return up to `limit` records, or an empty list on timeout."""

    @abstractmethod
    def begin(self) -> None: ...

    @abstractmethod
    def send(self, partition: int, value: str, on_ack: Callable[[int], None]) -> None:
        """Send a value to the target topic. `on_ack` receives its offset."""

    @abstractmethod
    def flush(self) -> None:
        """Wait until all sends have completed."""

    @abstractmethod
    def send_offsets(self, offsets: Mapping[int, int]) -> None:
        """Add source offsets to the transaction, using the group metadata from the last poll."""

    @abstractmethod
    def commit(self) -> None: ...

    @abstractmethod
    def abort(self) -> None: ...

    @abstractmethod
    def rewind(self) -> None:
        """Seek to the committed offsets, or to the beginning where there are none."""

    @abstractmethod
    def close(self) -> None: ...
