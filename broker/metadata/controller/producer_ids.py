"""Producer id block allocation.

The metadata log stores only the first id of the next block. After a restart, the unused ids of the previous block are
skipped, so no id is assigned twice.

Source: ProducerIdControlManager, KIP-730.
"""

from __future__ import annotations

from typing import NamedTuple

from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.image import MetadataImage
from odradek.protocol.stored.cluster import ProducerIdsRecord

BLOCK_SIZE = 1_000


class ProducerIdBlock(NamedTuple):
    """A range of `size` producer ids starting at `first`."""

    first: int
    size: int


def plan_allocate_block(image: MetadataImage, broker_id: int, min_id: int = 0) -> ControllerResult[ProducerIdBlock]:
    """Return the next block of producer ids from `min_id` on, and the record that allocates it to `broker_id`."""
    first = max(min_id, image.next_producer_id)
    broker = image.brokers.get(broker_id)
    record = ProducerIdsRecord(
        broker_id=broker_id,
        broker_epoch=-1 if broker is None else broker.epoch,
        next_producer_id=first + BLOCK_SIZE,
    )
    return ControllerResult([record], ProducerIdBlock(first, BLOCK_SIZE))
