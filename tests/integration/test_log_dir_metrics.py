"""Metrics during log directory moves and for offline directories."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.integration.conftest import address
from tests.support.brokers.log_dirs import (
    create_in,
    describe,
    future_log_in,
    log_dirs,
    logs_in,
    move,
    new_directories,
    set_move_throttle,
    wait_until_only_in,
)
from tests.support.brokers.process import BrokerFactory, BrokerProcess, is_reference_run
from tests.support.clients.metrics_scraper import Labels, scrape
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.formats.batches import Record

pytestmark = pytest.mark.skipif(is_reference_run(), reason="requires Odradek's metrics endpoint")

KIB, MIB = 1 << 10, 1 << 20
LOG_METRICS = ("size", "logstartoffset", "logendoffset", "numlogsegments")


def by_label(series: Mapping[Labels, float], label: str) -> dict[str, float]:
    return {dict(labels)[label]: value for labels, value in series.items()}


def log_metrics(scraped: Mapping[str, Mapping[Labels, float]], topic: str) -> dict[str, dict[Labels, float]]:
    return {
        name: {
            labels: value for labels, value in scraped[f"kafka_log_log_{name}"].items() if ("topic", topic) in labels
        }
        for name in LOG_METRICS
    }


def check_log_dir_totals(broker: BrokerProcess, client: RawClient) -> None:
    """Check the per-directory totals against DescribeLogDirs."""
    scraped = scrape(broker)
    listed = {path: logs_in(result) for path, result in describe(client).items()}
    assert by_label(scraped["odradek_log_dir_logs"], "dir") == {path: len(logs) for path, logs in listed.items()}
    assert by_label(scraped["odradek_log_dir_size_bytes"], "dir") == {
        path: sum(log.size for log in logs.values()) for path, logs in listed.items()
    }


def test_metrics_during_and_after_move(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = broker_factory({**log_dirs(a, b), "log.retention.ms": "-1", "log.segment.delete.delay.ms": "100"})
    batch = batches.build([Record(bytes(1000)) for _ in range(KIB)])
    with RawClient(address(broker)) as client:
        create_in(client, "t", a)
        create_in(client, "other", a, b)
        for _ in range(6):
            client.append("t", batch)
        client.append("other", batch)
        before = log_metrics(scrape(broker), "t")
        assert {name: len(series) for name, series in before.items()} == dict.fromkeys(LOG_METRICS, 1)
        assert list(before["logendoffset"].values()) == [6 * KIB]
        check_log_dir_totals(broker, client)

        set_move_throttle(client, 0)
        assert move(client, b, "t") == 0
        eventually(lambda: future_log_in(client, b, "t"))
        eventually(lambda: _is_copy_stalled(client, b))
        assert log_metrics(scrape(broker), "t") == before
        check_log_dir_totals(broker, client)
        set_move_throttle(client, None)
        wait_until_only_in(client, b, "t")
        assert log_metrics(scrape(broker), "t") == before
        check_log_dir_totals(broker, client)
    text = broker.http_get("/metrics")
    assert "future" not in "".join(line for line in text.splitlines() if 'topic="t"' in line)


def _is_copy_stalled(client: RawClient, directory: Path) -> bool:
    """Return whether the future log has stopped growing. A throttle of 0 allows at most one chunk."""
    return future_log_in(client, directory, "t") == future_log_in(client, directory, "t")


def test_offline_directory_metrics(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    a, b = new_directories(tmp_path, 2)
    broker = broker_factory(log_dirs(a, b))
    with RawClient(address(broker)) as client:
        create_in(client, "t", a, b)
    healthy = scrape(broker)
    assert by_label(healthy["kafka_log_logmanager_logdirectoryoffline"], "logDirectory") == {str(a): 0, str(b): 0}
    assert list(healthy["kafka_log_logmanager_offlinelogdirectorycount"].values()) == [0]
    broker.stop()
    b.rename(tmp_path / "away")
    b.write_bytes(b"not mounted")
    broker.start()
    scraped = scrape(broker)
    assert by_label(scraped["kafka_log_logmanager_logdirectoryoffline"], "logDirectory") == {str(a): 0, str(b): 1}
    assert list(scraped["kafka_log_logmanager_offlinelogdirectorycount"].values()) == [1]
    assert list(scraped["kafka_server_replicamanager_offlinereplicacount"].values()) == [1]
    partitions = {dict(labels)["partition"] for labels in log_metrics(scraped, "t")["size"]}
    assert partitions == {"0"}, "an offline partition must have no log metrics"
    broker.close()
    broker.log_path.write_text("")  # discard the expected errors
