"""Damage to the metadata log never gives a client access that a lost rule denied."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from odradek.broker.security.acl import AclOperation, AclPermissionType, PatternType, ResourceType
from odradek.config.keys.security import STANDARD_AUTHORIZER
from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.sample_data import connect
from tests.support.clients import cli
from tests.support.faults.damage import METADATA, repair


def test_repair_that_loses_a_deny_rule_locks_out_clients_until_a_super_user_checks(tmp_path: Path) -> None:
    properties = {"authorizer.class.name": STANDARD_AUTHORIZER, "allow.everyone.if.no.acl.found": "true"}
    with closing(BrokerProcess(tmp_path, properties)) as broker:
        broker.start()
        with connect(broker) as client:
            client.create_topic("secret")
            for name, permission_type in (("*", AclPermissionType.ALLOW), ("secret", AclPermissionType.DENY)):
                acl = {
                    "resource_type": ResourceType.TOPIC,
                    "resource_name": name,
                    "resource_pattern_type": PatternType.LITERAL,
                    "principal": "User:*" if name == "*" else "User:ANONYMOUS",
                    "host": "*",
                    "operation": AclOperation.ALL,
                    "permission_type": permission_type,
                }
                assert not client.request("create_acls", 3, creations=[acl]).results[0].error_code
            client.create_topic("public")
            assert client.topic_names() == {"public"}
        broker.stop()
        [segment] = (broker.data_directory / METADATA).glob("*.log")
        segment.write_bytes(segment.read_bytes().replace(b"User:ANONYMOUS", b"?" * 14))
        assert repair(broker.data_directory, "--execute", "--accept-metadata-loss")[0] == 0

        broker.start()
        with connect(broker) as client:
            assert client.topic_names() == set()
        broker.stop()

        broker.properties["super.users"] = "User:ANONYMOUS"
        broker.start()
        options = "--remove --force --deny-principal User:* --operation All --topic * --group * --transactional-id *"
        cli.run("acls", "--bootstrap-server", f"{broker.host}:{broker.port}", *options.split(), "--cluster")
        with connect(broker) as client:
            match_all = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
            [resource] = client.request("describe_acls", 3, **match_all).resources
        assert [each.permission_type for each in resource.acls] == [AclPermissionType.ALLOW]
