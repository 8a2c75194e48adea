"""`odradek verify` and `odradek repair` on a directory in which only the journal holds the latest records."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest

from odradek.broker.partition.journal import MAX_BATCH_BYTES
from odradek.broker.tools.verify import overlay
from odradek.broker.tools.verify.verifier import LogDirVerifier
from odradek.storage.env.posix import PosixFileSystem
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import cli
from tests.support.clients.raw_client import produce_values
from tests.support.faults.damage import Damage, Image, locate_batches, log_batches, read_image, repair
from tests.support.formats import batches

pytestmark = pytest.mark.single_node("a cluster has no journal")

LOGS = ("t-0", "t-1")
SEGMENT = f"t-0/{0:020}.log"
BATCH_COUNT, FLUSHED_COUNT = 20, 3


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> Image:
    with closing(BrokerProcess(tmp_path_factory.mktemp("killed"))) as broker:
        broker.start()
        with broker.connect() as client:
            client.create_topic("t", len(LOGS))
            for number in range(BATCH_COUNT):
                for partition in range(len(LOGS)):
                    value = f"value-{partition}-{number}".ljust(0 if number else MAX_BATCH_BYTES)
                    client.append("t", batches.from_values(value), partition=partition)
        broker.kill()
        return read_image(broker.data_directory)


@pytest.fixture
def cut(killed: Image) -> Image:
    """The files after a power failure has torn each log."""
    ends = (locate_batches(killed, log)[FLUSHED_COUNT] for log in LOGS)
    return killed | {name: killed[name][: position + 30] for name, position, _ in ends}


def write(root: Path, image: Image) -> Path:
    for name, content in image.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_bytes(content)
    return root


def find_journal(image: Image) -> str:
    (name,) = (name for name in image if name.endswith(".journal"))
    return name


def damage_record(image: Image, name: str, value: bytes) -> Image:
    position = image[name].index(value)
    return Damage(name, position, position + len(value), value.upper()).apply(image)


def list_errors(root: Path) -> set[str]:
    rows = map(json.loads, cli.run_unchecked("verify", "--json", "--jobs=1", str(root)).out.splitlines())
    return {row["kind"] for row in rows if row["type"] == "error"}


@pytest.mark.parametrize(("paths", "jobs"), [([""], 1), ([""], 2), (LOGS, 1)], ids=["serial", "parallel", "partitions"])
def test_verify_checks_the_logs_as_they_are_after_the_replay(cut, tmp_path, monkeypatch, paths, jobs):
    monkeypatch.setattr(overlay, "MAX_MEMORY_BYTES", 0)  # the workers share the temporary file
    root = write(tmp_path, cut)
    report = LogDirVerifier(PosixFileSystem(), [str(root / path) for path in paths], jobs=jobs).run()
    kinds = {finding.kind for finding in report.findings}
    assert not report.error_count and "journal-replay" in kinds and "batch-torn" not in kinds
    assert [result.end_offset for result in report.results if result.tp.topic == "t"] == [BATCH_COUNT] * len(LOGS)
    assert read_image(root) == cut


def test_expected_recovery_work_includes_the_replayed_bytes(killed, cut, tmp_path):
    with closing(BrokerProcess(tmp_path)) as broker:
        broker.data_directory.mkdir(exist_ok=True)
        write(broker.data_directory, cut)
        broker.start()
        metrics = broker.http_get("/metrics")
    size = sum(len(killed[f"{log}/{0:020}.log"]) for log in LOGS)
    for name in ("odradek_log_recovery_bytes", "odradek_log_recovery_expected_bytes"):
        assert f'{name}{{dir="{broker.data_directory}"}} {size}\n' in metrics


def test_a_busy_broker_that_is_killed_keeps_the_records_of_every_acks(broker_factory):
    """At this rate, the broker coalesces the segment writes of acks=all."""
    broker, partitions, acks = broker_factory(), range(150), [-1] * 8 + [1, -1, -1, 1]
    with broker.connect() as client:
        client.create_topic("t", len(partitions))
        for number, each in enumerate(acks):
            selected = partitions[::2] if number == len(acks) - 1 else partitions
            values = produce_values("t", dict.fromkeys(selected, batches.from_values(str(number))), each, None)
            [topic] = client.request("produce", 9, **values).responses
            assert not any(partition.error_code for partition in topic.partition_responses)
        broker.kill()
    assert not list_errors(broker.data_directory)
    broker.start()
    with broker.connect() as client:
        for index in partitions:
            stored = batches.parse_records(client.fetch("t", 0, index).records)
            assert [int(record.value) for record in stored] == list(range(len(acks) - index % 2))


def test_repair_replays_the_journal_before_it_rewrites_a_segment(killed, cut, tmp_path):
    image = damage_record(cut, SEGMENT, b"value-0-0")  # this large batch has bypassed the journal
    root = write(tmp_path, image)
    status, planned = repair(root)
    assert (status, read_image(root)) == (1, image)
    assert [(row["firstOffset"], row["lastOffset"]) for row in planned if row["type"] == "lost"] == [(0, 0)]
    assert repair(root, "--execute") == (0, planned)
    assert not list(root.glob("*.journal")) and not list_errors(root)
    for log in LOGS:
        assert log_batches(read_image(root), log)[1:] == log_batches(killed, log)[1:]


def test_journal_is_kept_if_a_log_has_lost_its_topic_id(cut, tmp_path):
    changes = {"t-0/partition.metadata": b"damaged", "recovery-point-offset-checkpoint": b"0\n1\nt 0 1\n"}
    assert "journal" in list_errors(write(tmp_path, cut | changes))


def test_repair_saves_the_entries_of_a_lost_log(cut, tmp_path):
    root = write(tmp_path, {name: content for name, content in cut.items() if not name.startswith("t-0/")})
    assert repair(root, "--execute")[0] == 0
    assert cut[find_journal(cut)] in read_image(root).values() and not list(root.glob("*.journal"))


@pytest.mark.parametrize("problem", ["damaged", "stale"])
def test_unusable_journal_is_reported_until_it_is_moved_away(killed, cut, tmp_path, problem):
    name = find_journal(killed)
    image = damage_record(killed, name, b"value-0-9") if problem == "damaged" else cut | {".kafka_cleanshutdown": b""}
    root = write(tmp_path, image)
    assert "journal" in list_errors(root)
    assert repair(root, "--execute")[0] == 1
    assert list_errors(root) == {"journal-kept"}
    assert (root / f"{name}.kept").read_bytes() == image[name]
    (root / f"{name}.kept").unlink()
    assert not list_errors(root)
