"""A workload that writes to every kind of file, and remembers what the broker has acknowledged."""

from __future__ import annotations

import itertools
from typing import Any

from odradek.broker.security.acl import AclOperation, AclPermissionType, PatternType, ResourceType
from tests.crash.disk_faults.harness import TrackingProducer
from tests.support.brokers.log_dirs import create_in
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import offsets
from tests.support.clients.admin import describe_configs, set_configs
from tests.support.clients.raw_client import ConnectionClosed, RawClient
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.clients.transactions import read_committed
from tests.support.clients.wire import Struct
from tests.support.faults.disk import START

JOURNALED, LARGE, UNJOURNALED, ROLLING, TRANSACTIONS = "journaled", "large", "unjournaled", "rolling", "transactions"
OFFLINE_MESSAGE = "log directory offline"
# Most writes fill a whole page. A page that is only partly filled would be written again with the next append.
RECORD_BYTES, LARGE_RECORD_BYTES, NAME_BYTES, ACLS_PER_REQUEST = 10_000, 300_000, 4000, 3


class Interrupted(Exception):
    """The broker has exited, or has taken a log directory offline."""


class _Client(RawClient):
    """Raises `Interrupted`, which ends the retries of the helpers."""

    def __init__(self, broker: BrokerProcess) -> None:
        super().__init__((broker.host, broker.port))
        self._broker = broker

    def request(self, api: str, version: int, /, **values: Any) -> Struct:
        if OFFLINE_MESSAGE in self._broker.log_text():
            raise Interrupted(self._broker.log_tail())
        try:
            return super().request(api, version, **values)
        except (ConnectionClosed, ConnectionError) as error:
            raise Interrupted(self._broker.log_tail()) from error


class _Transactions:
    """A producer whose transactions each write one value to a partition, and as the metadata of a group's offset."""

    def __init__(self, client: RawClient, protocol_version: int) -> None:
        self._is_v2 = protocol_version == 2
        self._partition = protocol_version - 1
        self._group = f"transactions-v{protocol_version}"
        self._producer = RawProducer(client, self._group.ljust(NAME_BYTES, "."), timeout_ms=600_000).init()
        self._committed: list[str] = []
        self._in_doubt: str | None = None

    def run(self, name: str, *, should_commit: bool) -> None:
        producer, value = self._producer, name.ljust(NAME_BYTES, ".")
        if not self._is_v2:
            assert producer.add_partitions(TRANSACTIONS, self._partition) == [0]
            assert producer.add_group(self._group) == 0
        producer.send(TRANSACTIONS, value, partition=self._partition, version=12 if self._is_v2 else 9)
        version = 5 if self._is_v2 else 3
        assert producer.commit_offsets(self._group, [(JOURNALED, 0, 0)], version=version, metadata=value) == [0]
        self._in_doubt = value if should_commit else None
        assert producer.finish(commit=should_commit, version=version) == 0
        self._committed += [value] * should_commit
        self._in_doubt = None

    def resume(self, client: RawClient) -> None:
        """End the open transaction, and verify that the coordinator remembers the producer."""
        producer = self._producer
        producer.client, producer_id, epoch = client, producer.producer_id, producer.epoch
        producer.init()
        assert producer.producer_id == producer_id and producer.epoch > epoch

    def check(self, client: RawClient) -> None:
        wait_for_markers(client, TRANSACTIONS, self._partition)
        values = [
            (row.value or b"").decode() for row in read_committed(client, TRANSACTIONS, partition=self._partition)
        ]
        assert values in (self._committed, [*self._committed, self._in_doubt])
        self._committed, self._in_doubt = values, None
        assert offsets.fetch_committed(client, self._group, JOURNALED)[2] == values[-1]


class WriteErrorWorkload:
    """Sends one request at a time, so that the outcome of at most one is unknown after a failure."""

    def __init__(self, broker: BrokerProcess) -> None:
        self._broker = broker
        self._round_numbers = itertools.count(1)
        self.client = client = _Client(broker)
        configs = {UNJOURNALED: {"journal_enable": "false"}, ROLLING: {"internal_segment_bytes": "32768"}}
        self._producers = {}
        for topic in (JOURNALED, LARGE, UNJOURNALED, ROLLING):
            create_in(client, topic, broker.log_directories[0], **configs.get(topic, {}))
            self._producers[topic] = TrackingProducer(client, 0, topic, START)
        client.create_topic(TRANSACTIONS, 2)
        offsets.commit(client, "group", JOURNALED, 0)
        self._transactions = [_Transactions(client, version) for version in (1, 2)]
        self._acls: set[str] = set()
        self._topic_ids: dict[str, bytes] = {}
        self._configs: dict[str, str] = {}
        self._possible_offsets = {0}

    def run_round(self) -> None:
        """Send each kind of request. A rejected one raises AssertionError."""
        client, number = self.client, next(self._round_numbers)
        self._create_acls({f"{number}-{index}".ljust(NAME_BYTES, ".") for index in range(ACLS_PER_REQUEST)})
        for topic in (JOURNALED, UNJOURNALED, ROLLING, ROLLING, LARGE):
            self._producers[topic].send_many(client, 1, LARGE_RECORD_BYTES if topic == LARGE else RECORD_BYTES)
        for transactions, should_commit in itertools.product(self._transactions, (True, False)):
            transactions.run(f"{number}-{should_commit}", should_commit=should_commit)
        offset = len(self._producers[JOURNALED].acknowledged)
        self._possible_offsets.add(offset)
        offsets.commit(client, "group", JOURNALED, offset, metadata="." * NAME_BYTES)
        self._possible_offsets = {offset}
        topic = f"new-{number}"
        self._topic_ids[topic] = client.create_topic(topic)
        self._producers[topic] = TrackingProducer(client, 0, topic, START)
        self._producers[topic].send_many(client, 1, RECORD_BYTES)
        set_configs(client, topic, max_message_bytes=str(100_000 + number))
        self._configs[topic] = str(100_000 + number)

    def _create_acls(self, names: set[str]) -> None:
        acl = {
            "resource_type": ResourceType.GROUP,
            "resource_pattern_type": PatternType.LITERAL,
            "principal": "User:reader",
            "host": "*",
            "operation": AclOperation.READ,
            "permission_type": AclPermissionType.ALLOW,
        }
        response = self.client.request("create_acls", 3, creations=[acl | {"resource_name": name} for name in names])
        assert not any(result.error_code for result in response.results)
        self._acls |= names

    def resume(self) -> None:
        """Connect to the restarted broker, verify its data, and retry the record that was not acknowledged."""
        self.client.close()
        self.client = _Client(self._broker)
        for transactions in self._transactions:
            transactions.resume(self.client)
        self.check()
        for producer in self._producers.values():
            if producer.unacknowledged is not None:
                producer.check_with_retry(self.client)

    def check(self) -> None:
        """Verify everything that was acknowledged. What this call reads must also be present from now on."""
        client = self.client
        for topic, topic_id in self._topic_ids.items():
            assert client.topic(topic).topic_id == topic_id
        for topic, value in self._configs.items():
            assert describe_configs(client, topic, "max.message.bytes")["max.message.bytes"][0] == value
        match_all = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
        acls = {resource.resource_name for resource in client.request("describe_acls", 3, **match_all).resources}
        assert acls >= self._acls
        self._acls = acls
        for producer in self._producers.values():
            producer.check(client)
            producer.check_derived_state(client)
        for transactions in self._transactions:
            transactions.check(client)
        offset, _, _ = offsets.fetch_committed(client, "group", JOURNALED)
        assert offset in self._possible_offsets
        self._possible_offsets = {offset}
