"""Reading topics, partitions and log directories for the console."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.web.console.model import DeliverySummary, LogDirRow, TopicRow
from odradek.broker.web.console.readers.resources import read_inventory, read_topic
from odradek.broker.web.server import HttpUser
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.env.fs import DiskSpace
from odradek.storage.errors import StorageFailure
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness, fake_move
from tests.support.harnesses.partition_host import OTHER_ID

SCHEDULED = LogConfig(delivery_mode="scheduled")
CLOCK_UNCERTAINTY_MS = SCHEDULED.delivery_clock_uncertainty_ms


def batch(count: int) -> bytes:
    return bytes(build_batch([(None, b"x" * 10)] * count, timestamp=NOW_MS))


@pytest.fixture
def harness(tmp_path: Path) -> StatusHarness:
    return StatusHarness(tmp_path / "a", tmp_path / "b")


def advance_seconds(harness: StatusHarness, seconds: float) -> None:
    harness.host.clock.wall_ms += int(seconds * 1000)


async def test_topic_row_aggregates_partitions(harness: StatusHarness) -> None:
    first = harness.host.create("t", partitions=2)
    second = harness.host.manager.get("t", 1)
    first.append(batch(3))
    second.append(batch(2))
    first.log.increment_log_start_offset(1)
    size = first.log.size_bytes + second.log.size_bytes
    resources = await read_inventory(harness.context, HttpUser())
    assert resources.topics == (TopicRow("t", 2, 0, 2, size, 4, None, None, None),)


async def test_pending_records_by_topic_partition_and_total(harness: StatusHarness) -> None:
    harness.host.create("t").append(batch(3))
    assert (await read_inventory(harness.context, HttpUser())).scheduled_delivery is None
    harness.host.create("later", partitions=2, config=SCHEDULED)
    for number, delay_ms in ((0, 7_000), (0, 8_000), (1, 5_000)):
        scheduled_batch = build_batch([(None, b"x")] * 2, timestamp=NOW_MS + delay_ms)
        harness.host.manager.get("later", number).append(bytes(scheduled_batch))
    resources = await read_inventory(harness.context, HttpUser())
    assert {row.name: row.pending_count for row in resources.topics} == {"t": None, "later": 6}
    assert resources.scheduled_delivery == DeliverySummary(2, 2, 6, NOW_MS + 5_000 + CLOCK_UNCERTAINTY_MS, 0, None)
    rows = (await read_topic(harness.context, HttpUser(), "later")).partitions
    assert [(row.pending_count, row.next_due_ms) for row in rows or ()] == [
        (4, NOW_MS + 7_000 + CLOCK_UNCERTAINTY_MS),
        (2, NOW_MS + 5_000 + CLOCK_UNCERTAINTY_MS),
    ]
    harness.host.timers.advance_ms(5_000 + CLOCK_UNCERTAINTY_MS)
    resources = await read_inventory(harness.context, HttpUser())
    assert resources.scheduled_delivery == DeliverySummary(2, 1, 4, NOW_MS + 7_000 + CLOCK_UNCERTAINTY_MS, 1, 0.0)
    harness.host.set_leader("later", OTHER_ID, 1)
    assert (await read_inventory(harness.context, HttpUser())).scheduled_delivery is None


async def test_rates_available_after_first_sample(harness: StatusHarness) -> None:
    partition = harness.host.create("t")
    partition.append(batch(10))
    advance_seconds(harness, 5)
    await harness.context.sampler.take_sample()
    [row] = (await read_inventory(harness.context, HttpUser())).topics
    assert (row.records_in, row.bytes_in, row.bytes_out) == (2, len(batch(10)) / 5, 0)


async def test_non_local_partitions_count_as_offline(harness: StatusHarness) -> None:
    harness.host.create("t", partitions=3, replicas=(OTHER_ID,), leader=OTHER_ID)
    [row] = (await read_inventory(harness.context, HttpUser())).topics
    assert (row.partition_count, row.offline_count) == (3, 3)


async def test_log_dir_rows_include_space_and_future_logs(harness: StatusHarness, tmp_path: Path) -> None:
    first_dir, second_dir = harness.host.logs.dirs
    for name in ("t", "u", "v"):
        harness.host.create(name).append(batch(5))
    harness.spaces[first_dir] = DiskSpace(1000, 250)
    harness.moves.append(fake_move(harness.host, source=first_dir, destination=second_dir, future_log_bytes=77))
    harness.host.logs.cordoned_paths = frozenset({second_dir.path})
    rows = {row.path: row for row in (await read_inventory(harness.context, HttpUser())).log_dirs}
    size = len(batch(5))
    assert rows[first_dir.path] == LogDirRow(first_dir.path, True, False, "", 2, 2 * size, 1000, 250)
    assert rows[second_dir.path] == LogDirRow(second_dir.path, True, True, "", 2, size + 77, None, None)


async def test_offline_log_dir_includes_reason(harness: StatusHarness) -> None:
    first_dir, second_dir = harness.host.logs.dirs
    harness.host.create("t")
    harness.host.manager.handle_log_dir_failure(
        second_dir, StorageFailure("cannot sync: no such device", second_dir.path)
    )
    rows = {row.path: row for row in (await read_inventory(harness.context, HttpUser())).log_dirs}
    assert (rows[second_dir.path].is_online, rows[second_dir.path].offline_reason) == (
        False,
        "cannot sync: no such device",
    )
    assert rows[first_dir.path].is_online


async def test_only_log_dirs_are_listed_during_startup(harness: StatusHarness) -> None:
    harness.host.create("t")
    harness.coordinators = None
    resources = await read_inventory(harness.context, HttpUser())
    assert (resources.topics, resources.groups, resources.groups_error) == ((), (), "")
    assert [row.log_count for row in resources.log_dirs] == [None, None]
    assert await read_topic(harness.context, HttpUser(), "t") is None


async def test_partition_rows_include_offsets_and_log_dir(harness: StatusHarness) -> None:
    partition = harness.host.create("t", partitions=2)
    partition.append(batch(7))
    partition.log.increment_log_start_offset(2)
    rows = (await read_topic(harness.context, HttpUser(), "t")).partitions
    assert rows is not None
    log = partition.log
    log_dir = str(Path(log.path).parent)
    assert rows[0] == (0, 1, log_dir, 2, 7, 7, 1, log.size_bytes, *[None] * 5, False)
    assert rows[1].partition == 1
    assert await read_topic(harness.context, HttpUser(), "unknown") is None


async def test_partition_without_local_log_has_row(harness: StatusHarness) -> None:
    harness.host.create("t", replicas=(OTHER_ID,), leader=OTHER_ID)
    rows = (await read_topic(harness.context, HttpUser(), "t")).partitions
    assert rows == ((0, OTHER_ID, "", *[None] * 10, False),)
