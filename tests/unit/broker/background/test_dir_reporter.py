"""Tests for reporting log directory events to the controller and for fatal directory failures."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

from odradek.broker.background.dir_monitor import LogDirReporter
from odradek.broker.metadata.errors import ControllerClosed
from odradek.broker.metadata.image import BROKER_RESOURCE, MetadataDelta, iter_partition_deltas
from odradek.storage.errors import StorageFailure
from odradek.storage.types import TopicPartition
from tests.support.harnesses.partition_host import PartitionHost


class FakeController:
    """Records reports and responds when the test allows it."""

    def __init__(self, host: PartitionHost) -> None:
        self._host = host
        self.offline: list[tuple[frozenset[bytes], dict[TopicPartition, bytes]]] = []
        self.assigned: list[dict[TopicPartition, bytes]] = []
        self.cordoned: list[list[bytes]] = []
        self.may_respond = asyncio.Event()
        self.failure: Exception | None = None
        self.fatal_error: Exception | None = None

    @property
    def image(self) -> Any:
        return self._host.current_image

    async def handle_directories_offline(
        self, offline: Collection[bytes], assignments: dict[TopicPartition, bytes]
    ) -> None:
        self.offline.append((frozenset(offline), assignments))
        await self.may_respond.wait()
        if self.failure is not None:
            raise self.failure

    def fail(self, failure: Exception) -> None:
        self.fatal_error = failure

    async def assign_directories(self, directories: dict[TopicPartition, bytes]) -> None:
        self.assigned.append(directories)
        if self.failure is not None:
            raise self.failure

    async def cordon_directories(self, cordoned: list[bytes]) -> None:
        self.cordoned.append(cordoned)
        if self.failure is not None:
            raise self.failure


class ReporterHarness:
    def __init__(self, tmp_path: Path, timeout_ms: int = 60_000) -> None:
        self.host = PartitionHost(*(tmp_path / name for name in "abc"))
        self.host.create("t", partitions=3)
        self.dirs = self.host.logs.dirs
        self.reasons: list[str] = []
        self.shutdown_requested = asyncio.Event()
        self.metadata_dir = self.dirs[0]
        self.controller = FakeController(self.host)
        self.reporter = LogDirReporter(
            logs=self.host.logs,
            hosting=self.host.hosting,
            controller=cast(Any, self.controller),
            is_metadata_dir=lambda log_dir: log_dir is self.metadata_dir,
            on_fatal_error=self._on_fatal_error,
            timeout_ms=timeout_ms,
        )

    def _on_fatal_error(self, reason: str) -> None:
        self.reasons.append(reason)
        self.shutdown_requested.set()

    async def fail(self, number: int) -> None:
        failure = StorageFailure("I/O error", self.dirs[number].path)
        self.host.manager.handle_storage_failure(failure)
        self.reporter.on_dir_failure(self.dirs[number], failure)
        await asyncio.sleep(0)


@pytest.fixture
async def harness(tmp_path: Path) -> ReporterHarness:
    return ReporterHarness(tmp_path)


async def test_failed_directory_and_assignments_are_reported(harness: ReporterHarness) -> None:
    await harness.fail(1)
    [(offline, assignments)] = harness.controller.offline
    assert offline == {harness.dirs[1].directory_id}
    assert assignments == {TopicPartition("t", number): harness.dirs[number].directory_id for number in range(3)}
    await harness.reporter.close()


async def test_second_report_includes_both_failed_directories(harness: ReporterHarness) -> None:
    await harness.fail(1)
    await harness.fail(2)
    assert harness.controller.offline[-1][0] == {harness.dirs[1].directory_id, harness.dirs[2].directory_id}
    assert harness.reasons == []
    await harness.reporter.close()


async def test_metadata_directory_failure_shuts_down_broker(harness: ReporterHarness) -> None:
    await harness.fail(0)
    assert harness.controller.offline == []
    assert harness.controller.fatal_error is harness.metadata_dir.failure is not None, (
        "the controller must stop writing metadata"
    )
    assert "metadata" in harness.reasons[0]
    assert "I/O error" in harness.reasons[0]


async def test_last_directory_failure_shuts_down_broker(harness: ReporterHarness) -> None:
    harness.metadata_dir = cast(Any, None)  # the metadata log has its own directory
    await harness.fail(0)
    await harness.fail(1)
    assert harness.reasons == []
    await harness.fail(2)
    assert "last log directory" in harness.reasons[0]
    await harness.reporter.close()


async def test_report_timeout_shuts_down_broker(tmp_path: Path) -> None:
    harness = ReporterHarness(tmp_path, timeout_ms=1)
    await harness.fail(1)
    await harness.shutdown_requested.wait()
    assert "log.dir.failure.timeout.ms=1 " in harness.reasons[0]
    assert harness.dirs[1].path in harness.reasons[0]


async def test_closed_controller_is_not_fatal(harness: ReporterHarness) -> None:
    harness.controller.failure = ControllerClosed("closed")
    harness.controller.may_respond.set()
    await harness.fail(1)
    await harness.reporter.close()
    assert harness.reasons == []


async def test_new_replica_assignments_are_reported(harness: ReporterHarness) -> None:
    created = tuple(iter_partition_deltas(harness.host.current_image.topics_by_name["t"]))
    harness.reporter.on_metadata_update(MetadataDelta(created_partitions=created), harness.host.current_image)
    await asyncio.sleep(0)
    assert harness.controller.assigned == [
        {TopicPartition("t", number): harness.dirs[number].directory_id for number in range(3)}
    ]


CONFIG_DELTA = MetadataDelta(changed_configs=frozenset({(BROKER_RESOURCE, "1")}))


@pytest.mark.parametrize("delta", [CONFIG_DELTA, MetadataDelta(features_changed=True)], ids=["configs", "features"])
async def test_cordoned_directories_are_reported_when_they_may_have_changed(
    harness: ReporterHarness, delta: MetadataDelta
) -> None:
    harness.host.logs.cordoned_paths = frozenset({harness.dirs[1].path, "/unknown"})
    harness.reporter.on_metadata_update(delta, replace(harness.host.current_image, features={"metadata.version": 30}))
    await asyncio.sleep(0)
    assert harness.controller.cordoned == [[harness.dirs[1].directory_id]]


async def test_cordoned_directories_are_not_reported_if_unchanged_or_unsupported(harness: ReporterHarness) -> None:
    harness.reporter.on_metadata_update(
        CONFIG_DELTA, replace(harness.host.current_image, features={"metadata.version": 29})
    )
    harness.reporter.on_metadata_update(
        MetadataDelta(), replace(harness.host.current_image, features={"metadata.version": 30})
    )
    await asyncio.sleep(0)
    assert harness.controller.cordoned == []


async def test_reports_to_closed_controller_are_dropped_silently(
    harness: ReporterHarness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.controller.failure = ControllerClosed("closed")
    created = tuple(iter_partition_deltas(harness.host.current_image.topics_by_name["t"]))
    both = CONFIG_DELTA._replace(created_partitions=created)
    harness.reporter.on_metadata_update(both, replace(harness.host.current_image, features={"metadata.version": 30}))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert harness.controller.cordoned == [[]]
    assert len(harness.controller.assigned) == 1
    assert not caplog.records
