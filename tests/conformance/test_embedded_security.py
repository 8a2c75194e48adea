"""EmbeddedBroker(secure=True): its client settings, users and ACLs."""

from __future__ import annotations

import confluent_kafka
import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.errors import TopicAuthorizationFailedError
from kafka import KafkaProducer

from odradek.testing import BrokerFailed, ClientSettings, EmbeddedBroker
from tests.support.clients import cli, tool_host


def connection_options(user: ClientSettings) -> tuple[str, ...]:
    return "--bootstrap-server", user.bootstrap_servers, "--command-config", str(user.properties_file)


async def test_settings_work_with_every_python_client(secure_kafka_broker: EmbeddedBroker, kafka_topic: str):
    alice = secure_kafka_broker.add_user("alice")
    secure_kafka_broker.allow("alice", "Write", "Create", topic=kafka_topic)
    for user in (secure_kafka_broker.admin, alice):
        assert user.password not in repr(user)
        producer = KafkaProducer(**user.kafka_python)
        producer.send(kafka_topic, b"kafka-python").get(30)
        producer.close()
        async with AIOKafkaProducer(**user.aiokafka) as async_producer:
            await async_producer.send_and_wait(kafka_topic, b"aiokafka")
        native_producer = confluent_kafka.Producer(user.confluent_kafka)
        native_producer.produce(kafka_topic, b"confluent-kafka")
        native_producer.flush(30)
    assert cli.run("get-offsets", *connection_options(alice)) == f"{kafka_topic}:0:6\n"
    async with AIOKafkaProducer(**alice.aiokafka) as async_producer:
        with pytest.raises(TopicAuthorizationFailedError):
            await async_producer.send_and_wait(f"{kafka_topic}-other", b"denied")


@pytest.mark.jvm
def test_properties_file_works_with_java_tools(secure_kafka_broker: EmbeddedBroker):
    for user in (secure_kafka_broker.admin, secure_kafka_broker.add_user('ü "quoted" \\ name')):
        tool_host.run("kafka-topics", "--list", *connection_options(user))


def test_users_and_acls_survive_a_restart():
    with EmbeddedBroker({"super.users": "User:root"}, secure=True, in_process=True) as broker:
        user = broker.add_user('-ü "quoted" \\ name')
        assert "CLUSTER_AUTHORIZATION_FAILED" in cli.run_expecting_error("acls", "--list", *connection_options(user))
        broker.allow(user.username, "Describe", cluster=True)
        broker.restart()
        assert user.username in cli.run("acls", "--list", *connection_options(user))
        with pytest.raises(BrokerFailed, match="only supports"):
            broker.allow(user.username, "Write", group="g")
    assert not user.properties_file.exists()


def test_users_need_a_secure_broker():
    with EmbeddedBroker(in_process=True) as broker, pytest.raises(BrokerFailed, match="secure=True"):
        broker.add_user("alice")
