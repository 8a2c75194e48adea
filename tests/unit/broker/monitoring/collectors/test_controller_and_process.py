"""Controller and process metrics."""

from __future__ import annotations

import os
import platform
from pathlib import Path

import pytest

from odradek._version import VERSION
from tests.support.harnesses.metrics import MetricsHarness

CONTROLLER = "kafka_controller_kafkacontroller"


def test_controller_metrics_match_cluster_metadata(exported: MetricsHarness) -> None:
    assert exported.value(f"{CONTROLLER}_activecontrollercount") == 1
    assert exported.value(f"{CONTROLLER}_activebrokercount") == len(exported.host.current_image.brokers)
    assert exported.value(f"{CONTROLLER}_fencedbrokercount") == 0
    assert exported.value(f"{CONTROLLER}_globaltopiccount") == 1
    assert exported.value(f"{CONTROLLER}_globalpartitioncount") == 2
    assert exported.value(f"{CONTROLLER}_offlinepartitionscount") == 0
    assert exported.value(f"{CONTROLLER}_preferredreplicaimbalancecount") == 0


@pytest.mark.parametrize(
    "name", ["replicamanager_underreplicatedpartitions", "replicamanager_underminisrpartitioncount"]
)
def test_single_broker_is_not_under_replicated(exported: MetricsHarness, name: str) -> None:
    assert exported.value(f"kafka_server_{name}") == 0
    assert exported.value("kafka_server_replicamanager_atminisrpartitioncount") == 2
    assert exported.value("kafka_cluster_partition_replicascount", topic="t", partition="1") == 1
    assert exported.value("kafka_cluster_partition_underreplicated", topic="t", partition="1") == 0


def test_build_info_has_version_labels(exported: MetricsHarness) -> None:
    labels = {"version": VERSION, "python": platform.python_version()}
    values = [exported.value("odradek_build_info", form=form, **labels) for form in ("pure", "compiled")]
    assert values.count(1) == 1 and values.count(None) == 1


def test_idle_ratio_is_complement_of_busy_ratio(exported: MetricsHarness) -> None:
    assert exported.value("odradek_event_loop_busy_ratio") == 0
    assert exported.value("kafka_network_socketserver_networkprocessoravgidle_percent") == 1
    assert exported.value("kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent") == 1


def test_disk_io_is_read_from_proc(exported: MetricsHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    io_file = tmp_path / "io"
    io_file.write_text("rchar: 5\nread_bytes: 4096\nwrite_bytes: 8192\ncancelled_write_bytes: 1\n")
    monkeypatch.setattr("odradek._platform.PROC_SELF_IO", str(io_file))
    assert exported.value("kafka_server_kafkaserver_linux_disk_read_bytes") == 4096
    assert exported.value("kafka_server_kafkaserver_linux_disk_write_bytes") == 8192
    io_file.unlink()
    assert exported.value("kafka_server_kafkaserver_linux_disk_read_bytes") is None


def test_memory_limit_does_not_exceed_physical_memory(exported: MetricsHarness) -> None:
    limit = exported.value("odradek_memory_limit_bytes")
    assert limit is not None and 0 < limit <= os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
