"""Cancels orders that are not paid before their deadline."""

import sys
import time
from contextlib import closing, suppress

from kafka import KafkaConsumer, KafkaProducer, TopicPartition
from kafka.admin import KafkaAdminClient
from kafka.errors import TopicAlreadyExistsError

PAID, DUE = "orders.paid", "orders.due"


class Shop:
    """Records payments and schedules a deadline for each order."""

    def __init__(self, bootstrap, limit_s):
        self.limit_s = limit_s
        self.producer = KafkaProducer(bootstrap_servers=bootstrap, acks="all")

    def place(self, order):
        """Schedule the order's deadline."""
        due_ms = int((time.time() + self.limit_s) * 1000)
        self.producer.send(DUE, key=order, timestamp_ms=due_ms).get(timeout=30)

    def pay(self, order):
        """Record a payment."""
        self.producer.send(PAID, key=order).get(timeout=30)


class Deadlines:
    """Checks each order for payment when its deadline arrives."""

    def __init__(self, bootstrap):
        self.due = KafkaConsumer(
            DUE,
            bootstrap_servers=bootstrap,
            group_id="orders-deadlines",
            auto_offset_reset="earliest",
            enable_auto_commit=False,
        )
        # Rebuild the set of paid orders from the start of the topic.
        self.payments = KafkaConsumer(bootstrap_servers=bootstrap, auto_offset_reset="earliest")
        self.payments.assign([TopicPartition(PAID, n) for n in self.payments.partitions_for_topic(PAID)])
        self.paid = set()

    def step(self, cancel):
        """Process one poll of deadlines."""
        polled = self.due.poll(timeout_ms=500)
        if not polled:
            return
        self.read_payments()  # deadlines are never early, so this includes every timely payment
        for records in polled.values():
            for record in records:
                if record.key in self.paid:
                    print(f"{record.key.decode()} was paid in time", flush=True)
                else:
                    cancel(record.key)
        self.due.commit()  # commit last: a crash may repeat a cancellation but cannot skip one

    def read_payments(self):
        """Read the payments up to the end of their topic."""
        ends = self.payments.end_offsets(self.payments.assignment())
        while any(self.payments.position(partition) < end for partition, end in ends.items()):
            for records in self.payments.poll(timeout_ms=500).values():
                self.paid.update(record.key for record in records)

    def close(self):
        """Close both consumers."""
        self.due.close()
        self.payments.close()


def cancel(order):
    """Replace with your handler, which must be idempotent."""
    print(f"{order.decode()} is cancelled", flush=True)


def create_missing(bootstrap, topic, configs):
    """Create a topic explicitly, because auto-created topics are not scheduled."""
    admin = KafkaAdminClient(bootstrap_servers=bootstrap)
    if topic not in admin.list_topics():
        options = {"num_partitions": 3, "replication_factor": 1, "configs": configs}
        with suppress(TopicAlreadyExistsError):  # created by another process
            admin.create_topics({topic: options}, wait_for_metadata=True)
    admin.close()


if __name__ == "__main__":
    bootstrap, limit_s = sys.argv[1:] or ("127.0.0.1:9092", "1800")
    create_missing(bootstrap, PAID, {})
    create_missing(bootstrap, DUE, {"delivery.mode": "scheduled"})
    shop, deadlines = Shop(bootstrap, float(limit_s)), Deadlines(bootstrap)
    shop.place(b"order-1")
    shop.place(b"order-2")
    shop.pay(b"order-2")
    with suppress(KeyboardInterrupt), closing(deadlines):  # closing leaves the group immediately
        while True:
            deadlines.step(cancel)
