"""Config, leader election and ACL APIs."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.support.clients.admin import (
    APPEND,
    DEFAULT_SOURCE,
    DELETE,
    SET,
    STATIC_BROKER_SOURCE,
    SUBTRACT,
    TOPIC,
    TOPIC_SOURCE,
    describe_configs,
    incremental_alter_configs,
)
from tests.support.clients.raw_client import RawClient, eventually

INVALID_CONFIG, UNSUPPORTED_VERSION, INVALID_REQUEST, SECURITY_DISABLED, NOT_NEEDED = 40, 35, 42, 54, 84
BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP = 4, 8, 16, 32


def test_topic_override_takes_precedence_until_deleted(client: RawClient, make_name: Callable[..., str]) -> None:
    topic = make_name()
    client.create_topic(topic)

    def layers() -> list[tuple[str, str, int]]:
        resource = {"resource_type": TOPIC, "resource_name": topic, "configuration_keys": ["max.message.bytes"]}
        [result] = client.request("describe_configs", 4, resources=[resource], include_synonyms=True).results
        [row] = result.configs
        return [(layer.name, layer.value, layer.source) for layer in row.synonyms]

    inherited = layers()
    assert [source for _, _, source in inherited] in ([DEFAULT_SOURCE], [STATIC_BROKER_SOURCE, DEFAULT_SOURCE])
    assert incremental_alter_configs(client, topic, [("max.message.bytes", SET, "5000")]).error_code == 0
    override = ("max.message.bytes", "5000", TOPIC_SOURCE)
    eventually(lambda: layers() == [override, *inherited], what="the topic override to apply")
    assert describe_configs(client, topic, "max.message.bytes")["max.message.bytes"] == ("5000", TOPIC_SOURCE)
    assert incremental_alter_configs(client, topic, [("max.message.bytes", DELETE, None)]).error_code == 0
    eventually(lambda: layers() == inherited, what="the inherited value to apply again")


def test_incremental_alter_configs_list_operations_and_errors(client: RawClient, make_name: Callable[..., str]) -> None:
    topic = make_name()
    client.create_topic(topic)

    def policy() -> str | None:
        return describe_configs(client, topic, "cleanup.policy")["cleanup.policy"][0]

    assert incremental_alter_configs(client, topic, [("cleanup.policy", APPEND, "compact")]).error_code == 0
    eventually(lambda: policy() == "delete,compact", what="compact to be appended to the policy")
    assert incremental_alter_configs(client, topic, [("cleanup.policy", SUBTRACT, "delete")]).error_code == 0
    eventually(lambda: policy() == "compact", what="delete to be removed from the policy")
    for changes, code in (
        ([("retention.ms", APPEND, "1000")], INVALID_CONFIG),
        ([("no.such.key", SET, "1")], INVALID_CONFIG),
        ([("retention.ms", SET, "1000"), ("retention.ms", SET, "2000")], INVALID_REQUEST),
    ):
        rejected = incremental_alter_configs(client, topic, changes)
        assert rejected.error_code == code, changes
        assert rejected.error_message, changes
    row = {"name": "retention.ms", "config_operation": SET, "value": "1000"}
    twice = [{"resource_type": TOPIC, "resource_name": topic, "configs": [row]}] * 2
    response = client.request("incremental_alter_configs", 1, resources=twice, validate_only=False)
    assert {entry.error_code for entry in response.responses} == {INVALID_REQUEST}
    assert describe_configs(client, topic, "retention.ms")["retention.ms"][1] != TOPIC_SOURCE


@pytest.mark.parametrize("version", range(3))
def test_preferred_leader_election_is_not_needed(
    client: RawClient, make_name: Callable[..., str], version: int
) -> None:
    topic = make_name()
    client.create_topic(topic, 2)
    kind = {"election_type": 0} if version >= 1 else {}
    named = [{"topic": topic, "partitions": [0, 1]}]
    response = client.request("elect_leaders", version, topic_partitions=named, timeout_ms=15_000, **kind)
    [row] = response.replica_election_results
    assert [(entry.partition_id, entry.error_code) for entry in row.partition_result] == [
        (0, NOT_NEEDED),
        (1, NOT_NEEDED),
    ]
    assert all(entry.error_message for entry in row.partition_result)
    everything = client.request("elect_leaders", version, topic_partitions=None, timeout_ms=15_000, **kind)
    assert [row.partition_result for row in everything.replica_election_results if row.partition_result] == []


def test_acl_apis_require_authorizer(client: RawClient) -> None:
    acl = {
        **{"resource_type": 2, "resource_name": "t", "resource_pattern_type": 3, "principal": "User:a"},
        **{"host": "*", "operation": 3, "permission_type": 3},
    }
    created = client.request("create_acls", 3, creations=[acl])
    assert [row.error_code for row in created.results] == [SECURITY_DISABLED]
    match_all = {
        **{"resource_type_filter": 1, "resource_name_filter": None, "pattern_type_filter": 1},
        **{"principal_filter": None, "host_filter": None, "operation": 1, "permission_type": 1},
    }
    deleted = client.request("delete_acls", 3, filters=[match_all])
    reported = client.request("describe_acls", 3, **match_all)
    assert [row.error_code for row in deleted.filter_results] == [SECURITY_DISABLED]
    assert reported.error_code == SECURITY_DISABLED
    for message in (created.results[0].error_message, deleted.filter_results[0].error_message, reported.error_message):
        assert "authorizer" in message.lower()


def test_list_config_resources_filters_by_type(client: RawClient, make_name: Callable[..., str]) -> None:
    topic, subscription, group = make_name(), make_name("metrics"), make_name("group")
    client.create_topic(topic)
    changed = ("interval.ms", SET, "7000"), ("consumer.session.timeout.ms", SET, "50000")
    assert incremental_alter_configs(client, subscription, [changed[0]], resource_type=CLIENT_METRICS).error_code == 0
    assert incremental_alter_configs(client, group, [changed[1]], resource_type=GROUP).error_code == 0

    def listed(*kinds: int) -> set[tuple[int, str]]:
        response = client.request("list_config_resources", 1, resource_types=list(kinds))
        assert response.error_code == 0
        return {(row.resource_type, row.resource_name) for row in response.config_resources}

    expected = {(TOPIC, topic), (CLIENT_METRICS, subscription), (GROUP, group), (BROKER, "1"), (BROKER_LOGGER, "1")}
    eventually(lambda: listed() >= expected, what="all resource types to be listed")
    for kind, name in expected:
        assert (kind, name) in listed(kind)
        assert {found for found, _ in listed(kind)} == {kind}
    rejected = client.request("list_config_resources", 1, resource_types=[99])
    assert (rejected.error_code, rejected.config_resources) == (UNSUPPORTED_VERSION, [])
