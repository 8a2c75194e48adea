"""Checks the dead-letter queue of a share group that has completed all records of one partition."""

from __future__ import annotations

from typing import Any

from odradek.config.constants import LONG_MAX
from tests.simulation.client import Client, Retriable
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.ledger import Ledger
from tests.simulation.workloads.records import read_log
from tests.support.checkers.history.share_checker import ACCEPT, REJECT

TOPIC = "dlq.queue"
ENABLE_KEY = "errors.deadletterqueue.group.enable"


class DeadLetterQueue:
    """Every record is accepted or has a dead letter, and every dead letter has a cause.

    Attributes:
        sent: The offset and type of each acknowledgement that was sent. Even one that fails may take effect.
        is_enabled: Whether `create` has been called.
    """

    def __init__(self, group_id: str, ledger: Ledger, delivery_limit: int) -> None:
        self.sent: set[tuple[int, int]] = set()
        self._group_id = group_id
        self._ledger = ledger
        self._delivery_limit = delivery_limit
        self.is_enabled = self._copies_records = False

    async def create(self, client: Client, *, copies_records: bool) -> list[dict[str, Any]]:
        """Create a topic whose config requires no flush, and return the changes for the group's config."""
        self.is_enabled, self._copies_records = True, copies_records
        configs = {ENABLE_KEY: "true", "retention.ms": -1, "max.message.bytes": 1_000}
        await client.create_topic(TOPIC, 1, configs | {"flush.messages": LONG_MAX, "flush.ms": LONG_MAX})
        return [
            {"name": f"errors.deadletterqueue.{key}", "config_operation": 0, "value": value}
            for key, value in (("topic.name", TOPIC), ("copy.record.enable", str(copies_records)))
        ]

    async def set_writable(self, client: Client, is_writable: bool) -> None:
        """Make one attempt to allow or prevent writes. Pending dead letters are otherwise too brief to meet a fault."""
        configs = [{"name": ENABLE_KEY, "config_operation": 0, "value": str(is_writable)}]
        resources = [{"resource_type": 2, "resource_name": TOPIC, "configs": configs}]
        response = await (await client.any_broker()).request("incremental_alter_configs", 1, resources=resources)
        if code := response.responses[0].error_code:
            raise Retriable(f"IncrementalAlterConfigs failed with {code}")

    async def verify(self, client: Client) -> list[str]:
        """Raise Violation if a dead letter is missing or wrong. Return a description of each, for the statistics."""
        if not self.is_enabled:
            return []
        offsets: set[int] = set()
        outcomes = []
        for letter in await read_log(client, (TOPIC, 0), is_committed=False):
            topic, partition, offset, group_id, delivery_count, _ = (value.decode() for _, value in letter.headers)
            original = self._ledger.records[int(offset)]
            is_correct = (topic, int(partition), group_id) == (*self._ledger.partition, self._group_id)
            if not is_correct or letter.value != (original.value if self._copies_records else None):
                raise Violation(f"the dead letter {letter} does not match {original}")
            if (original.offset, REJECT) not in self.sent and int(delivery_count) < self._delivery_limit:
                raise Violation(f"the record of the dead letter {letter} was neither rejected nor undeliverable")
            outcomes.append("repeated dead letter" if original.offset in offsets else "dead letter")
            offsets.add(original.offset)
        unaccepted = {record.offset for record in self._ledger.records if (record.offset, ACCEPT) not in self.sent}
        if lost := unaccepted - offsets:
            raise Violation(f"the offsets {sorted(lost)} of {self._ledger} were archived without a dead letter")
        return outcomes
