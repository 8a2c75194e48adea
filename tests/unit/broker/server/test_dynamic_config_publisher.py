"""Dynamic broker configs are pushed to the components that cache them."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig
from odradek.broker.metadata.image import BROKER_RESOURCE, TOPIC_RESOURCE, MetadataDelta, MetadataImage
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.server.publishers import DynamicConfigPublisher, accepts_replicas
from odradek.config.resolver import ConfigResolver
from odradek.config.sources import SourcedValue
from odradek.config.views import AlterLogDirsConfig, MetricsConfig
from odradek.storage.errors import StorageFailure
from tests.support.harnesses.partition_host import NODE_ID, PartitionHost


class Harness:
    """A config publisher with two log directories, a and b."""

    def __init__(self, directory: Path, **static: str) -> None:
        self.a, self.b = str(directory / "a"), str(directory / "b")
        self.hosted = PartitionHost(Path(self.a), Path(self.b))
        self.logs = self.hosted.logs
        self.limits: list[Any] = []
        values = {"log.dirs": f"{self.a},{self.b}"} | {key.replace("_", "."): text for key, text in static.items()}
        dynamic_config = DynamicBrokerConfig(
            ConfigResolver({key: SourcedValue(text, "test") for key, text in values.items()}), NODE_ID
        )
        self.accepts_replicas = partial(accepts_replicas, dynamic_config, self.logs)
        self.recovery = SimpleNamespace(thread_count=0)
        listeners = SimpleNamespace(update_limits=self.limits.append)
        self.moves: list[AlterLogDirsConfig] = []
        moves = SimpleNamespace(reconfigure=self.moves.append)
        self.resource_limits = ResourceLimits()
        self.publisher = DynamicConfigPublisher(
            dynamic_config,
            self.logs,
            cast("Any", self.recovery),
            cast("Any", listeners),
            cast("Any", moves),
            cast("Any", SimpleNamespace(reconfigure=lambda config: None)),
            MetricsConfig(),
            self.resource_limits,
            memory_bytes=1 << 30,
        )

    def image(self, **values: str) -> MetadataImage:
        """Return an image in which this broker has these dynamic values."""
        configs = {key.replace("_", "."): text for key, text in values.items()}
        return MetadataImage("c", configs={(BROKER_RESOURCE, str(NODE_ID)): configs})


@pytest.fixture
def harness(tmp_path: Path):
    harness = Harness(tmp_path)
    yield harness
    harness.logs.close(clean=False)


def test_broker_config_change_reconfigures_components(harness: Harness) -> None:
    image = harness.image(
        cordoned_log_dirs=harness.a,
        max_connections="7",
        num_recovery_threads_per_data_dir="3",
        replica_alter_log_dirs_io_max_bytes_per_second="1000",
        odradek_metrics_families="jmx",
        odradek_metrics_per_partition="false",
    )
    harness.publisher.on_metadata_update(MetadataDelta(changed_configs=frozenset({(TOPIC_RESOURCE, "t")})), image)
    assert (harness.logs.cordoned_paths, harness.limits) == (frozenset(), [])
    harness.publisher.on_metadata_update(
        MetadataDelta(changed_configs=frozenset({(BROKER_RESOURCE, str(NODE_ID))})), image
    )
    assert harness.logs.cordoned_paths == {harness.a}
    assert harness.recovery.thread_count == 3
    assert [limits.max_connections for limits in harness.limits] == [7]
    assert [config.max_bytes_per_second for config in harness.moves] == [1000]
    assert harness.publisher.metrics_config == MetricsConfig(("jmx",), per_partition=False)


def test_state_budget_is_dynamic(harness: Harness) -> None:
    harness.publisher.apply(
        MetadataImage("c", configs={(BROKER_RESOURCE, ""): {"odradek.state.memory.bytes": "7000000"}})
    )
    assert harness.resource_limits.state_memory.maximum == 7_000_000
    harness.publisher.apply(MetadataImage("c"))
    assert harness.resource_limits.state_memory.maximum > 7_000_000


def test_accepts_replicas_while_an_online_directory_is_not_cordoned(harness: Harness) -> None:
    assert harness.accepts_replicas(harness.image())
    assert harness.accepts_replicas(harness.image(cordoned_log_dirs=harness.a))
    assert not harness.accepts_replicas(harness.image(cordoned_log_dirs="*"))
    harness.hosted.manager.handle_storage_failure(StorageFailure("I/O error", harness.b))
    assert not harness.accepts_replicas(harness.image(cordoned_log_dirs=harness.a))
    assert harness.accepts_replicas(harness.image(cordoned_log_dirs=harness.b))


def test_accepts_replicas_evaluates_unpublished_image(tmp_path: Path) -> None:
    """The controller plans operations on images that are not published yet."""
    harness = Harness(tmp_path, cordoned_log_dirs="*")
    harness.publisher.apply(harness.image())
    assert harness.logs.cordoned_paths == {harness.a, harness.b}
    assert not harness.accepts_replicas(harness.image())
    assert harness.accepts_replicas(harness.image(cordoned_log_dirs=""))
    assert harness.logs.cordoned_paths == {harness.a, harness.b}
    harness.logs.close(clean=False)


def test_delivery_config_conflict_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Static configs take effect without being validated against existing topics."""
    harness = Harness(tmp_path, log_cleanup_policy="compact")
    topics = {
        (TOPIC_RESOURCE, name): {"delivery.mode": mode} for name, mode in (("t", "scheduled"), ("u", "immediate"))
    }
    image = MetadataImage("c", configs=topics)
    harness.publisher.apply(image)
    harness.publisher.apply(image)
    assert [record.getMessage().partition(" reason=")[0] for record in caplog.records] == [
        "ignoring config that conflicts with scheduled delivery topic=t"
    ]
    harness.publisher.apply(MetadataImage("c"))
    harness.publisher.apply(image)
    assert len(caplog.records) == 2, "the conflict was resolved in between"
    harness.logs.close(clean=False)
