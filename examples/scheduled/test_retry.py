"""Tests a long retry delay without waiting for it."""

from kafka.admin import ConfigResource, KafkaAdminClient
from retry import Worker


def release_pending(broker, topic):
    """Make all pending records visible."""
    admin = KafkaAdminClient(bootstrap_servers=broker.bootstrap_servers)
    admin.alter_configs([ConfigResource("TOPIC", topic, {"delivery.mode": "immediate"})])
    admin.close()


def test_failed_order_is_retried_after_an_hour(kafka_broker, kafka_topic):
    """The retry stays hidden until the test releases it."""
    worker = Worker(kafka_broker.bootstrap_servers, kafka_topic, [3600])
    attempts = []

    def handle(record):
        attempts.append(record)
        if len(attempts) == 1:
            raise RuntimeError("the warehouse is closed")

    worker.producer.send(kafka_topic, b"order-1").get()
    while not attempts:
        worker.step(handle)
    worker.step(handle)
    assert len(attempts) == 1  # the retry is due in an hour

    release_pending(kafka_broker, f"{kafka_topic}.retry.1")
    while len(attempts) == 1:
        worker.step(handle)
    first, second = attempts
    assert second.value == b"order-1"
    assert 3600_000 <= second.timestamp - first.timestamp < 3660_000
    worker.close()
