"""Brokers that are started from copies of one data directory, on the same prefix."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.brokers.lost_broker import read_tree, restore
from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.tiered import (
    append_numbered,
    create_tiered_topic,
    local_base_offsets,
    read_numbered,
    remote_base_offsets,
    remote_objects,
    tiered_properties,
    wait_until_remote_only,
)
from tests.support.clients.admin import delete_records
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import RawClient, eventually

NewBroker = Callable[[str], BrokerProcess]


@pytest.fixture
def new_broker(tmp_path: Path) -> Iterator[NewBroker]:
    """Creates stopped brokers that share a store and may log errors."""
    with ExitStack() as stack:

        def create(name: str) -> BrokerProcess:
            broker = BrokerProcess(tmp_path / name, tiered_properties(tmp_path / "store"))
            stack.callback(broker.close)
            return broker

        yield create


def connect(broker: BrokerProcess) -> RawClient:
    return RawClient((broker.host, broker.port))


def append_and_upload(broker: BrokerProcess, count: int) -> None:
    with connect(broker) as client:
        wait_until_remote_only(broker, "t", append_numbered(client, "t", count))


@pytest.fixture
def original(new_broker: NewBroker) -> BrokerProcess:
    """A stopped broker with the remote offsets 0 to 2."""
    broker = new_broker("original")
    broker.start()
    with connect(broker) as client:
        create_tiered_topic(client, "t", segment_ms="1")
    append_and_upload(broker, 4)
    assert broker.stop() == 0
    return broker


def check_fenced(broker: BrokerProcess) -> None:
    """Check that a broker serves clients, but changes no object and keeps its local segments."""
    eventually(lambda: any(scrape(broker)["odradek_remote_store_fenced"].values()), timeout_s=60)
    directory = remote_objects(broker, "t", "topic.json")[0].parent
    objects = read_tree(directory)
    with connect(broker) as client:
        end_offset = append_numbered(client, "t", 2)
        assert delete_records(client, "t", 2).error_code == 0
    failures = ("cannot copy segment", "cannot update or delete remote objects")
    eventually(lambda: all(text in broker.log_text() for text in failures))
    assert objects.items() <= read_tree(directory).items()
    assert end_offset - 1 in local_base_offsets(broker, "t") and end_offset - 1 not in remote_base_offsets(broker, "t")
    assert "--take-over" in broker.http_get("/healthz")
    [error] = broker.logged_errors()
    assert "fenced" in error


def test_an_older_backup_is_fenced_until_it_takes_over(original: BrokerProcess, new_broker: NewBroker) -> None:
    backup = new_broker("backup")
    shutil.copytree(original.data_directory, backup.data_directory)
    original.start()
    eventually(lambda: "object store claimed" in original.log_text())
    backup.start()
    check_fenced(backup)
    with connect(original) as client:
        assert read_numbered(client, "t") == range(4)
    assert (original.stop(), backup.stop()) == (0, 0) and not original.logged_errors()

    assert restore(backup, "--take-over").code == 0
    backup.start()
    append_and_upload(backup, 1)
    eventually(lambda: remote_base_offsets(backup, "t") == [2, 3, 4, 5])
    original.start()
    eventually(original.logged_errors)


@pytest.mark.parametrize("is_restored", [False, True], ids=["copy", "restore"])
def test_a_running_broker_keeps_its_prefix(original: BrokerProcess, new_broker: NewBroker, is_restored: bool) -> None:
    other = new_broker("other")
    shutil.copytree(original.data_directory, other.data_directory)
    original.properties["remote.log.manager.task.interval.ms"] = "4000"  # time to respond on a loaded machine
    original.start()
    eventually(lambda: "object store claimed" in original.log_text())
    if is_restored:
        shutil.rmtree(other.data_directory)
        assert restore(other).code == 0
    else:  # as in a snapshot of the running broker's disk
        shutil.copy(original.data_directory / "object-store-claim", other.data_directory)
    other.start()
    check_fenced(other)
    append_and_upload(original, 1)
    with connect(original) as client:
        assert read_numbered(client, "t") == range(5)
    assert not original.logged_errors()


def test_a_running_broker_notices_that_it_was_superseded(original: BrokerProcess, new_broker: NewBroker) -> None:
    successor = new_broker("successor")
    shutil.copytree(original.data_directory, successor.data_directory)
    original.start()
    eventually(lambda: "object store claimed" in original.log_text())
    original.pause()
    try:
        assert restore(successor, "--take-over").code == 0
        successor.start()
        eventually(lambda: "object store claimed" in successor.log_text())
    finally:
        original.resume()
    check_fenced(original)
    append_and_upload(successor, 1)
    with connect(successor) as client:
        assert read_numbered(client, "t") == range(5)
