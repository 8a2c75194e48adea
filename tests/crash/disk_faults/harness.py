"""A broker with two log directories, the second on a faulty disk, and verifying producers."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.wire import Struct
from tests.support.faults.injected_disk import InjectedDisk
from tests.support.faults.mounts import LoopDisk
from tests.support.formats import batches
from tests.support.formats.batches import Record

TOPIC = "t"
PARTITIONS = 4  # two per directory
KAFKA_STORAGE_ERROR = 56
NOT_LEADER_OR_FOLLOWER = 6  # for partitions that have been leaderless since startup
CLEAN_SHUTDOWN_FILE = ".kafka_cleanshutdown"
HIGH_WATERMARKS = "replication-offset-checkpoint"
RECOVERY_POINTS = "recovery-point-offset-checkpoint"
RECORD_BYTES = 60_000
NOW = 1_700_000_000_000
# Tests that need periodic checkpoints enable them explicitly.
NO_PERIODIC_CHECKPOINTS = {
    "log.flush.offset.checkpoint.interval.ms": "3600000",
    "replica.high.watermark.checkpoint.interval.ms": "3600000",
}


class TrackingProducer:
    """An idempotent producer for one partition that tracks its acknowledged records."""

    def __init__(self, client: RawClient, partition: int, topic: str = TOPIC, first_timestamp: int = NOW) -> None:
        self.topic = topic
        self.partition = partition
        self.acknowledged: list[bytes] = []
        self.unacknowledged: bytes | None = None  # the last value, if it was rejected or got no response
        self._producer_id = client.producer_id()
        self._first_timestamp = first_timestamp

    def send(self, client: RawClient, size: int = RECORD_BYTES) -> int:
        """Send the next record, or retry the unacknowledged one; return the error code."""
        sequence = len(self.acknowledged)
        if self.unacknowledged is None:
            self.unacknowledged = b"%d-%d." % (self.partition, sequence) + bytes(size)
        result = self._produce(client, sequence, self.unacknowledged)
        if result.error_code == 0:
            assert result.base_offset == sequence
            self.acknowledged.append(self.unacknowledged)
            self.unacknowledged = None
        return result.error_code

    def _produce(self, client: RawClient, sequence: int, value: bytes) -> Struct:
        record = Record(value, key=b"%d" % sequence, timestamp=self._first_timestamp + sequence)
        batch = batches.build([record], producer_id=self._producer_id, producer_epoch=0, base_sequence=sequence)
        return client.produce(self.topic, batch, self.partition)

    def send_many(self, client: RawClient, count: int, size: int = RECORD_BYTES) -> None:
        """Send records, each of which must be acknowledged."""
        for _ in range(count):
            assert self.send(client, size) == 0

    def send_until_error(self, client: RawClient, size: int = RECORD_BYTES) -> int:
        """Send until a record is not acknowledged; return the error code."""
        for _ in range(10_000):
            code = self.send(client, size)
            if code:
                return code
        raise AssertionError("no send failed")

    def check(self, client: RawClient) -> None:
        """Verify that the log holds the acknowledged records in order, plus at most the unacknowledged one."""
        stored = [record.value for record in batches.parse_records(client.fetch_all(self.topic, self.partition))]
        expected = self.acknowledged
        assert stored[: len(expected)] == expected, f"{len(expected)} acknowledged, {len(stored)} stored"
        assert stored[len(expected) :] in ([], [self.unacknowledged]), (
            f"{len(stored) - len(expected)} unexpected records"
        )

    def check_derived_state(self, client: RawClient) -> None:
        """Verify lookups by offset and by time, and that the broker recognizes a duplicate of the last record."""
        for offset, value in enumerate(self.acknowledged):
            assert client.list_offset(self.topic, self._first_timestamp + offset, self.partition).offset == offset
            fetched = client.fetch(self.topic, offset, self.partition, partition_max_bytes=1)
            assert batches.parse_records(fetched.records)[0].value == value
        for offset, value in list(enumerate(self.acknowledged))[-1:]:
            result = self._produce(client, offset, value)
            assert (result.error_code, result.base_offset) == (0, offset)

    def check_with_retry(self, client: RawClient) -> None:
        """Verify the log before and after retrying the unacknowledged record."""
        self.check(client)
        assert self.send(client) == 0
        self.check(client)


class DiskFaultHarness:
    """A broker process, its faulty disk and one producer per partition."""

    def __init__(self, root: Path, disk: LoopDisk | InjectedDisk) -> None:
        self.disk = disk
        self.good = root / "good"
        self.bad = disk.path / "logs"
        self.broker = BrokerProcess(root / "broker", {"log.dirs": f"{self.good},{self.bad}", **NO_PERIODIC_CHECKPOINTS})
        # An error in the log must mention one of these.
        self.expected_errors = [str(disk.path), "partitions are offline because"]
        self.producers: dict[int, TrackingProducer] = {}
        self.client: RawClient

    def use_mount_point(self) -> None:
        """Use the disk's mount point as the log directory."""
        (self.disk.path / "lost+found").rmdir()
        self.bad = self.disk.path
        self.broker.properties["log.dirs"] = f"{self.good},{self.bad}"

    def start(self, properties: Mapping[str, str] = {}, **configs: str) -> None:
        """Start the broker and create the topic, with a producer for each partition."""
        self.broker.properties.update(properties)
        self.broker.start()
        self.connect()
        self.client.create_topic(TOPIC, PARTITIONS, **configs)
        self.producers = {index: TrackingProducer(self.client, index) for index in range(PARTITIONS)}
        assert len(self.producers_in(self.bad)) == len(self.producers_in(self.good)) == PARTITIONS // 2

    def start_filled(
        self, properties: Mapping[str, str] = {}, *, count: int = 5, **configs: str
    ) -> list[TrackingProducer]:
        """Start the broker, send records to every partition and return the producers on the faulty disk."""
        self.start(properties, **configs)
        for producer in self.producers.values():
            producer.send_many(self.client, count)
        return self.producers_in(self.bad)

    def connect(self) -> None:
        self.client = RawClient((self.broker.host, self.broker.port))

    def restart(self) -> None:
        """Restart after a repair and verify that every partition has a leader and its acknowledged records."""
        self.broker.start()
        self.connect()
        for index in self.producers:
            eventually(lambda index=index: self.client.list_offset(TOPIC, -1, index).error_code == 0)
        for producer in self.producers.values():
            producer.check_with_retry(self.client)

    def producers_in(self, directory: Path) -> list[TrackingProducer]:
        """Return the producers of the partitions in a directory."""
        return [self.producers[int(path.name.removeprefix("t-"))] for path in sorted(directory.glob("t-?"))]

    def assert_bad_dir_offline(
        self, offline_producers: Sequence[TrackingProducer], reason: str, error_code: int = KAFKA_STORAGE_ERROR
    ) -> None:
        """Assert through requests, metadata, metrics and logs that only the faulty directory is offline."""
        eventually(lambda: self.metric("kafka_server_replicamanager_offlinereplicacount") == len(offline_producers))
        assert self.metric("kafka_log_logmanager_offlinelogdirectorycount") == 1
        assert self.metric(f'kafka_log_logmanager_logdirectoryoffline{{logDirectory="{self.bad}"}}') == 1
        partitions = {producer.partition for producer in offline_producers}
        eventually(lambda: self.leaderless() == partitions)
        assert {entry.log_dir: entry.error_code for entry in self.describe_log_dirs()} == {
            str(self.good): 0,
            str(self.bad): KAFKA_STORAGE_ERROR,
        }
        for index, producer in self.producers.items():
            code = self.client.list_offset(TOPIC, -1, index).error_code
            fetched = self.client.fetch(TOPIC, 0, index).error_code
            if index in partitions:
                assert (producer.send(self.client), code, fetched) == (error_code,) * 3
            else:
                producer.send_many(self.client, 3)
                producer.check(self.client)
        (line,) = [line for line in self.broker.log_text().splitlines() if "log directory offline" in line]
        assert f"dir={self.bad} " in line and reason in line

    def assert_write_takes_dir_offline(self, offline_producers: Sequence[TrackingProducer], reason: str) -> None:
        """Assert that producing to the faulty disk fails and takes its directory offline."""
        assert offline_producers[0].send_until_error(self.client) == KAFKA_STORAGE_ERROR
        self.assert_bad_dir_offline(offline_producers, reason)

    def assert_bad_dir_full(self, producers: Sequence[TrackingProducer]) -> None:
        """Assert that only the faulty directory rejects records, and that it stays online and readable."""
        for producer in producers:
            assert producer.send_until_error(self.client) == KAFKA_STORAGE_ERROR
            producer.check(self.client)
        assert self.metric("odradek_log_dir_full") == 1
        assert self.metric("kafka_log_logmanager_offlinelogdirectorycount") == 0
        for producer in self.producers_in(self.good):
            producer.check_with_retry(self.client)

    def assert_recovers(self) -> None:
        """Assert that all partitions accept records without a restart, and that the files are intact at shutdown."""
        eventually(lambda: self.broker.http_get("/healthz").strip() == "ok")
        for producer in self.producers.values():
            producer.check_with_retry(self.client)
        self.client.close()
        assert self.broker.stop() == 0
        assert (self.bad / CLEAN_SHUTDOWN_FILE).exists()
        command = [sys.executable, "-m", "odradek", "verify", str(self.good), str(self.bad)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout + result.stderr

    def describe_log_dirs(self) -> list[Struct]:
        """Return the DescribeLogDirs results for all directories."""
        return self.client.request("describe_log_dirs", 4, topics=None).results

    def leaderless(self) -> set[int]:
        """Return the partitions without a leader."""
        return {entry.partition_index for entry in self.client.topic(TOPIC).partitions if entry.leader_id < 0}

    def metric(self, name: str) -> float:
        """Return the value of a metric, summed over its labels."""
        rows = [
            line for line in self.broker.http_get("/metrics").splitlines() if line.startswith((f"{name} ", f"{name}{{"))
        ]
        assert rows, name
        return sum(float(row.rpartition(" ")[2]) for row in rows)

    def stop(self) -> None:
        """Shut down and assert that only the healthy directory has a clean shutdown file."""
        self.client.close()
        assert self.broker.stop() == 0
        assert (self.good / CLEAN_SHUTDOWN_FILE).exists()
        assert not (self.bad / CLEAN_SHUTDOWN_FILE).exists()

    def repair_and_restart(self, repair: Callable[[], None]) -> None:
        """Shut down, repair the disk, restart and verify all partitions."""
        self.stop()
        repair()
        self.restart()

    def check_log(self) -> None:
        """Assert that all logged errors concern the faulty disk."""
        unexpected = [
            line for line in self.broker.logged_errors() if not any(entry in line for entry in self.expected_errors)
        ]
        assert not unexpected, unexpected

    def close(self) -> None:
        self.broker.close()
