"""ApiVersions reports the same APIs and features as Kafka, and checks the expected node in the same way (KIP-1242)."""

from __future__ import annotations

from typing import Any

import pytest

from odradek.protocol.errors import ErrorCode
from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient
from tests.support.clients.wire import API_KEYS

pytestmark = pytest.mark.jvm

SOFTWARE = {"client_software_name": "test", "client_software_version": "1"}
TELEMETRY_APIS = {API_KEYS["get_telemetry_subscriptions"], API_KEYS["push_telemetry"]}
"""Kafka advertises these only if it has a telemetry plugin."""


@pytest.mark.parametrize("version", range(6))
def test_apis_and_features_match_kafka(pair: BrokerPair, version: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> set[tuple[Any, int, int]]:
        response = client.request("api_versions", version, **(SOFTWARE if version >= 3 else {}))
        apis = [row for row in response.api_keys if row.api_key not in TELEMETRY_APIS]
        features = getattr(response, "supported_features", ())
        return {(row.api_key, row.min_version, row.max_version) for row in apis} | {
            (row.name, row.min_version, row.max_version) for row in features
        }

    ours, kafka = pair.run_on_both(run)
    assert ours == kafka


def test_expected_cluster_and_node_are_checked(pair: BrokerPair) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> list[tuple[int, bool]]:
        responses = [
            client.request("api_versions", 5, **SOFTWARE, cluster_id=cluster_id, node_id=node_id)
            for cluster_id in (client.metadata([]).cluster_id, "other", "", None)
            for node_id in (broker.node_id, broker.node_id + 1, -1, -2)
        ]
        return [(response.error_code, bool(response.api_keys)) for response in responses]

    assert pair.assert_same(run)[:2] == [(ErrorCode.NONE, True), (ErrorCode.REBOOTSTRAP_REQUIRED, False)]
