"""The Compose file and Kubernetes manifests are consistent with the image and with each other."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from odradek.config.builders import build_broker_config, build_network_config
from odradek.config.loader import LoadedConfig, load_config
from tests.support.broker import ROOT
from tests.support.prerequisites import is_ci

if not is_ci():
    pytest.importorskip("yaml")
import yaml

DOCKER = ROOT / "docker"
KUBERNETES = DOCKER / "kubernetes"
CLUSTER_KUBERNETES = DOCKER / "cluster" / "kubernetes"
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


def read_manifests(directory: Path) -> dict[str, Any]:
    names = read(directory / "kustomization.yaml")["resources"]
    assert sorted(names) == sorted(p.name for p in directory.glob("*.yaml") if p.name != "kustomization.yaml")
    return {manifest["kind"]: manifest for manifest in (read(directory / name) for name in names)}


@pytest.fixture(params=[KUBERNETES, CLUSTER_KUBERNETES], ids=["single-node", "cluster"])
def manifests(request: pytest.FixtureRequest) -> dict[str, Any]:
    return read_manifests(request.param)


def load_pod_config(tmp_path: Path, manifests: dict[str, Any], ordinal: int = 0) -> LoadedConfig:
    """Load the config of a pod, with the variables that Kubernetes would set."""
    (container,) = manifests["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    environment = {"KAFKA_ODRADEK_CLUSTER_POSTGRES_URL": "postgresql://db/d"} if "envFrom" in container else {}
    for variable in container.get("env", ()):
        if "value" in variable:
            environment[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda m: environment[m[1]], variable["value"])
        else:
            assert variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.labels['apps.kubernetes.io/pod-index']"
            environment[variable["name"]] = str(ordinal)
    return load_image_config(tmp_path, manifests["ConfigMap"]["data"]["server.properties"], environment)


@pytest.fixture
def pod(manifests: dict[str, Any]) -> Any:
    return manifests["StatefulSet"]["spec"]["template"]


def test_image_defaults_are_a_complete_config(tmp_path: Path) -> None:
    resolver = load_image_config(tmp_path).resolver
    network, broker = build_network_config(resolver), build_broker_config(resolver)
    (listener,), (controller,) = network.listeners, network.controller_listeners
    assert (listener.port, listener.advertised_host, listener.advertised_port) == (9092, "localhost", 9092)
    assert (controller.name, controller.port) == ("CONTROLLER", 9093)
    assert (broker.log_dirs, broker.http_listener) == (("/var/lib/kafka/data",), ("0.0.0.0", 9404))


def test_kubernetes_selectors_match_pod(manifests: dict[str, Any], pod: Any) -> None:
    labels = pod["metadata"]["labels"]
    assert manifests["StatefulSet"]["spec"]["selector"]["matchLabels"].items() <= labels.items()
    assert manifests["Service"]["spec"]["selector"].items() <= labels.items()
    monitor = manifests["PodMonitor"]["spec"]
    assert monitor["selector"]["matchLabels"].items() <= labels.items()
    assert labels[monitor["jobLabel"]] == "odradek", "the alert rules look for this job"
    assert manifests["StatefulSet"]["spec"]["serviceName"] == manifests["Service"]["metadata"]["name"]
    assert manifests["Service"]["spec"]["clusterIP"] == "None"


def test_kubernetes_ports_and_probes_match_config(manifests: dict[str, Any], pod: Any, tmp_path: Path) -> None:
    resolver = load_pod_config(tmp_path, manifests).resolver
    (container,) = pod["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    network, broker = build_network_config(resolver), build_broker_config(resolver)
    assert broker.http_listener == ("0.0.0.0", ports["http"])
    assert [listener.port for listener in network.listeners] == [ports["kafka"]]
    assert [listener.port for listener in network.controller_listeners] == [ports["controller"]]
    assert {port["targetPort"] for port in manifests["Service"]["spec"]["ports"]} <= ports.keys()
    assert {endpoint["port"] for endpoint in manifests["PodMonitor"]["spec"]["podMetricsEndpoints"]} <= ports.keys()
    for probe, path in (("livenessProbe", "/healthz"), ("readinessProbe", "/readyz")):
        assert container[probe]["httpGet"] == {"path": path, "port": "http"}
    assert network.listeners[0].advertised_host == "odradek-0.odradek"


def test_kubernetes_grace_period_and_volumes(manifests: dict[str, Any], pod: Any, tmp_path: Path) -> None:
    resolver = load_pod_config(tmp_path, manifests).resolver
    config = build_broker_config(resolver)
    assert pod["spec"]["terminationGracePeriodSeconds"] * 1000 > config.shutdown_timeout_ms
    mounts = {mount["name"]: mount["mountPath"] for mount in pod["spec"]["containers"][0]["volumeMounts"]}
    claims = {claim["metadata"]["name"] for claim in manifests["StatefulSet"]["spec"].get("volumeClaimTemplates", ())}
    volumes = {volume["name"] for volume in pod["spec"]["volumes"]}
    assert claims == (set() if resolver.is_clustered else {"data"}) and mounts.keys() == claims | volumes
    assert all(path.startswith(mounts["data"] + "/") for path in config.log_dirs), (
        "log.dirs must be a subdirectory, because the volume root contains lost+found"
    )
    assert mounts["config"] == "/mnt/shared/config"


def test_kubernetes_pod_has_least_privilege(pod: Any) -> None:
    assert pod["spec"]["securityContext"]["runAsNonRoot"]
    assert {pod["spec"]["securityContext"][key] for key in ("runAsUser", "runAsGroup", "fsGroup")} == {1000}
    security_context = pod["spec"]["containers"][0]["securityContext"]
    assert security_context["readOnlyRootFilesystem"] and not security_context["allowPrivilegeEscalation"]
    assert security_context["capabilities"]["drop"] == ["ALL"]


@pytest.mark.parametrize("path", ["compose.yaml", "tiered/compose.yaml"])
def test_compose_pins_images_and_mounts_existing_sources(path: str) -> None:
    compose = read(DOCKER / path)
    for name, service in compose["services"].items():
        assert re.search(r":(dev|v?\d+\.\d+\.\d+)$|/seaweedfs:\d+\.\d+$", service["image"]), name
        for mount in service.get("volumes", ()):
            source = mount.split(":")[0]
            exists = (DOCKER / source).exists() if source.startswith(".") else source in compose["volumes"]
            assert exists, mount
        assert all(port.startswith("127.0.0.1:") for port in service.get("ports", ()))


@pytest.mark.parametrize("path", ["compose.yaml", "tiered/compose.yaml"])
def test_compose_config_matches_image(tmp_path: Path, path: str) -> None:
    service = read(DOCKER / path)["services"]["broker"]
    resolver = load_image_config(tmp_path, environment=service["environment"]).resolver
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


def test_kubernetes_cluster_pods_are_distinct_brokers(tmp_path: Path) -> None:
    manifests = read_manifests(CLUSTER_KUBERNETES)
    stateful_set, budget = manifests["StatefulSet"]["spec"], manifests["PodDisruptionBudget"]["spec"]
    assert budget["selector"] == stateful_set["selector"] and budget["maxUnavailable"] < stateful_set["replicas"]
    for ordinal in range(stateful_set["replicas"]):
        resolver = load_pod_config(tmp_path, manifests, ordinal).resolver
        assert (build_broker_config(resolver).node_id, resolver.is_clustered) == (ordinal, True)
        assert build_network_config(resolver).listeners[0].advertised_host == f"odradek-{ordinal}.odradek"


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
