"""A running mirror with a failed topic, for tests of the alerts and the console."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from odradek.protocol.records.builder import build_batch
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.mirror_workload import MIRROR, TIMEOUT_S, create_mirror
from tests.support.clients.raw_client import eventually


@contextmanager
def run_mirror(directory: Path) -> Iterator[BrokerProcess]:
    """Yield a broker that has copied three records of `orders`, and whose topic `audit.log` has failed."""
    with closing(BrokerProcess(directory / "source")) as source, closing(BrokerProcess(directory / "copy")) as copy:
        source.start()
        copy.start()
        with source.connect() as client:
            client.create_topic("orders", 3)
            client.create_topic("audit.log")
            client.append("orders", bytes(build_batch([(None, b"x")] * 3)))
            client.append("audit.log", bytes(build_batch([(None, b"the last copy")])))
            create_mirror(directory, source.bootstrap, copy.bootstrap, ".*")
            for line in 'lag_records{mirror="%s"} 0', 'retrying_partitions{mirror="%s"} 0':
                _wait_for_metric(copy, line % MIRROR)
            client.delete_topic("audit.log")
            client.create_topic("audit.log")
        _wait_for_metric(copy, 'reason="topic_recreated"} 1')
        yield copy


def _wait_for_metric(broker: BrokerProcess, text: str) -> None:
    eventually(lambda: text in broker.http_get("/metrics"), timeout_s=TIMEOUT_S, interval_s=0.2, what=text)
