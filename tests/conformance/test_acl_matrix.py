"""Every API returns the same error codes and data as Kafka, for users with every relevant combination of ACLs."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from odradek.protocol.errors import ErrorCode
from tests.support.brokers.pair import differences
from tests.support.brokers.process import BrokerProcess, KafkaProcess
from tests.support.checkers.acl_matrix.node import MatrixNode
from tests.support.checkers.acl_matrix.principals import DESCRIBE_ONLY, EVERYTHING, NOBODY, ROUTES, build_principals
from tests.support.checkers.acl_matrix.requests import TOPIC
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.streams_groups import (
    MISSING_INTERNAL_TOPICS,
    RawStreamsMember,
    internal_topic,
    subtopology,
    topology,
)

pytestmark = pytest.mark.jvm

USERS_WITH_ALL_VERSIONS = (NOBODY, DESCRIBE_ONLY, EVERYTHING)
"""The other users send only the oldest and the newest version of each request."""
UNIMPLEMENTED_IN_KAFKA = {
    ("controller", "describe_user_scram_credentials"),
    ("controller", "describe_delegation_token"),
}
"""Kafka advertises these, but responds with UNKNOWN_SERVER_ERROR."""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[MatrixNode, MatrixNode]]:
    directory = tmp_path_factory.mktemp("acl-matrix")
    with MatrixNode(BrokerProcess, directory / "ours") as ours, MatrixNode(KafkaProcess, directory / "kafka") as kafka:
        yield ours, kafka


def run_matrix(node: MatrixNode, listener: str, api: str) -> dict[str, object]:
    route, results = ROUTES[listener, api], {}
    for user in build_principals(route):
        with node.connect(user, listener) as client:
            for request in node.list_requests(api):
                versions = [version for version in request.versions if route.supports(version)]
                for version in versions if user in USERS_WITH_ALL_VERSIONS else sorted({versions[0], versions[-1]}):
                    results[f"{user}: {request.title} v{version}"] = node.send(client, request, version)
    return results


@pytest.mark.full
@pytest.mark.parametrize(("listener", "api"), [key for key in ROUTES if key not in UNIMPLEMENTED_IN_KAFKA])
def test_responses_match_kafka(nodes: tuple[MatrixNode, MatrixNode], listener: str, api: str) -> None:
    ours, kafka = (run_matrix(node, listener, api) for node in nodes)
    assert ours
    different = differences(ours, kafka)
    assert not different, "as (Odradek, Kafka):\n" + "\n".join(f"{case}: {pair}" for case, pair in different.items())


def test_streams_heartbeat_creates_internal_topics_only_with_permission(nodes: tuple[MatrixNode, MatrixNode]) -> None:
    changelog = group = "app-changelog"
    parts = topology(subtopology("0", TOPIC, changelogs=[internal_topic(changelog, replication_factor=1)]))
    for node in nodes:
        with node.connect("prefixed.GROUP-READ.TOPIC-DESCRIBE") as reader, node.connect(EVERYTHING) as creator:
            member = RawStreamsMember(reader, group, "member")
            assert member.join(parts).error_code == 0
            assert "Unauthorized to CREATE" in member.status[MISSING_INTERNAL_TOPICS]
            node.admin.create_topic(changelog)  # fails if the heartbeat has created it
            node.admin.delete_topic(changelog)
            member.client = creator
            eventually(lambda member=member: member.report_owned().error_code == 0 and member.active)
            member.leave()
        node.admin.delete_topic(changelog)
        assert node.admin.request("delete_groups", 2, groups_names=[group]).results[0].error_code == 0


def test_api_versions_before_login_ignores_the_expected_node(nodes: tuple[MatrixNode, MatrixNode]) -> None:
    values = {"client_software_name": "test", "client_software_version": "1", "node_id": 2}
    for node in nodes:
        with RawClient((node.broker.host, node.broker.port)) as client:
            assert client.request("api_versions", 5, **values).error_code == ErrorCode.INVALID_REQUEST
            assert client.request("api_versions", 5, **values, cluster_id="other").error_code == ErrorCode.NONE
