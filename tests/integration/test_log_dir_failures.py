"""Partition availability, logging and shutdown after a log directory failure."""

import itertools
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.brokers.log_dirs import remove_while_in_use
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients import cli
from tests.support.clients.groups import find_coordinator
from tests.support.clients.raw_client import ConnectionClosed, RawClient, eventually, fetch_row, fetch_values
from tests.support.clients.transactional_producer import RawProducer
from tests.support.formats import batches

pytestmark = [
    pytest.mark.skipif(is_reference_run(), reason="inspects Odradek's process and log directories"),
]

NOT_LEADER = 6
KAFKA_STORAGE_ERROR = 56
DETECTION_TIMEOUT_S = 10.0
PARTITION_COUNT = 4


@pytest.fixture
def jbod_broker(tmp_path: Path, broker_factory: Callable[..., BrokerProcess]) -> BrokerProcess:
    """A broker with two log directories, each with two partitions that contain one record."""
    broker = broker_factory({"log.dirs": f"{tmp_path / 'first'},{tmp_path / 'second'}"})
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t", PARTITION_COUNT)
        for index in range(PARTITION_COUNT):
            client.append("t", batches.from_values("v"), index)
    return broker


def end_offsets(client: RawClient, topic: str) -> list[tuple[int, int]]:
    found = [client.list_offset(topic, -1, index) for index in range(PARTITION_COUNT)]
    return [(entry.error_code, entry.offset) for entry in found]


def leaders(client: RawClient, topic: str) -> list[int]:
    return [row.leader_id for row in sorted(client.topic(topic).partitions, key=lambda row: row.partition_index)]


def logs_in(directory: Path) -> list[int]:
    return sorted(int(entry.name.removeprefix("t-")) for entry in directory.glob("t-?"))


@pytest.mark.parametrize("replacement", ["a file", "an empty directory"])
def test_partitions_in_missing_directory_are_offline_not_recreated(
    tmp_path: Path, jbod_broker: BrokerProcess, replacement: str
) -> None:
    second, backup = tmp_path / "second", tmp_path / "away"
    affected_partitions = logs_in(second)
    assert len(affected_partitions) == 2
    jbod_broker.stop()
    second.rename(backup)
    if replacement == "a file":
        second.write_bytes(b"not mounted")
    jbod_broker.start()
    with RawClient((jbod_broker.host, jbod_broker.port)) as client:
        expected = [(NOT_LEADER, -1) if index in affected_partitions else (0, 1) for index in range(PARTITION_COUNT)]
        assert end_offsets(client, "t") == expected
        assert client.produce("t", batches.from_values("new"), affected_partitions[0]).error_code == NOT_LEADER
        assert leaders(client, "t") == [-1 if index in affected_partitions else 1 for index in range(PARTITION_COUNT)]
        client.create_topic("new", PARTITION_COUNT)
    assert jbod_broker.stop() == 0
    if replacement == "a file":
        second.unlink()
        backup.rename(second)
        jbod_broker.start()
        with RawClient((jbod_broker.host, jbod_broker.port)) as client:
            assert end_offsets(client, "t") == [(0, 1)] * PARTITION_COUNT
            assert end_offsets(client, "new") == [(0, 0)] * PARTITION_COUNT
    jbod_broker.log_path.write_text("")  # discard the expected errors


def test_topic_deleted_while_directory_is_offline_can_be_undeleted(tmp_path: Path, jbod_broker: BrokerProcess) -> None:
    second, backup = tmp_path / "second", tmp_path / "away"
    with jbod_broker.connect() as client:
        before = end_offsets(client, "t")
    affected_partitions = logs_in(second)
    jbod_broker.stop()
    second.rename(backup)
    second.write_bytes(b"not mounted")
    jbod_broker.start()
    with RawClient((jbod_broker.host, jbod_broker.port)) as client:
        client.delete_topic("t")
        client.create_topic("t", PARTITION_COUNT)
    jbod_broker.stop()
    second.unlink()
    backup.rename(second)
    jbod_broker.start()
    with RawClient((jbod_broker.host, jbod_broker.port)) as client:
        assert end_offsets(client, "t") == [(0, 0)] * PARTITION_COUNT
        assert len(list(second.glob("t-*-delete"))) == len(affected_partitions)
        cli.run("topics", "undelete", "t", "--as", "old", bootstrap=jbod_broker.bootstrap)
        assert end_offsets(client, "old") == before
    jbod_broker.log_path.write_text("")  # discard the expected errors


def test_startup_fails_if_only_directory_cannot_be_loaded(broker_factory: Callable[..., BrokerProcess]) -> None:
    broker = broker_factory()
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t")
        client.append("t", batches.from_values("v"))
    broker.stop()
    log = broker.data_directory / "t-0" / f"{0:020}.log"
    log.rename(log.with_suffix(".kept"))
    log.mkdir()
    broker.launch()
    assert broker.wait(timeout_s=15) == 1
    assert "all log directories failed" in broker.log_text()
    log.rmdir()
    log.with_suffix(".kept").rename(log)
    broker.log_path.write_text("")  # discard the expected errors
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        assert client.end_offset("t") == 1


def open_files_in(broker: BrokerProcess, directory: Path) -> list[str]:
    links = [path.readlink() for path in Path(f"/proc/{broker.pid}/fd").iterdir() if path.is_symlink()]
    return [str(target) for target in links if str(target).startswith(str(directory))]


def test_idle_directory_failure_is_detected_and_fails_delayed_fetch(tmp_path: Path, jbod_broker: BrokerProcess) -> None:
    second = tmp_path / "second"
    affected_partitions = logs_in(second)
    with (
        RawClient((jbod_broker.host, jbod_broker.port)) as client,
        RawClient((jbod_broker.host, jbod_broker.port)) as waiting,
    ):
        rows = [{"topic": "t", "partitions": [fetch_row(affected_partitions[0], 1)]}]
        waiting.send("fetch", 11, **fetch_values(rows, version=11, max_wait_ms=60_000))
        start_time = time.monotonic()
        remove_while_in_use(second)
        [response] = waiting.receive("fetch", 11)[1].responses
        assert time.monotonic() - start_time < DETECTION_TIMEOUT_S
        assert response.partitions[0].error_code == KAFKA_STORAGE_ERROR
        eventually(lambda: leaders(client, "t").count(-1) == len(affected_partitions))
        eventually(lambda: open_files_in(jbod_broker, second) == [], what="the files to be closed")
        client.append(
            "t",
            batches.from_values("still"),
            next(index for index in range(PARTITION_COUNT) if index not in affected_partitions),
        )
        metrics = jbod_broker.http_get("/metrics")
        assert "kafka_log_logmanager_offlinelogdirectorycount 1\n" in metrics
        assert f'kafka_log_logmanager_logdirectoryoffline{{logDirectory="{second}"}} 1\n' in metrics
        assert "kafka_server_replicamanager_offlinereplicacount 2\n" in metrics
    [line] = [line for line in jbod_broker.log_text().splitlines() if "log directory offline" in line]
    assert f"dir={second} partitions=2 reason=" in line
    assert jbod_broker.stop() == 0
    assert not second.exists()
    jbod_broker.log_path.write_text("")  # discard the expected errors


def _start_broker(
    tmp_path: Path, broker_factory: Callable[..., BrokerProcess], removed_dirs: tuple[str, ...]
) -> tuple[dict[str, Path], BrokerProcess]:
    """Start a broker with two log directories, plus a metadata directory if the test removes it."""
    dirs = {name: tmp_path / name for name in ("first", "second", "metadata")}
    broker = broker_factory(
        {"log.dirs": f"{dirs['first']},{dirs['second']}"}
        | ({"metadata.log.dir": str(dirs["metadata"])} if "metadata" in removed_dirs else {})
    )
    return dirs, broker


@pytest.mark.parametrize("removed_dirs", [("first",), ("first", "second"), ("metadata",)])
def test_broker_exits_when_metadata_directory_fails(
    tmp_path: Path, broker_factory: Callable[..., BrokerProcess], removed_dirs: tuple[str, ...]
) -> None:
    dirs, broker = _start_broker(tmp_path, broker_factory, removed_dirs)
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t", PARTITION_COUNT)
    for name in removed_dirs:
        remove_while_in_use(dirs[name])
    assert broker.wait(timeout_s=DETECTION_TIMEOUT_S) == 1
    text = broker.log_text()
    assert f"log directory offline dir={dirs[removed_dirs[0]]} " in text
    assert "stopping reason=the log directory of the cluster metadata failed: " in text
    assert "Traceback" not in text
    for name, path in dirs.items():
        is_served = name not in removed_dirs and path.exists()
        assert (path / ".kafka_cleanshutdown").exists() == is_served
    broker.log_path.write_text("")  # discard the expected errors


@pytest.mark.parametrize("removed_dirs", [("first",), ("first", "second"), ("metadata",)])
def test_directory_failure_at_shutdown_is_logged_and_leaves_no_marker(
    tmp_path: Path, broker_factory: Callable[..., BrokerProcess], removed_dirs: tuple[str, ...]
) -> None:
    dirs, broker = _start_broker(tmp_path, broker_factory, removed_dirs)
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t", PARTITION_COUNT)
        client.append("t", batches.from_values("v"))
        find_coordinator(client, "g")
        RawProducer(client, "id").init()
    for name in removed_dirs:
        remove_while_in_use(dirs[name])
    assert broker.stop() == 1
    text = broker.log_text()
    for name in removed_dirs:
        assert f"log directory offline dir={dirs[name]} " in text
    assert "Traceback" not in text
    assert not any((dirs[name] / ".kafka_cleanshutdown").exists() for name in removed_dirs)
    broker.log_path.write_text("")  # discard the expected errors


def write_until_disconnected(broker: BrokerProcess) -> None:
    """Generate controller and coordinator writes until the broker closes the connection."""
    with (
        suppress(ConnectionClosed, OSError),
        RawClient((broker.host, broker.port), timeout_s=DETECTION_TIMEOUT_S) as client,
    ):
        for number in itertools.count():
            topic = {"name": f"new-{number}", "num_partitions": 1, "replication_factor": 1}
            client.request("create_topics", 7, topics=[topic], timeout_ms=1000)
            client.request("find_coordinator", 1, key=f"g{number}", key_type=0)
            row = {"partition_index": 0, "committed_offset": number, "committed_metadata": ""}
            client.request(
                "offset_commit",
                8,
                group_id=f"g{number}",
                generation_id_or_member_epoch=-1,
                member_id="",
                topics=[{"name": "t", "partitions": [row]}],
            )
            for transactional_id in (None, f"id-{number}"):
                client.request(
                    "init_producer_id",
                    1,
                    transactional_id=transactional_id,
                    transaction_timeout_ms=60_000,
                )


@pytest.mark.parametrize("removed_dirs", [("first",), ("first", "second"), ("metadata",)])
def test_metadata_directory_failure_under_load_logs_no_traceback(
    tmp_path: Path, broker_factory: Callable[..., BrokerProcess], removed_dirs: tuple[str, ...]
) -> None:
    dirs = {name: tmp_path / name for name in ("first", "second", "metadata")}
    broker = broker_factory(
        {
            "log.dirs": f"{dirs['first']},{dirs['second']}",
            "offsets.topic.num.partitions": "4",
            "transaction.state.log.num.partitions": "4",
            "metadata.log.max.snapshot.interval.ms": "50",
            "log.initial.task.delay.ms": "0",
            "log.retention.check.interval.ms": "100",
            "log.flush.offset.checkpoint.interval.ms": "50",
            "replica.high.watermark.checkpoint.interval.ms": "50",
            "log.cleaner.backoff.ms": "50",
        }
        | ({"metadata.log.dir": str(dirs["metadata"])} if "metadata" in removed_dirs else {})
    )
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t", PARTITION_COUNT)
        find_coordinator(client, "g")
        RawProducer(client, "id").init().add_partitions("t", *range(PARTITION_COUNT))
        worker = threading.Thread(target=write_until_disconnected, args=(broker,))
        worker.start()
        eventually(lambda: "new-20" in client.topic_names(), what="the workload to start")
    for name in removed_dirs:
        remove_while_in_use(dirs[name])
    assert broker.wait(timeout_s=DETECTION_TIMEOUT_S) == 1
    worker.join()
    text = broker.log_text()
    assert f"log directory offline dir={dirs[removed_dirs[0]]} " in text
    assert "stopping reason=the log directory of the cluster metadata failed: " in text
    assert "Traceback" not in text
    assert "never retrieved" not in text
    broker.log_path.write_text("")  # discard the expected errors


def test_broker_survives_directory_failure_under_coordinator_load(
    tmp_path: Path, broker_factory: Callable[..., BrokerProcess]
) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    broker = broker_factory(
        {
            "log.dirs": f"{first},{second}",
            "offsets.topic.num.partitions": "4",
            "transaction.state.log.num.partitions": "4",
            "log.initial.task.delay.ms": "0",
            "log.retention.check.interval.ms": "100",
            "log.flush.offset.checkpoint.interval.ms": "50",
            "replica.high.watermark.checkpoint.interval.ms": "50",
        }
    )
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("t", PARTITION_COUNT)
        find_coordinator(client, "g")
        RawProducer(client, "id").init().add_partitions("t", *range(PARTITION_COUNT))
        worker = threading.Thread(target=write_until_disconnected, args=(broker,))
        worker.start()
        eventually(lambda: "new-20" in client.topic_names(), what="the workload to start")
        remove_while_in_use(second)
        eventually(lambda: f"log directory offline dir={second} " in broker.log_text(), timeout_s=DETECTION_TIMEOUT_S)
        seen = len(client.topic_names())
        eventually(lambda: len(client.topic_names()) > seen + 20, what="the workload to continue")
    assert broker.stop() == 0
    worker.join()
    text = broker.log_text()
    assert "Traceback" not in text
    assert "never retrieved" not in text
    broker.log_path.write_text("")  # discard the expected errors


def test_startup_error_names_missing_metadata_directory(tmp_path: Path, jbod_broker: BrokerProcess) -> None:
    first = tmp_path / "first"
    jbod_broker.stop()
    first.rename(tmp_path / "away")
    first.write_bytes(b"not mounted")
    jbod_broker.launch()
    assert jbod_broker.wait(timeout_s=15) == 1
    last = jbod_broker.log_text().splitlines()[-1]
    assert last.startswith("odradek: ") and str(first) in last
    assert not (tmp_path / "second" / "__cluster_metadata-0").exists()
    jbod_broker.log_path.write_text("")  # discard the expected errors
