"""A small application that writes an invoice for each order, at least once."""

import json
from contextlib import closing
from threading import Event

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

GROUP = "invoicing"


def run(bootstrap_servers: str, stop: Event) -> None:
    """Process orders until `stop` is set. Raise KafkaException if an invoice cannot be written."""
    connection = {"bootstrap.servers": bootstrap_servers}
    group = {"group.id": GROUP, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    producer = Producer({**connection, "enable.idempotence": True})
    results = []
    with closing(Consumer({**connection, **group})) as consumer:
        consumer.subscribe(["orders"])
        while not stop.is_set():
            message = consumer.poll(0.1)
            if message is None or message.error():
                continue
            order = json.loads(message.value())
            invoice = json.dumps({"total": order["price"] * order["quantity"]})
            producer.produce("invoices", invoice, message.key(), on_delivery=lambda error, _: results.append(error))
            producer.flush()
            if error := results.pop():
                raise KafkaException(error)
            try:
                consumer.commit(message, asynchronous=False)  # only after the invoice is safe
            except KafkaException:  # the coordinator may have failed, so process the order again
                consumer.seek(TopicPartition(message.topic(), message.partition(), message.offset()))
