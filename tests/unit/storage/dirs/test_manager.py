"""Tests for LogManager: directory validation, log creation and deletion, checkpoints and shutdown."""

import errno
import os
import shutil
from contextlib import nullcontext
from mmap import PAGESIZE

import pytest

from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.protocol.uuids import format_uuid
from odradek.storage.checkpoints.first_flushes import read_first_flushes
from odradek.storage.dirs.errors import DuplicateLog, InconsistentDirs, NoUsableDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import DirLocked, InconsistentTopicId, StorageError, StorageFailure
from odradek.storage.segment.names import HIGH_WATERMARK_CHECKPOINT, LOG_START_CHECKPOINT, RECOVERY_POINT_CHECKPOINT
from odradek.storage.types import TopicPartition
from tests.support.sim import moves
from tests.support.sim.faulty_fs import FaultyFS
from tests.support.sim.logs import append, purge_deleted_logs

CONFIG = LogConfig()
TOPIC_ID = bytes(range(16))


@pytest.fixture
def start_manager(fs, clock, rng):
    """Return a function that simulates a broker startup over the given directories."""
    started = []

    def start(*paths, load=True) -> LogManager:
        manager = LogManager(fs, clock, rng, [str(path) for path in paths])
        started.append(manager)
        manager.open_dirs(1)
        if load:
            manager.load_all(lambda tp: CONFIG)
        return manager

    yield start
    for manager in started:
        manager.close(clean=False)


def kill(manager: LogManager) -> None:
    manager.close(clean=False)


def test_new_directory_is_formatted_and_keeps_meta_properties(start_manager, tmp_path):
    manager = start_manager(tmp_path / "deep" / "a")
    first = manager.dirs[0].properties
    assert len(first.cluster_id) == 22
    assert first.node_id == 1
    manager.close()
    assert (tmp_path / "deep/a/.kafka_cleanshutdown").exists()
    restarted = start_manager(tmp_path / "deep/a")
    assert restarted.dirs[0].properties == first
    assert restarted.dirs[0].had_clean_shutdown
    assert not (tmp_path / "deep/a/.kafka_cleanshutdown").exists()
    kill(restarted)
    assert not start_manager(tmp_path / "deep/a").dirs[0].had_clean_shutdown


def test_requested_cluster_id_applies_only_to_unformatted_directories(fs, clock, rng, tmp_path):
    def start_with_cluster_id(requested: str | None, *, is_rejected: bool = False) -> str:
        manager = LogManager(fs, clock, rng, [str(tmp_path / "a")])
        cluster_id = manager.open_dirs(1, requested)
        if not is_rejected:
            manager.load_all(lambda tp: CONFIG)
        manager.close()
        return cluster_id

    assert start_with_cluster_id("refused", is_rejected=True) == "refused"
    assert start_with_cluster_id("wanted") == "wanted"
    assert start_with_cluster_id("another") == "wanted"
    assert start_with_cluster_id(None) == "wanted"


def test_logs_survive_clean_and_unclean_shutdown(start_manager, tmp_path):
    tp = TopicPartition("my.topic-1", 3)
    manager = start_manager(tmp_path)
    log = manager.create(tp, TOPIC_ID, CONFIG)
    append(log, 5)
    log.increment_log_start_offset(2)
    manager.close()
    assert (tmp_path / "recovery-point-offset-checkpoint").read_bytes() == b"0\n1\nmy.topic-1 3 5\n"
    assert (tmp_path / "log-start-offset-checkpoint").read_bytes() == b"0\n1\nmy.topic-1 3 2\n"
    assert (tmp_path / "replication-offset-checkpoint").read_bytes() == b"0\n1\nmy.topic-1 3 5\n"
    manager = start_manager(tmp_path)
    log = manager.logs[tp]
    assert (log.log_start_offset, log.high_watermark, log.log_end_offset, log.recovery_point) == (2, 5, 5, 5)
    assert log.topic_id == TOPIC_ID
    append(log)
    kill(manager)
    log = start_manager(tmp_path).logs[tp]
    assert (log.log_start_offset, log.high_watermark, log.log_end_offset, log.recovery_point) == (2, 5, 6, 5)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["recovery-point-offset", "log-start-offset", "replication-offset", "cleaner-offset"])
@pytest.mark.parametrize("content", [b"", b"garbage", b"9\n1\nt 0 3\n", b"0\n7\nt 0 3\n", b"0\n1\ngone 0 3\n"])
def test_corrupt_checkpoints_lose_no_records(start_manager, tmp_path, name, content):
    tp = TopicPartition("t", 0)
    manager = start_manager(tmp_path)
    append(manager.create(tp, TOPIC_ID, CONFIG), 5)
    manager.close()
    (tmp_path / f"{name}-checkpoint").write_bytes(content)
    manager = start_manager(tmp_path)
    log = manager.logs[tp]
    assert (log.log_start_offset, log.log_end_offset) == (0, 5)
    manager.close()
    assert (tmp_path / "recovery-point-offset-checkpoint").read_bytes() == b"0\n1\nt 0 5\n"


def test_locked_directory_is_rejected_and_stale_lock_file_is_ignored(start_manager, tmp_path):
    manager = start_manager(tmp_path)
    with pytest.raises(DirLocked, match=str(tmp_path)):
        start_manager(tmp_path)
    kill(manager)
    assert (tmp_path / ".lock").exists()
    assert start_manager(tmp_path).dirs[0].is_online


def test_directory_paths_are_normalized(start_manager, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    manager = start_manager(f"{tmp_path}/A/", "./B")
    assert [log_dir.path for log_dir in manager.dirs] == [f"{tmp_path}/A", f"{tmp_path}/B"]
    for partition in range(4):
        append(manager.create(TopicPartition("t", partition), TOPIC_ID, CONFIG))
    assert {len(os.listdir(tmp_path / name)) for name in "AB"} == {4}
    manager.close()
    manager = start_manager(f"{tmp_path}/A", f"{tmp_path}/B")
    assert len(manager.logs) == 4
    kill(manager)
    (tmp_path / "link").symlink_to(tmp_path / "A")
    for other in ("A/", "link"):
        with pytest.raises(InconsistentDirs, match="twice"):
            start_manager(f"{tmp_path}/A", f"{tmp_path}/{other}")


def test_unrecognized_entries_are_not_modified(start_manager, tmp_path):
    for name in ("lost+found", "other", ".snapshot", "a_b", "x-y", "t-01"):
        (tmp_path / name).mkdir(mode=0o700)
    for name in ("README", "x.log"):
        (tmp_path / name).write_bytes(b"mine")
    (tmp_path / "dangling").symlink_to("/nonexistent")
    before = sorted(os.listdir(tmp_path))
    manager = start_manager(tmp_path)
    assert manager.logs == {}
    manager.create(TopicPartition("t", 0), TOPIC_ID, CONFIG)
    manager.delete(TopicPartition("t", 0))
    purge_deleted_logs(manager, 1 << 60)
    manager.close()
    assert set(before) <= set(os.listdir(tmp_path))


def test_deleted_log_is_renamed_immediately_and_unlinked_after_delay(start_manager, tmp_path, clock):
    tp = TopicPartition("t", 0)
    manager = start_manager(tmp_path)
    log = manager.create(tp, TOPIC_ID, CONFIG)
    append(log)
    found = log.read(0, max_bytes=1000, max_offset=1, min_one_batch=True)
    manager.delete(tp, delay_ms=60_000)
    assert tp not in manager.logs
    (name,) = [name for name in os.listdir(tmp_path) if name.startswith("t-0")]
    assert name.endswith("-delete")
    purge_deleted_logs(manager, clock.now_ms() + 59_999)
    assert (tmp_path / name).exists()
    assert purge_deleted_logs(manager, clock.now_ms() + 60_000) == 1
    assert not (tmp_path / name).exists()
    assert len(found.region.read()) == found.size
    found.region.release()
    assert manager.create(tp, TOPIC_ID, CONFIG).log_end_offset == 0


def test_interrupted_deletions_resume_at_startup(start_manager, tmp_path):
    leftover = tmp_path / f"my.topic-1-0.{'0a' * 16}-delete"
    leftover.mkdir()
    (leftover / "00000000000000000000.log").write_bytes(b"")
    manager = start_manager(tmp_path)
    assert manager.logs == {}
    purge_deleted_logs(manager, 1 << 60)
    assert not leftover.exists()


def test_interrupted_deletions_wait_until_all_directories_are_online(start_manager, tmp_path):
    """A log directory move may have renamed the log to `-delete` while its copy is in the offline directory."""
    leftover = tmp_path / "a" / f"t-0.{'0a' * 16}-delete"
    leftover.mkdir(parents=True)
    (leftover / "00000000000000000000.log").write_bytes(b"records")
    (tmp_path / "b").write_bytes(b"not mounted")
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    purge_deleted_logs(manager, 1 << 60)
    assert leftover.exists()
    manager.close()
    (tmp_path / "b").unlink()
    purge_deleted_logs(start_manager(tmp_path / "a", tmp_path / "b"), 1 << 60)
    assert not leftover.exists()


def test_stray_logs_are_renamed_and_not_loaded(start_manager, tmp_path):
    tp = TopicPartition("t", 0)
    manager = start_manager(tmp_path)
    append(manager.create(tp, TOPIC_ID, CONFIG))
    manager.mark_stray(tp)
    manager.close()
    manager = start_manager(tmp_path)
    assert manager.logs == {}
    assert [name for name in os.listdir(tmp_path) if name.endswith("-stray")]


def test_metadata_log_is_not_loaded_as_data_log(start_manager, tmp_path):
    (tmp_path / "__cluster_metadata-0").mkdir()
    assert start_manager(tmp_path).logs == {}


def test_partition_in_two_directories_is_rejected(start_manager, tmp_path):
    for name in "AB":
        (tmp_path / name / "t-0").mkdir(parents=True)
        (tmp_path / name / "t-0" / f"{0:020}.log").write_bytes(b"records")
    with pytest.raises(DuplicateLog, match="t-0"):
        start_manager(tmp_path / "A", tmp_path / "B")


@pytest.mark.parametrize("is_first_current", [True, False])
def test_log_with_current_topic_id_wins_conflict(start_manager, tmp_path, is_first_current):
    """One directory was offline while the topic was deleted and recreated in the other."""
    tp, ids = TopicPartition("t", 0), {"A": TOPIC_ID, "B": bytes(reversed(TOPIC_ID))}
    for name, topic_id in ids.items():
        manager = start_manager(tmp_path / "A", tmp_path / "B")
        manager.set_preferred_dir(tp, str(tmp_path / name))
        append(manager.create(tp, topic_id, CONFIG), 5 if name == "A" else 3)
        manager.close()
        (tmp_path / name / "t-0").rename(tmp_path / f"kept-{name}")
    for name in ids:
        (tmp_path / f"kept-{name}").rename(tmp_path / name / "t-0")
    manager = start_manager(tmp_path / "A", tmp_path / "B")
    current, other = ("A", "B") if is_first_current else ("B", "A")
    manager.resolve_topic_id_conflicts(lambda _, topic_id: topic_id == ids[current])
    assert manager.logs[tp].path == str(tmp_path / current / "t-0")
    assert manager.logs[tp].log_end_offset == (5 if current == "A" else 3)
    assert manager.dir_for_partition(tp).path == str(tmp_path / current)
    assert [name for name in os.listdir(tmp_path / other) if name.endswith("-stray")]
    append(manager.logs[tp])
    manager.close()
    assert start_manager(tmp_path / "A", tmp_path / "B").logs[tp].path == str(tmp_path / current / "t-0")


def test_log_is_not_recreated_while_its_directory_may_be_unavailable(start_manager, tmp_path):
    tp = TopicPartition("t", 0)
    manager = start_manager(tmp_path / "A", tmp_path / "B")
    in_a = manager.dirs[0].directory_id
    manager.ensure_safe_to_recreate(tp, in_a)
    manager.ensure_safe_to_recreate(tp, bytes(16))
    with pytest.raises(StorageFailure, match=r"not in log\.dirs"):
        manager.ensure_safe_to_recreate(tp, TOPIC_ID)
    manager.handle_log_dir_failure(manager.dirs[1], StorageFailure("gone", manager.dirs[1].path))
    with pytest.raises(StorageFailure, match="offline"):
        manager.ensure_safe_to_recreate(tp, in_a)


def test_inconsistent_meta_properties_are_rejected(start_manager, tmp_path):
    kill(start_manager(tmp_path / "A"))
    kill(start_manager(tmp_path / "B"))
    with pytest.raises(InconsistentDirs, match="belongs to cluster"):
        start_manager(tmp_path / "A", tmp_path / "B")
    (tmp_path / "C").mkdir()
    (tmp_path / "C/meta.properties").write_bytes((tmp_path / "A/meta.properties").read_bytes())
    with pytest.raises(InconsistentDirs, match=r"directory\.id"):
        start_manager(tmp_path / "A", tmp_path / "C")
    (tmp_path / "C/meta.properties").write_bytes(b"version=0\nbroker.id=7\ncluster.id=x\n")
    with pytest.raises(InconsistentDirs, match=r"node\.id 7"):
        start_manager(tmp_path / "C")


@pytest.mark.parametrize(("number", "is_rejected"), [(0, True), (1, True), (2, True), (99, True), (100, False)])
def test_reserved_directory_id_is_rejected(start_manager, tmp_path, number, is_rejected):
    directory_id = format_uuid(number.to_bytes(16, "big"))
    (tmp_path / "meta.properties").write_text(f"version=1\ncluster.id=x\nnode.id=1\ndirectory.id={directory_id}\n")
    with pytest.raises(InconsistentDirs, match=r"reserved directory\.id") if is_rejected else nullcontext():
        start_manager(tmp_path)


@pytest.mark.parametrize("damage", ["missing", "empty"])
def test_directory_with_metadata_log_is_not_reformatted(start_manager, tmp_path, damage):
    kill(start_manager(tmp_path))
    (tmp_path / "__cluster_metadata-0").mkdir()
    (tmp_path / "__cluster_metadata-0" / "quorum-state").write_bytes(b"{}")
    original_properties = (tmp_path / "meta.properties").read_bytes()
    (tmp_path / "meta.properties").unlink()
    if damage == "empty":
        (tmp_path / "meta.properties").touch()
    with pytest.raises(InconsistentDirs, match=r"meta\.properties is missing or empty"):
        start_manager(tmp_path)
    (tmp_path / "meta.properties").write_bytes(original_properties)
    assert start_manager(tmp_path).dirs[0].is_online


def test_log_dir_path_that_is_a_file_goes_offline(start_manager, tmp_path):
    (tmp_path / "F").write_bytes(b"")
    with pytest.raises(NoUsableDir):
        start_manager(tmp_path / "F")
    manager = start_manager(tmp_path / "F", tmp_path / "A")
    assert [log_dir.is_online for log_dir in manager.dirs] == [False, True]
    assert manager.create(TopicPartition("t", 0), TOPIC_ID, CONFIG).path == str(tmp_path / "A" / "t-0")


def test_new_logs_go_to_least_loaded_directory(start_manager, tmp_path):
    manager = start_manager(tmp_path / "A", tmp_path / "B")
    paths = [manager.create(TopicPartition("t", n), TOPIC_ID, CONFIG).path for n in range(3)]
    assert [os.path.basename(os.path.dirname(path)) for path in paths] == ["A", "B", "A"]


def test_failed_directory_drops_logs_and_gets_no_clean_shutdown_file(start_manager, tmp_path):
    manager = start_manager(tmp_path / "A", tmp_path / "B")
    for partition in range(2):
        append(manager.create(TopicPartition("t", partition), TOPIC_ID, CONFIG))
    failed = manager.dir_for_path(str(tmp_path / "A" / "t-0" / "x.log"))
    assert manager.handle_log_dir_failure(failed, StorageFailure("EIO", failed.path)) == [TopicPartition("t", 0)]
    assert list(manager.logs) == [TopicPartition("t", 1)]
    manager.close()
    assert not (tmp_path / "A/.kafka_cleanshutdown").exists()
    assert (tmp_path / "B/.kafka_cleanshutdown").exists()


def test_checkpoint_write_failure_affects_only_its_directory(start_manager, tmp_path):
    manager = start_manager(tmp_path / "A", tmp_path / "B")
    for partition in range(2):
        append(manager.create(TopicPartition("t", partition), TOPIC_ID, CONFIG))
    (tmp_path / "A" / "replication-offset-checkpoint.tmp").mkdir()
    with pytest.raises(StorageFailure) as caught:
        manager.write_checkpoints(HIGH_WATERMARK_CHECKPOINT)
    assert manager.dir_for_path(caught.value.path).path == str(tmp_path / "A")
    assert (tmp_path / "B/replication-offset-checkpoint").read_bytes() == b"0\n1\nt 1 1\n"
    manager.close()
    assert not (tmp_path / "A/.kafka_cleanshutdown").exists()
    assert (tmp_path / "B/.kafka_cleanshutdown").exists()


def test_recovery_point_beyond_log_end_is_corrected_at_startup(start_manager, tmp_path):
    """Otherwise records appended below it would be considered flushed after a crash."""
    tps = [TopicPartition("t", n) for n in range(2)]
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    for tp in tps:
        append(manager.create(tp, TOPIC_ID, CONFIG), 5)
    manager.close()
    files = [tmp_path / name / "recovery-point-offset-checkpoint" for name in "ab"]
    assert [file.read_bytes() for file in files] == [b"0\n1\nt 0 5\n", b"0\n1\nt 1 5\n"]
    files[0].write_bytes(b"0\n1\nt 0 9\n")
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    assert [manager.logs[tp].recovery_point for tp in tps] == [5, 5]
    assert [file.read_bytes() for file in files] == [b"0\n1\nt 0 5\n", b"0\n1\nt 1 5\n"]


def test_close_failure_skips_clean_shutdown_file_only_in_its_directory(start_manager, tmp_path):
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    first, second = (manager.create(TopicPartition("t", n), TOPIC_ID, CONFIG) for n in range(2))
    append(first)
    append(second)
    shutil.rmtree(first.path)
    manager.close()
    cleanly_closed_dirs = [
        path.name for path in (tmp_path / "a", tmp_path / "b") if (path / ".kafka_cleanshutdown").exists()
    ]
    assert cleanly_closed_dirs == [os.path.basename(os.path.dirname(second.path))]


def test_longest_topic_name_can_be_deleted_and_recreated(start_manager, tmp_path):
    """As in Kafka, the topic name is truncated so that the directory name has 255 characters."""
    tp = TopicPartition("n" * 249, 0)
    manager = start_manager(tmp_path)
    append(manager.create(tp, TOPIC_ID, CONFIG))
    manager.delete(tp, delay_ms=60_000)
    (name,) = [name for name in os.listdir(tmp_path) if name.startswith("n")]
    assert (len(name), name[: 255 - 42], name[-7:]) == (255, "n" * 213, "-delete")
    append(manager.create(tp, TOPIC_ID, CONFIG), 2)
    manager.close()
    manager = start_manager(tmp_path)
    assert manager.logs[tp].log_end_offset == 2
    manager.reconcile_deleted_logs({TOPIC_ID: tp.topic})
    purge_deleted_logs(manager, 1 << 60)
    assert [name for name in os.listdir(tmp_path) if name.startswith("n")] == [f"{tp.topic}-0"]


def test_topic_differing_only_in_case_leaves_the_existing_log_untouched(start_manager, tmp_path):
    manager = start_manager(tmp_path)
    manager.create(TopicPartition("events", 0), TOPIC_ID, CONFIG)
    cleaner_output = tmp_path / "events-0" / f"{0:020}.log.cleaned"
    cleaner_output.touch()
    if not (tmp_path / "Events-0").exists():
        (tmp_path / "Events-0").symlink_to("events-0")  # simulates a case-insensitive file system
    with pytest.raises(InconsistentTopicId):
        manager.create(TopicPartition("Events", 0), TOPIC_ID[::-1], CONFIG)
    assert cleaner_output.exists()


@pytest.mark.parametrize("topic_id", [TOPIC_ID, None], ids=["with topic id", "without topic id"])
def test_case_collision_survives_deletion_and_restart(start_manager, tmp_path, fs, monkeypatch, topic_id):
    lower, upper = TopicPartition("events", 0), TopicPartition("Events", 0)
    manager = start_manager(tmp_path)
    append(manager.create(lower, topic_id, CONFIG))
    # On a case-insensitive file system, the other spelling resolves but is not listed.
    if not (tmp_path / "Events-0").exists():
        (tmp_path / "Events-0").symlink_to("events-0")
    list_dir = type(fs).list_dir
    monkeypatch.setattr(
        type(fs), "list_dir", lambda *args: [entry for entry in list_dir(*args) if entry.name != "Events-0"]
    )
    for remove in (LogManager.delete, LogManager.mark_stray):
        with pytest.raises(StorageError):
            manager.create(upper, TOPIC_ID[::-1], CONFIG)
        remove(manager, upper)
        purge_deleted_logs(manager, 1 << 60)
        assert manager.dirs[0].is_online and (tmp_path / "Events-0").exists()
        kill(manager)
        manager = start_manager(tmp_path)
        assert [(tp, log.topic_id, log.log_end_offset) for tp, log in manager.logs.items()] == [(lower, topic_id, 1)]


def test_closing_threads_do_not_modify_shared_page_cache_budget(start_manager, tmp_path):
    manager = start_manager(tmp_path / "a")
    config = LogConfig(page_cache_budget_bytes=4 * PAGESIZE)
    log = manager.create(TopicPartition("t", 0), TOPIC_ID, config)
    log.append(build_batch([(None, bytes(2 * PAGESIZE))]), leader_epoch=0)
    log.durability.flush()
    log.append(build_batch([(None, bytes(8 * PAGESIZE))]), leader_epoch=0)
    budget = manager.page_cache
    assert budget.size_bytes

    (closer,) = manager.begin_closing()
    before = (budget.size_bytes, budget.dropped_bytes)
    closer.run_worker()
    assert log.is_closed and (budget.size_bytes, budget.dropped_bytes) == before


def test_recreated_log_does_not_inherit_checkpointed_offsets(start_manager, tmp_path):
    manager, tp = start_manager(tmp_path), TopicPartition("t", 0)
    append(manager.create(tp, TOPIC_ID, CONFIG), 9)
    manager.logs[tp].increment_log_start_offset(5)
    manager.close()
    manager = start_manager(tmp_path)
    manager.delete(tp)
    append(manager.create(tp, TOPIC_ID[::-1], CONFIG), 2)
    kill(manager)
    log = start_manager(tmp_path).logs[tp]
    assert (log.log_start_offset, log.log_end_offset, log.damaged_ranges()) == (0, 2, [])


@pytest.mark.parametrize("fs", [FaultyFS()])
def test_log_is_created_elsewhere_if_a_directory_cannot_be_listed(start_manager, fs, tmp_path):
    manager = start_manager(tmp_path / "a", tmp_path / "b")
    (tmp_path / "a/t-0").mkdir()
    fs.inject_fault("list_dir", tmp_path / "a", code=errno.EIO)
    assert manager.create(TopicPartition("t", 0), TOPIC_ID, CONFIG).path == str(tmp_path / "b/t-0")
    assert not manager.dirs[0].is_online


@pytest.mark.slow
@pytest.mark.parametrize("is_emptied", [False, True], ids=["removed", "emptied"])
@pytest.mark.parametrize("checkpoint", ["none", "while empty", "recovery points", "high watermarks"])
def test_log_that_is_lost_before_its_first_checkpoint_stays_offline(start_manager, tmp_path, is_emptied, checkpoint):
    manager = start_manager(tmp_path)
    flushed, empty = TopicPartition("t", 0), TopicPartition("t", 1)
    logs = [manager.create(tp, TOPIC_ID, CONFIG) for tp in (flushed, empty)]
    if checkpoint == "while empty":
        manager.write_checkpoints(RECOVERY_POINT_CHECKPOINT, HIGH_WATERMARK_CHECKPOINT)
    append(logs[0])
    logs[0].advance_high_watermark(1)
    for log in logs:
        log.flush()
    if checkpoint == "recovery points":
        manager.write_checkpoints(RECOVERY_POINT_CHECKPOINT)
    elif checkpoint == "high watermarks":
        manager.write_checkpoints(HIGH_WATERMARK_CHECKPOINT)
    kill(manager)
    for log in logs:
        shutil.rmtree(log.path)
        if is_emptied:
            os.mkdir(log.path)
    for is_clean in (False, True, True):
        manager = start_manager(tmp_path)
        log_dir = manager.dirs[0]
        with pytest.raises(StorageFailure):
            manager.ensure_safe_to_recreate(flushed, log_dir.directory_id)
        assert list(log_dir.offline_logs) == [flushed] and flushed not in manager.logs
        manager.ensure_safe_to_recreate(empty, log_dir.directory_id)
        manager.close(clean=is_clean)
    assert not (tmp_path / "first-flushes").exists()


def test_first_flush_of_a_deleted_log_does_not_apply_to_its_successor(start_manager, tmp_path, clock):
    manager, tp, other = start_manager(tmp_path), TopicPartition("t", 0), TopicPartition("u", 0)
    for log in [manager.create(key, TOPIC_ID, CONFIG) for key in (tp, other)]:
        append(log)
        log.flush()
    manager.delete(tp)
    manager.create(tp, bytes(reversed(TOPIC_ID)), CONFIG)
    kill(manager)
    for path in [*tmp_path.glob("t-0*"), tmp_path / "u-0"]:
        shutil.rmtree(path)
    with (tmp_path / "first-flushes").open("ab") as file:
        file.write(b"\0\xff\nt 0 1")  # a torn entry
    missing_logs = start_manager(tmp_path).loaders[0].missing_logs
    assert [key for key in (tp, other) if missing_logs.includes(key, TOPIC_ID)] == [other]


def test_entry_of_a_moved_log_stays_in_the_destination_until_checkpoints_cover_it(start_manager, tmp_path):
    manager, tp = start_manager(tmp_path / "a", tmp_path / "b"), TopicPartition("t", 0)
    log = manager.create(tp, TOPIC_ID, CONFIG)
    future = moves.begin_move(manager, tp, str(tmp_path / "b"))
    for _ in range(2):
        manager.write_checkpoints(RECOVERY_POINT_CHECKPOINT, HIGH_WATERMARK_CHECKPOINT)
        append(log)
        log.advance_high_watermark(log.log_end_offset)
        log.flush()
        moves.catch_up(manager, future)
        future.record_flush()
    moves.swap(manager, tp)
    manager.write_checkpoints(LOG_START_CHECKPOINT, HIGH_WATERMARK_CHECKPOINT)
    assert [read_first_flushes(PosixFileSystem(), log_dir.path) for log_dir in manager.dirs] == [{}, {tp: 2}]
    manager.write_checkpoints(RECOVERY_POINT_CHECKPOINT)
    assert not list(tmp_path.glob("*/first-flushes"))


@pytest.mark.parametrize("is_recreated", [False, True])
def test_deleted_directory_explains_a_missing_log_only_if_it_is_of_another_topic(start_manager, tmp_path, is_recreated):
    manager, tp = start_manager(tmp_path), TopicPartition("t", 0)
    append(manager.create(tp, TOPIC_ID, CONFIG))
    manager.logs[tp].flush()
    manager.retire_current_log(tp)
    kill(manager)
    manager = start_manager(tmp_path)
    with nullcontext() if is_recreated else pytest.raises(StorageFailure):
        manager.ensure_safe_to_recreate(tp, manager.dirs[0].directory_id, TOPIC_ID[::-1] if is_recreated else TOPIC_ID)


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["t", "t" * 249], ids=["short", "truncated"])
@pytest.mark.parametrize("remove", [LogManager.delete, LogManager.mark_stray])
@pytest.mark.parametrize("successor", ["never created", "flushed", "checkpointed", "created by Kafka"])
def test_directory_of_an_earlier_topic_does_not_hide_a_lost_log(start_manager, tmp_path, topic, remove, successor):
    manager, tp, new_id = start_manager(tmp_path), TopicPartition(topic, 0), TOPIC_ID[::-1]
    append(manager.create(tp, TOPIC_ID, CONFIG), 2)
    manager.logs[tp].flush()
    manager.write_checkpoints(RECOVERY_POINT_CHECKPOINT)
    remove(manager, tp)
    is_created = successor != "never created"
    if is_created:
        append(manager.create(tp, new_id, CONFIG))
        manager.logs[tp].flush()
    if successor == "created by Kafka":
        manager.close()
        (tmp_path / "first-flushes").unlink()
        manager = start_manager(tmp_path)
    manager.close(clean=is_created and successor != "flushed")
    if is_created:
        shutil.rmtree(tmp_path / f"{topic}-0")
    manager = start_manager(tmp_path)
    with pytest.raises(StorageFailure) if is_created else nullcontext():
        manager.ensure_safe_to_recreate(tp, manager.dirs[0].directory_id, new_id)


def test_lost_log_is_remembered_while_another_directory_is_offline(start_manager, tmp_path):
    manager, tp = start_manager(tmp_path / "a"), TopicPartition("t", 0)
    append(manager.create(tp, TOPIC_ID, CONFIG))
    manager.close()
    shutil.rmtree(tmp_path / "a" / "t-0")
    (tmp_path / "b").write_bytes(b"not mounted")
    for names in ("ab", "a"):
        manager = start_manager(*(tmp_path / name for name in names))
        with pytest.raises(StorageFailure):
            manager.ensure_safe_to_recreate(tp, manager.dirs[0].directory_id, TOPIC_ID)
        manager.close()


def test_first_flush_of_a_purged_log_does_not_keep_its_successor_offline(start_manager, tmp_path):
    manager, tp = start_manager(tmp_path), TopicPartition("t", 0)
    append(manager.create(tp, TOPIC_ID, CONFIG))
    manager.logs[tp].flush()
    manager.delete(tp)
    purge_deleted_logs(manager, 1 << 60)
    kill(manager)  # after the topic was recreated in the metadata
    manager = start_manager(tmp_path)
    manager.ensure_safe_to_recreate(tp, manager.dirs[0].directory_id, TOPIC_ID[::-1])
    assert manager.create(tp, TOPIC_ID[::-1], CONFIG).log_end_offset == 0


@pytest.mark.parametrize("topic", ["t", "t" * 249], ids=["short", "truncated"])
@pytest.mark.parametrize("state", ["lost", "replaced", "topic deleted"])
def test_deleted_directory_is_kept_only_if_it_is_the_last_copy(start_manager, tmp_path, topic, state):
    manager, tp = start_manager(tmp_path), TopicPartition(topic, 0)
    append(manager.create(tp, TOPIC_ID, CONFIG))  # not flushed, so the copy is the only sign of records
    manager.delete(tp)
    if state == "replaced":
        manager.create(tp, TOPIC_ID, CONFIG)
    kill(manager)
    manager = start_manager(tmp_path)
    manager.reconcile_deleted_logs({} if state == "topic deleted" else {TOPIC_ID: topic})
    purge_deleted_logs(manager, 1 << 60)
    assert len(list(tmp_path.glob("*-delete"))) == (state == "lost")
    if state == "lost":
        with pytest.raises(StorageFailure):
            manager.ensure_safe_to_recreate(tp, manager.dirs[0].directory_id, TOPIC_ID)


@pytest.mark.parametrize(
    "create", [os.mkdir, os.mkfifo, lambda path: os.symlink(path, path)], ids=["dir", "fifo", "loop"]
)
def test_entries_that_occupy_the_names_of_checkpoints_are_renamed(start_manager, tmp_path, create):
    manager, tp = start_manager(tmp_path), TopicPartition("t", 0)
    manager.create(tp, TOPIC_ID, CONFIG)
    kill(manager)
    names = ["first-flushes", "recovery-point-offset-checkpoint", "t-0/leader-epoch-checkpoint"]
    names += [*(f"{name}.tmp" for name in names), ".kafka_cleanshutdown.tmp", "t-0/flushed-offset"]
    (tmp_path / "first-flushes.1.original").mkdir()
    for name in names:
        (tmp_path / name).unlink(missing_ok=True)
        create(tmp_path / name)
    manager = start_manager(tmp_path)
    append(manager.logs[tp])
    manager.logs[tp].flush()
    assert (tmp_path / "first-flushes").is_file() and (tmp_path / "t-0/flushed-offset").is_file()
    manager.close()
    assert (tmp_path / ".kafka_cleanshutdown").exists()
    assert (
        sum(name.endswith(".original") for path in ("", "t-0") for name in os.listdir(tmp_path / path))
        == len(names) + 1
    )


def test_oversized_checkpoints_are_not_read_and_do_not_hide_first_flushes(start_manager, tmp_path):
    tps = [TopicPartition("t", partition) for partition in range(2)]
    names = ("first-flushes", "recovery-point-offset-checkpoint", "t-0/leader-epoch-checkpoint", "t-0/flushed-offset")
    for tp in tps:
        manager = start_manager(tmp_path)
        append(manager.create(tp, TOPIC_ID, CONFIG))
        manager.logs[tp].flush()
        kill(manager)
        for name in names if tp is tps[0] else ():
            with (tmp_path / name).open("ab") as file:
                file.truncate(1 << 40)  # sparse, and too large for any memory
    assert read_first_flushes(PosixFileSystem(), str(tmp_path)) == dict.fromkeys(tps, 1)
    os.truncate(tmp_path / "meta.properties", 1 << 40)
    with pytest.raises(InconsistentDirs):
        start_manager(tmp_path)
