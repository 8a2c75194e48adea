"""The shop of `odradek dev --demo`. The group billing turns orders into payments, and shipping consumes those."""

from __future__ import annotations

import json
import random
import sys
from contextlib import suppress
from io import BytesIO
from typing import Any

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.consumer import MembershipManager, SimpleConsumer, StartPosition, TopicSubscription, fetch
from odradek.broker.client.groups import commit_offsets, fetch_committed_offsets
from odradek.broker.client.offsets import list_offsets, require_offsets
from odradek.broker.schemas.formats.framing import add_header
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.list_offsets import EARLIEST
from odradek.testing._client import HelperClient
from odradek.testing.records import Record, Topic

SEGMENT_BYTES = 1 << 20
RETENTION = {"segment.bytes": SEGMENT_BYTES, "retention.bytes": 4 * SEGMENT_BYTES, "retention.ms": -1}
PARTITION_COUNTS = {"orders": 3, "payments": 1, "shipments": 1}
RETRY_INTERVAL_MS = 30_000
FIRST_ORDER_ID, BAD_ORDER_ID = 1001, 1042
CUSTOMERS = {"Amalia": "Prague", "Frieda": "Vienna", "Gregor": "Berlin", "Josef": "Zürich", "Karl": "New York"}
PRICES = {"thread": 4.5, "spool": 12.0, "scissors": 24.9, "lamp": 64.95, "sewing machine": 219.0}
PAYMENT_SCHEMA = {
    "type": "record",
    "name": "shop.Payment",
    "fields": [
        {"name": "order_id", "type": "long"},
        {"name": "amount", "type": "double"},
        {"name": "paid_at", "type": {"type": "long", "logicalType": "timestamp-millis"}},
    ],
}


class Shop:
    """A producer and two consumers, which take turns.

    Args:
        schema_id: The id of PAYMENT_SCHEMA. None writes payments as JSON.
    """

    def __init__(self, client: ClusterClient, schema_id: int | None) -> None:
        self._client = client
        self._helper = HelperClient(client)
        self._schema_id = schema_id
        self._random = random.Random(0)
        self._next_order_id = FIRST_ORDER_ID
        self._failed_offsets: dict[TopicPartition, int] = {}
        self._logged_offsets: dict[TopicPartition, int] = {}
        self._next_retry_ms = 0
        self._shipping = SimpleConsumer(
            client,
            TopicSubscription(client, "payments", bool),
            StartPosition(EARLIEST),
            membership=MembershipManager(client, "shipping", topic="payments", regex=None),
        )

    def step(self, order_count: int, now_ms: int) -> None:
        """Take some orders, bill and ship. After a ClientError, the next step continues."""
        metadata = self._client.fetch_metadata()
        for name, partition_count in PARTITION_COUNTS.items():
            if name not in metadata.topics:  # automatic creation would not limit its size
                self._helper.create_topic(Topic(name, partition_count, config=RETENTION))
        self._helper.produce("orders", [self._create_order() for _ in range(order_count)], now_ms)
        self._bill(metadata.partitions_for_topic("orders"), now_ms)
        self._ship(now_ms)

    def _create_order(self) -> Record:
        order_id, self._next_order_id = self._next_order_id, self._next_order_id + 1
        name, item = self._random.choice(list(CUSTOMERS)), self._random.choice(list(PRICES))
        quantity = self._random.randint(1, 3)
        order = {
            "id": order_id,
            "amount": round(PRICES[item] * quantity, 2),
            "item": item,
            "quantity": quantity,
            "customer": {"name": name, "city": CUSTOMERS[name]},
        }
        source = "web"
        if order_id == BAD_ORDER_ID:
            order |= {"amount": "forty-five", "item": "thread", "quantity": 10}
            source = "phone"
        return Record(json.dumps(order, ensure_ascii=False), key=f"order-{order_id}", headers={"source": source})

    def _bill(self, partitions: list[TopicPartition], now_ms: int) -> None:
        """Process each partition up to its first invalid order.

        The offsets of a group with members cannot be reset. This consumer therefore assigns its partitions itself, and
        always continues from the committed offsets.
        """
        if now_ms >= self._next_retry_ms:
            self._failed_offsets, self._next_retry_ms = {}, now_ms + RETRY_INTERVAL_MS
        committed = fetch_committed_offsets(self._client, "billing")
        positions = {tp: committed[tp].offset if tp in committed else 0 for tp in partitions}
        positions = {tp: offset for tp, offset in positions.items() if self._failed_offsets.get(tp) != offset}
        payments, commits = [], {}
        for result in fetch(self._client, positions, max_wait_ms=0):
            tp = result.partition
            if result.error_code == ErrorCode.OFFSET_OUT_OF_RANGE:
                commits.update(require_offsets(list_offsets(self._client, [tp], EARLIEST)))
            for order in result.records:
                if (payment := _charge(order.value, now_ms)) is None:
                    if self._logged_offsets.get(tp) != order.offset:
                        message = f"invalid amount or id in {tp.topic}, partition {tp.partition}, offset {order.offset}"
                        print(f"Demo consumer billing: {message}; retrying", file=sys.stderr)
                    commits[tp] = self._failed_offsets[tp] = self._logged_offsets[tp] = order.offset
                    break
                payments.append(Record(self._encode(payment), key=order.key))
                commits[tp] = order.offset + 1
                self._logged_offsets.pop(tp, None)  # a reset to the same invalid order is logged again
        self._helper.produce("payments", payments, now_ms)
        latest = fetch_committed_offsets(self._client, "billing")  # do not undo a reset that has happened meanwhile
        if commits := {tp: offset for tp, offset in commits.items() if latest.get(tp) == committed.get(tp)}:
            commit_offsets(self._client, "billing", commits)

    def _encode(self, payment: dict[str, Any]) -> bytes:
        if self._schema_id is None:
            return json.dumps(payment).encode()
        from fastavro import schemaless_writer

        schemaless_writer(payload := BytesIO(), PAYMENT_SCHEMA, payment)
        return add_header(self._schema_id, payload.getvalue())

    def _ship(self, now_ms: int) -> None:
        shipments = []
        for result in self._shipping.poll(0):
            for payment in result.records:
                shipment = {"carrier": self._random.choice(("post", "courier")), "days": self._random.randint(1, 5)}
                shipments.append(Record(json.dumps(shipment), key=payment.key))
            self._shipping.mark_processed(result.partition, result.next_offset)
        self._helper.produce("shipments", shipments, now_ms)
        self._shipping.commit()


def _charge(order: bytes | None, now_ms: int) -> dict[str, Any] | None:
    """Return the payment for an order, or None if it is invalid. The user can produce anything."""
    with suppress(ValueError, TypeError, KeyError, OverflowError, RecursionError):
        fields = json.loads(order or b"")
        if 0 <= (order_id := int(fields["id"])) < 1 << 63:
            return {"order_id": order_id, "amount": float(fields["amount"]), "paid_at": now_ms}
    return None
