"""The broker reports a stall of the metadata log's disk. After a failure, it logs the cause and exits with status 1."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

import pytest

from tests.crash.disk_faults.harness import CLEAN_SHUTDOWN_FILE, NO_PERIODIC_CHECKPOINTS
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import ConnectionClosed, RawClient, eventually
from tests.support.faults.mounts import LoopDisk
from tests.support.formats import batches

NOT_CONTROLLER = 41


@pytest.fixture
def broker(tmp_path: Path, disk: LoopDisk) -> Iterator[BrokerProcess]:
    """A broker whose only log directory is on the faulty disk."""
    broker = BrokerProcess(tmp_path / "broker", {"log.dirs": str(disk.path / "logs"), **NO_PERIODIC_CHECKPOINTS})
    yield broker
    broker.close()


def create(client: RawClient, name: str) -> int:
    topic = {"name": name, "num_partitions": 1, "replication_factor": 1}
    return client.request("create_topics", 7, topics=[topic], timeout_ms=15_000).topics[0].error_code


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("make_read_only", "Read-only file system"),
        ("break_writes", "Input/output error"),
        ("power_off", "Input/output error"),
    ],
)
def test_broker_exits_when_metadata_write_fails(broker: BrokerProcess, disk: LoopDisk, fault: str, reason: str) -> None:
    broker.start()
    names = []
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t")
        client.append("t", batches.from_values("v"))
        getattr(disk, fault)()
        with suppress(ConnectionClosed):  # the new topic's log may fail first
            while (code := create(client, f"more-{len(names)}")) == 0:
                names.append(f"more-{len(names)}")
            assert code == NOT_CONTROLLER
    assert broker.wait(timeout_s=15) == 1
    (line,) = [line for line in broker.log_text().splitlines() if "stopping reason=" in line]
    assert "the cluster metadata failed" in line and reason in line
    assert not (disk.path / "logs" / CLEAN_SHUTDOWN_FILE).exists()
    disk.repair()
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        assert client.topic_names() in ({"t", *names}, {"t", *names, f"more-{len(names)}"})
    assert broker.stop() == 0


def test_a_frozen_disk_that_has_blocked_an_append_is_reported(broker: BrokerProcess, disk: LoopDisk) -> None:
    broker.properties["odradek.log.dir.stall.timeout.ms"] = "500"
    broker.start()
    with broker.connect() as client, ThreadPoolExecutor() as pool:
        client.create_topic("t")
        client.append("t", batches.from_values("opens the segment"))
        disk.freeze()
        try:
            append = pool.submit(client.append, "t", batches.from_values("blocks the event loop"))
            assert not wait([append], 2).done
        finally:
            disk.thaw()
        assert append.result() == 1
    eventually(lambda: "log directory responds again" in broker.log_text())
