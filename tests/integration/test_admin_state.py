"""Configs, credentials, ACLs, quotas and feature levels survive a crash."""

from __future__ import annotations

from typing import Any

from tests.support.brokers.process import BrokerFactory
from tests.support.clients.admin import SET, describe_configs, incremental_alter_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.share_queue import GROUP_RESOURCE, enable_dead_letter_queues

CLIENT_METRICS, GROUP = 16, 32
AUTHORIZER = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
}


def alter_admin_state(client: RawClient) -> None:
    interval, timeout = ("interval.ms", SET, "7000"), ("consumer.session.timeout.ms", SET, "50000")
    assert incremental_alter_configs(client, "metrics", [interval], resource_type=CLIENT_METRICS).error_code == 0
    assert incremental_alter_configs(client, "group", [timeout], resource_type=GROUP).error_code == 0
    upsertion = {"name": "alice", "mechanism": 2, "iterations": 8192, "salt": b"salt", "salted_password": b"p" * 64}
    altered = client.request("alter_user_scram_credentials", 0, deletions=[], upsertions=[upsertion])
    assert [row.error_code for row in altered.results] == [0]
    acl = {
        **{"resource_type": 2, "resource_name": "t", "resource_pattern_type": 4, "principal": "User:bob"},
        **{"host": "*", "operation": 3, "permission_type": 3},
    }
    created = client.request("create_acls", 3, creations=[acl, acl])
    assert [row.error_code for row in created.results] == [0, 0]
    entity = [{"entity_type": "user", "entity_name": None}]
    quota = {"entity": entity, "ops": [{"key": "producer_byte_rate", "value": 1024.0, "remove": False}]}
    changed = client.request("alter_client_quotas", 1, entries=[quota], validate_only=False)
    assert [row.error_code for row in changed.entries] == [0]
    level = {"feature": "share.version", "max_version_level": 1, "upgrade_type": 2}
    updated = client.request("update_features", 2, timeout_ms=15000, feature_updates=[level], validate_only=False)
    assert updated.error_code == 0, updated


def describe_admin_state(client: RawClient) -> dict[str, Any]:
    users = client.request("describe_user_scram_credentials", 0, users=None).results
    match_all = {
        **{"resource_type_filter": 1, "resource_name_filter": None, "pattern_type_filter": 1},
        **{"principal_filter": None, "host_filter": None, "operation": 1, "permission_type": 1},
    }
    acls = client.request("describe_acls", 3, **match_all).resources
    quotas = client.request("describe_client_quotas", 1, components=[], strict=False).entries
    versions = client.request("api_versions", 4, client_software_name="test", client_software_version="1")
    levels = {entry.name: entry.max_version_level for entry in versions.finalized_features}
    return {
        "metrics": describe_configs(client, "metrics", "interval.ms", resource_type=CLIENT_METRICS),
        "group": describe_configs(client, "group", "consumer.session.timeout.ms", resource_type=GROUP),
        "users": [(u.user, [(entry.mechanism, entry.iterations) for entry in u.credential_infos]) for u in users],
        "rules": [(r.resource_name, r.pattern_type, [entry.principal for entry in r.acls]) for r in acls],
        "quotas": [([p.entity_name for p in q.entity], [(v.key, v.value) for v in q.values]) for q in quotas],
        "level": levels["share.version"],
    }


EXPECTED = {
    "metrics": {"interval.ms": ("7000", 7)},
    "group": {"consumer.session.timeout.ms": ("50000", 8)},
    "users": [("alice", [(2, 8192)])],
    "rules": [("t", 4, ["User:bob"])],
    "quotas": [([None], [("producer_byte_rate", 1024.0)])],
    "level": 1,
}


def test_admin_state_survives_sigkill(broker_factory: BrokerFactory) -> None:
    broker = broker_factory(AUTHORIZER)
    with RawClient((broker.host, broker.port)) as client:
        alter_admin_state(client)
        eventually(lambda: describe_admin_state(client) == EXPECTED, what="all changes to be visible")
    broker.kill()
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        eventually(lambda: describe_admin_state(client) == EXPECTED, what="all changes to be visible after the restart")


def test_dead_letter_queue_is_rejected_below_its_feature_level(broker_factory):
    with broker_factory().connect() as client:
        level = {"feature": "share.version", "max_version_level": 1, "upgrade_type": 2}
        assert client.request("update_features", 1, timeout_ms=5000, feature_updates=[level]).error_code == 0
        changes = [("errors.deadletterqueue.topic.name", SET, "dlq.jobs")]
        result = incremental_alter_configs(client, "workers", changes, resource_type=GROUP_RESOURCE)
        assert result.error_code == 40 and "share.version=2" in result.error_message
        enable_dead_letter_queues(client)
        assert incremental_alter_configs(client, "workers", changes, resource_type=GROUP_RESOURCE).error_code == 0
