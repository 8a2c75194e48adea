"""`odradek restore`, `verify` and `repair` on copies of one stopped broker with tiered topics."""

import asyncio
import itertools
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
from crc32c import crc32c

from odradek.broker.remote.store import ObjectStore
from odradek.broker.tools.cli.progress import ProgressBar
from odradek.broker.tools.restore.catalog_rebuild import CatalogRebuild
from odradek.broker.tools.restore.restorer import ClusterRestore
from odradek.config.loader import load_config
from odradek.protocol.uuids import format_uuid
from odradek.storage.checkpoints.checkpoint_file import read_leader_epochs
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.remote import layout
from odradek.storage.remote.read_index import decode_read_index, encode_read_index
from tests.support.brokers import log_dirs
from tests.support.brokers.lost_broker import (
    Original,
    copy_broker,
    create_original,
    filler,
    plain_batch,
    read_tree,
    repair,
    restore,
    segment_object,
    verify,
    write_with_stock_clients,
)
from tests.support.brokers.process import BrokerFactory, BrokerProcess, BrokerStartupError
from tests.support.brokers.tiered import (
    local_base_offsets,
    remote_base_offsets,
    remote_objects,
    store_directory,
    wait_until_remote_only,
)
from tests.support.clients import cli
from tests.support.clients.admin import delete_records, describe_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.schema_ids import register_schema
from tests.support.clients.stock.librdkafka import read_to_end
from tests.support.clients.transactional_producer import stable_offset
from tests.support.faults.corruption import flip_bits
from tests.support.formats import batches
from tests.support.runner.sweeps import sized
from tests.support.services.seaweedfs import S3Location, use_environment
from tests.support.sim.crash_fs import CrashFS, SimulatedCrash

pytestmark = pytest.mark.sampled(one_in=3)

LOG, INDEXES, MANIFEST = layout.LOG_SUFFIX, layout.INDEXES_SUFFIX, layout.MANIFEST_SUFFIX


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Original:
    return create_original(tmp_path_factory.mktemp("original"))


@pytest.fixture
def lost(original: Original, broker_factory: BrokerFactory) -> BrokerProcess:
    return copy_broker(original, broker_factory, is_disk_lost=True)


@pytest.fixture
def stopped(original: Original, broker_factory: BrokerFactory) -> BrokerProcess:
    return copy_broker(original, broker_factory, is_disk_lost=False)


@contextmanager
def running(broker: BrokerProcess) -> Iterator[RawClient]:
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        yield client
    assert broker.stop() == 0


def consume(broker: BrokerProcess, topic: str, partition: int = 0) -> list[str]:
    """Return the labels of the records that a stock read_committed consumer receives."""
    return [record.value.decode().partition(":")[0] for record in read_to_end(broker.bootstrap, topic, partition)[0]]


def fetch_offsets(client: RawClient, topic: str, offset: int = 0) -> list[int]:
    """Return the offsets of the records that are not pending."""
    offsets = []
    while (result := client.fetch_across_tiers(topic, offset)).records:
        fetched = batches.parse(result.records)
        offsets += [batch.base_offset for batch in fetched if batch.records()]
        offset = fetched[-1].next_offset
    assert result.error_code == 0
    return offsets


def log_directory(broker: BrokerProcess, name: str) -> Path:
    [path] = broker.data_directory.glob(f"*/{name}")
    return path


def stored_epochs(broker: BrokerProcess) -> list[tuple[int, int]]:
    return read_leader_epochs(PosixFileSystem(), str(log_directory(broker, "plain-0") / "leader-epoch-checkpoint"))


def committed_events(label: str) -> list[str]:
    transaction = [f"{label}-committed", f"{label}-idempotent", f"{label}-committed"]
    return [*transaction, f"{label}-idempotent", *transaction]


# --- restore


def test_a_restored_broker_has_every_uploaded_record_and_continues(original: Original, lost: BrokerProcess):
    lost.properties["log.retention.ms"] = "1"  # the lost broker's default was -1
    objects = read_tree(store_directory(lost))
    dry_run = restore(lost, "--dry-run")
    assert not lost.data_directory.exists()
    report = restore(lost)
    assert (report.code, dry_run.code) == (0, 0)
    assert sorted(map(str, report.lines[:-1])) == sorted(map(str, dry_run.lines[:-1]))
    assert (report.offsets("committed"), report.offsets("aborted")) == ([(0, 1)], [(1, 1)])
    assert read_tree(store_directory(lost)) == objects
    assert verify(lost, "--download").findings() == []
    assert stored_epochs(lost) == [(0, 0), (1, 3)]

    with running(lost) as client:
        assert client.metadata([]).cluster_id == original.cluster_id
        assert client.topic_names() == {*original.topic_ids, "__remote_log_metadata"}
        assert {name: client.topic(name).topic_id for name in original.topic_ids} == original.topic_ids
        configs = describe_configs(client, "events", "max.message.bytes", "retention.ms", "retention.bytes")
        assert configs == {"max.message.bytes": ("5000", 1), "retention.ms": ("-1", 1), "retention.bytes": ("-1", 5)}
        assert [client.start_offset("events", partition) for partition in range(3)] == [0, 4, 0]
        for partition, (*uploaded, tail) in original.events.items():
            assert batches.parse(client.fetch_all("events", partition, uploaded[0].base_offset)) == uploaded
            assert client.end_offset("events", partition) == tail.base_offset
        assert consume(lost, "events") == committed_events("old")
        assert consume(lost, "open") == ["committed"]
        assert stable_offset(client, "open") == client.end_offset("open") == 4

        assert local_base_offsets(lost, "scheduled") == [2, 3, 4]
        assert fetch_offsets(client, "scheduled") == [0, 1]

        old_epochs = [batch.partition_leader_epoch for batch in batches.parse(client.fetch_all("plain"))]
        assert [client.list_offset("plain", -2).leader_epoch, old_epochs[-1]] == [0, 1]
        assert client.topic("plain").partitions[0].leader_epoch > 1000
        assert client.producer_id() > original.producer_id + 1_000_000
        assert client.append("plain", plain_batch(original.producer_id, 4)) == 4  # a duplicate
        assert client.append("plain", plain_batch(original.producer_id, 5)) == 5
        times = ("earliest", "earliest-local", "latest-tiered", "earliest-pending-upload", "latest")
        assert [
            cli.run("get-offsets", "--topic", "plain", "--time", time, bootstrap=lost.bootstrap) for time in times
        ] == [f"plain:0:{offset}\n" for offset in (0, 5, 4, 5, 6)]
        write_with_stock_clients(lost, "events", "new")
    with running(lost):
        assert consume(lost, "events") == [*committed_events("old"), *committed_events("new"), "new-tail"]
    assert verify(lost, "--download").findings() == []

    shutil.rmtree(lost.data_directory)
    assert restore(lost).code == 0
    with running(lost):
        assert consume(lost, "events") == [*committed_events("old"), *committed_events("new")]


def remove_segment(broker: BrokerProcess, topic: str, base_offset: int) -> None:
    for suffix in (LOG, INDEXES, MANIFEST):
        segment_object(broker, topic, base_offset, suffix).unlink()


def copy_segment(broker: BrokerProcess, base_offset: int, segment_id: bytes, /, **changes: object) -> None:
    """Store another upload of a segment of `plain`."""
    manifest = layout.decode_manifest(segment_object(broker, "plain", base_offset, MANIFEST).read_bytes())
    old, segment = manifest.segment, manifest.segment._replace(segment_id=segment_id, **changes)
    indexes = segment_object(broker, "plain", base_offset, INDEXES).read_bytes()
    read_index = encode_read_index(segment_id, decode_read_index(old.segment_id, indexes[old.read_index_position :]))
    sections = {**manifest.sections, "read": manifest.sections["read"]._replace(crc=crc32c(read_index))}
    for suffix, data in {
        LOG: segment_object(broker, "plain", base_offset, LOG).read_bytes(),
        INDEXES: indexes[: old.read_index_position] + read_index,
        MANIFEST: layout.encode_manifest(manifest._replace(segment=segment, sections=sections)),
    }.items():
        (store_directory(broker) / layout.segment_key(segment, suffix)).write_bytes(data)


def descriptor(broker: BrokerProcess, topic: str = "plain") -> Path:
    [path] = remote_objects(broker, topic, "topic.json")
    return path


def flip(broker: BrokerProcess, base_offset: int, suffix: str, position: int, topic: str = "plain") -> None:
    flip_bits(segment_object(broker, topic, base_offset, suffix), position)


def flip_section(broker: BrokerProcess, base_offset: int, name: str, topic: str = "plain") -> None:
    manifest = layout.decode_manifest(segment_object(broker, topic, base_offset, MANIFEST).read_bytes())
    flip(broker, base_offset, INDEXES, manifest.sections[name].position + 3, topic)


Damage = Callable[[BrokerProcess], object]
NO_OFFSETS = (None, None)

RESTORE_DAMAGE: dict[str, tuple[Damage, list[tuple[int | None, int | None]]]] = {
    "hole": (lambda broker: remove_segment(broker, "plain", 2), [(2, 2)]),
    "first segment": (lambda broker: remove_segment(broker, "plain", 0), [(0, 0)]),
    "missing manifest": (lambda broker: segment_object(broker, "plain", 1, MANIFEST).unlink(), [(1, 1)]),
    "missing last manifest": (lambda broker: segment_object(broker, "plain", 4, MANIFEST).unlink(), [NO_OFFSETS]),
    "corrupt last manifest": (lambda broker: flip(broker, 4, MANIFEST, 40), [NO_OFFSETS]),
    "missing batches": (lambda broker: segment_object(broker, "plain", 3, LOG).unlink(), [(3, 3)]),
    "truncated indexes": (lambda broker: segment_object(broker, "plain", 1, INDEXES).write_bytes(b"x"), [(1, 1)]),
    "producer snapshot": (lambda broker: flip_section(broker, 4, "producer_snapshot"), [(4, 4)]),
    "other history": (
        lambda broker: copy_segment(broker, 3, bytes(16), end_offset=7, leader_epochs=((0, 3),)),
        [(3, 6)],
    ),
    "missing descriptor": (lambda broker: descriptor(broker).unlink(), [(0, 4)]),
    "corrupt descriptor": (lambda broker: flip_bits(descriptor(broker), 40), [NO_OFFSETS]),
    "first pending segment": (lambda broker: flip(broker, 2, LOG, 100, "scheduled"), [(2, 3)]),
    "later pending segment": (lambda broker: flip(broker, 3, LOG, 100, "scheduled"), [(3, 3)]),
}


@pytest.mark.parametrize(("damage", "offsets"), RESTORE_DAMAGE.values(), ids=RESTORE_DAMAGE)
def test_restore_reports_damage_and_restores_the_rest(lost: BrokerProcess, damage: Damage, offsets: list):
    damage(lost)
    report = restore(lost)
    assert (report.code, report.offsets("damaged")) == (1, offsets)
    assert all(kind.startswith("remote-") for _, kind in verify(lost).findings())


def test_a_broker_restored_from_a_damaged_store_keeps_unknown_objects_and_exposes_nothing(lost: BrokerProcess):
    flip(lost, 1, MANIFEST, 40)
    flip(lost, 2, LOG, 100, "scheduled")
    flip_bits(descriptor(lost, "events"), 40)
    damaged_copy = segment_object(lost, "plain", 3, LOG)
    copy_segment(lost, 3, bytes(16))
    damaged_copy.unlink()
    for suffix in (MANIFEST, INDEXES):  # an incomplete upload
        segment_object(lost, "plain", 4, suffix).unlink()
    unknown = read_tree(store_directory(lost)).keys() - set(remote_objects(lost, "plain", f"0/{0:020d}-*"))
    unknown -= set(remote_objects(lost, "plain", f"0/{2:020d}-*"))
    unknown -= set(store_directory(lost).glob("claims/*"))  # each new claim replaces the older ones
    report = restore(lost)
    assert (report.code, sorted(report.offsets("damaged"), key=str)) == (1, [(1, 1), (2, 3), NO_OFFSETS, NO_OFFSETS])
    assert ("error", "remote-gap") in verify(lost).findings()

    with running(lost) as client:
        eventually(lambda: "remote tier swept" in lost.log_text(), what="the orphan sweep")
        assert fetch_offsets(client, "scheduled") == [0, 1]
        assert consume(lost, "events") == committed_events("old")
        assert client.end_offset("plain") == 4
        assert delete_records(client, "plain", 3).error_code == 0
        assert fetch_offsets(client, "plain", 3) == [3]
        eventually(lambda: not remote_objects(lost, "plain", f"0/{2:020d}-*"), what="remote deletion")
    assert unknown <= read_tree(store_directory(lost)).keys()
    assert verify(lost, "--download").code == 0


def test_a_damaged_cluster_document_can_be_written_from_the_error_message(lost: BrokerProcess):
    path = store_directory(lost) / "cluster.json"
    path.write_text("")
    result = cli.run_unchecked("restore", str(lost.properties_path))
    assert result.code == 2
    path.write_text(result.err[result.err.index("{") :])
    assert restore(lost).code == 0


def test_future_records_stay_pending_if_the_topic_configs_are_lost(lost: BrokerProcess):
    descriptor(lost, "scheduled").write_bytes(b"")
    assert restore(lost).offsets("downloaded") == [(2, 3)]


def test_open_transactions_are_aborted_if_their_outcome_is_lost(lost: BrokerProcess):
    flip_section(lost, 0, "read", "open")
    report = restore(lost)
    assert (report.code, report.offsets("aborted"), report.offsets("committed")) == (1, [(0, 1), (1, 1)], [])


def test_only_the_newest_topic_of_a_name_is_restored(original: Original, lost: BrokerProcess):
    newer = layout.decode_topic_descriptor(descriptor(lost).read_bytes())._replace(topic_id=b"n" * 16)
    path = store_directory(lost) / layout.topic_descriptor_key("plain", newer.topic_id)
    path.parent.mkdir()
    path.write_bytes(layout.encode_topic_descriptor(newer))
    assert restore(lost).code == 0
    assert (log_directory(lost, "plain-0") / "partition.metadata").read_text().endswith(format_uuid(newer.topic_id))


def test_a_stray_object_with_a_huge_partition_index_is_not_restored(lost: BrokerProcess):
    source = segment_object(lost, "plain", 0, MANIFEST)
    (directory := source.parent.with_name("2000000000")).mkdir()
    shutil.copy(source, directory)
    assert restore(lost).code == 1
    assert log_directory(lost, "plain-0").is_dir()


def test_restore_refuses_directories_that_are_in_use_or_not_empty(stopped: BrokerProcess):
    with running(stopped):
        for arguments in ((), ("--catalog-only",)):
            result = cli.run_unchecked("restore", str(stopped.properties_path), *arguments)
            assert result.code == 2 and "in use" in result.err
    shutil.rmtree(stopped.log_directories[0])
    files = read_tree(stopped.log_directories[1])
    assert restore(stopped).code == restore(stopped, "--dry-run").code == 2
    assert read_tree(stopped.log_directories[1]) == files


def crash_restore(broker: BrokerProcess, restore_class: Callable, crash_at: int | None) -> bool:
    """Lose power during a restore, or just after it. Return whether it was interrupted."""
    fs = CrashFS(str(broker.data_directory), crash_at=crash_at)
    resolver = load_config(str(broker.properties_path), {}, []).resolver
    store = ObjectStore(store_directory(broker).as_uri())
    with suppress(SimulatedCrash, BaseExceptionGroup):
        asyncio.run(restore_class(fs, store, resolver, ProgressBar).run(dry_run=False))
    fs.write_crash_image(str(broker.directory / "image"), crash_at or 0)
    shutil.rmtree(broker.data_directory)
    (broker.directory / "image").rename(broker.data_directory)
    return fs.has_crashed


def test_an_interrupted_restore_cannot_be_started_and_can_be_repeated(lost: BrokerProcess):
    lost.data_directory.mkdir()
    assert crash_restore(lost, ClusterRestore, 100)
    with pytest.raises(BrokerStartupError, match="restore or export was interrupted"):
        lost.start()
    lost.log_path.unlink()
    assert ("error", "restore-interrupted") in verify(lost).findings()
    assert restore(lost, "--catalog-only").code == repair(lost, "--execute").code == 2
    assert restore(lost).code == 0
    assert verify(lost).findings() == []


def test_restore_survives_repeated_power_failures(lost: BrokerProcess):
    metadata_directory = lost.data_directory / "metadata"
    lost.properties["metadata.log.dir"] = str(metadata_directory)
    lost.prepare()
    lost.data_directory.mkdir()
    for crash_at in itertools.count(step=sized(43, full=17)):  # each run also removes the files of the previous one
        crash_restore(lost, ClusterRestore, crash_at)
        if not (metadata_directory / ".restore-in-progress").exists() and any(lost.data_directory.rglob("meta.*")):
            break
    assert crash_at > 100
    with running(lost) as client:
        assert fetch_offsets(client, "plain") == [0, 1, 2, 3, 4]
        assert fetch_offsets(client, "scheduled") == [0, 1]
        assert consume(lost, "open") == ["committed"]
    assert verify(lost, str(metadata_directory)).findings() == []


@pytest.mark.full
@pytest.mark.timeout(900)  # runs the rebuild and the verifier once for each file operation
def test_a_catalog_rebuild_survives_repeated_power_failures(stopped: BrokerProcess):
    for crash_at in itertools.count(step=sized(3, full=1)):
        if not crash_restore(stopped, CatalogRebuild, crash_at):
            break
        report = verify(stopped, "--topic", "__remote_log_metadata", "--topic", "plain")
        assert {kind for severity, kind in report.findings() if severity == "error"} <= {"lost-log"}
    assert verify(stopped).code == 0


@pytest.mark.parametrize("is_lost", [False, True], ids=["corrupt", "lost"])
def test_the_catalog_can_be_rebuilt_without_losing_local_records(stopped: BrokerProcess, is_lost: bool):
    catalog = log_directory(stopped, "__remote_log_metadata-0")
    if is_lost:
        shutil.rmtree(catalog)
    else:
        flip_bits(next(catalog.glob("*.log")), 100)
        assert ("error", "remote-catalog") in verify(stopped).findings()
    files = read_tree(stopped.data_directory)
    assert verify(stopped).code == 1
    assert restore(stopped, "--catalog-only", "--dry-run").code == 0
    assert read_tree(stopped.data_directory) == files
    assert restore(stopped, "--catalog-only").code == 0
    assert verify(stopped).code == 0
    with running(stopped) as client:
        assert fetch_offsets(client, "plain") == [0, 1, 2, 3, 4, 5]
        assert fetch_offsets(client, "untiered") == [0]
        client.append("plain", batches.from_values(filler(6)))
        wait_until_remote_only(stopped, "plain", 6)
    assert verify(stopped).code == 0


def test_the_journal_is_replayed_before_the_catalog_is_replaced(stopped: BrokerProcess):
    stopped.start()
    with stopped.connect() as client:
        for value in ("flushed", "only in the journal"):
            client.append("untiered", batches.from_values(value))
    stopped.kill()
    segment = max(log_directory(stopped, "untiered-0").glob("*.log"))
    content = segment.read_bytes()
    segment.write_bytes(content[:-10])
    assert restore(stopped, "--catalog-only").code == 0
    assert segment.read_bytes() == content and not list(stopped.data_directory.glob("*.journal"))


def test_a_rebuilt_catalog_omits_uploads_that_differ_from_the_local_log(stopped: BrokerProcess):
    copy_segment(stopped, 4, bytes(16), base_offset=5, end_offset=6)
    report = restore(stopped, "--catalog-only")
    assert (report.code, report.offsets("damaged")) == (1, [(5, 5)])


@pytest.mark.parametrize("is_catalog_lost", [False, True])
def test_the_partitions_of_a_lost_log_directory_are_restored(
    original: Original, stopped: BrokerProcess, is_catalog_lost: bool
):
    kept, lost = stopped.log_directories
    with running(stopped) as client:
        partitions = [("plain", 0), ("open", 0), ("scheduled", 0), ("events", 1), ("events", 2)]
        targets = dict.fromkeys(partitions, lost) | {("events", 0): kept, ("untiered", 0): kept}
        targets["__transaction_state", 0] = kept
        targets["__remote_log_metadata", 0] = lost if is_catalog_lost else kept
        for (topic, index), target in targets.items():
            assert log_dirs.move(client, target, topic, index) == 0
        for (topic, index), target in targets.items():
            log_dirs.wait_until_only_in(client, target, topic, index)
    for path in (lost, *kept.glob("*-delete")):  # including the sources of the moves
        shutil.rmtree(path)
    for _ in range(2):  # the disk may only be unmounted
        assert restore(stopped, "--lost-partitions").code == restore(stopped, "--catalog-only").code == 2
        lost.mkdir(exist_ok=True)
    if is_catalog_lost:
        with running(stopped):  # formats an empty directory, and leaves the partitions without a leader
            pass
    else:
        stopped.properties["log.dirs"] = str(kept)
    files = read_tree(stopped.data_directory)
    assert restore(stopped, "--lost-partitions", "--dry-run").code == 0
    assert read_tree(stopped.data_directory) == files
    report = restore(stopped, "--lost-partitions")
    assert (report.code, len(report.offsets("recreated"))) == (0, len(partitions))
    assert restore(stopped, "--lost-partitions").offsets("recreated") == []
    stopped.log_path.unlink()  # it reports the missing logs
    with running(stopped) as client:
        assert fetch_offsets(client, "plain") == [0, 1, 2, 3, 4]
        assert fetch_offsets(client, "scheduled") == [0, 1]
        assert fetch_offsets(client, "untiered") == [0]
        assert consume(stopped, "open") == ["committed"]
        assert batches.parse(client.fetch_all("events")) == original.events[0]
        assert [client.start_offset("events", 1), client.end_offset("events", 2)] == [4, 0]
        for sequence in (4, 5, 6):  # the first is a duplicate
            assert client.append("plain", plain_batch(original.producer_id, sequence)) == sequence
        wait_until_remote_only(stopped, "plain", 6)
    assert not [kind for _, kind in verify(stopped, "--download").findings() if kind.startswith("remote-")]


@pytest.mark.full
def test_restoring_lost_partitions_survives_a_power_failure_at_any_point(stopped: BrokerProcess, tmp_path: Path):
    kept, lost = stopped.log_directories
    with running(stopped) as client:
        assert delete_records(client, "plain", 2).error_code == 0
        eventually(lambda: remote_base_offsets(stopped, "plain") == [2, 3, 4])
        targets = dict.fromkeys(("plain", "scheduled", "__remote_log_metadata"), lost)
        for topic, target in (targets | {"__transaction_state": kept, "untiered": kept}).items():
            assert log_dirs.move(client, target, topic, 0) == 0
            log_dirs.wait_until_only_in(client, target, topic, 0)
    for path in (lost, *kept.glob("*-delete")):
        shutil.rmtree(path)
    stopped.properties["log.dirs"] = str(kept)
    stopped.prepare()
    before = shutil.copytree(stopped.data_directory, tmp_path / "before")
    for crash_at in itertools.count(step=sized(21, full=7)):
        shutil.rmtree(stopped.data_directory)
        shutil.copytree(before, stopped.data_directory)
        shutil.rmtree(store_directory(stopped) / layout.CLAIMS_PREFIX, ignore_errors=True)  # they would fence it
        has_crashed = crash_restore(stopped, partial(CatalogRebuild, restore_lost_logs=True), crash_at)
        assert restore(stopped, "--lost-partitions").code == 0, crash_at
        assert [finding for finding in verify(stopped).findings() if finding[0] == "error"] == [], crash_at
        if crash_at % sized(42, full=49) == 0 or not has_crashed:
            with running(stopped) as client:
                assert (client.start_offset("plain"), fetch_offsets(client, "plain", 2)) == (2, [2, 3, 4])
                assert (fetch_offsets(client, "scheduled"), fetch_offsets(client, "untiered")) == ([0, 1], [0])
        if not has_crashed:
            break
    assert crash_at > 49


def test_a_lost_partition_is_not_restored_while_it_has_a_local_copy(stopped: BrokerProcess):
    kept, lost = stopped.log_directories
    with running(stopped) as client:
        for topic, target in (("__remote_log_metadata", kept), ("plain", lost)):
            assert log_dirs.move(client, target, topic, 0) == 0
            log_dirs.wait_until_only_in(client, target, topic, 0)
    shutil.copytree(lost / "plain-0", kept / f"plain-0.{'a' * 32}-delete")  # like the source of a move
    shutil.rmtree(lost)
    stopped.properties["log.dirs"] = str(kept)
    files = read_tree(kept)
    assert restore(stopped, "--lost-partitions").code == 2
    assert read_tree(kept) == files
    for path in list(kept.glob("*-delete")):
        shutil.rmtree(path)
    assert restore(stopped, "--lost-partitions").code == 0


# --- verify


def test_verify_finds_nothing_in_intact_tiers_and_changes_nothing(stopped: BrokerProcess):
    files = read_tree(stopped.directory)
    report = verify(stopped, "--download")
    assert (report.code, report.findings()) == (0, [])
    assert report.lines[-1]["remoteSegments"] == len(list(store_directory(stopped).rglob(f"*{MANIFEST}")))
    assert verify(stopped, "--topic", "plain").lines[-1]["remoteSegments"] == 5
    assert repair(stopped).lines == [
        {"type": "summary", "executed": False, "changes": 0, "lostOffsets": 0, "unrepaired": 0}
    ]
    assert read_tree(stopped.directory) == files


def test_verify_finds_no_error_after_a_crash(stopped: BrokerProcess):
    stopped.start()
    with RawClient((stopped.host, stopped.port)) as client:
        client.append("plain", batches.from_values(filler(6)))
        wait_until_remote_only(stopped, "plain", 6)
        assert delete_records(client, "plain", 2).error_code == 0
    stopped.kill()
    with next(log_directory(stopped, "__remote_log_metadata-0").glob("*.log")).open("ab") as catalog:
        catalog.write(bytes(11) + b"\x7f torn")
    report = verify(stopped, "--download")
    assert (report.code, report.lines[-1]["remoteSegments"] > 0) == (0, True)


def replace_owner(broker: BrokerProcess) -> None:
    (store_directory(broker) / "cluster.json").write_bytes(layout.encode_document({"cluster_id": "other"}))


def change_manifest(broker: BrokerProcess) -> None:
    path = segment_object(broker, "plain", 1, MANIFEST)
    manifest = layout.decode_manifest(path.read_bytes())
    path.write_bytes(layout.encode_manifest(manifest._replace(segment=manifest.segment._replace(max_timestamp=1))))


def add_orphan(broker: BrokerProcess) -> None:
    key = layout.parse_segment_key(str(segment_object(broker, "plain", 1, LOG).relative_to(store_directory(broker))))
    copy_segment(broker, 1, layout.make_segment_id(layout.split_segment_id(key.segment_id)[0], 0))


def remove_first_local_segment(broker: BrokerProcess) -> None:
    directory = log_directory(broker, "plain-0")
    for path in directory.glob(f"{5:020d}.*"):
        path.unlink()
    for suffix in (".log", ".index", ".timeindex"):
        (directory / f"{6:020d}{suffix}").touch()


SEGMENT_ERROR = ("error", "remote-segment")
VERIFY_DAMAGE: dict[str, tuple[Damage, tuple[str, str]]] = {
    "all objects": (lambda broker: remove_segment(broker, "plain", 2), SEGMENT_ERROR),
    "no batches": (lambda broker: segment_object(broker, "plain", 1, LOG).unlink(), SEGMENT_ERROR),
    "no indexes": (lambda broker: segment_object(broker, "plain", 1, INDEXES).unlink(), SEGMENT_ERROR),
    "no manifest": (lambda broker: segment_object(broker, "plain", 1, MANIFEST).unlink(), SEGMENT_ERROR),
    "short batches": (lambda broker: segment_object(broker, "plain", 1, LOG).write_bytes(b"x"), SEGMENT_ERROR),
    "corrupt manifest": (lambda broker: flip(broker, 1, MANIFEST, 40), SEGMENT_ERROR),
    "different manifest": (change_manifest, SEGMENT_ERROR),
    "corrupt snapshot": (lambda broker: flip_section(broker, 1, "producer_snapshot"), SEGMENT_ERROR),
    "corrupt read index": (lambda broker: flip_section(broker, 1, "read"), SEGMENT_ERROR),
    "no descriptor": (lambda broker: descriptor(broker).unlink(), ("error", "remote-descriptor")),
    "other owner": (replace_owner, ("error", "remote-owner")),
    "gap between the tiers": (remove_first_local_segment, ("error", "remote-gap")),
    "orphan": (add_orphan, ("info", "remote-orphan")),
    "unknown segment": (lambda broker: copy_segment(broker, 1, bytes(16)), ("info", "remote-unknown")),
    "unknown object": (lambda broker: (store_directory(broker) / "notes").touch(), ("info", "remote-unknown")),
}


@pytest.mark.parametrize(("damage", "finding"), VERIFY_DAMAGE.values(), ids=VERIFY_DAMAGE)
def test_verify_finds_damage(stopped: BrokerProcess, damage: Damage, finding: tuple[str, str]):
    damage(stopped)
    report = verify(stopped)
    assert (report.code, report.findings()) == (int(finding[0] == "error"), [finding])


@pytest.mark.parametrize("position", [7, 100], ids=["base offset", "record"])
@pytest.mark.parametrize("is_checksummed", [False, True], ids=["in the store", "before the upload"])
def test_verify_finds_corrupt_batches_by_downloading(stopped: BrokerProcess, position: int, is_checksummed: bool):
    flip(stopped, 2, LOG, position)
    if is_checksummed:
        manifest_path, indexes_path = (segment_object(stopped, "plain", 2, suffix) for suffix in (MANIFEST, INDEXES))
        manifest, indexes = layout.decode_manifest(manifest_path.read_bytes()), indexes_path.read_bytes()
        segment, section = manifest.segment, manifest.sections["read"]
        index = decode_read_index(segment.segment_id, indexes[section.position :])
        chunk = index.chunks[0]._replace(crc=crc32c(segment_object(stopped, "plain", 2, LOG).read_bytes()))
        data = encode_read_index(segment.segment_id, index._replace(chunks=(chunk,)))
        indexes_path.write_bytes(indexes[: section.position] + data)
        sections = {**manifest.sections, "read": section._replace(crc=crc32c(data))}
        manifest_path.write_bytes(layout.encode_manifest(manifest._replace(sections=sections)))
    assert verify(stopped).findings() == []
    assert verify(stopped, "--download").findings() == [SEGMENT_ERROR]


def test_the_store_comes_from_an_option_or_the_environment(stopped: BrokerProcess, monkeypatch):
    remove_segment(stopped, "plain", 2)
    command = ("verify", *map(str, stopped.log_directories), "--jobs", "1")
    result = cli.run_unchecked(*command)
    assert result.code == 0 and "--object-store-url" in result.err
    assert cli.run_unchecked(*command, "--download").code == 2
    assert cli.run_unchecked(*command, "--object-store-url", store_directory(stopped).as_uri()).code == 1
    monkeypatch.setenv("KAFKA_ODRADEK_OBJECT_STORE_URL", store_directory(stopped).as_uri())
    assert cli.run_unchecked(*command).code == 1


def test_an_unreachable_store_is_not_mistaken_for_damage(stopped: BrokerProcess):
    shutil.rmtree(store_directory(stopped))
    assert verify(stopped) == (2, [])
    shutil.rmtree(stopped.data_directory)
    assert restore(stopped) == (2, [])
    assert not store_directory(stopped).exists()


# --- repair


def remove_index(broker: BrokerProcess) -> None:
    next(log_directory(broker, "plain-0").glob("*.timeindex")).unlink()
    next(log_directory(broker, "open-0").glob("*.timeindex")).unlink()


def corrupt_epochs(broker: BrokerProcess) -> None:
    (log_directory(broker, "plain-0") / "leader-epoch-checkpoint").write_text("?")


def lose_metadata(broker: BrokerProcess) -> None:
    path = next(log_directory(broker, "__cluster_metadata-0").glob("*.log"))
    path.write_bytes(path.read_bytes().replace(b"remote.storage.enable", b"REMOTE.STORAGE.ENABLE"))


REPAIRS: dict[str, tuple[Damage, list[tuple[int, int]]]] = {
    "indexes": (remove_index, []),
    "epochs": (corrupt_epochs, []),
    "metadata": (lose_metadata, []),
    "batch": (lambda broker: flip_bits(next(log_directory(broker, "plain-0").glob("*.log")), 200), [(5, 5)]),
    "directory": (lambda broker: shutil.rmtree(log_directory(broker, "plain-0")), [(5, 5)]),
}


@pytest.mark.parametrize(("damage", "lost_offsets"), REPAIRS.values(), ids=REPAIRS)
def test_repair_keeps_the_remote_part_of_a_log(
    original: Original, stopped: BrokerProcess, damage: Damage, lost_offsets: list
):
    damage(stopped)
    report = repair(stopped, "--execute", "--accept-metadata-loss")
    lost_lines = [line for line in report.lines if line["type"] == "lost" and "plain" in line["path"]]
    assert (report.code, [(line["firstOffset"], line["lastOffset"]) for line in lost_lines]) == (0, lost_offsets)
    assert verify(stopped).findings() == []
    assert stored_epochs(stopped) == [(0, 0), (1, 3)]
    with running(stopped) as client:
        assert fetch_offsets(client, "plain") == list(range(6 - len(lost_offsets)))
        assert client.end_offset("plain") == 6
        assert client.list_offset("plain", -2).leader_epoch == 0
        assert consume(stopped, "open") == ["committed", "tail"]
        if damage is not REPAIRS["directory"][0]:
            last = 5 - len(lost_offsets)
            assert client.append("plain", plain_batch(original.producer_id, last)) == last


# --- S3


@pytest.mark.external
def test_restore_and_verify_read_from_s3(lost: BrokerProcess, s3_location: S3Location, monkeypatch):
    segment_object(lost, "plain", 1, LOG).unlink()
    bucket = s3_location.connect()
    for path, data in read_tree(store_directory(lost)).items():
        bucket.put(str(path.relative_to(store_directory(lost))), data)
    use_environment(monkeypatch, s3_location.environment)
    lost.properties["odradek.object.store.url"] = s3_location.url
    report = restore(lost)
    assert (report.code, report.offsets("damaged"), report.offsets("downloaded")) == (1, [(1, 1)], [(2, 3)])
    assert verify(lost, "--download").findings() == [SEGMENT_ERROR]
    with running(lost):
        assert consume(lost, "events") == committed_events("old")


def test_restore_skips_the_ids_of_the_lost_schemas(lost: BrokerProcess) -> None:
    url, ids = lost.enable_schema_registry(), []
    restore(lost)
    for name in ("a", "b"):
        with running(lost):
            ids.append(register_schema(url, name))
    assert 100_000 < ids[0] == ids[1] - 1
