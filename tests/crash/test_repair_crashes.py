"""`odradek repair`: its safeguards, power failures during a repair, and brokers on repaired directories."""

from __future__ import annotations

import shutil
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path

import pytest

from odradek.broker.metadata.features import bootstrap_records
from odradek.broker.metadata.replay import replay_metadata
from odradek.broker.metadata.snapshot import encode_snapshot
from odradek.broker.tools.repair.repairer import LogDirRepairer
from odradek.broker.tools.verify.verifier import LogDirVerifier
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.compression import CompressionType
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.clock import SystemClock, SystemRng
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import CorruptCheckpoint
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.quarantine import mark_damaged
from odradek.storage.types import TopicPartition
from tests.support.brokers.process import BrokerProcess, KafkaProcess
from tests.support.brokers.sample_data import connect
from tests.support.clients import cli
from tests.support.clients.offsets import fetch_committed
from tests.support.clients.transactions import is_abort, marker, read_committed
from tests.support.faults.corruption import patch_batch
from tests.support.faults.damage import (
    EVENTS,
    LOG_START_OFFSET,
    METADATA,
    OFFSETS,
    PROPERTIES,
    Damage,
    Image,
    end_offset,
    locate_batches,
    log_batches,
    offsets_of,
    read_image,
    repair,
    reported_offsets,
    write_image,
)
from tests.support.formats import batches
from tests.support.runner.sweeps import sized
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash
from tests.support.sim.logs import append, append_marker


@pytest.fixture
def damaged(images: dict[str, Image]) -> Image:
    """Has lost an abort marker, the transaction indexes, the last batch and the creation of the topic."""
    image = {name: content for name, content in images["clean"].items() if not name.endswith(".txnindex")}
    events = locate_batches(image, EVENTS)
    for name, position, batch in (
        next(entry for entry in events if entry[2].attributes & batches.CONTROL and is_abort(entry[2])),
        events[-1],
        next(entry for entry in locate_batches(image, METADATA) if b"events" in entry[2].raw),
    ):
        image = Damage(name, position, position + len(batch.raw), bytes(len(batch.raw))).apply(image)
    return image


def test_dry_run_lists_the_changes_and_a_second_repair_makes_none(damaged: Image, tmp_path: Path) -> None:
    root = write_image(tmp_path / "data", damaged)
    status, planned = repair(root, "--accept-metadata-loss")
    assert (status, read_image(root)) == (1, damaged)
    assert "offsets 45-47" in cli.run_unchecked("repair", "--jobs", "1", str(root)).out
    assert repair(root, "--accept-metadata-loss", "--execute") == (0, planned)
    repaired = read_image(root)
    assert repair(root, "--execute") == (0, [])
    assert read_image(root) == repaired


@pytest.mark.parametrize("has_directory", [True, False])
@pytest.mark.parametrize("shutdown", ["clean", "unclean"])
def test_log_without_segments_is_offline_until_repaired(
    images: dict[str, Image], shutdown: str, has_directory: bool, tmp_path: Path
) -> None:
    image, end = images[shutdown], end_offset(log_batches(images[shutdown], EVENTS))
    broker = BrokerProcess(tmp_path, PROPERTIES)
    root = write_image(broker.data_directory, {name: image[name] for name in image if f"{EVENTS}/0" not in name})
    with closing(broker):
        if not has_directory:
            shutil.rmtree(root / EVENTS)
            broker.start()
            assert EVENTS in broker.http_get("/healthz")
            broker.stop()
        for _ in range(2):
            broker.start()
            assert "log is damaged and stays offline" in broker.log_text()
            broker.stop()
            assert not list(root.glob(f"{EVENTS}/*.log"))
        status, changes = repair(root, "--execute")
        assert (status, reported_offsets(changes, "lost", EVENTS)) == (0, set(range(LOG_START_OFFSET, end)))
        cli.run("verify", "--jobs", "1", str(root))
        broker.start()
        with connect(broker) as client:
            assert client.append("events", batches.build([batches.Record(b"new")])) == end


@pytest.mark.parametrize("has_directory", [True, False])
@pytest.mark.parametrize("evidence", ["first-flushes", "recovery-point-offset-checkpoint"])
def test_log_that_is_lost_after_a_crash_is_reported_and_repaired(
    images: dict[str, Image], evidence: str, has_directory: bool, tmp_path: Path
) -> None:
    image = {name: data for name, data in images["unclean"].items() if EVENTS not in name and "-offset-" not in name}
    root = write_image(tmp_path / "data", image | {evidence: b"0\n1\nevents 0 7\n"})
    if not has_directory:
        (root / EVENTS).rmdir()
    assert cli.run_unchecked("verify", "--jobs", "1", str(root)).code == 1
    assert (repair(root)[0], (root / EVENTS).exists()) == (1, has_directory)
    status, changes = repair(root, "--execute")
    assert (status, reported_offsets(changes, "lost", EVENTS)) == (0, set(range(7)))
    assert [path.stem for path in root.glob(f"{EVENTS}/*.log")] == [f"{7:020}"]
    assert repair(root, "--execute") == (0, [])


def test_repair_keeps_the_offsets_flushed_after_the_last_checkpoint(images: dict[str, Image], tmp_path: Path) -> None:
    image = {name: content for name, content in images["unclean"].items() if "-offset-checkpoint" not in name}
    name, position, batch = locate_batches(image, EVENTS)[-1]
    root = write_image(tmp_path / "data", Damage(name, position, len(image[name]), b"").apply(image))
    status, changes = repair(root, "--execute")
    assert (status, reported_offsets(changes, "lost", EVENTS)) == (0, set(offsets_of(batch)))


def test_wrong_epoch_checkpoint_changes_no_batch(images: dict[str, Image], tmp_path: Path) -> None:
    root = write_image(tmp_path / "data", {**images["clean"], f"{EVENTS}/leader-epoch-checkpoint": b"0\n1\n0 0\n"})
    assert repair(root, "--execute")[0] == 0
    assert log_batches(read_image(root), EVENTS) == log_batches(images["clean"], EVENTS)


def test_gaps_left_by_compaction_abort_no_transaction(images: dict[str, Image], tmp_path: Path) -> None:
    image = {"meta.properties": images["clean"]["meta.properties"], "cleaner-offset-checkpoint": b"0\n1\nevents 0 9\n"}
    records = [batches.Record(b"committed")]
    segments = {
        f"{EVENTS}/{0:020}.log": batches.build(
            records, attributes=batches.TRANSACTIONAL, producer_id=1, producer_epoch=0, base_sequence=0
        ),
        f"{EVENTS}/{5:020}.log": marker(producer_id=1, is_commit=True, offset=5, timestamp=1),
        f"{EVENTS}/{9:020}.log": b"",
    }
    root = write_image(tmp_path / "data", image | segments)  # the indexes are missing
    mark_damaged(PosixFileSystem(), str(root / EVENTS), 0)
    assert repair(root, "--execute")[0] == 0
    assert {name: data for name, data in read_image(root).items() if name.endswith((".log", ".txnindex"))} == segments


@pytest.mark.parametrize("is_compacted", [False, True])
def test_segment_that_is_lost_with_an_abort_marker_exposes_nothing(
    images: dict[str, Image], is_compacted: bool, tmp_path: Path
) -> None:
    image = {"meta.properties": images["clean"]["meta.properties"], ".kafka_cleanshutdown": b""}
    if is_compacted:
        image["cleaner-offset-checkpoint"] = b"0\n1\nevents 0 4\n"
    root = write_image(tmp_path / "data", image)
    log = PartitionLog.open(
        PosixFileSystem(), SystemClock(), SystemRng(), str(root / EVENTS), TopicPartition("events", 0), LogConfig()
    )
    with closing(log):
        for sequence, is_aborted in enumerate((True, False)):
            append(log, producer_id=8, producer_epoch=0, base_sequence=sequence, is_transactional=True)
            log.roll()
            append_marker(log, 8, is_abort=is_aborted)
            log.roll()
    for path in list(root.glob(f"{EVENTS}/{1:020}.*")):
        path.unlink()
    status, changes = repair(root, "--execute")
    assert (status, reported_offsets(changes, "lost", EVENTS)) == (0, {1})
    markers = [batch for batch in log_batches(read_image(root), EVENTS) if batch.attributes & batches.CONTROL]
    assert [(batch.base_offset, is_abort(batch)) for batch in markers] == [(1, True), (3, False)]
    assert repair(root, "--execute") == (0, [])


@pytest.mark.parametrize("is_committed", [True, False], ids=["committed", "open"])
@pytest.mark.parametrize("evidence", ["snapshot", "none", "checked by the broker", "derived snapshot"])
def test_transaction_that_spans_a_lost_segment_is_kept_if_the_snapshot_proves_it(
    images: dict[str, Image], evidence: str, is_committed: bool, tmp_path: Path
) -> None:
    root = write_image(tmp_path / "data", {"meta.properties": images["clean"]["meta.properties"]})
    fs, directory = PosixFileSystem(), root / EVENTS
    log = PartitionLog.open(fs, SystemClock(), SystemRng(), str(directory), TopicPartition("events", 0), LogConfig())
    with closing(log):
        for producer_id in (8, 9):
            append(log, producer_id=producer_id, producer_epoch=0, base_sequence=0, is_transactional=True)
        log.roll()
        append(log)
        append_marker(log, 8, is_abort=True)
        log.roll()
        append(log)
        if is_committed:
            append_marker(log, 9, is_abort=False)
    if evidence == "checked by the broker":  # which indexes the abort at the end of the gap
        (directory / f"{2:020}.txnindex").rename(directory / f"{0:020}.txnindex")
    if evidence in ("checked by the broker", "derived snapshot"):
        mark_damaged(fs, str(directory), 0)
    for path in [*directory.glob(f"{2:020}.*"), *(directory.glob("*.snapshot") if evidence == "none" else ())]:
        path.unlink(missing_ok=True)
    assert repair(root, "--execute")[0] == 0
    markers = [batch for batch in log_batches(read_image(root), EVENTS) if batch.attributes & batches.CONTROL]
    is_kept = evidence == "snapshot" or (evidence == "checked by the broker" and is_committed)
    assert {batch.producer_id for batch in markers if is_abort(batch)} == ({8} if is_kept else {8, 9})


def test_lost_metadata_needs_consent(damaged: Image, tmp_path: Path) -> None:
    root = write_image(tmp_path / "data", damaged)
    status, changes = repair(root, "--execute", "--topic", "__cluster_metadata")
    assert (status, [change["type"] for change in changes], read_image(root)) == (1, ["unrepaired"], damaged)


def test_corrupt_only_snapshot_makes_no_log_a_stray_log(images: dict[str, Image], tmp_path: Path) -> None:
    root = write_image(tmp_path / "data", images["clean"])
    snapshot = max(root.glob(f"{METADATA}/*.checkpoint"))
    start = snapshot.name[:20]
    for path in root.glob(f"{METADATA}/{0:020}*"):
        path.unlink()
    retained = [batch.raw for batch in log_batches(images["clean"], METADATA) if batch.base_offset >= int(start)]
    (root / METADATA / f"{start}.log").write_bytes(b"".join(retained))
    snapshot.write_bytes(snapshot.read_bytes().replace(b"metadata.version", b"metadata.versioN"))
    bootstrap = encode_snapshot(
        iter(bootstrap_records(29)), metadata_version=29, epoch=0, last_timestamp_ms=0, now_ms=0
    )
    (root / "bootstrap.checkpoint").write_bytes(bootstrap)
    assert "stray-log" not in cli.run_unchecked("verify", "--jobs", "1", str(root)).out
    assert repair(root, "--execute")[0] == 1
    assert repair(root, "--execute", "--accept-metadata-loss")[0] == 0
    assert "stray-log" not in cli.run("verify", "--jobs", "1", str(root))
    assert replay_metadata(PosixFileSystem(), str(root / METADATA), "").image.features["metadata.version"] == 29


def test_repair_resumes_after_a_power_failure(damaged: Image, tmp_path: Path) -> None:
    def run(crash_at: int | None) -> tuple[Path, bool]:
        fs = CrashFS(str(write_image(tmp_path / "data", damaged)), crash_at=crash_at)
        verifier = LogDirVerifier(fs, [fs.root])
        repairer = LogDirRepairer(verifier, verifier.run(), accept_metadata_loss=True)
        repairer.plan(lambda _: None)
        with suppress(SimulatedCrash):
            repairer.apply(lambda _: None)
        fs.write_crash_image(str(tmp_path / str(crash_at)), crash_at or 0)
        return tmp_path / str(crash_at), fs.has_crashed

    def segments(image: Image) -> Image:
        return {name: content for name, content in image.items() if name.endswith((".log", "index"))}

    expected = read_image(run(None)[0])
    crash_at, has_crashed = 0, True
    while has_crashed:
        root, has_crashed = run(crash_at)
        if segments(read_image(root)) not in (segments(damaged), segments(expected)):
            log_dir = LogDir(PosixFileSystem(), str(root))
            with pytest.raises(CorruptCheckpoint, match="repair"):
                log_dir.open()
            log_dir.release()
        assert repair(root, "--execute", "--accept-metadata-loss")[0] == 0
        image = read_image(root)
        assert segments(image) == segments(expected), crash_at
        assert {name for name in expected if "quarantine" not in name} <= set(image)
        assert all(content in image.values() for name, content in damaged.items() if name.endswith(".log"))
        crash_at += sized(7, full=2)


@pytest.mark.parametrize("broker_type", [BrokerProcess, pytest.param(KafkaProcess, marks=pytest.mark.jvm)])
def test_broker_serves_a_repaired_directory(
    images: dict[str, Image], damaged: Image, broker_type: type[BrokerProcess], tmp_path: Path
) -> None:
    broker = broker_type(tmp_path, PROPERTIES)
    root = write_image(broker.data_directory, damaged)
    name, _, batch = locate_batches(damaged, OFFSETS)[1]
    patch_batch(root / name, 1, batch.raw.index(b"readers") - 1, b"\x7f")  # the group name's length, with a valid CRC
    status, changes = repair(root, "--execute", "--accept-metadata-loss")
    assert (status, reported_offsets(changes, "lost", OFFSETS)) == (0, {1})
    end = end_offset(log_batches(images["clean"], EVENTS))
    with closing(broker):
        broker.start()
        assert repair(root)[0] == repair(root, "--execute")[0] == 2  # in use
        with connect(broker) as client:
            assert fetch_committed(client, "readers", "events")[0] == end - 3
            assert client.append("events", batches.build([batches.Record(b"next")])) == end
            values = [record.value for record in read_committed(client, "events", LOG_START_OFFSET)]
        assert (b"aborted" in values, b"committed" in values, values[-1]) == (False, True, b"next")
    assert not broker.logged_errors()


@pytest.mark.parametrize("is_compacted", [False, True])
def test_roll_marker_reports_a_loss_unless_kafka_compacted_the_segment(
    images: dict[str, Image], is_compacted: bool, tmp_path: Path
) -> None:
    evidence = (".txnindex", ".snapshot")  # both show that the removed batch is a marker, which compaction would keep
    image = {name: content for name, content in images["clean"].items() if not name.endswith(evidence)}
    (name, position, batch), _ = next(
        (last, first) for last, first in pairwise(locate_batches(image, EVENTS)) if last[0] != first[0]
    )
    image[name] = image[name][:position]
    image[f"{EVENTS}/{batch.next_offset:020}.unflushed"] = b""
    image["cleaner-offset-checkpoint"] = b"0\n1\nevents 0 %d\n" % (batch.next_offset if is_compacted else 0)
    _, changes = repair(write_image(tmp_path / "data", image))
    lost = set() if is_compacted else set(range(batch.base_offset, batch.next_offset))
    assert reported_offsets(changes, "lost", EVENTS) == lost


def test_offsets_of_a_destroyed_dense_batch_are_not_reused(images: dict[str, Image], tmp_path: Path) -> None:
    count = 60_000
    batch = build_batch([(None, None)] * count, timestamp=1, codec=CompressionType.ZSTD)
    assert len(batch) < count
    image = {
        name: data for name, data in images["clean"].items() if not name.startswith((f"{EVENTS}/0", "recovery", "repl"))
    }
    image[f"{EVENTS}/{0:020}.log"] = b"\xff" * 61 + batch[61:]
    root = write_image(tmp_path / "data", image)
    repair("--execute", root)
    assert end_offset(log_batches(read_image(root), EVENTS)) >= count
