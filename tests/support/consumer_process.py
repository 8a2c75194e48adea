"""A consumer in its own process, so that tests can kill it.

Usage: ``consumer_process.py CLIENT BOOTSTRAP GROUP TOPIC ASSIGNOR``

It prints ``owned <partitions>`` when its assignment changes, ``read <values>`` for consumed records and ``error
<text>`` for errors. It commits after each poll, and leaves the group when its standard input closes.
"""

import asyncio
import contextlib
import sys
import threading

SESSION_TIMEOUT_MS = 6000


def emit(kind: str, *fields: object) -> None:
    """Print and flush one line."""
    print(kind, *fields, flush=True)


def run_confluent(bootstrap: str, group: str, topic: str, assignor: str, stop_event: threading.Event) -> None:
    """Consume with confluent-kafka."""
    from confluent_kafka import Consumer, KafkaException

    consumer = Consumer(
        {
            "bootstrap.servers": bootstrap,
            "group.id": group,
            "partition.assignment.strategy": assignor,
            "session.timeout.ms": SESSION_TIMEOUT_MS,
            "heartbeat.interval.ms": 500,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
        }
    )
    consumer.subscribe([topic])
    owned = None
    while not stop_event.is_set():
        values = []
        message = consumer.poll(0.1)
        while message is not None:
            if message.error():
                emit("error", message.error())
            else:
                values.append(message.value().decode())
            message = consumer.poll(0) if len(values) < 100 else None
        if values:
            emit("read", *values)
            try:
                consumer.commit(asynchronous=False)
            except KafkaException as failure:
                if failure.args[0].fatal():
                    emit("error", failure)
        assignment = sorted(part.partition for part in consumer.assignment())
        if assignment != owned:
            owned = assignment
            emit("owned", *owned)
    consumer.close()


async def run_aiokafka(bootstrap: str, group: str, topic: str, assignor: str, stop_event: threading.Event) -> None:
    """Consume with aiokafka."""
    from aiokafka import AIOKafkaConsumer
    from aiokafka.coordinator.assignors.range import RangePartitionAssignor
    from aiokafka.coordinator.assignors.roundrobin import RoundRobinPartitionAssignor
    from aiokafka.errors import CommitFailedError, IllegalStateError

    consumer = AIOKafkaConsumer(
        topic,
        bootstrap_servers=bootstrap,
        group_id=group,
        partition_assignment_strategy=[{"range": RangePartitionAssignor}.get(assignor, RoundRobinPartitionAssignor)],
        session_timeout_ms=SESSION_TIMEOUT_MS,
        heartbeat_interval_ms=500,
        auto_offset_reset="earliest",
        enable_auto_commit=False,
    )
    await consumer.start()
    owned = None
    while not stop_event.is_set():
        fetched = await consumer.getmany(timeout_ms=100)
        values = [message.value.decode() for messages in fetched.values() for message in messages]
        if values:
            emit("read", *values)
            # If a rebalance precedes the commit, the new owner reads the records again.
            with contextlib.suppress(CommitFailedError, IllegalStateError):
                await consumer.commit()
        assignment = sorted(part.partition for part in consumer.assignment())
        if assignment != owned:
            owned = assignment
            emit("owned", *owned)
    await consumer.stop()


def main() -> None:
    """Run until standard input closes."""
    client, *rest = sys.argv[1:]
    stop_event = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stop_event.set()), daemon=True).start()
    if client == "confluent":
        run_confluent(*rest, stop_event)
    else:
        asyncio.run(run_aiokafka(*rest, stop_event))


if __name__ == "__main__":
    main()
