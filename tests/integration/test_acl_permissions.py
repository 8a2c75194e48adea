"""Every route enforces the permissions that it declares. tests/conformance/test_acl_matrix.py compares with Kafka."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from odradek.broker.security.acl import CLUSTER_ACTION, TOPIC_CREATE, TOPIC_DESCRIBE_CONFIGS, TOPIC_READ
from tests.support.brokers.process import BrokerProcess
from tests.support.checkers.acl_matrix.node import AUTHORIZATION_ERRORS, MatrixNode, iter_error_codes
from tests.support.checkers.acl_matrix.principals import DESCRIBE_ONLY, EVERYTHING, MINIMAL, NOBODY, ROUTES, format_user
from tests.support.checkers.acl_matrix.requests import MISSING, SCRATCH, TOPIC
from tests.support.clients.admin import BROKER, SET, incremental_alter_configs


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MatrixNode]:
    with MatrixNode(BrokerProcess, tmp_path_factory.mktemp("acls")) as node:
        yield node


def send_all(node: MatrixNode, user: str, listener: str, api: str) -> list[dict[str, Any]]:
    """Send the newest version of each of an API's requests."""
    route = ROUTES[listener, api]
    with node.connect(user, listener) as client:
        return [
            node.send(client, request, max(filter(route.supports, request.versions)))
            for request in node.list_requests(api)
        ]


def count_denials(responses: list[dict[str, Any]]) -> int:
    return sum(code in AUTHORIZATION_ERRORS for code in iter_error_codes(responses))


@pytest.mark.parametrize(("listener", "api"), ROUTES)
def test_route_enforces_its_permissions(node: MatrixNode, listener: str, api: str) -> None:
    permissions = ROUTES[listener, api].permissions
    denied, minimal, allowed = (
        send_all(node, user, listener, api) for user in (NOBODY, format_user(MINIMAL, permissions), EVERYTHING)
    )
    assert allowed, "add requests for this API to the matrix"
    assert count_denials(allowed) == 0
    assert (denied != minimal) == (denied != allowed) == bool(permissions)
    assert b"confidential".hex() not in str(denied)


@pytest.mark.parametrize(("user", "codes", "name"), [(NOBODY, [29, 29], None), (DESCRIBE_ONLY, [29, 3], TOPIC)])
def test_deletion_reveals_only_describable_topics(node: MatrixNode, user: str, codes: list[int], name: str) -> None:
    with node.connect(user) as client:
        by_name = client.request("delete_topics", 6, topics=[{"name": TOPIC}, {"name": MISSING}]).responses
        [by_id] = client.request("delete_topics", 6, topics=[{"topic_id": node.admin.topic(TOPIC).topic_id}]).responses
    assert [(row.error_code, row.topic_id) for row in by_name] == [(code, bytes(16)) for code in codes]
    assert (by_id.error_code, by_id.name) == (29, name)


@pytest.mark.parametrize("may_describe", [False, True])
def test_new_topic_is_described_only_with_permission(node: MatrixNode, may_describe: bool) -> None:
    user = format_user(MINIMAL, [TOPIC_CREATE, TOPIC_DESCRIBE_CONFIGS][: 1 + may_describe])
    topic = {"name": SCRATCH, "num_partitions": 1, "replication_factor": 1}
    with node.connect(user) as client:
        [result] = client.request("create_topics", 7, topics=[topic], validate_only=True).topics
    assert (result.error_code, bool(result.configs), result.num_partitions == 1) == (0, may_describe, may_describe)


def test_cluster_action_does_not_grant_access_to_records(node: MatrixNode) -> None:
    assert b"confidential".hex() in str(send_all(node, format_user(MINIMAL, [TOPIC_READ]), "broker", "fetch"))
    assert b"confidential".hex() not in str(send_all(node, format_user(MINIMAL, [CLUSTER_ACTION]), "broker", "fetch"))


def test_broker_config_is_authorized_before_it_is_validated(node: MatrixNode) -> None:
    change = [("num.io.threads", SET, "1000")]
    with node.connect(NOBODY) as client:
        assert incremental_alter_configs(client, "1", change, resource_type=BROKER).error_code == 31
        assert incremental_alter_configs(client, "1", change * 2, resource_type=BROKER).error_code == 42  # malformed
    assert incremental_alter_configs(node.admin, "1", change, resource_type=BROKER).error_code == 42
