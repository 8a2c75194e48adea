"""EmbeddedCluster fails over and moves leaders as stock clients see it, and cleans up after itself."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import patch

import pytest
from aiokafka import AIOKafkaConsumer
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient
from kafka import KafkaProducer
from kafka.errors import InvalidRecordError

from odradek.protocol.errors import ErrorCode
from odradek.testing import BrokerFailed, EmbeddedCluster, Record, Topic, _client, _database
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.services.postgres import Postgres

pytestmark = [pytest.mark.external, pytest.mark.timeout(400)]

TIMEOUT_S = 90
NO_SESSION_EXPIRY = {"odradek.cluster.session.timeout.ms": 3_600_000}


@pytest.fixture(scope="module")
def embedded(postgres: Postgres) -> Iterator[EmbeddedCluster]:
    url = postgres.url().replace("@", ":pass?word@")  # the question mark does not start a query
    with EmbeddedCluster(NO_SESSION_EXPIRY, topics=[Topic("declared", 3)], postgres_url=url) as cluster:
        assert {cluster.leader("declared", index) for index in range(3)} == {1, 2, 3}
        yield cluster
        assert " ERROR " not in cluster.log_text


@pytest.mark.parametrize("factor", [1, 3])
def test_move_leader(embedded: EmbeddedCluster, unique: str, factor: int):
    embedded.create_topic(unique, replication_factor=factor)
    old, new = embedded.leader(unique), embedded.move_leader(unique)
    assert old != new == embedded.move_leader(unique, to=new)
    for address in embedded.bootstrap_servers.split(","):
        partition = (
            AdminClient({"bootstrap.servers": address}).list_topics(unique, TIMEOUT_S).topics[unique].partitions[0]
        )
        assert (partition.leader, len(partition.replicas)) == (new, factor)
    with pytest.raises(ValueError, match="node id"):
        embedded.move_leader(unique, to=0)


async def test_clients_follow_their_coordinators(embedded: EmbeddedCluster, unique: str):
    aio, servers = embedded.aio, embedded.bootstrap_servers
    await aio.create_topic(unique)
    producer = Producer({"bootstrap.servers": servers, "transactional.id": unique, "transaction.timeout.ms": 900_000})
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    old = await aio.coordinator(transactional_id=unique)
    await aio.move_leader(unique, to=old % 3 + 1)
    # The leader's own AddPartitionsToTxn request, which verifies the transaction, is not affected.
    fault = embedded.faults.disconnect("AddPartitionsToTxn", client_id=f"odradek-broker-{old % 3 + 1}")
    producer.produce(unique, b"a")
    assert (producer.flush(TIMEOUT_S), fault.count) == (0, 0)
    assert await aio.move_coordinator(transactional_id=unique) != old
    host, port = servers.split(",")[old - 1].split(":")
    with embedded.faults.delay("EndTxn", 0, nth=2), RawClient((host, int(port))) as client:
        # The producer may skip the old coordinator, because librdkafka also looks up its coordinator on a timer.
        response = client.request(
            "end_txn", 3, transactional_id=unique, producer_id=0, producer_epoch=0, committed=True
        )
        assert response.error_code == ErrorCode.NOT_COORDINATOR
        producer.commit_transaction(TIMEOUT_S)
    await aio.coordinator(group=unique)
    options = {"group_id": unique, "auto_offset_reset": "earliest", "isolation_level": "read_committed"}
    async with AIOKafkaConsumer(unique, bootstrap_servers=servers, session_timeout_ms=30_000, **options) as consumer:
        assert (await consumer.getone()).value == b"a"
        new = await aio.move_coordinator(group=unique)
        await consumer.commit()
    await aio.wait_for_group(unique, unique, timeout_s=0)
    admin = AdminClient({"bootstrap.servers": servers})
    assert admin.describe_consumer_groups([unique])[unique].result().coordinator.id == new


def check_retries_end_early(cluster: EmbeddedCluster, unavailable_topic: str) -> None:
    with patch.object(_client, "MIN_RETRY_TIME_S", 0), pytest.raises(TimeoutError):
        cluster.read(unavailable_topic, timeout_s=0.2)
    with patch.object(_client, "BrokerFailed") as gave_up, pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(cluster.aio.read(unavailable_topic, timeout_s=3600), 0.2))
    gave_up.assert_not_called()


def test_records_faults_and_clock_survive_a_crash(embedded: EmbeddedCluster, unique: str):
    def send(value: bytes) -> int:
        servers = embedded.bootstrap_servers.split(",")[embedded.leader(unique) - 1]
        with closing(KafkaProducer(bootstrap_servers=servers, enable_idempotence=False, retries=0)) as producer:
            return producer.send(unique, value).get(TIMEOUT_S).timestamp

    embedded.create_topic(unique, config={"message.timestamp.type": "LogAppendTime"})
    victim = embedded.leader(unique)
    with embedded.faults.error("Produce", "INVALID_RECORD", topic=unique, nth=3):
        send(b"1")
        embedded.kill_broker(victim, fail_over=False)
        assert embedded.leader(unique) == victim not in embedded.running_brokers
        check_retries_end_early(embedded, unique)
        embedded.advance_clock(86_400)  # fails over first, because it may have to write transaction markers
        assert embedded.leader(unique) != victim
        send(b"2")
        embedded.start_broker(victim)
        assert embedded.leader(unique) != victim
        embedded.move_leader(unique, to=victim)
        with pytest.raises(InvalidRecordError):
            send(b"3")
        assert embedded.now_ms <= send(b"4")
    assert [record.text for record in embedded.read(unique)] == ["1", "2", "4"]


@pytest.mark.full
def test_helpers_survive_the_crash_of_the_leader(postgres: Postgres, monkeypatch: pytest.MonkeyPatch):
    def crash_and_fetch(*args: object, **kwargs: object) -> object:
        monkeypatch.undo()
        cluster.kill_broker(cluster.leader("t"), fail_over=False)
        try:
            return _client.fetch(*args, **kwargs)
        finally:
            cluster.fail_over()

    topics = [Topic("t", config={"cleanup.policy": "compact"})]
    with EmbeddedCluster(NO_SESSION_EXPIRY, topics=topics, postgres_url=postgres.url()) as cluster:
        records = cluster.produce("t", Record("1", key="a"), Record("2", key="a"))
        cluster.kill_broker(cluster.leader("t"), fail_over=False)
        cluster.run_compaction("t")
        monkeypatch.setattr(_client, "fetch", crash_and_fetch)
        assert cluster.read("t") == records[1:]


@pytest.mark.full
def test_secure_cluster_with_a_registry_survives_a_total_outage():
    with EmbeddedCluster(size=2, topics=[Topic("t", 2)], secure=True, schema_registry=True) as cluster:
        cluster.faults.disconnect("CreateAcls")  # does not affect the helper
        user = cluster.add_user("alice")
        cluster.allow("alice", topic="t", transactional_id="t")
        producer = Producer({**user.confluent_kafka, "transactional.id": "t"})
        cluster.register_schema("t-value", '"int"')
        producer.init_transactions(TIMEOUT_S)
        producer.begin_transaction()
        for index in (0, 1):
            producer.produce("t", cluster.encode("t-value", index), partition=index)
        producer.commit_transaction(TIMEOUT_S)
        cluster.stop_broker(1)
        assert cluster.read_values("t", at_least=2, timeout_s=TIMEOUT_S) == [0, 1]
        cluster.kill_broker(2)
        with pytest.raises(BrokerFailed):
            cluster.read("t")
        cluster.restart_broker(1)
        assert cluster.read_values("t") == [0, 1]


def test_store_url_in_the_config_is_used(tmp_path: Path, postgres: Postgres):
    config = {"odradek.object.store.url": tmp_path.as_uri()}
    with EmbeddedCluster(config, size=1, topics=["t"], postgres_url=postgres.url()) as cluster:
        records = cluster.produce("t", Record("1"))
        cluster.restart_broker(1)
        assert cluster.read("t") == records and (tmp_path / "packs").exists()


def find_processes(directory: Path) -> list[str]:
    """Return the processes that were started with a TMPDIR. PostgreSQL hides its environment, but works there."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if bytes(directory) in (process / "environ").read_bytes() + bytes((process / "cwd").readlink()):
                found.append((process / "cmdline").read_text())
    return found


KILL = "os.kill(os.getpid(), 9)"
ENDINGS = {
    "killed": (f"cluster.start(); {KILL}", -9),
    "killed-starting": (f"threading.Timer(0.5, lambda: {KILL}).start(); cluster.start()", -9),
    "not-closed": ("cluster.start()", 0),
    "closed": ("cluster.start().close(); assert not os.listdir(os.environ['TMPDIR'])", 0),
}


@pytest.mark.parametrize("has_url", [False, pytest.param(True, marks=pytest.mark.full)])
@pytest.mark.parametrize("ending", [pytest.param(n, marks=() if n == "killed" else pytest.mark.full) for n in ENDINGS])
def test_nothing_is_left_behind(tmp_path: Path, postgres: Postgres, ending: str, has_url: bool):
    list_databases = "SELECT datname FROM pg_database ORDER BY 1"
    databases, (code, status) = postgres.query(list_databases), ENDINGS[ending]
    setup = "import os, threading; from odradek.testing import EmbeddedCluster"
    code = f"{setup}; cluster = EmbeddedCluster(size=1, postgres_url={postgres.url() if has_url else None!r}); {code}"
    assert subprocess.call([sys.executable, "-c", code], env={**os.environ, "TMPDIR": str(tmp_path)}) == status
    eventually(lambda: not find_processes(tmp_path), timeout_s=TIMEOUT_S)
    assert (list(tmp_path.iterdir()), postgres.query(list_databases)) == ([], databases)


def test_interrupted_startup_drops_the_database(postgres: Postgres, monkeypatch: pytest.MonkeyPatch):
    def create_and_interrupt(url: str, name: str) -> str:
        create_database(url, name)
        raise KeyboardInterrupt(name)

    create_database = _database.create_database
    monkeypatch.setattr(_database, "create_database", create_and_interrupt)
    with pytest.raises(KeyboardInterrupt) as interrupt:
        EmbeddedCluster(size=1, postgres_url=postgres.url()).start()
    assert [str(interrupt.value)] not in postgres.query("SELECT datname FROM pg_database")


def test_temporary_server_ignores_the_variables_of_another_server(postgres: Postgres, monkeypatch: pytest.MonkeyPatch):
    for name, value in {
        "PGSERVICE": "production",
        "PGHOSTADDR": "127.0.0.9",
        "PGOPTIONS": "-c role=application",
        "PGTARGETSESSIONATTRS": "standby",
        "PGSSLMODE": "verify-full",
        "PGSSLROOTCERT": "system",
        "PGCHANNELBINDING": "require",
        "PGGSSENCMODE": "require",
        "PGREQUIREAUTH": "gss",
    }.items():
        monkeypatch.setenv(name, value)
    _database.drop_database(postgres.private_url, "missing")


def test_failed_startup_is_explained_and_cleaned_up(
    postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)
    with pytest.raises(BrokerFailed, match="missing"):
        EmbeddedCluster(size=1, postgres_url=postgres.url("missing")).start()
    assert (list(tmp_path.iterdir()), find_processes(tmp_path)) == ([], [])
