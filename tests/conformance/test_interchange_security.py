"""A secured node's properties file and data directory work unchanged on Kafka and on Odradek."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerProcess, KafkaProcess
from tests.support.checkers.acl_matrix.node import secured_properties
from tests.support.clients import sasl, tool_host
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches

pytestmark = pytest.mark.jvm

MECHANISMS = {"alice": "SCRAM-SHA-256", "bob": "SCRAM-SHA-512", "carol": "SCRAM-SHA-512"}
TOPICS = ("orders", "orders-secret", "payments")
ALLOWED, DENIED = 0, 29


def connect(broker: BrokerProcess, user: str) -> RawClient:
    return sasl.connect((broker.host, broker.port), user, f"{user}-password", MECHANISMS.get(user, "PLAIN"))


def administer(broker: BrokerProcess, *commands: str) -> None:
    config = broker.directory / "admin.properties"
    jaas = f'{sasl.PLAIN_LOGIN_MODULE} required username="admin" password="admin-password";'
    config.write_text(f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.jaas.config={jaas}\n")
    for command in commands:
        tool_host.run(*command.split(), "--bootstrap-server", broker.bootstrap, "--command-config", str(config))


def add_user(user: str) -> str:
    return f"kafka-configs --alter --user {user} --add-config {MECHANISMS[user]}=[password={user}-password]"


def probe(broker: BrokerProcess) -> dict[str, object]:
    """Return each user's (Produce, Fetch) error codes for each topic, or None if the user cannot log in."""
    access: dict[str, object] = dict.fromkeys(MECHANISMS)
    for user in MECHANISMS:
        try:
            client = connect(broker, user)
        except sasl.LoginFailed:
            continue
        with client:
            access[user] = [
                (client.produce(topic, batches.from_values("v")).error_code, client.fetch(topic, 0).error_code)
                for topic in TOPICS
            ]
    return access


def test_users_and_acls_survive_a_round_trip(tmp_path: Path) -> None:
    kafka, ours = KafkaProcess(tmp_path), BrokerProcess(tmp_path / "ours")
    (tmp_path / "secrets.properties").write_text("admin=admin-password\n")
    kafka.properties |= secured_properties(kafka, {"admin": f"${{file:{tmp_path}/secrets.properties:admin}}"}) | {
        "config.providers": "file",
        "config.providers.file.class": "org.apache.kafka.common.config.provider.FileConfigProvider",
        "listener.name.plaintext.sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
        "broker.session.timeout.ms": "3000",
        "broker.heartbeat.interval.ms": "200",
    }
    for mechanism in ("scram-sha-256", "scram-sha-512"):
        module = "org.apache.kafka.common.security.scram.ScramLoginModule"
        kafka.properties[f"listener.name.plaintext.{mechanism}.sasl.jaas.config"] = f"{module} required;"
    ours.port, ours.properties, ours.properties_path = kafka.port, kafka.properties, kafka.properties_path
    ours.arguments = ("--override", "odradek.http.listener=")
    no_access = (DENIED, DENIED)
    before = {
        "alice": [(ALLOWED, DENIED), no_access, no_access],
        "bob": [(DENIED, ALLOWED), (DENIED, ALLOWED), no_access],
        "carol": None,
    }
    after = before | {"bob": [no_access] * 3, "carol": [no_access, no_access, (ALLOWED, ALLOWED)]}
    try:
        kafka.start()
        with connect(kafka, "admin") as admin:
            for topic in TOPICS:
                admin.create_topic(topic)
        administer(
            kafka,
            *map(add_user, ("alice", "bob")),
            "kafka-acls --add --allow-principal User:alice --operation Write --topic orders "
            "--resource-pattern-type prefixed",
            "kafka-acls --add --deny-principal User:alice --deny-host 127.0.0.1 --operation All --topic orders-secret",
            "kafka-acls --add --deny-principal User:bob --deny-host 127.9.9.9/8 --operation All --topic payments",
            "kafka-acls --add --deny-principal User:bob --deny-host ::/0 --deny-host 10.0.0.0/8 --topic orders",
            "kafka-acls --add --allow-principal User:bob --operation Read --topic *",
        )
        eventually(lambda: probe(kafka) == before)
        kafka.stop()

        ours.start()
        assert probe(ours) == before
        administer(
            ours,
            add_user("carol"),
            "kafka-acls --add --allow-principal User:carol --allow-host 127.0.0.0/31 --operation All --topic payments",
            "kafka-acls --remove --force --allow-principal User:bob --operation Read --topic *",
        )
        assert probe(ours) == after
        ours.stop()
        assert not ours.logged_errors()

        kafka.start()
        eventually(lambda: probe(kafka) == after)
    finally:
        kafka.close()
        ours.close()
