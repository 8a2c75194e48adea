"""The Compose files are consistent with the image and with each other."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from odradek.config.builders import build_broker_config, build_network_config
from odradek.config.loader import LoadedConfig, load_config
from tests.support.brokers.process import ROOT
from tests.support.runner.prerequisites import is_ci

if not is_ci():
    pytest.importorskip("yaml")
import yaml

DOCKER = ROOT / "docker"
DEFAULTS = str(DOCKER / "defaults.properties")


def read(path: Path) -> Any:
    return yaml.safe_load(path.read_text(encoding="utf-8"))


def load_image_config(tmp_path: Path, properties: str = "", environment: dict[str, str] | None = None) -> LoadedConfig:
    """Load the config as the image's start script does, asserting that there are no warnings."""
    path = tmp_path / "server.properties"
    path.write_text(properties, encoding="utf-8")
    loaded = load_config(str(path), environment or {}, [], defaults_path=DEFAULTS)
    assert loaded.warnings == ()
    return loaded


def test_image_defaults_are_a_complete_config(tmp_path: Path) -> None:
    resolver = load_image_config(tmp_path).resolver
    network, broker = build_network_config(resolver), build_broker_config(resolver)
    (listener,), (controller,) = network.listeners, network.controller_listeners
    assert (listener.port, listener.advertised_host, listener.advertised_port) == (9092, "localhost", 9092)
    assert (controller.name, controller.port) == ("CONTROLLER", 9093)
    assert (broker.log_dirs, broker.http_listener) == (("/var/lib/kafka/data",), ("0.0.0.0", 9404))
    assert resolver.get("odradek.log.journal.enable")


@pytest.mark.parametrize("path", ["compose.yaml", "tiered/compose.yaml"])
def test_compose_pins_images_and_mounts_existing_sources(path: str) -> None:
    compose = read(DOCKER / path)
    for name, service in compose["services"].items():
        assert re.search(r":v?\d+\.\d+\.\d+$|/seaweedfs:\d+\.\d+$", service["image"]), name
        for mount in service.get("volumes", ()):
            source = mount.split(":")[0]
            exists = (DOCKER / source).exists() if source.startswith(".") else source in compose["volumes"]
            assert exists, mount
        assert all(port.startswith("127.0.0.1:") for port in service.get("ports", ()))


@pytest.mark.parametrize("path", ["compose.yaml", "tiered/compose.yaml"])
def test_compose_config_matches_image(tmp_path: Path, path: str) -> None:
    service = read(DOCKER / path)["services"]["broker"]
    resolver = load_image_config(tmp_path, environment=service["environment"]).resolver
    assert not resolver.get("odradek.log.retention.strict") and resolver.get("odradek.log.dir.max.bytes") == -1
    network, broker = build_network_config(resolver), build_broker_config(resolver)
    assert [(listener.advertised_host, listener.advertised_port) for listener in network.listeners] == [
        ("localhost", 9092),
        ("broker", 19092),
    ]
    assert int(service["stop_grace_period"].removesuffix("s")) * 1000 > broker.shutdown_timeout_ms
    published = {int(port.rpartition(":")[2]) for port in service["ports"]}
    registry = service["environment"].get("KAFKA_ODRADEK_SCHEMA_REGISTRY_LISTENER")
    assert published == {9092, 9404} | ({int(registry.removeprefix("0.0.0.0:"))} if registry else set())
    assert service["healthcheck"]["test"] == ["CMD", "/etc/kafka/docker/healthcheck"]


@pytest.mark.parametrize("node_id", [1, 2, 3])
def test_compose_cluster_config_matches_image(tmp_path: Path, node_id: int) -> None:
    compose = read(DOCKER / "cluster" / "compose.yaml")
    service, postgres = compose["services"][f"broker-{node_id}"], compose["services"]["postgres"]
    resolver = load_image_config(tmp_path, environment=service["environment"]).resolver
    network, broker = build_network_config(resolver), build_broker_config(resolver)
    assert (broker.node_id, resolver.is_clustered) == (node_id, True)
    host, internal = network.listeners
    assert f"127.0.0.1:{host.advertised_port}:{host.port}" in service["ports"]
    assert (internal.name, internal.advertised_host) == (network.inter_broker_listener_name, f"broker-{node_id}")
    assert int(service["stop_grace_period"].removesuffix("s")) * 1000 > broker.shutdown_timeout_ms
    assert service["environment"]["PGPASSWORD"] == postgres["environment"]["POSTGRES_PASSWORD"]
    assert postgres["volumes"][0].split(":")[0] in compose["volumes"]
