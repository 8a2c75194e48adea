"""The copy lag, the delete lag and the faults of the remote tier, in the metrics and on the console."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.remote.store import ObjectStore
from odradek.broker.security.acl import CLUSTER_DESCRIBE, CLUSTER_RESOURCE_NAME, TOPIC_DESCRIBE
from odradek.broker.web.console.formatting import format_bytes
from odradek.broker.web.console.readers.health import read_broker_summary
from odradek.broker.web.server import HttpRequest
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import RemoteStorageError
from odradek.storage.remote.metadata import RemoteLog, RemoteSegment, TopicIdPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness
from tests.support.harnesses.metrics import build_metrics_harness
from tests.support.harnesses.monitored_remote import fake_remote_monitor
from tests.support.harnesses.monitored_security import FakeSecurity, create_acl
from tests.support.harnesses.partition_host import PartitionHost

KAFKA = "kafka_server_brokertopicmetrics_remote"
BATCH = build_batch([(None, bytes(600))], timestamp=NOW_MS)
SECRET = TopicIdPartition(bytes(16), "secret", 0)


def remote_segment(size: int) -> RemoteSegment:
    return RemoteSegment(SECRET, bytes(16), 0, 1, NOW_MS, (), size, 0, 0)


def create_tiered(host: PartitionHost, topic: str, remote_bytes: int, **configs) -> None:
    """Create four segments a second apart, of which the first is also remote."""
    config = LogConfig(segment_bytes=1000, remote_storage_enable=True, **configs)
    partition = host.create(topic, config=config)
    for _ in range(4):
        partition.append(bytearray(BATCH))
        host.timers.advance_ms(1000)
    partition.log.attach_remote_log(RemoteLog([remote_segment(remote_bytes)]))


@pytest.mark.parametrize(("is_copy_disabled", "count", "seconds"), [(False, 2, 2), (True, 0, 0)])
async def test_copy_lag_is_the_sealed_segments_to_copy(
    tmp_path: Path, is_copy_disabled: bool, count: int, seconds: int
):
    metrics = build_metrics_harness(tmp_path)
    create_tiered(metrics.host, "tiered", 7, remote_log_copy_disable=is_copy_disabled)
    assert metrics.value(f"{KAFKA}copylagsegments", topic="tiered") == count
    assert metrics.value("odradek_remote_copy_lag_bytes", topic="tiered", partition="0") == count * len(BATCH)
    assert metrics.value("odradek_remote_copy_lag_seconds") == seconds
    assert metrics.value(f"{KAFKA}copylagsegments", topic="t") is None


async def test_delayed_copy_is_not_waiting(tmp_path: Path):
    metrics = build_metrics_harness(tmp_path)
    create_tiered(metrics.host, "tiered", 7, remote_copy_lag_ms=-1, retention_ms=-1)
    assert metrics.value(f"{KAFKA}copylagsegments", topic="tiered") == 2
    assert metrics.value("odradek_remote_copy_lag_seconds") == 0


async def test_garbage_of_a_deleted_topic_counts_only_in_the_total(tmp_path: Path) -> None:
    metrics = build_metrics_harness(tmp_path)
    metrics.remote.catalog.garbage = lambda: [remote_segment(5), remote_segment(6)]
    assert (metrics.value(f"{KAFKA}deletelagbytes"), metrics.value(f"{KAFKA}deletelagsegments")) == (11, 2)
    assert metrics.value(f"{KAFKA}deletelagbytes", topic="secret") is None


async def test_a_failed_catalog_does_not_look_empty(tmp_path: Path) -> None:
    metrics = build_metrics_harness(tmp_path)
    assert (metrics.value("odradek_remote_catalog_failed"), metrics.value(f"{KAFKA}logsizebytes")) == (0, 0)
    metrics.remote.catalog.failure = "damaged"
    assert (metrics.value("odradek_remote_catalog_failed"), metrics.value(f"{KAFKA}logsizebytes")) == (1, None)


async def test_recheck_notices_the_end_of_an_outage(tmp_path: Path) -> None:
    monitor, directory = fake_remote_monitor(), tmp_path / "store"
    directory.mkdir()
    monitor.store = ObjectStore(directory.as_uri(), monitor.stats)
    await monitor.store.claim("cluster")
    directory.rename(tmp_path / "unmounted")
    with pytest.raises(RemoteStorageError):
        await monitor.store.get("key")
    await monitor.recheck_store()
    assert monitor.find_problems()
    (tmp_path / "unmounted").rename(directory)
    await monitor.recheck_store()
    assert not monitor.find_problems()
    await monitor.store.close()


async def test_the_console_shows_remote_state_according_to_acls(tmp_path: Path) -> None:
    status = StatusHarness(tmp_path)
    status.context.remote = remote = fake_remote_monitor()
    status.context.security = security = FakeSecurity(status.host.clock.monotonic_ns)
    create_tiered(status.host, "own", 111)
    create_tiered(status.host, "secret", 222)
    remote.stats.store_error = remote.catalog.failure = "secret-0"
    remote.stats.copy_errors[SECRET] = remote.stats.damaged_segments[SECRET, 0] = "reason"
    own, cluster = create_acl(TOPIC_DESCRIBE, "own"), create_acl(CLUSTER_DESCRIBE, CLUSTER_RESOURCE_NAME)
    for principal, acls, issue_count, total in (
        ("User:ann", [own], 0, 111),
        ("User:ann", [own, cluster], 2, 111),
        ("User:admin", [], 4, 333),
    ):
        user = security.create_user(*acls, principal=principal)
        assert len(read_broker_summary(status.context, user).health.issues) == issue_count
        requests = [HttpRequest(path, "", "text/html", user=user) for path in ("/", "/broker")]
        page = "".join([(await status.pages.handle(request)).body.decode() for request in requests])
        assert ("secret" in page, format_bytes(333) in page) == (principal == "User:admin",) * 2
        assert (remote.store.url in page) == bool(issue_count)
        assert format_bytes(total) in page
        assert (
            b"Local start" in (await status.pages.handle(HttpRequest("/topics/own", "", "text/html", user=user))).body
        )
