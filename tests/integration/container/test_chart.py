"""The resources that the Helm chart renders, and the values that it rejects. test_chart_pods.py runs its pods."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path
from typing import Any

import javaproperties
import pytest

from odradek.broker.security.jaas import parse_jaas_config
from odradek.config.providers import resolve_variables
from odradek.config.sources import read_properties
from tests.integration.container.test_manifests import DOCKER, read
from tests.support.brokers.helm import CHART, EXAMPLES, HelmError, Manifests, render, run_helm
from tests.support.brokers.process import ROOT
from tests.support.clients.raw_client import eventually
from tests.support.runner.sweeps import sampled
from tests.support.services.alert_rules import RULE_FILES
from tests.support.services.kubernetes import ZONE_LABEL, run_control_plane

pytestmark = pytest.mark.external

ALL_EXAMPLES = " ".join(EXAMPLES)
UNSAFE_VALUES = [
    ("", "replicas=2", "mode=cluster"),
    ("", "tls.enable=true", "enable"),
    ("", "tls.existingSecret=a", "tls.enabled"),
    ("", "sasl.enabled=true,sasl.existingSecret=a", "sasl.allowPlaintext"),
    ("external", "tls.enabled=true,tls.existingSecret=a", "external.allowInsecure"),
    ("secure", "extraEnv[0].name=KAFKA_AUTHORIZER_CLASS_NAME", "authorizer.class.name"),
    ("cluster", "cluster.objectStoreUrl=file:///var/lib/kafka/data/store", "extraVolumes"),
]
TLS = "tls.enabled=true,tls.existingSecret=a"
EMPTY_DIR = "extraVolumes[0].name=a,extraVolumes[0].emptyDir.medium=,extraVolumeMounts[0].name=a"
INVALID_VALUES = [
    ("cluster", f"cluster.objectStoreUrl=file:///a,{EMPTY_DIR},extraVolumeMounts[0].mountPath=/a", "extraVolumes"),
    ("", r"config.odradek\.object\.store\.url=file:///tmp/store", "extraVolumes"),
    ("", r"config.metadata\.log\.dir=/tmp/metadata", "metadata.log.dir"),
    ("", "extraEnv[0].name=KAFKA_SASL_JAAS_CONFIG", "sasl.enabled=true"),
    ("", rf"{TLS},config.listener\.name\.client\.ssl\.client\.auth=required", "set ssl.client.auth"),
    ("", "mode=clustered", "mode"),
    ("", "tls.enabled=true", "tls.existingSecret"),
    ("", "fullnameOverride=a.b", "fullnameOverride"),
    ("", "config.listeners=SSL://:1", "listeners"),
    ("", r"config.ssl\.client\.auth=required", "tls.enabled"),
    ("", r"config.sasl\.enabled\.mechanisms=PLAIN", "sasl.enabled=true"),
    ("", r"config.log\.retention\.ms=9223372036854775807", "log.retention.ms"),
    ("cluster", "mode=single,replicas=1", "mode=cluster"),
    ("cluster", "cluster.postgresUrlSecret.name=", "cluster.postgresUrlSecret.name"),
    ("", "cluster.objectStoreUrl=s3://bucket", "mode=cluster"),
    ("cluster", "cluster.cache.size=20GB", "size"),
    ("cluster", r"config.node\.id=1", "node.id"),
    ("secure", "sasl.enabled=false", "sasl.enabled"),
    ("secure", "monitoring.podMonitor.enabled=true", "podMonitor.existingSecret"),
    ("cluster secure external", "replicas=4", "external.brokers"),
    ("cluster secure external", "external.brokers[1].host=kafka-0.example.com", "kafka-0.example.com"),
    ("secure external", "external.type=NodePort", "loadBalancerSourceRanges"),
]


@pytest.fixture(scope="module")
def manifests() -> Manifests:
    return render(ALL_EXAMPLES)


def get_pod(manifests: Manifests) -> Any:
    return manifests["StatefulSet/odradek"]["spec"]["template"]


def get_config(manifests: Manifests) -> dict[str, str]:
    return javaproperties.loads(manifests["ConfigMap/odradek"]["data"]["server.properties"])


@pytest.mark.parametrize("ending", ["", "\n", "\r\n"])
def test_passwords_are_used_as_typed(manifests: Manifests, tmp_path: Path, ending: str) -> None:
    password, found = "a\\b \"c\" 'd' #é ${x}\\", []
    (tmp_path / "sasl").mkdir()
    for name in ("admin-password", "inter-broker-password"):
        (tmp_path / "sasl" / name).write_bytes(f"{password}{ending}".encode())
    for name in ("server.properties", "admin.properties"):
        text = manifests["ConfigMap/odradek"]["data"][name]
        (tmp_path / name).write_text(text.replace("/etc/odradek", str(tmp_path)))
        values = {key: value for key, value in read_properties(str(tmp_path / name)).items() if "ssl." not in key}
        for key, value in resolve_variables(values, {}).items():
            options = parse_jaas_config(value.text).options if key.endswith("jaas.config") else {}
            found += [options[option] for option in options if option != "username"]
    assert len(found) > 4 and set(found) == {password}


def test_chart_passes_lint_and_has_the_project_version() -> None:
    run_helm("lint", "--strict", CHART, examples=ALL_EXAMPLES)
    chart, project = read(CHART / "Chart.yaml"), tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert chart["version"] == chart["appVersion"] == project["version"]


@pytest.mark.parametrize(("examples", "overrides", "named"), UNSAFE_VALUES + sampled(INVALID_VALUES, one_in=6))
def test_error_names_the_value_to_change(examples: str, overrides: str, named: str) -> None:
    with pytest.raises(HelmError, match=f"(?s)(execution error|schema).*{named}"):
        render(examples, overrides)


def test_strict_retention_and_disk_budget_are_offered_but_off(manifests: Manifests) -> None:
    keys = ("retention.strict", "dir.max.bytes", "dir.max.percent")
    assert [get_config(manifests)[f"odradek.log.{key}"] for key in keys] == ["false", "-1", "-1"]


def test_journal_is_enabled(manifests: Manifests) -> None:
    assert get_config(manifests)["odradek.log.journal.enable"] == "true"


def test_cluster_needs_only_the_url_of_its_database(manifests: Manifests) -> None:
    (container,) = get_pod(manifests)["spec"]["containers"]
    source = {"secretKeyRef": {"name": "odradek-db-app", "key": "uri"}}
    assert {"name": "KAFKA_ODRADEK_CLUSTER_POSTGRES_URL", "valueFrom": source} in container["env"]
    assert "envFrom" not in container and not get_config(manifests)["odradek.object.store.url"]


def test_one_secret_can_have_the_url_and_the_credentials_of_a_bucket() -> None:
    manifests = render(mode="cluster", cluster={"existingSecret": "both", "objectStoreUrl": "s3://bucket"})
    (container,) = get_pod(manifests)["spec"]["containers"]
    assert container["envFrom"] == [{"secretRef": {"name": "both"}}] and "secretKeyRef" not in str(container["env"])
    assert get_config(manifests)["odradek.object.store.url"] == "s3://bucket"


def test_config_values_arrive_unchanged() -> None:
    texts = {"a": "RULE:^(\\w+): #é$/$1/", "b": "x\nlisteners=y", "c": ""}
    others = {"d": 10**12, "e": False, "f": 0.5, "log.local.retention.ms": 0, "odradek.shutdown.timeout.ms": 2_000_000}
    manifests = render("cluster", config=texts | others)
    assert get_config(manifests).items() >= (texts | {key: json.dumps(value) for key, value in others.items()}).items()
    assert get_pod(manifests)["spec"]["terminationGracePeriodSeconds"] > 2000


@pytest.mark.parametrize(
    ("overrides", "restarts"),
    [(r"config.num\.partitions=7", True), ("external.brokers[2].port=443", True), ("replicas=2", False)],
)
def test_pods_restart_if_their_config_changes(manifests: Manifests, overrides: str, restarts: bool) -> None:
    changed = render(ALL_EXAMPLES, overrides, monitoring={})
    assert (get_pod(changed) != get_pod(manifests)) == restarts


def test_advertised_names_follow_the_release() -> None:
    text = run_helm("template", "events", CHART, "--namespace=shop", clusterDomain="k8s.test")
    assert "CLIENT://$(POD_NAME).events-odradek.shop.svc.k8s.test:9092" in text
    assert "cluster.local" not in text


def test_selectors_match_only_the_pods_of_the_release(manifests: Manifests) -> None:
    pod = get_pod(manifests)
    (spread,) = pod["spec"]["topologySpreadConstraints"]
    assert spread["topologyKey"] == ZONE_LABEL
    assert spread["labelSelector"] == {"matchLabels": pod["metadata"]["labels"]}
    assert "app.kubernetes.io/instance" in pod["metadata"]["labels"]
    for kind in ("StatefulSet", "PodDisruptionBudget", "PodMonitor"):
        assert manifests[f"{kind}/odradek"]["spec"]["selector"] == spread["labelSelector"]
    assert manifests["PodDisruptionBudget/odradek"]["spec"]["maxUnavailable"] == 1


def test_pod_has_least_privilege(manifests: Manifests) -> None:
    pod = get_pod(manifests)["spec"]
    assert pod["securityContext"]["runAsNonRoot"] and not pod["automountServiceAccountToken"]
    assert {pod["securityContext"][key] for key in ("runAsUser", "runAsGroup", "fsGroup")} == {1000}
    security_context = pod["containers"][0]["securityContext"]
    assert security_context["readOnlyRootFilesystem"] and not security_context["allowPrivilegeEscalation"]
    assert security_context["capabilities"]["drop"] == ["ALL"]


def test_new_broker_is_reachable_before_the_next_one_may_stop(manifests: Manifests) -> None:
    (container,) = get_pod(manifests)["spec"]["containers"]
    assert container["readinessProbe"]["initialDelaySeconds"] >= 30, "the time to live of a pod's DNS record"
    for name in ("odradek", "odradek-0-external"):
        assert manifests[f"Service/{name}"]["spec"]["publishNotReadyAddresses"]


def test_services_do_not_become_config_variables(manifests: Manifests) -> None:
    assert get_pod(manifests)["spec"]["enableServiceLinks"] is False


def test_cache_is_bounded_and_reserved(manifests: Manifests) -> None:
    pod, config = get_pod(manifests)["spec"], get_config(manifests)
    (cache,) = (volume for volume in pod["volumes"] if volume["name"] == "data")
    assert cache["emptyDir"]["sizeLimit"] == pod["containers"][0]["resources"]["requests"]["ephemeral-storage"]
    assert 0 < int(config["log.segment.bytes"]) < int(config["log.local.retention.bytes"])


def test_optional_alerts_are_added_on_request() -> None:
    manifests = render("", monitoring={"prometheusRule": {"enabled": True, "optionalAlerts": True}})
    groups = manifests["PrometheusRule/odradek"]["spec"]["groups"]
    assert groups == [group for path in RULE_FILES for group in read(path)["groups"]]
    assert len({group["name"] for group in groups}) == len(groups), "Prometheus rejects repeated names"


def test_monitoring_resources_hold_the_rules_and_dashboards(manifests: Manifests) -> None:
    assert manifests["PrometheusRule/odradek"]["spec"] == read(DOCKER / "prometheus" / "alerts.yml")
    maps = [each["data"] for each in manifests.values() if "grafana_dashboard" in each["metadata"]["labels"]]
    assert {name: json.loads(text) for data in maps for name, text in data.items()} == {
        path.name: json.loads(path.read_text()) for path in (DOCKER / "grafana" / "dashboards").iterdir()
    }
    pod, monitor = get_pod(manifests), manifests["PodMonitor/odradek"]["spec"]
    assert pod["metadata"]["labels"][monitor["jobLabel"]] == "odradek", "the alert rules look for this job"
    (endpoint,) = monitor["podMetricsEndpoints"]
    assert {"name": endpoint["port"], "containerPort": 9404} in pod["spec"]["containers"][0]["ports"]
    assert endpoint["scheme"] == "https" and "basicAuth" in endpoint


@pytest.mark.full
@pytest.mark.timeout(900)
def test_kubernetes_installs_upgrades_and_spreads_the_pods(tmp_path: Path) -> None:
    with run_control_plane(tmp_path) as plane:

        def install(release: str, examples: str, *options: str, **values: Any) -> None:
            command = ["upgrade", "--install", release, CHART, f"--kubeconfig={plane.kubeconfig}", *options]
            run_helm(*command, examples=examples, **values)

        def wait_for_pods(selector: str, count: int) -> list[Any]:
            def list_pods() -> list[Any]:
                return json.loads(plane.kubectl("get", "pods", f"--selector={selector}", "--output=json"))["items"]

            eventually(lambda: len(list_pods()) == count, timeout_s=180, interval_s=1, what=selector)
            return list_pods()

        plane.create("Namespace", "kafka", {"pod-security.kubernetes.io/enforce": "restricted"})
        for name in ("a1", "a2", "a3", "b1", "c1"):
            # Without the spread constraint, the scheduler would prefer the large nodes in zone a.
            capacity = {"cpu": 64 if name[0] == "a" else 2, "memory": "64Gi", "ephemeral-storage": "1Ti", "pods": 99}
            labels = {ZONE_LABEL: name[0], "kubernetes.io/hostname": name}
            plane.create("Node", name, labels, status={"capacity": capacity})

        install("odradek", "cluster")
        pods = wait_for_pods(ZONE_LABEL, 3)
        assert {pod["metadata"]["labels"][ZONE_LABEL] for pod in pods} == {"a", "b", "c"}
        assert [pod["metadata"]["labels"]["apps.kubernetes.io/pod-index"] for pod in pods] == ["0", "1", "2"]
        install("odradek", ALL_EXAMPLES, monitoring={"dashboards": {"enabled": True}})
        with pytest.raises(HelmError, match="mode cannot change"):
            install("odradek", "", "--reset-values")

        install("single", "")
        external = {"enabled": True, "type": "NodePort", "brokers": [{"host": "192.0.2.1", "port": 30001}]}
        install("single", "secure", external=external)
        wait_for_pods("app.kubernetes.io/instance=single", 1)
        install("single", "settings", "--reset-then-reuse-values")
        installed = plane.kubectl("get", "configmaps", "--output=json")
        for examples, overrides, error in [
            ("settings", "image.tag=next", "remove sasl"),
            ("settings", "allowRemoval={sasl}", "remove tls"),
            ("secure", "image.tag=next", "remove log.retention.hours"),
            ("secure settings", "persistence.size=1Ti", "persistence.size cannot change"),
            ("secure settings", "fullnameOverride=other", "fullnameOverride cannot change"),
        ]:
            with pytest.raises(HelmError, match=error):
                install("single", examples, f"--set={overrides}")
        assert plane.kubectl("get", "configmaps", "--output=json") == installed
        install("single", "", allowRemoval=["tls", "sasl", "log.retention.hours"])

        longest_name = "x" * 50
        install("volumes", "cluster secure", "--set=cluster.cache.storageClass=ssd", fullnameOverride=longest_name)
        wait_for_pods("app.kubernetes.io/instance=volumes", 3)
