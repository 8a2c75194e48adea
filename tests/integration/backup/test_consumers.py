"""Consumers may be restarted at any time around a restore, without skipping records or waiting. Covers SAVE-06."""

from __future__ import annotations

import itertools
import shutil
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import pytest
from aiokafka.errors import KafkaConnectionError
from confluent_kafka import TopicPartition

from odradek.broker.metadata.backup_state import mark_rollback
from odradek.broker.tools.backup import restorer
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients.backups import back_up, restore
from tests.support.clients.client_host import ClientHost
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import RawClassicMember, find_coordinator, list_group_states
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import eventually
from tests.support.clients.share_queue import join_share_group
from tests.support.clients.stock import stock_clients
from tests.support.clients.stock.base import Consumer
from tests.support.clients.streams_groups import RawStreamsMember, subtopology, topology
from tests.support.formats import batches

PROPERTIES = {"offsets.topic.num.partitions": "2", "share.coordinator.state.topic.num.partitions": "1"}
OFFSET_OUT_OF_RANGE, UNKNOWN_MEMBER_ID = 1, 25
DAY_MS = 86_400_000


def replace_with_backup(broker: BrokerProcess, path: Path) -> None:
    broker.kill()
    shutil.rmtree(broker.data_directory)
    restore(path, broker)


def write(broker: BrokerProcess, label: str, count: int) -> set[str]:
    values = [f"{label} {number}" for number in range(count)]
    with broker.connect() as client:
        client.append("t", batches.from_values(*values))
    return set(values)


def test_groups_keep_their_offsets_and_lose_their_members(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker, path = broker_factory(PROPERTIES), tmp_path / "backup.tar"
    with broker.connect() as client:
        client.create_topic("t")
        write(broker, "old", 10)
        groups = ("classic", "static", "connect", "consumer", "streams")
        for group in groups:
            commit(client, group, "t", 5)
        classic = RawClassicMember(client, "classic")
        classic.become_stable()
        RawClassicMember(client, "static", instance="i").become_stable()
        RawClassicMember(client, "connect", protocol_type="connect").become_stable()
        assert RawConsumerMember(client, "consumer", "old", instance="i").join("t").error_code == 0
        assert RawStreamsMember(client, "streams", "old").join(topology(subtopology("0", "t"))).error_code == 0
        join_share_group(client, "share", "t")
        assert "Empty" not in list_group_states(client).values()
        back_up(broker, path)
        assert classic.commit("t", 15) == 0  # as in Kafka
    replace_with_backup(broker, path)
    broker.start()
    with broker.connect() as client:
        assert list_group_states(client) == dict.fromkeys((*groups, "share"), "Empty")
        classic.client = client
        assert classic.commit("t", 7) == classic.commit("t", 15) == UNKNOWN_MEMBER_ID
        assert {fetch_committed(client, group, "t")[0] for group in groups} == {5}

        rejoined = RawClassicMember(client, "classic")
        rejoined.become_stable()
        assert [rejoined.commit("t", offset) for offset in (10, 11)] == [0, OFFSET_OUT_OF_RANGE]
        assert fetch_committed(client, "classic", "t")[0] == 10
        consumer, streams = (
            RawConsumerMember(client, "consumer", "new", "i"),
            RawStreamsMember(client, "streams", "new"),
        )
        assert consumer.join("t").error_code == streams.join(topology(subtopology("0", "t"))).error_code == 0
        eventually(lambda: consumer.report_owned() and consumer.assigned)
        eventually(lambda: streams.report_owned() and streams.active)
        join_share_group(client, "share", "t", "new")


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("age_days", [0, 8])
def test_offset_retention_starts_again_at_the_restore(
    broker_factory: BrokerFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, age_days: int
) -> None:
    """The special treatment of commits ends at the same time."""
    broker, path = broker_factory(PROPERTIES), tmp_path / "backup.tar"
    with broker.connect() as client:
        client.create_topic("t")
        find_coordinator(client, "g")
        assert RawClassicMember(client, "g").commit("t", 0, version=2, retention_time_ms=1) == 0
    back_up(broker, path)
    monkeypatch.setattr(restorer, "mark_rollback", lambda now_ms: mark_rollback(now_ms - age_days * DAY_MS))
    replace_with_backup(broker, path)
    broker.properties["offsets.retention.check.interval.ms"] = "10"
    broker.start()
    with broker.connect() as client:
        find_coordinator(client, "other")
        list_group_states(client)  # waits for the coordinator
        assert RawClassicMember(client, "other").commit("t", 1) == (0 if age_days else OFFSET_OUT_OF_RANGE)
        if age_days:
            eventually(lambda: fetch_committed(client, "g", "t")[0] == -1)
        else:
            time.sleep(0.3)  # 30 checks
            assert fetch_committed(client, "g", "t")[0] == 0


# --- stock clients

VARIANTS = {
    "java": {},
    "java KIP-848": {"group_protocol": "consumer"},
    "librdkafka": {},
    "librdkafka cooperative": {"partition_assignment_strategy": "cooperative-sticky"},
    "librdkafka KIP-848": {"group_protocol": "consumer"},
    "librdkafka KIP-848 regex": {"group_protocol": "consumer"},
    "librdkafka assigned": {},
    "kafka-python": {},
    "aiokafka": {},
}
"""By client library and variant. A consumer with a manual assignment commits without being a member."""
MAX_WAIT_S = 30
"""Less than the session timeout of the Java client and librdkafka."""


class Application:
    """A consumer that polls in a thread, and continues after errors."""

    def __init__(self, group: str, create: Callable[..., Consumer]) -> None:
        self.group, self._create = group, create
        self.values: set[str] = set()
        self.should_stop = threading.Event()

    def start(self) -> None:
        self.should_stop.clear()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _connect(self) -> Consumer:
        while True:
            with suppress(KafkaConnectionError):  # aiokafka does not start without a broker
                return self._create(group_id=self.group)
            assert not self.should_stop.wait(0.1)

    def _run(self) -> None:
        with self._connect() as consumer:
            if "assigned" in self.group:
                consumer.native.assign([TopicPartition("t", 0)])
            else:
                consumer.subscribe("^t$" if "regex" in self.group else "t")
            while not self.should_stop.wait(0.001):
                with suppress(Exception):
                    self.values.update(record.value.decode() for record in consumer.poll())

    def join(self) -> None:
        self._thread.join()


def start(applications: Sequence[Application]) -> None:
    for each in applications:
        each.start()


def request_stop(applications: Sequence[Application]) -> None:
    for each in applications:
        each.should_stop.set()


def stop(applications: Sequence[Application]) -> None:
    request_stop(applications)
    for each in applications:
        each.join()


def wait_for(applications: Sequence[Application], values: set[str]) -> None:
    with suppress(AssertionError, TimeoutError):
        eventually(lambda: all(values <= each.values for each in applications), timeout_s=MAX_WAIT_S)
    assert not {each.group: len(missing) for each in applications if (missing := values - each.values)}


@pytest.mark.jvm
def test_consumers_skip_nothing_after_their_restart(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker, path = broker_factory(PROPERTIES), tmp_path / "backup.tar"
    with closing(ClientHost()) as host, ExitStack() as cleanup:
        clients = stock_clients(host)
        running, before, during, after = (
            [
                Application(f"{name}, {when}", partial(clients[name.split()[0]].consumer, broker.bootstrap, **config))
                for name, config in VARIANTS.items()
            ]
            for when in ("left running", "restarted before", "stopped during", "restarted after")
        )
        during = [each for each in during if "aiokafka" not in each.group]  # it hangs if it stops without a broker
        applications = running + before + during + after
        with broker.connect() as client:
            client.create_topic("t")
            for each in applications:
                commit(client, each.group, "t", 0)
        start(applications)
        cleanup.callback(stop, applications)
        wait_for(applications, write(broker, "old", 100))
        back_up(broker, path)
        wait_for(applications, write(broker, "lost", 50))

        stop(before)
        replace_with_backup(broker, path)
        start(before)
        request_stop(during)  # their final commits wait for the broker
        broker.start()
        stop(during)
        new = write(broker, "new", 100)
        start(during)
        wait_for(before + during, new)

        probes, labels = set[str](), map(str, itertools.count())
        eventually(
            lambda: probes.update(write(broker, next(labels), 1)) or all(probes & each.values for each in applications),
            timeout_s=MAX_WAIT_S,
        )
        stop(after)
        latest = write(broker, "latest", 100)
        start(after)
        wait_for(applications, latest)
