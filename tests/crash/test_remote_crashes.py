"""Fails and crashes a broker at each step of copying and deleting remote segments.

The scenario copies segments and deletes them by DeleteRecords, retention, disabling tiered storage and topic deletion.
At all times, the store holds what a restore needs. After each crash:

- The records from the log start offset on are readable, and include all that were ever written to the store.
- Only records that were to be deleted are gone, and acknowledged deletions are not reversed.
- Copying resumes, and in the end the store holds exactly the objects of the remaining segments.
"""

from __future__ import annotations

import asyncio
import copy
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

import pytest

from odradek.broker.background.tiering.context import TieringContext
from odradek.broker.background.tiering.deletion import OrphanSweep
from odradek.broker.background.tiering.manager import RemoteLogManager
from odradek.broker.remote.store import ObjectStore
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.server.broker import Broker
from odradek.config.loader import load_config
from odradek.storage.env.disk import Disk
from odradek.storage.env.posix import PosixFile
from odradek.storage.errors import RemoteStorageError, StorageFailure
from odradek.storage.remote.layout import (
    CLAIMS_PREFIX,
    CLUSTER_KEY,
    INDEXES_SUFFIX,
    LOG_SUFFIX,
    MANIFEST_SUFFIX,
    decode_manifest,
    decode_topic_descriptor,
    segment_key,
)
from odradek.storage.segment.names import LOG_START_CHECKPOINT
from tests.crash.remote_steps import KILL_STEP_ENV, STEPS, watch_steps
from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.tiered import append_numbered, create_tiered_topic, read_numbered, tiered_properties
from tests.support.clients.admin import delete_records, set_configs
from tests.support.clients.raw_client import ConnectionClosed, RawClient, eventually
from tests.support.clients.transactional_producer import RawProducer
from tests.support.formats import batches
from tests.support.formats.segment_files import segment_paths
from tests.support.runner.sweeps import sampled, sized
from tests.support.sim.crash_fs import CrashFS

T = TypeVar("T")

TOPIC = "t"
MARKER_OFFSET = 2
"""Offset 0 is in a transaction. Its abort marker is in the segment of offset 1; all other records start a segment."""
SUFFIXES = (INDEXES_SUFFIX, LOG_SUFFIX, MANIFEST_SUFFIX)
START_MS = int(time.time() * 1000)
PROPERTIES = {
    "remote.log.manager.task.interval.ms": "10",
    "remote.log.manager.task.retry.backoff.ms": "1",
    "log.retention.check.interval.ms": "10",
    "transaction.state.log.num.partitions": "1",
    "log.index.size.max.bytes": "1200",
    "log.cleaner.enable": "false",
}


@dataclass
class History:
    """The operations that the client has requested and those that the broker has acknowledged."""

    is_created: bool = False
    copied_end: int = 0
    requested_start: int = 0
    acked_start: int = 0
    may_lack_descriptor: bool = False
    is_deletion_requested: bool = False
    is_deleted: bool = False


class Session(NamedTuple):
    """A connection to a running broker whose log directory and store are `root`/data and `root`/store."""

    client: RawClient
    root: Path
    is_killed: Callable[[], bool] = lambda: False

    def wait_until(self, check: Callable[[], bool]) -> None:
        eventually(lambda: self.is_killed() or check(), interval_s=0.005)
        if self.is_killed():
            raise ConnectionClosed

    def append(self, count: int, producer: RawProducer | None = None) -> int:
        start = self.client.end_offset(TOPIC)
        for offset in range(start, start + count):
            timestamp = START_MS + 1_800_000 + 1000 * offset  # later than that of the marker, which must not roll
            if producer is None:
                assert self.client.append(TOPIC, batches.from_values(str(offset), timestamp=timestamp)) == offset
            else:
                assert producer.produce(TOPIC, producer.batch(str(offset), timestamp=timestamp)).error_code == 0
        return start + count

    def list_keys(self) -> list[str]:
        store = self.root / "store"
        paths = (Path(directory, name) for directory, _, names in os.walk(store) for name in names)
        keys = (str(path.relative_to(store)) for path in paths)
        return sorted(key for key in keys if not key.startswith((CLUSTER_KEY, CLAIMS_PREFIX)))

    def wait_until_settled(self) -> None:
        """Wait until only the active segment is local, and the store has exactly the earlier segments."""

        def is_settled() -> bool:
            start, local = self.client.start_offset(TOPIC), segment_paths(self.root / "data", TOPIC)
            assert len(local) == 1, local
            keys = [key for key in self.list_keys() if not key.endswith("/topic.json")]
            manifests = [self.root / "store" / key for key in keys if key.endswith(MANIFEST_SUFFIX)]
            segments = [decode_manifest(path.read_bytes()).segment for path in manifests]
            assert keys == [segment_key(segment, suffix) for segment in segments for suffix in SUFFIXES]
            assert all(segment.end_offset > start for segment in segments), (start, keys)
            ends = [start, *(segment.end_offset for segment in segments)]
            assert [max(start, offset) for offset in (*(s.base_offset for s in segments), int(local[0].stem))] == ends
            return True

        self.wait_until(is_settled)

    def wait_until_store_is_empty(self) -> None:
        def is_empty() -> bool:
            assert not self.list_keys(), self.list_keys()
            return True

        self.wait_until(is_empty)


def is_marker(batch: batches.Batch) -> bool:
    return bool(batch.attributes & batches.CONTROL)


def run_scenario(session: Session, history: History) -> None:
    client = session.client

    def append_and_settle(count: int) -> int:
        end = session.append(count)
        session.wait_until_settled()
        history.copied_end = end - 1
        return end

    producer = RawProducer(client, "id").init()
    create_tiered_topic(client, TOPIC, segment_ms="1")
    history.is_created = True
    producer.add_partitions(TOPIC, 0)
    session.append(1, producer)
    session.append(1)
    assert producer.end(commit=False) == 0
    session.wait_until(lambda: client.end_offset(TOPIC) > MARKER_OFFSET)
    session.wait_until_settled()
    append_and_settle(3)

    history.requested_start = 3
    assert delete_records(client, TOPIC, 3).error_code == 0
    history.acked_start = 3
    session.wait_until_settled()
    assert read_numbered(session.client, TOPIC) == range(3, 6)

    history.requested_start = 5
    set_configs(client, TOPIC, retention_bytes="1")
    session.wait_until(lambda: client.start_offset(TOPIC) == 5)
    set_configs(client, TOPIC, retention_bytes="-1")
    append_and_settle(2)

    history.requested_start, history.may_lack_descriptor = 7, True
    set_configs(client, TOPIC, remote_storage_enable="false", remote_log_delete_on_disable="true")
    history.acked_start = 7
    set_configs(client, TOPIC, remote_storage_enable="true", remote_log_delete_on_disable="false")
    append_and_settle(2)
    assert read_numbered(session.client, TOPIC) == range(7, 10)

    history.is_deletion_requested = True
    assert client.request("delete_topics", 6, topics=[{"name": TOPIC}], timeout_ms=15000).responses[0].error_code == 0
    history.is_deleted = True
    session.wait_until_store_is_empty()


def check_restorable(objects: Mapping[str, bytes], history: History) -> None:
    """Check that the manifests describe complete segments, without a gap after the log start offset in topic.json."""
    stems = [key.removesuffix(".rsm-manifest") for key in objects if key.endswith(".rsm-manifest")]
    assert all(f"{stem}.log" in objects and f"{stem}.indexes" in objects for stem in stems)
    descriptors = [decode_topic_descriptor(data) for key, data in objects.items() if key.endswith("/topic.json")]
    assert descriptors or not stems or history.may_lack_descriptor
    for descriptor in descriptors:
        [start], offsets = descriptor.log_start_offsets, {int(Path(stem).name[:20]) for stem in stems}
        assert start <= history.requested_start
        assert set(range(start, max([history.copied_end, *offsets]))) <= offsets | {MARKER_OFFSET}


def check_recovery(session: Session, history: History, lost: Collection[int] = ()) -> None:
    if TOPIC not in session.client.topic_names():
        assert history.is_deletion_requested or not history.is_created
    else:
        assert not history.is_deleted
        RawProducer(session.client, "id").init()  # completes the transaction, which may append another marker
        offsets = read_numbered(session.client, TOPIC, lost=lost)
        assert history.acked_start <= offsets.start <= history.requested_start
        assert offsets.stop >= history.copied_end
        set_configs(session.client, TOPIC, retention_bytes="-1", remote_storage_enable="true")
        session.append(2)
        session.wait_until_settled()
        read_numbered(session.client, TOPIC, lost=[offset for offset in lost if offset in offsets])
        session.client.delete_topic(TOPIC)
    session.wait_until_store_is_empty()


# --- a broker in this process ---


async def run_broker(root: Path, use: Callable[[Session], None]) -> None:
    properties = tiered_properties(root / "store") | PROPERTIES
    properties |= {"log.dirs": str(root / "data"), "listeners": "PLAINTEXT://127.0.0.1:0", "odradek.http.listener": ""}
    resolver = load_config(None, {}, [f"{name}={value}" for name, value in properties.items()]).resolver
    broker = Broker(resolver, open_files_limit=1024)
    await broker.start()

    def connect_and_use() -> None:
        with RawClient(("127.0.0.1", broker.listeners[0].port)) as client:
            use(Session(client, root))

    try:
        await asyncio.to_thread(connect_and_use)
    finally:
        assert await broker.stop() == 0


class StoreMirror:
    """The objects of a `file://` store as of the completed requests, which unlike its directory is consistent."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.objects: dict[str, bytes] = {}

    def on_step(self, step: str, keys: Sequence[str]) -> None:
        for key in keys:
            if step.startswith("after put"):
                self.objects[key] = (self.directory / key).read_bytes()
            elif step.startswith("after delete"):
                self.objects.pop(key, None)

    def copy_to(self, target: Path) -> None:
        for key, data in {**self.objects, CLUSTER_KEY: (self.directory / CLUSTER_KEY).read_bytes()}.items():
            (target / key).parent.mkdir(parents=True, exist_ok=True)
            (target / key).write_bytes(data)


@pytest.mark.parametrize("failing_steps", [STEPS[::2], STEPS[1::2]], ids=["before", "after"])
async def test_failed_operations_are_repeated(tmp_path: Path, monkeypatch, failing_steps: Sequence[str]):
    history, mirror = History(), StoreMirror(tmp_path / "store")
    counts, violations = dict.fromkeys(failing_steps, 0), []

    def on_step(step: str, keys: Sequence[str]) -> None:
        mirror.on_step(step, keys)
        try:
            check_restorable(mirror.objects, history)
        except AssertionError as error:
            violations.append((step, error))
        if step in counts:
            counts[step] += 1
            if counts[step] % (2 * len(counts) + 1) == 1:  # rarely enough for a sequence of steps to succeed
                raise RemoteStorageError("injected failure")

    watch_steps(monkeypatch.setattr, on_step)
    await run_broker(tmp_path, lambda session: run_scenario(session, history))
    assert all(counts.values()) and not violations


async def test_a_stuck_request_blocks_neither_other_partitions_nor_shutdown(tmp_path: Path, monkeypatch):
    put, stuck_keys = ObjectStore.put, []

    async def put_or_hang(store: ObjectStore, key: str, data: bytes, **options: bool) -> None:
        if key.startswith(("stuck-", "deleted-")) and key.endswith(LOG_SUFFIX):
            stuck_keys.append(key)
            await asyncio.Event().wait()
        await put(store, key, data, **options)

    def use(session: Session) -> None:
        for topic in ("stuck", "deleted"):
            create_tiered_topic(session.client, topic, segment_ms="1")
            append_numbered(session.client, topic, 3)
        session.wait_until(lambda: len(stuck_keys) == 2)
        session.client.delete_topic("deleted")
        create_tiered_topic(session.client, TOPIC, segment_ms="1")
        session.append(3)
        session.wait_until(lambda: len(segment_paths(tmp_path / "data", TOPIC)) == 1)
        session.wait_until(lambda: not any(key.startswith("deleted-") for key in session.list_keys()))
        assert len(segment_paths(tmp_path / "data", "stuck")) == 3

    monkeypatch.setattr(ObjectStore, "put", put_or_hang)
    await run_broker(tmp_path, use)


async def test_parts_are_sent_in_parallel_only_for_a_backlog(tmp_path: Path, monkeypatch):
    put, modes = ObjectStore.put, []

    async def record_mode(store: ObjectStore, key: str, data: bytes, **options: bool) -> None:
        if key.endswith(LOG_SUFFIX):
            modes.append(options["is_parallel"])
        await put(store, key, data, **options)

    def use(session: Session) -> None:
        create_tiered_topic(session.client, TOPIC, segment_ms="1", remote_storage_enable="false")
        session.append(3)
        set_configs(session.client, TOPIC, remote_storage_enable="true")
        session.wait_until(lambda: len(segment_paths(tmp_path / "data", TOPIC)) == 1)
        session.append(1)
        session.wait_until(lambda: len(modes) == 3)

    monkeypatch.setattr(ObjectStore, "put", record_mode)
    await run_broker(tmp_path, use)
    assert modes == [True, True, False]


async def test_a_segment_is_not_copied_before_the_marker_of_its_transaction_is_flushed(tmp_path: Path, monkeypatch):
    sync, may_sync = PosixFile.sync, threading.Event()

    def sync_when_allowed(file: PosixFile) -> None:
        if file.path.endswith(f"/{TOPIC}-0/{1:020}.log"):
            may_sync.wait()
        sync(file)

    def use(session: Session) -> None:
        client = session.client
        try:
            producer = RawProducer(client, "id").init()
            create_tiered_topic(client, TOPIC, segment_ms="1")
            producer.add_partitions(TOPIC, 0)
            session.append(1, producer)
            session.append(1)
            assert producer.end(commit=False) == 0
            session.wait_until(lambda: client.list_offset(TOPIC, -1, isolation=1).offset > MARKER_OFFSET)
            create_tiered_topic(client, "other", segment_ms="1", retention_ms="1")
            append_numbered(client, "other", 1)
            session.wait_until(lambda: client.start_offset("other") == 1)  # rolled, copied and expired
            assert not [key for key in session.list_keys() if key.startswith(f"{TOPIC}-")]
        finally:
            may_sync.set()
        session.wait_until_settled()

    monkeypatch.setattr(PosixFile, "sync", sync_when_allowed)
    await run_broker(tmp_path, use)


async def test_total_retention_checkpoints_the_log_start_before_it_removes_segments(tmp_path: Path, monkeypatch):
    checkpoints = []

    def on_step(step: str, keys: Sequence[str]) -> None:
        if step == "before remove":
            checkpoints.append((tmp_path / "data" / LOG_START_CHECKPOINT).read_text().splitlines())

    def use(session: Session) -> None:
        create_tiered_topic(session.client, TOPIC, segment_ms="1")
        session.append(3)
        session.wait_until_settled()
        set_configs(session.client, TOPIC, retention_bytes="1")
        session.wait_until(lambda: bool(checkpoints))

    watch_steps(monkeypatch.setattr, on_step)
    await run_broker(tmp_path, use)
    assert f"{TOPIC} 0 2" in checkpoints[0]


async def test_total_retention_removes_nothing_while_the_checkpoint_fails(tmp_path: Path, monkeypatch):
    steps, initialize = [], RemoteLogManager.__init__

    def initialize_with_failing_checkpoint(self: RemoteLogManager, *, context: TieringContext, **options) -> None:
        async def fail() -> dict[Disk, StorageFailure]:
            steps.append("checkpoint")
            return {partition.log.disk: StorageFailure("injected failure") for partition in context.partitions}

        initialize(self, context=context, **options | {"checkpoint_log_start_offsets": fail})

    def use(session: Session) -> None:
        create_tiered_topic(session.client, TOPIC, segment_ms="1", retention_bytes="1")
        session.append(2)
        session.wait_until(lambda: steps.count("checkpoint") > 1 or "before remove" in steps)

    monkeypatch.setattr(RemoteLogManager, "__init__", initialize_with_failing_checkpoint)
    watch_steps(monkeypatch.setattr, lambda step, keys: steps.append(step))
    await run_broker(tmp_path, use)
    assert "before remove" not in steps


async def test_the_sweep_keeps_removed_segments_until_the_descriptor_is_updated(tmp_path: Path, monkeypatch):
    is_failing, is_removed, sweeps, sweep = threading.Event(), threading.Event(), [], OrphanSweep.run

    def on_step(step: str, keys: Sequence[str]) -> None:
        if step == "before put json" and is_failing.is_set():
            raise RemoteStorageError("injected failure")
        if step == "after remove":
            is_removed.set()

    async def count_sweep(self: OrphanSweep) -> None:
        began_after_removal = is_removed.is_set()
        await sweep(self)
        sweeps.append(began_after_removal)

    def use(session: Session) -> None:
        create_tiered_topic(session.client, TOPIC, segment_ms="1")
        session.append(3)
        session.wait_until_settled()
        keys = {key for key in session.list_keys() if key.endswith(SUFFIXES)}
        is_failing.set()
        assert delete_records(session.client, TOPIC, 1).error_code == 0
        session.wait_until(lambda: any(sweeps))
        assert keys <= set(session.list_keys())
        is_failing.clear()
        session.wait_until_settled()

    monkeypatch.setitem(PROPERTIES, "odradek.remote.orphan.sweep.interval.ms", "10")
    monkeypatch.setattr(OrphanSweep, "run", count_sweep)
    watch_steps(monkeypatch.setattr, on_step)
    await run_broker(tmp_path, use)


async def test_the_sweep_deletes_each_orphan_once_and_its_manifest_first(tmp_path: Path, monkeypatch):
    deleted, run = [], OrphanSweep.run
    may_sweep, store = threading.Event(), tmp_path / "store"

    async def run_when_allowed(self: OrphanSweep) -> None:
        if may_sweep.is_set():
            await run(self)

    def use(session: Session) -> None:
        create_tiered_topic(session.client, TOPIC, segment_ms="1")
        session.append(3)
        session.wait_until_settled()
        orphans = session.list_keys()[:3]
        assert delete_records(session.client, TOPIC, 1).error_code == 0
        session.wait_until(lambda: "after finish deletion" in steps)
        deleted.clear()
        for key in orphans:
            (store / key).touch()
        may_sweep.set()
        session.wait_until(lambda: not any((store / key).exists() for key in orphans))
        assert (deleted[0], sorted(deleted)) == (orphans[2], orphans)

    def on_step(step: str, keys: Sequence[str]) -> None:
        steps.append(step)
        deleted.extend(keys if step.startswith("before delete") else ())

    steps: list[str] = []
    monkeypatch.setitem(PROPERTIES, "odradek.remote.orphan.sweep.interval.ms", "10")
    monkeypatch.setattr(OrphanSweep, "run", run_when_allowed)
    watch_steps(monkeypatch.setattr, on_step)
    await run_broker(tmp_path, use)


async def test_a_failed_sweep_is_retried_before_its_next_interval(tmp_path: Path, monkeypatch):
    attempts = []

    async def fail_twice(self: OrphanSweep) -> None:
        attempts.append(self)
        if len(attempts) <= 2:
            raise RemoteStorageError("outage")

    monkeypatch.setattr(OrphanSweep, "run", fail_twice)
    await run_broker(tmp_path, lambda session: session.wait_until(lambda: len(attempts) >= 3))
    assert len(attempts) == 3


async def test_deleting_a_topic_while_an_upload_opens_its_segment_logs_no_error(tmp_path: Path, monkeypatch, caplog):
    is_opening, is_deleted, run = threading.Event(), threading.Event(), Executors.run

    def run_after_deletion(call: Callable[[], T]) -> T:
        is_opening.set()
        assert is_deleted.wait(60)
        return call()

    async def delay_uploads(self: Executors, pool: Pool, call: Callable[[], T], *tenant: str, **disks: Disk) -> T:
        is_upload = pool is Pool.BACKGROUND
        return await run(self, pool, partial(run_after_deletion, call) if is_upload else call, *tenant, **disks)

    def use(session: Session) -> None:
        create_tiered_topic(session.client, TOPIC, segment_ms="1")
        session.append(2)
        session.wait_until(is_opening.is_set)
        session.client.delete_topic(TOPIC)
        session.wait_until(lambda: not (tmp_path / "data" / f"{TOPIC}-0").exists())
        is_deleted.set()
        session.wait_until_store_is_empty()

    monkeypatch.setattr(Executors, "run", delay_uploads)
    await run_broker(tmp_path, use)
    assert not [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]


async def run_io_inline(self: Executors, pool: Pool, call: Callable[[], T], *tenant: str, **disks: Disk) -> T:
    """Keep all file operations on one thread, which CrashFS requires."""
    await asyncio.sleep(0)
    return call()


async def test_power_failure_at_each_step(tmp_path: Path, monkeypatch, rng):
    root = tmp_path / "original"
    (root / "data").mkdir(parents=True)
    history, mirror, fs = History(), StoreMirror(root / "store"), CrashFS(str(root / "data"))
    crashes: list[tuple[str, Path, History]] = []
    steps: set[str] = set()

    def on_step(step: str, keys: Sequence[str]) -> None:
        mirror.on_step(step, keys)
        steps.add(step)
        if rng.randrange(sized(12, full=1)) == 0:
            image = tmp_path / str(len(crashes))
            crashes.append((step, image, copy.copy(history)))
            fs.write_crash_image(str(image / "data"), rng.getrandbits(32))
            mirror.copy_to(image / "store")

    with monkeypatch.context() as patches:
        patches.setattr("odradek.broker.server.environment.PosixFileSystem", lambda *_, **__: fs)
        patches.setattr(Executors, "run", run_io_inline)
        watch_steps(patches.setattr, on_step)
        await run_broker(root, lambda session: run_scenario(session, history))
    assert steps == set(STEPS)
    for step, image, crashed in crashes:
        print(f"power failure {step}: {crashed}")
        check_uploads_were_flushed(image)
        lost = find_lost_before_later_records(image)
        assert all(offset >= crashed.copied_end for offset in lost)
        await run_broker(image, partial(check_recovery, history=crashed, lost=lost))


def find_lost_before_later_records(image: Path) -> set[int]:
    """Return the offsets of the rolled segments that lost their unflushed record while a later segment kept some data.

    If that data is an intact batch, recovery keeps it and leaves a gap, as Kafka does.
    """
    paths = segment_paths(image / "data", TOPIC)
    last = max((int(path.stem) for path in paths if path.stat().st_size), default=0)
    return {int(path.stem) for path in paths if not path.stat().st_size and MARKER_OFFSET < int(path.stem) < last}


def check_uploads_were_flushed(image: Path) -> None:
    """Check that the local log has lost no uploaded record, and reaches past the marker that decided them."""
    uploaded = [int(path.name[:20]) for path in image.glob("store/*/0/*.log")]
    if uploaded and (local := segment_paths(image / "data", TOPIC)):
        has_marker = int(local[-1].stem) > MARKER_OFFSET or any(map(is_marker, batches.parse(local[-1].read_bytes())))
        assert int(local[-1].stem) > max(uploaded) and has_marker
        assert all(path.stat().st_size for path in local if int(path.stem) <= max(uploaded))


# --- a broker process ---


class KillStepBroker(BrokerProcess):
    def command(self) -> list[str]:
        return [sys.executable, "-m", "tests.crash.remote_steps", "serve", str(self.properties_path)]


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("step", sampled(STEPS, one_in=5))
def test_sigkill_at_each_step(tmp_path: Path, step: str):
    properties, history = tiered_properties(tmp_path / "store") | PROPERTIES, History()
    broker = KillStepBroker(tmp_path, properties, environment={KILL_STEP_ENV: step})
    try:
        broker.start()
        with RawClient((broker.host, broker.port)) as client, suppress(ConnectionClosed, OSError):
            run_scenario(Session(client, tmp_path, lambda: broker.process.poll() is not None), history)
        assert broker.wait() == -signal.SIGKILL
        broker.environment.clear()
        broker.start()
        with RawClient((broker.host, broker.port)) as client:
            check_recovery(Session(client, tmp_path), history)
    finally:
        broker.close()
    assert not broker.logged_errors()
