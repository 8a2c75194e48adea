"""The catalog in `__remote_log_metadata`: durability, snapshots and failures."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import pytest

from odradek.broker.metadata.topic_names import REMOTE_LOG_METADATA
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.remote import topic_catalog
from odradek.storage.errors import RemoteStorageError
from odradek.storage.remote import catalog_log
from odradek.storage.remote.catalog_log import CATALOG_PARTITION
from odradek.storage.remote.layout import make_segment_id, split_segment_id
from tests.support.formats.batches import parse
from tests.support.formats.segment_files import segment_paths
from tests.support.harnesses.catalog import PARTITION, SEGMENT_RECORDS, CatalogHarness
from tests.support.runner.waiting import settle
from tests.support.sim.logs import read_all

Start = Callable[[], Awaitable[CatalogHarness]]


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[Start]:
    """Start a broker, after stopping the previous one."""
    runs: list[CatalogHarness] = []

    async def start() -> CatalogHarness:
        if runs:
            await runs[-1].close()
        runs.append(CatalogHarness(tmp_path / "a", tmp_path / "b", seed=len(runs) + 1))
        with suppress(RemoteStorageError):
            await runs[-1].catalog.load()
        return runs[-1]

    yield start
    await runs[-1].close()


@pytest.fixture
def frequent_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topic_catalog, "MIN_OBSOLETE_RECORDS", 10)


async def test_every_state_survives_a_restart(start: Start) -> None:
    broker = await start()
    assert (broker.catalog.remote_logs(), broker.host.image().topics_by_name) == ({}, {})
    deleted, removed, readable = [await broker.copy(index) for index in range(3)]
    await broker.delete(deleted)
    await broker.catalog.replace(removed=[removed])
    changed, unfinished = broker.new_segment(3), broker.new_segment(4)
    await broker.catalog.start_copy(changed)
    changed = changed._replace(max_timestamp=5, leader_epochs=(), pack_key="packs/1/2", data_position=1 << 40)
    await broker.catalog.replace(added=[changed])
    await broker.catalog.start_copy(unfinished)
    segments = (deleted, removed, readable, unfinished, broker.new_segment(5))
    assert [broker.catalog.is_orphan(segment.segment_id) for segment in segments] == [True, True, False, False, False]

    catalog = (await start()).catalog
    assert list(catalog.remote_logs()[PARTITION]) == [readable, changed]
    assert set(catalog.garbage()) == {removed, unfinished}
    assert [catalog.is_orphan(segment.segment_id) for segment in segments] == [True, True, False, True, False]
    assert not catalog.is_known(make_segment_id(7, 1))
    assert catalog.failure is None


@pytest.mark.usefixtures("frequent_snapshots")
async def test_log_stays_bounded_and_keeps_the_latest_writers(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_log, "MAX_WRITERS", 2)
    broker = await start()
    kept = await broker.copy(0)
    highest_ids = []
    for _ in range(3):
        for _ in range(20):
            await broker.delete(segment := await broker.copy(1))
        highest_ids.append(segment.segment_id)
        await settle(50)
        assert broker.log.segment_count == 1 and broker.log.log_end_offset - broker.log.log_start_offset <= 12
        broker = await start()
    assert list(broker.catalog.remote_log(PARTITION)) == [kept]
    assert [broker.catalog.is_orphan(segment_id) for segment_id in highest_ids] == [False, True, True]
    writer_id, number = split_segment_id(highest_ids[-1])
    assert not broker.catalog.is_known(make_segment_id(writer_id, number + 1))


async def test_concurrent_changes_share_a_flush_and_are_invisible_until_it_ends(start: Start) -> None:
    broker = await start()
    first = await broker.copy(0)
    segments = [broker.new_segment(0, PARTITION._replace(partition=index)) for index in range(1, 9)]
    await asyncio.gather(*map(broker.catalog.start_copy, segments))
    await settle(50)
    broker.executors.is_blocked = lambda pool: True
    changes = asyncio.gather(
        broker.catalog.replace(removed=[first]), *(broker.catalog.replace(added=[s]) for s in segments)
    )
    await settle(50)
    assert (list(broker.catalog.remote_logs()), changes.done()) == ([PARTITION], False)
    broker.catalog.abandon_copy(segments[0])
    assert not broker.catalog.garbage()
    broker.executors.release()
    await broker.run_until(changes.done)
    assert list(broker.catalog.remote_logs()) == [segment.partition for segment in segments]
    assert broker.log.recovery_point == broker.log.log_end_offset


async def test_overlapping_segment_is_rejected_unless_it_replaces_the_other(start: Start) -> None:
    broker = await start()
    old, rejected, replacement = (broker.new_segment(0) for _ in range(3))
    await asyncio.gather(*map(broker.catalog.start_copy, (old, rejected, replacement)))
    results = await asyncio.gather(
        broker.catalog.replace(added=[old]), broker.catalog.replace(added=[rejected]), return_exceptions=True
    )
    assert [type(result) for result in results] == [type(None), RemoteStorageError]
    await broker.catalog.replace(removed=[old], added=[replacement])
    assert parse(read_all(broker.log))[-1].count == 2
    for catalog in (broker.catalog, (await start()).catalog):
        assert (list(catalog.remote_log(PARTITION)), set(catalog.garbage())) == ([replacement], {old, rejected})


async def test_loading_flushes_the_records_that_it_has_read(start: Start) -> None:
    broker = await start()
    await broker.copy(0)
    broker.host.manager.get(*CATALOG_PARTITION).append_marker(TransactionMarker(5, 0, False, 0, 1))
    assert broker.log.recovery_point < broker.log.log_end_offset
    broker.catalog.is_loaded = False
    await broker.catalog.load()
    assert broker.log.recovery_point == broker.log.log_end_offset


async def test_transaction_marker_in_the_log_is_ignored(start: Start) -> None:
    broker = await start()
    first = await broker.copy(0)
    broker.host.manager.get(REMOTE_LOG_METADATA, 0).append_marker(TransactionMarker(5, 0, False, 0, 1))
    second = await broker.copy(1)
    assert list((await start()).catalog.remote_log(PARTITION)) == [first, second]


async def test_failure_ends_when_the_topic_can_be_created(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topic_catalog, "PROBE_INTERVAL_S", 0)
    broker = await start()
    broker.can_create_topic = False
    with pytest.raises(RemoteStorageError):
        await broker.copy(0)
    assert broker.catalog.failure is not None
    broker.can_create_topic = True
    await broker.run_until(lambda: broker.catalog.failure is None)
    segment = await broker.copy(0)
    catalog = (await start()).catalog
    assert (list(catalog.remote_log(PARTITION)), catalog.garbage()) == ([segment], [])


async def test_change_that_times_out_blocks_others_until_its_outcome_is_known(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = await start()
    catalog = broker.catalog
    await broker.delete(deleted := await broker.copy(0))
    await catalog.start_copy(segment := broker.new_segment(1))
    broker.executors.is_blocked = lambda pool: True
    with monkeypatch.context() as patch, pytest.raises(RemoteStorageError):
        patch.setattr(topic_catalog, "WRITE_TIMEOUT_S", 0.01)
        await catalog.replace(added=[segment])
    with pytest.raises(RemoteStorageError):
        await broker.copy(2)
    assert catalog.failure and not catalog.is_orphan(deleted.segment_id) and not catalog.garbage()
    broker.executors.is_blocked = lambda pool: False
    broker.executors.release(len(broker.executors.waiting))
    await broker.run_until(lambda: catalog.failure is None)
    assert list(catalog.remote_log(PARTITION)) == [segment] and catalog.is_orphan(deleted.segment_id)


async def test_directory_failure_during_a_flush_protects_the_added_segment(start: Start) -> None:
    broker = await start()
    await broker.catalog.start_copy(segment := broker.new_segment(0))
    broker.executors.is_blocked = lambda pool: True
    change = asyncio.ensure_future(broker.catalog.replace(added=[segment]))
    await settle(50)
    broker.fail(Path(broker.log.path).parent)
    with pytest.raises(RemoteStorageError):
        await change
    broker.catalog.abandon_copy(segment)
    assert broker.catalog.failure and not broker.catalog.garbage() and not broker.catalog.is_orphan(segment.segment_id)


@pytest.mark.usefixtures("frequent_snapshots")
async def test_catalog_moves_to_another_log_dir_while_it_changes(start: Start, tmp_path: Path) -> None:
    broker = await start()
    await broker.moves.start()
    segments = [await broker.copy(0)]
    for name in "baba":
        await broker.moves.alter(CATALOG_PARTITION, str(tmp_path / name))
        while Path(broker.log.path).parent.name != name:
            segments.append(await broker.copy(segments[-1].end_offset // SEGMENT_RECORDS))
            await broker.delete(segments.pop(0))
    assert list((await start()).catalog.remote_log(PARTITION)) == segments


def flip_bit(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


DAMAGE = {
    "flipped bit": lambda paths: flip_bit(paths[1]),
    "missing first segment": lambda paths: paths[0].unlink(),
    "missing middle segment": lambda paths: paths[1].unlink(),
    "truncated segment": lambda paths: paths[1].write_bytes(parse(paths[1].read_bytes())[0].raw),
}


@pytest.mark.parametrize("damage", DAMAGE)
async def test_damaged_catalog_is_never_partial(start: Start, damage: str) -> None:
    broker = await start()
    for index in range(3):
        segment = await broker.copy(index)
        broker.log.roll()
    await broker.catalog.replace(removed=[segment])
    DAMAGE[damage](segment_paths(Path(broker.log.path).parent, REMOTE_LOG_METADATA))
    catalog = (await start()).catalog
    assert catalog.failure and not catalog.garbage() and not catalog.is_orphan(segment.segment_id)
    for call in (lambda: catalog.remote_log(PARTITION), catalog.remote_logs):
        with pytest.raises(RemoteStorageError):
            call()
    with pytest.raises(RemoteStorageError):
        await catalog.start_copy(segment)
