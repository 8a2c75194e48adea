"""Measures clean and unclean restarts with 2,000 partitions: startup time, memory and file descriptors."""

import os
import re
import time
from pathlib import Path

from tests.bench.load import PinnedBroker, Result
from tests.support import batches
from tests.support.raw_client import RawClient, produce_values

PARTITIONS = 2_000
PARTITIONS_PER_REQUEST = 200
BATCHES_PER_PARTITION = 20
"""Batches written to each partition before every shutdown. This is enough to add a few index entries."""


def run(directory: Path, rounds: int) -> list[Result]:
    """Repeatedly write to every partition, stop or kill the broker, and restart it."""
    broker = PinnedBroker(directory / "restart")
    samples: dict[str, list[float]] = {
        name: [] for name in ("clean", "unclean", "stop", "memory", "written", "started")
    }
    broker.start()
    try:
        with RawClient((broker.host, broker.port)) as client:
            client.create_topic("many", partitions=PARTITIONS)
        for _ in range(rounds):
            for kind in ("clean", "unclean"):
                _write(broker)
                samples["written"].append(_descriptors(broker))
                started = time.perf_counter()
                if kind == "clean":
                    assert broker.stop(timeout_s=60) == 0
                    samples["stop"].append(time.perf_counter() - started)
                else:
                    broker.kill()
                broker.start()
                samples[kind].append(_ready_seconds(broker))
                samples["memory"].append(broker.resident_bytes() / 1e6)
                samples["started"].append(_descriptors(broker))
    finally:
        broker.close()
    return [
        Result(f"clean restart, {PARTITIONS:,} partitions", "s", samples["clean"], "<= 3"),
        Result("unclean restart", "s", samples["unclean"]),
        Result("clean shutdown, all partitions written", "s", samples["stop"]),
        Result("resident memory after the restart", "MB", samples["memory"], "<= 250"),
        Result("open descriptors after the restart", "", samples["started"]),
        Result("open descriptors, all partitions written", "", samples["written"]),
    ]


def _write(broker: PinnedBroker) -> None:
    batch = batches.of_size(1024)
    with RawClient((broker.host, broker.port)) as client:
        for first in range(0, PARTITIONS, PARTITIONS_PER_REQUEST):
            batches_by_partition = dict.fromkeys(range(first, first + PARTITIONS_PER_REQUEST), batch)
            for _ in range(BATCHES_PER_PARTITION):
                client.send("produce", 9, **produce_values("many", batches_by_partition, acks=1))
                responses = client.receive("produce", 9)[1].responses[0].partition_responses
                assert all(response.error_code == 0 for response in responses)


def _ready_seconds(broker: PinnedBroker) -> float:
    """Return the startup time that the broker logged."""
    found = re.search(r"Kafka Server started .* took_s=([\d.]+)", broker.log_text())
    assert found is not None
    return float(found[1])


def _descriptors(broker: PinnedBroker) -> float:
    return len(os.listdir(f"/proc/{broker.pid}/fd"))
