"""A consumer in its own process, so that tests can kill it.

Usage: ``python -m tests.support.clients.consumer_process CLIENT BOOTSTRAP GROUP TOPIC ASSIGNOR``

It prints ``owned <partitions>`` when its assignment changes, ``read <values>`` for consumed records and ``error
<text>`` for errors. It commits after each poll, and leaves the group when its standard input closes.
"""

import sys
import threading

from aiokafka.coordinator.assignors.range import RangePartitionAssignor
from aiokafka.coordinator.assignors.roundrobin import RoundRobinPartitionAssignor
from aiokafka.errors import CommitFailedError, IllegalStateError
from confluent_kafka import KafkaException

from tests.support.checkers.history.gate import emit
from tests.support.clients.stock import PYTHON_CLIENTS
from tests.support.clients.stock.base import EARLIEST

AIOKAFKA_ASSIGNORS = {"range": RangePartitionAssignor, "roundrobin": RoundRobinPartitionAssignor}
CONFIG = {"session_timeout_ms": 6000, "heartbeat_interval_ms": 500, "auto_offset_reset": EARLIEST}


def main(client: str, bootstrap: str, group: str, topic: str, assignor: str) -> None:
    """Run until standard input closes."""
    stop_event = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stop_event.set()), daemon=True).start()
    if client == "aiokafka":
        config = {"partition_assignment_strategy": [AIOKAFKA_ASSIGNORS[assignor]]}
    else:
        config = {"partition_assignment_strategy": assignor, "on_error": lambda error: emit("error", error)}
    consumer = PYTHON_CLIENTS[client].consumer(bootstrap, group_id=group, enable_auto_commit=False, **CONFIG, **config)
    consumer.subscribe(topic)
    owned = None
    while not stop_event.is_set():
        if records := consumer.poll(100):
            emit("read", *(record.value.decode() for record in records))
            try:
                consumer.commit()
            except (CommitFailedError, IllegalStateError):
                pass  # a rebalance preceded the commit, so the new owner reads the records again
            except KafkaException as failure:
                if failure.args[0].fatal():
                    emit("error", failure)
        if (assignment := consumer.assignment()) != owned:
            owned = assignment
            emit("owned", *(partition for _, partition in owned))
    consumer.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
