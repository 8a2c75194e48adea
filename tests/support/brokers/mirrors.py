"""Creating a mirror on a running broker, and waiting for its progress."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.mirrors import alter_mirror, describe_mirror
from odradek.protocol.messages.alter_mirror import AlterMirrorResponse, MirrorOperation
from odradek.protocol.messages.describe_mirrors import MirrorDescription, MirrorPartitionStatus
from tests.support.clients.raw_client import eventually

FAST_SETTINGS = {"mirror.sync.interval.ms": "200", "mirror.quiet.period.ms": "200"}


class MirrorAdmin:
    """One mirror at a destination. Each call uses a new connection, so the destination may restart."""

    def __init__(self, bootstrap: str, name: str) -> None:
        self._bootstrap = bootstrap
        self.name = name

    def create(self, source_bootstrap: str, topics: str, configs: Mapping[str, str] = {}) -> MirrorAdmin:
        """Create the mirror with short intervals."""
        required = {"bootstrap.servers": source_bootstrap, "mirror.topics.include": topics}
        self.alter(MirrorOperation.CREATE, configs={**FAST_SETTINGS, **required, **configs})
        return self

    def alter(self, operation: MirrorOperation, **options: Any) -> AlterMirrorResponse:
        with ClusterClient(self._bootstrap) as client:
            return alter_mirror(client, self.name, operation, **options)

    def describe(self) -> MirrorDescription:
        with ClusterClient(self._bootstrap) as client:
            return describe_mirror(client, self.name)

    def wait_for(
        self, topic: str, condition: Callable[[MirrorPartitionStatus], object] = bool, partition: int = 0, **fields: Any
    ) -> MirrorPartitionStatus:
        """Return the status of a partition once it meets a condition and has these field values."""

        def find() -> MirrorPartitionStatus | None:
            for status in self.describe().partitions:
                if (status.topic, status.partition) == (topic, partition) and condition(status):
                    return status if all(getattr(status, name) == value for name, value in fields.items()) else None
            return None

        try:
            return eventually(find)
        except AssertionError as error:
            raise AssertionError(f"{topic}-{partition} has not reached {fields}: {self.describe()}") from error

    def wait_until_copied(self, topic: str, end_offset: int, partition: int = 0) -> MirrorPartitionStatus:
        """Wait until a partition has reached the source's end at this offset, without an error."""
        return self.wait_for(topic, partition=partition, end_offset=end_offset, lag_records=0, error="")
