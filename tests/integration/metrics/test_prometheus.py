"""End-to-end tests of the dashboards and alert rules, with Prometheus scraping a real broker."""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.integration.metrics.conftest import GROUP, MonitoredBroker, strip_for_clauses
from tests.integration.metrics.public_dashboards import NAMES, PublicName
from tests.support.brokers.failed_mirror import run_mirror
from tests.support.brokers.log_dirs import create_in, log_dirs, new_directories
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.brokers.tiered import create_tiered_topic, tiered_properties
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.services import grafana
from tests.support.services.alert_rules import DEFAULT_RULES, RULE_FILES
from tests.support.services.grafana import PanelQuery
from tests.support.services.prometheus_server import Prometheus, promtool

pytestmark = [
    pytest.mark.external,
    pytest.mark.skipif(is_reference_run(), reason="requires Odradek's metrics endpoint"),
]

RATE_S = 10
VALUES = {"__rate_interval": f"{RATE_S}s", "instance": ".+", "topic": ".+", "group": ".+", "request": ".+"}
# Panels that may be empty for a healthy broker, with the reason.
EMPTY_WHEN_HEALTHY = {
    ("odradek-overview", "Alerts"): "no alert fires",
}
SECURITY_DASHBOARD = "odradek-security"
"""Empty without security features, so tests/integration/test_http_security.py checks it."""
TIERED_DASHBOARD = "odradek-tiered"
"""Empty without tiered storage, so it is checked with its own broker."""
MIRRORS_DASHBOARD = "odradek-mirrors"
"""Empty without a mirror, so it is checked with its own brokers."""
CLUSTER_DASHBOARD = "odradek-cluster"
"""Empty on a single node, so tests/integration/cluster/test_monitoring.py checks it."""
# Alerts that depend on the test machine's disk and speed rather than on the broker.
HOST_DEPENDENT_ALERTS = {
    "OdradekDeliveryLate",
    "OdradekDiskAlmostFull",
    "OdradekDiskFillsSoon",
    "OdradekEventLoopLags",
    "OdradekProducersWaitForDisk",
    "OdradekScrapeSlow",
    "OdradekSlowSync",
    "OdradekSlowProduce",
}


@pytest.mark.parametrize(
    "uid",
    sorted(grafana.dashboards().keys() - {SECURITY_DASHBOARD, TIERED_DASHBOARD, MIRRORS_DASHBOARD, CLUSTER_DASHBOARD}),
)
def test_every_panel_has_data(monitored_broker: MonitoredBroker, uid: str) -> None:
    wait_for_panels(monitored_broker.prometheus, uid)


def test_every_tiered_storage_panel_has_data(tmp_path: Path) -> None:
    broker = BrokerProcess(tmp_path / "broker", tiered_properties(tmp_path / "store"))
    prometheus = Prometheus(tmp_path / "prometheus", [], {"odradek": f"{broker.host}:{broker.http_port}"})
    broker.start()
    try:
        with RawClient((broker.host, broker.port)) as client:
            create_tiered_topic(client, "t")
        prometheus.start()
        wait_for_panels(prometheus, TIERED_DASHBOARD)
        output = promtool("check", "metrics", stdin=broker.http_get("/metrics"), expected=(0, 3))
        assert not [line for line in output.splitlines() if line.startswith("odradek_")]
    finally:
        prometheus.stop()
        broker.close()


def test_every_mirror_panel_has_data_and_divergence_fires_an_alert(tmp_path: Path) -> None:
    with run_mirror(tmp_path) as broker:
        prometheus = Prometheus(
            tmp_path / "prometheus", [DEFAULT_RULES], {"odradek": f"{broker.host}:{broker.http_port}"}
        )
        try:
            prometheus.start()
            wait_for_panels(prometheus, MIRRORS_DASHBOARD)
            prometheus.wait_until(lambda: prometheus.alerts()["OdradekMirrorFailed"] == "firing", what="the alert")
        finally:
            prometheus.stop()


def wait_for_panels(prometheus: Prometheus, uid: str) -> None:
    """Wait until each query of a dashboard has produced a number."""
    for panel_query in grafana.panel_queries():
        if panel_query.dashboard != uid:
            continue
        if (uid, panel_query.panel) in EMPTY_WHEN_HEALTHY:
            has_data(prometheus, panel_query)  # fails if Prometheus rejects the query
        else:
            prometheus.wait_until(partial(has_data, prometheus, panel_query), what=panel_query.expression)


def has_data(prometheus: Prometheus, panel_query: PanelQuery) -> bool:
    """Run a query as Grafana would and return whether it produced a number."""
    expression = grafana.substitute_variables(panel_query.expression, VALUES)
    if panel_query.instant:
        values = [entry.value for entry in prometheus.query(expression)]
    else:
        values = [value for series in prometheus.query_range(expression, RATE_S) for value in series]
    return any(not math.isnan(value) for value in values)


def test_every_variable_has_values(monitored_broker: MonitoredBroker) -> None:
    for uid, name, query in grafana.variables():
        metric, _, label = query.removeprefix("label_values(").removesuffix(")").rpartition(", ")
        expression = grafana.substitute_variables(metric, VALUES)
        results = eventually(partial(monitored_broker.prometheus.query, expression), interval_s=0.1, what=expression)
        assert {entry.labels.get(label) for entry in results} - {None}, (uid, name)
        if name == "group":
            assert GROUP in {entry.labels[label] for entry in results}


def test_every_rule_is_evaluated_and_none_fires_on_a_healthy_broker(monitored_broker: MonitoredBroker) -> None:
    prometheus = monitored_broker.prometheus
    prometheus.wait_until(lambda: "unknown" not in prometheus.alerts().values(), what="all rules to be evaluated")

    def get_states_if_scraped() -> dict[str, str]:
        states = prometheus.alerts()
        return states if states["OdradekDown"] == "inactive" else {}

    states = eventually(get_states_if_scraped, interval_s=0.1, what="OdradekDown to be inactive")
    assert {name for name, state in states.items() if state != "inactive"} <= HOST_DEPENDENT_ALERTS
    assert states.keys() >= HOST_DEPENDENT_ALERTS


def test_promtool_accepts_metrics_and_odradek_names(monitored_broker: MonitoredBroker) -> None:
    # Exit status 3 means valid output with lint warnings, which Kafka's metric names cause.
    output = promtool("check", "metrics", stdin=monitored_broker.broker.http_get("/metrics"), expected=(0, 3))
    assert not [line for line in output.splitlines() if line.startswith("odradek_")]


def test_public_metrics_are_exported_with_labels(monitored_broker: MonitoredBroker) -> None:
    labels: dict[str, set[str]] = {}
    for family in text_string_to_metric_families(monitored_broker.broker.http_get("/metrics")):
        for sample in family.samples:
            labels.setdefault(sample.name, set()).update(sample.labels)
    served = [name for name in NAMES if name.served == "yes"]
    missing = {name.metric for name in served} - labels.keys()
    assert not missing
    assert not {
        name.metric: missing_labels for name in served if (missing_labels := set(name.labels) - labels[name.metric])
    }


def test_recording_rules_produce_public_metrics(monitored_broker: MonitoredBroker) -> None:
    for name in NAMES:
        if name.served == "rule":
            monitored_broker.prometheus.wait_until(
                partial(is_recorded, monitored_broker.prometheus, name), what=str(name)
            )


def is_recorded(prometheus: Prometheus, name: PublicName) -> bool:
    """Return whether Prometheus has a series with this name and its labels."""
    return any(set(name.labels) <= entry.labels.keys() for entry in prometheus.query(name.metric))


def test_alerts_fire_for_offline_log_dir_and_killed_broker(tmp_path: Path) -> None:
    healthy, lost = new_directories(tmp_path, 2)
    broker = BrokerProcess(tmp_path / "broker", log_dirs(healthy, lost))
    prometheus = Prometheus(
        tmp_path / "prometheus",
        [strip_for_clauses(path, tmp_path) for path in RULE_FILES],
        {"odradek": f"{broker.host}:{broker.http_port}"},
    )
    faults = ("OdradekDown", "OdradekLogDirOffline", "OdradekPartitionsOffline")

    def wait_for(*firing: str) -> None:
        expected = {name: "firing" if name in firing else "inactive" for name in faults}
        prometheus.wait_until(
            lambda: expected.items() <= prometheus.alerts().items(), what=f"{firing} fire", timeout_s=60
        )

    broker.start()
    try:
        with RawClient((broker.host, broker.port)) as client:
            create_in(client, "t", healthy, lost)
        prometheus.start()
        prometheus.wait_until(lambda: prometheus.query("up == 1") != [], what="the broker to be scraped")
        wait_for()
        broker.stop()
        lost.rename(tmp_path / "away")
        lost.write_bytes(b"not mounted")
        broker.start()
        wait_for("OdradekLogDirOffline", "OdradekPartitionsOffline")
        (annotations,) = prometheus.annotations("OdradekLogDirOffline")
        assert annotations["summary"] == f"Log directory {lost} on {broker.host}:{broker.http_port} is offline"
        broker.kill()
        wait_for("OdradekDown")
    finally:
        prometheus.stop()
        broker.close()
