"""Tiered storage is imported only if it is enabled."""

import re
from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerFactory
from tests.support.brokers.tiered import tiered_properties
from tests.support.clients.raw_client import RawClient
from tests.support.formats import batches
from tests.support.services.postgres import Postgres

TIERING_MODULES = re.compile(
    r"^import '(obstore|odradek\.broker\.(?:remote|server\.remote|monitoring\.[a-z.]*remote|background\.tiering))", re.M
)


@pytest.mark.parametrize("is_enabled", [False, True])
def test_tiering_modules_are_imported_only_if_enabled(broker_factory: BrokerFactory, tmp_path: Path, is_enabled: bool):
    properties = tiered_properties(tmp_path / "store") if is_enabled else {}
    broker = broker_factory(properties, environment={"PYTHONVERBOSE": "1"})
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("plain")
        client.append("plain", batches.from_values("a"))
        assert client.fetch_all("plain")
        assert client.start_offset("plain") == 0
    assert ("odradek_remote_" in broker.http_get("/metrics")) == is_enabled
    assert ("Tiered storage" in broker.http_get("/broker")) == is_enabled
    assert broker.http_get("/healthz").strip() == "ok"
    assert broker.stop() == 0
    assert bool(TIERING_MODULES.findall(broker.log_text())) == is_enabled


@pytest.mark.external
def test_cluster_without_a_store_url_does_not_import_obstore(broker_factory: BrokerFactory, postgres: Postgres):
    properties = {"odradek.cluster.postgres.url": postgres.url(postgres.create_database())}
    broker = broker_factory(properties, environment={"PYTHONVERBOSE": "1"})
    with broker.connect() as client:
        client.create_topic("t")
        client.append("t", batches.from_values("a"))
    assert "odradek_cluster_postgres_stored_bytes" in broker.http_get("/metrics")
    assert broker.stop() == 0  # offloads the record
    modules = TIERING_MODULES.findall(broker.log_text())
    assert modules and "obstore" not in modules
