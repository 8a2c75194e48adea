"""Measures startup time, idle memory and memory per idle connection."""

import time

from tests.bench.harness import process
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import Broker, time_first_record
from tests.support.clients.raw_client import connections

CONNECTIONS = 1000
IDLE_S = 1.0


def start_and_idle(broker: Broker) -> tuple[float, float]:
    """Return the seconds until the first record is acknowledged, and the RSS in MB after startup work has ended."""
    seconds = time_first_record(broker)
    time.sleep(IDLE_S)
    return seconds, process.resident_megabytes(broker.pid)


def run(bench: Bench) -> None:
    for _ in range(bench.rounds):
        with bench.open_broker() as broker:
            seconds, idle_mb = start_and_idle(broker)
            bench.add("startup to first ack, empty log directory", "s", seconds, "<= 0.6")
            bench.add("idle resident memory", "MB", idle_mb, "<= 60")
            with connections((broker.host, broker.port), CONNECTIONS) as opened:
                for connection in opened:
                    connection.versions()
                growth_kb = 1000 * (process.resident_megabytes(broker.pid) - idle_mb)
            bench.add(f"memory per idle connection (n={CONNECTIONS})", "KB", growth_kb / CONNECTIONS, "<= 20")
