"""A cluster that loses its database and all disks under load is restored to a prefix of its history.

The same topics, groups and Streams application live through all restores. RESTORES sets their number.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path

import pytest

from tests.support.brokers.cluster import TIMEOUT_S, Cluster
from tests.support.brokers.process import ROOT
from tests.support.checkers.history.actors.counters import NUMBERS_PARTITION_COUNT, NUMBERS_TOPIC, read_counters
from tests.support.checkers.history.checker import find_anomalies
from tests.support.checkers.history.cluster_workload import PROGRESS_TIMEOUT_S, ClusterWorkload, create_expiring_topic
from tests.support.checkers.history.journal import Journal, load_history, offset_counter
from tests.support.checkers.history.logs import read_final_logs
from tests.support.checkers.history.model import FinalLog
from tests.support.checkers.history.nemesis import PROPERTIES, Nemesis, open_nemesis
from tests.support.checkers.history.prefix import cut_journals
from tests.support.checkers.history.transform_driver import exactly_once_violations
from tests.support.checkers.history.txn_v2_producer import TxnV2Producer
from tests.support.checkers.history.workload import ActorSpec
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import eventually
from tests.support.clients.stock.base import ConsumerRecord
from tests.support.clients.stock.librdkafka import read_partitions
from tests.support.runner.sweeps import sized
from tests.support.services import java
from tests.support.services.seaweedfs import S3Location

RESTORE_COUNT = int(os.environ.get("RESTORES") or sized(1, full=3))
RESTORE_PROPERTIES = PROPERTIES | {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "odradek.http.metrics.access": "open",
    "odradek.cluster.session.timeout.ms": "10000",
    "odradek.cluster.snapshot.interval.ms": "1500",
    "odradek.cluster.object.deletion.delay.ms": "500",
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": "500",
}
MAINTENANCE_METRICS = ("cluster_deleted_objects", "log_cleaner_removed_records")
SUMS_TOPIC = "sums"


class RestoreWorkload(ClusterWorkload):
    """Also changes ACLs and credentials, and produces the input of the Streams application."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        super().__init__(cluster, directory)
        for spec in self._specs.values():
            spec.settings["max_sleep_s"] *= 2  # each check reads the whole history
        self._specs["counters"] = ActorSpec("counters", "counters", {"max_sleep_s": 0.15})

    def resume(self) -> None:
        """Start the clients again after `close`."""
        for name in self._specs:
            self._launch(name)

    def check_prefix(self, snapshot_start_s: float) -> int:
        """Check the restored cluster, forget the lost history, and return the number of Streams input records."""
        for name in ("transactions", "implicit", "transform"):
            TxnV2Producer(self._bootstrap, name).close()  # ends the open transaction
        for topic in (self._source, self._target):
            self._wait_until_stable(topic)
        self._logs = read_final_logs(self._bootstrap, self._partitions)
        counters = read_counters(self._bootstrap) | self._read_offsets("committed", "uncommitted", "implicit")
        journals = (self._directory / "journals").iterdir()
        self.stats["lost writes"] += cut_journals(journals, self._logs, counters, snapshot_start_s)
        self.check()
        return counters["numbers"] + 1

    def _read_offsets(self, *groups: str) -> dict[str, int]:
        with closing(TxnV2Producer(self._bootstrap, "reader")) as client:
            return {offset_counter(g, *tp): client.fetch_offset(g, tp) for g in groups for tp in self._partitions}

    def _transform_violations(self, logs: list[FinalLog]) -> dict[str, int]:
        """While the transformer is stopped, exactly the input below its committed offsets must have an output."""
        if any(process.is_alive for process in self._processes.values()):
            return super()._transform_violations(logs)
        offsets = self._read_offsets("transform")
        ends = [(log, offsets[offset_counter("transform", *log.partition)]) for log in logs if log.is_committed]
        inputs = (value for log, end in ends for offset, value in log.records if offset < end)
        return exactly_once_violations(logs, inputs, self._target)


@contextmanager
def run_streams(cluster: Cluster) -> Iterator[None]:
    """Run the Streams application. On exit, kill it and delete its state directory, as the guide requires."""
    state = cluster.directory / "state"
    state.mkdir()
    command = java.program_command(
        ROOT / "tests/support/jvm/CountingStreams.java",
        *(cluster.bootstrap, "streams", NUMBERS_TOPIC, SUMS_TOPIC, str(state)),
        *("consumer.session.timeout.ms=3000", "repartition.purge.interval.ms=1000", "commit.interval.ms=300"),
        jvm_options=(*java.TOOL_OPTIONS, f"-Djava.io.tmpdir={state}"),
    )
    with (
        (cluster.directory / "streams.log").open("ab") as log,
        subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True) as jvm,
    ):
        try:
            yield
        finally:
            jvm.kill()
    shutil.rmtree(state)


def check_sums(cluster: Cluster, min_count: int) -> int:
    """Wait for a number of Streams results, assert that each has added exactly the next input, and count them."""

    def read() -> list[ConsumerRecord]:
        records, _ = read_partitions(cluster.bootstrap, [(SUMS_TOPIC, 0)], on_error=lambda _: None)
        assert len(records) >= min_count
        return records

    counts = Counter[int]()
    for record in eventually(read, timeout_s=PROGRESS_TIMEOUT_S, interval_s=0.5, what="Streams makes progress"):
        counts[digit := int(record.key)] += 1
        assert record.value.decode() == f"{counts[digit]} {sum(range(digit, 10 * counts[digit], 10))}", record
    return counts.total()


def count_maintenance(cluster: Cluster) -> dict[str, int]:
    scrapes = list(map(scrape, cluster.brokers.values()))
    return {
        name: int(sum(sum(each[f"odradek_{name}_total"].values()) for each in scrapes)) for name in MAINTENANCE_METRICS
    }


def restore(nemesis: Nemesis, rng: random.Random, interruption: str) -> float:
    """Restore the latest snapshot or the oldest of its generation, and return the monotonic time of its start."""
    cluster, store_link = nemesis.cluster, nemesis.links[1].store
    command = [sys.executable, "-m", "odradek", "cluster", "restore", cluster[1].properties_path, "--json"]
    environment = os.environ | cluster[1].environment
    names = sorted(key.partition("/")[2] for key in cluster.object_keys() if key.startswith("snapshots/"))
    chosen = names[-1]
    if rng.random() < 0.3 and not chosen.startswith("0-"):  # the very first snapshot has no topics
        chosen = next(name for name in names if name.split("-")[0] == chosen.split("-")[0])
        command += ["--snapshot", chosen]
    if interruption != "never":
        # The restore cannot commit without the response to the upload of its generation.
        lost_count = store_link.lost_reply_count
        store_link.lose_replies(b"/generations/", 1000)
        with subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL) as process:
            try:
                if interruption == "before the commit":
                    eventually(lambda: store_link.lost_reply_count > lost_count, timeout_s=TIMEOUT_S)
                else:
                    query = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory'"
                    eventually(lambda: process.poll() or cluster.query(query), timeout_s=TIMEOUT_S)
                    time.sleep(rng.uniform(0, 0.3))
            finally:
                process.kill()
        store_link.heal()
        assert process.returncode < 0, "the restore has ended before it was killed"
        nemesis.stats["killed restores"] += 1
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0 and json.loads(result.stdout)["snapshot"] == chosen, result
    return int(chosen.split("-")[1]) / 1000 - time.time() + time.monotonic()


@pytest.mark.full
@pytest.mark.jvm
@pytest.mark.timeout(300 + 200 * RESTORE_COUNT)
def test_clients_continue_from_a_prefix(tmp_path: Path, s3_location: S3Location, rng: random.Random) -> None:
    (directory := tmp_path / "clients").mkdir()
    with (
        open_nemesis(tmp_path, s3_location, RESTORE_PROPERTIES) as nemesis,
        closing(RestoreWorkload(nemesis.cluster, directory)) as workload,
    ):
        cluster, start_s, snapshot_start_s, input_count = nemesis.cluster, time.monotonic(), 0.0, 0
        create_expiring_topic(cluster)
        cluster.create_topic(NUMBERS_TOPIC, NUMBERS_PARTITION_COUNT)
        cluster.create_topic(SUMS_TOPIC)
        workload.start()
        for number in range(RESTORE_COUNT + 1):
            with run_streams(cluster):
                if number:
                    input_count = workload.check_prefix(snapshot_start_s)
                    workload.resume()
                workload.wait_for_progress()
                sum_count = check_sums(cluster, input_count + 1)
                print(
                    f"{number} of {RESTORE_COUNT} restores after {time.monotonic() - start_s:.0f} s: {sum_count} sums, "
                    f"{workload.stats['writes']} writes, {workload.stats['lost writes']} lost, {dict(nemesis.stats)}"
                )
                if number == RESTORE_COUNT:
                    workload.finish()
                    input_count = read_counters(cluster.bootstrap)["numbers"] + 1
                    assert check_sums(cluster, input_count) == input_count
                    break
                if not number:
                    eventually(
                        lambda: all(count_maintenance(cluster).values()), timeout_s=PROGRESS_TIMEOUT_S, interval_s=0.5
                    )
                cluster.wait_for_snapshot()
                time.sleep(rng.uniform(0, 3))
                nemesis.stats.update(count_maintenance(cluster))
                nemesis.check_brokers()
                nemesis.destroy()
                workload.close()
            snapshot_start_s = restore(nemesis, rng, ("before the commit", "at random", "never")[number % 3])
            cluster.start()
        workload.check()
        nemesis.check_brokers()


@pytest.mark.parametrize(
    ("surviving", "is_snapshot_last", "expected"),
    [
        *((prefix, False, None) for prefix in ("", "a", "ab", "abc", "abcde")),
        ("abcde", True, None),
        ("abc", True, "LOST_WRITE"),
        ("b", False, "LOST_WRITE"),
        ("ac", False, "LOST_WRITE"),
        ("abde", False, "LOST_ADVANCE"),
        ("abcd", False, "TORN_TRANSACTION"),
    ],
)
def test_only_a_prefix_is_accepted(
    tmp_path: Path, surviving: str, is_snapshot_last: bool, expected: str | None
) -> None:
    """The history is the writes a and b, the counter c, and a transaction of d and e. Each write has its own topic."""
    journal = Journal(path := tmp_path / "journal", "client")
    journal.record_producer("p")
    for value in "ab":
        journal.record_send("p", (value, 0), value)
        journal.record_ack(value, 0)
    journal.record_advance_request("c", 0)
    journal.record_advance("c", 0)
    journal.record_begin("t")
    for value in "de":
        journal.record_send("p", (value, 0), value, "t")
    journal.record_commit_request("t")
    for value in "de":
        journal.record_ack(value, 0)
    logs = [FinalLog((v, 0), level, ((0, v),) if v in surviving else ()) for v in "abde" for level in (False, True)]
    with pytest.raises(AssertionError, match=expected) if expected else nullcontext():
        cut_journals([path], logs, {"c": 0 if "c" in surviving else -1}, time.monotonic() if is_snapshot_last else 0)
        history = load_history([path])
        history.logs = logs
        assert not (anomalies := find_anomalies(history)), "; ".join(map(str, anomalies))
