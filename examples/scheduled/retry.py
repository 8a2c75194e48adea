"""Processes orders, retrying failures with backoff before sending them to a dead-letter topic."""

import sys
import time
from contextlib import closing, suppress

from kafka import KafkaConsumer, KafkaProducer
from kafka.admin import KafkaAdminClient
from kafka.errors import TopicAlreadyExistsError


class Worker:
    """Consumes a topic and its retry topics, one per delay."""

    def __init__(self, bootstrap, topic, delays_s):
        self.topic, self.delays_s = topic, delays_s
        retries = [f"{topic}.retry.{n}" for n in range(1, len(delays_s) + 1)]
        create_missing(bootstrap, [topic, f"{topic}.dead"], {})
        create_missing(bootstrap, retries, {"delivery.mode": "scheduled"})
        self.producer = KafkaProducer(bootstrap_servers=bootstrap, acks="all")
        self.consumer = KafkaConsumer(
            *(topic, *retries),
            bootstrap_servers=bootstrap,
            group_id=f"{topic}-worker",
            auto_offset_reset="earliest",
            enable_auto_commit=False,
        )

    def step(self, handle):
        """Process one poll. Retries must be acknowledged before offsets are committed."""
        polled = self.consumer.poll(timeout_ms=500)
        sent = []
        for records in polled.values():
            for record in records:
                try:
                    handle(record)
                except Exception as failure:
                    sent.append(self.send_retry(record, str(failure)))
        for future in sent:
            future.get(timeout=30)  # raises on failure, so no offsets are committed
        if polled:
            self.consumer.commit()

    def send_retry(self, record, reason):
        """Send a record to the next retry topic, or to the dead-letter topic."""
        attempt = attempt_of(record)
        headers = [("attempt", b"%d" % (attempt + 1)), ("reason", reason.encode())]
        if attempt > len(self.delays_s):
            return self.producer.send(f"{self.topic}.dead", record.value, record.key, headers)
        due_ms = int((time.time() + self.delays_s[attempt - 1]) * 1000)
        return self.producer.send(
            f"{self.topic}.retry.{attempt}", record.value, record.key, headers, timestamp_ms=due_ms
        )

    def close(self):
        """Leave the group and close the producer."""
        self.consumer.close()
        self.producer.close()


def attempt_of(record):
    """Return the record's attempt number, counted from 1."""
    return int(dict(record.headers).get("attempt", b"1"))


def create_missing(bootstrap, topics, configs):
    """Create topics explicitly, because auto-created topics are not scheduled."""
    admin = KafkaAdminClient(bootstrap_servers=bootstrap)
    missing = set(topics) - set(admin.list_topics())
    if missing:
        options = {"num_partitions": 3, "replication_factor": 1, "configs": configs}
        with suppress(TopicAlreadyExistsError):  # created by another worker
            admin.create_topics(dict.fromkeys(missing, options), wait_for_metadata=True)
    admin.close()


def handle(record):
    """Replace with your handler. The order `fails=2` fails twice."""
    attempt = attempt_of(record)
    if attempt <= int(record.value.partition(b"=")[2] or 0):
        raise RuntimeError("the warehouse is closed")
    print(f"{record.value.decode()} is done with attempt {attempt}", flush=True)


if __name__ == "__main__":
    bootstrap, delays = sys.argv[1:] or ("127.0.0.1:9092", "10,60,600")
    worker = Worker(bootstrap, "orders", [float(delay_s) for delay_s in delays.split(",")])
    with suppress(KeyboardInterrupt), closing(worker):  # closing leaves the group immediately
        while True:
            worker.step(handle)
