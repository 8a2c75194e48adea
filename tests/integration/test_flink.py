"""Apache Flink's exactly-once sink, which never reuses a transactional id, on a broker with a small state budget."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.brokers.process import ROOT, BrokerProcess
from tests.support.clients.metrics_scraper import count_expired_ids
from tests.support.clients.raw_client import eventually
from tests.support.clients.stock.librdkafka import read_to_end
from tests.support.formats import batches
from tests.support.services import java

pytestmark = pytest.mark.jvm

TOPIC = "numbers"
PROPERTIES = {
    "odradek.state.memory.bytes": "120000",
    "odradek.state.min.idle.ms": "2000",
    "transaction.state.log.num.partitions": "2",
    "offsets.topic.num.partitions": "1",  # the default of 50 would fill the budget
}


class CountingJob:
    """Runs CountingJob.java in a Flink MiniCluster."""

    def __init__(self, broker: BrokerProcess, directory: Path) -> None:
        command = java.program_command(
            ROOT / "tests/support/jvm/flink/CountingJob.java",
            broker.bootstrap,
            TOPIC,
            jvm_options=("-Xmx512m", f"-Djava.io.tmpdir={directory}", *java.QUICK_OPTIONS),
            classpath_file=java.FLINK_CLASSPATH_FILE,
        )
        self.log_path = directory / "flink.log"
        with self.log_path.open("wb") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, bufsize=0)

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        eventually(lambda: self.process.poll() is not None or condition(), timeout_s=180, interval_s=0.5, what=what)
        assert self.process.poll() is None, "the job has failed"

    def fail_and_restore(self) -> None:
        position = len(self.log_path.read_text())
        self.process.stdin.write(b"\n")
        self.wait_until(lambda: "restored checkpoint" in self.log_path.read_text()[position:], "a restore")


def read_written_numbers(broker: BrokerProcess) -> list[int]:
    """Return the numbers in the log, including those of aborted and open transactions."""
    with broker.connect() as client:
        data = [batch for batch in batches.parse(client.fetch_all(TOPIC)) if not batch.attributes & batches.CONTROL]
    return [int(record.value) for batch in data for record in batch.records()]


def read_committed_numbers(broker: BrokerProcess) -> list[int]:
    return [int(record.value) for record in read_to_end(broker.bootstrap, TOPIC)[0]]


def wait_for_early_expiry(job: CountingJob, broker: BrokerProcess) -> None:
    before = {kind: count_expired_ids(broker, kind) for kind in ("transactional ids", "producer ids")}
    job.wait_until(lambda: all(count_expired_ids(broker, kind) > before[kind] for kind in before), "early expiry")


def test_job_stays_exactly_once_across_early_expiry_a_broker_kill_and_restores(
    broker: BrokerProcess, tmp_path: Path
) -> None:
    with broker.connect() as client:
        client.create_topic(TOPIC)
    job = CountingJob(broker, tmp_path)
    try:
        wait_for_early_expiry(job, broker)
        job.fail_and_restore()
        wait_for_early_expiry(job, broker)
        broker.kill()
        broker.start()
        job.fail_and_restore()
        wait_for_early_expiry(job, broker)

        written = read_written_numbers(broker)
        expected = set(range(max(written) + 1))
        job.wait_until(lambda: expected <= set(read_committed_numbers(broker)), "the commit of every number")
    finally:
        java.stop_jvm(job.process)
        print(job.log_path.read_text()[-20_000:])

    committed = read_committed_numbers(broker)
    assert len(committed) == len(set(committed))
    assert len(written) > len(set(written)), "the restores did not repeat any record"
    assert "limit reached" not in broker.log_text(all_runs=True)
