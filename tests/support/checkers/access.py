"""Finds out with librdkafka what a user can do, without changing anything except for appending records."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaException, Producer, TopicPartition, admin

TIMEOUT_S = 60
# Each name in the guides has a near miss.
TOPICS = (
    *("orders", "orders2", "payments", "billing.eu", "billing-eu", "payroll.eu", "payroll"),
    *("lines", "counts", "wordcount-changelog", "wordcount"),
    *("connect-configs", "shop.eu", "shop", "sales", "signups"),
)
GROUPS = ("shop", "shop2", "billing-1", "billing", "wordcount", "connect-sink", "reports", "welcome")
TRANSACTIONAL_IDS = ("billing-1", "billing", "wordcount-1")
OPERATIONS = {
    "topic": ("Describe", "Read", "Write", "Create", "Delete", "Alter", "DescribeConfigs", "AlterConfigs"),
    "group": ("Describe", "Read", "Delete", "DescribeConfigs", "AlterConfigs"),
    "id": ("Write",),
    "cluster": ("Describe", "Alter", "DescribeConfigs", "AlterConfigs"),
}
NAMES = {"topic": TOPICS, "group": GROUPS, "id": TRANSACTIONAL_IDS, "cluster": ("1",)}
_CONFIG_KEYS = {"topic": "retention.ms", "group": "consumer.session.timeout.ms", "broker": "log.retention.ms"}


def expand(*rules: str) -> set[str]:
    """Return the probes that rules such as `topic billing.* Read Describe` or `group * All` stand for."""
    return {
        f"{kind} {name} {operation}"
        for kind, pattern, *operations in map(str.split, rules)
        for name in NAMES[kind]
        if fnmatchcase(name, pattern)
        for operation in (OPERATIONS[kind] if operations == ["All"] else operations)
    }


def find_access(config: dict[str, Any]) -> set[str]:
    """Try every operation on every resource, and return the permitted probes. Each of TOPICS must have a record."""
    config = config | {"log_level": 0}
    client = admin.AdminClient(config)
    visible = set(TOPICS) & set(client.list_topics(timeout=TIMEOUT_S).topics)
    probes = dict(_start_admin_probes(client, visible))
    with ThreadPoolExecutor(len(TRANSACTIONAL_IDS)) as pool:
        for name in TRANSACTIONAL_IDS:
            producer = Producer(config | {"transactional.id": name})
            probes[f"id {name} Write"] = pool.submit(producer.init_transactions, TIMEOUT_S).result
        allowed = _produce(config) | _consume(config, visible)
        # The client hides a denial of DescribeAcls, and crashes on one of DescribeUserScramCredentials.
        cluster = client.describe_cluster(include_authorized_operations=True).result(TIMEOUT_S)
        if admin.AclOperation.DESCRIBE in (cluster.authorized_operations or ()):
            allowed.add("cluster 1 Describe")
        return allowed | {name for name, probe in probes.items() if _is_permitted(name, probe)}


def _is_permitted(name: str, probe: Callable[[], object]) -> bool:
    try:
        probe()
    except KafkaException as exception:
        error = exception.args[0].name()
        if name.startswith("group") and error == "TOPIC_AUTHORIZATION_FAILED":
            return True  # the group is checked first
        harmless = ("TOPIC_ALREADY_EXISTS", "GROUP_ID_NOT_FOUND")
        assert error in harmless or error.endswith("AUTHORIZATION_FAILED"), (name, exception)
        return error in harmless
    return True


def _start_admin_probes(client: admin.AdminClient, visible: set[str]) -> Iterator[tuple[str, Callable[[], object]]]:
    def start(method: Callable[..., Any], request: Any, **options: Any) -> Callable[[], object]:
        [future] = method(request, **options).values()
        return partial(future.result, TIMEOUT_S)

    for kind, config_type in (("topic", "topic"), ("group", "group"), ("cluster", "broker")):
        for name in NAMES[kind]:
            entry = admin.ConfigEntry(
                _CONFIG_KEYS[config_type], None, incremental_operation=admin.AlterConfigOpType.DELETE
            )
            change = admin.ConfigResource(config_type, name, incremental_configs=[entry])
            yield (
                f"{kind} {name} DescribeConfigs",
                start(client.describe_configs, [admin.ConfigResource(config_type, name)]),
            )
            yield f"{kind} {name} AlterConfigs", start(client.incremental_alter_configs, [change], validate_only=True)
    for name in visible:  # librdkafka cannot send these requests, or fetch, without knowing the leader
        yield f"topic {name} Describe", start(client.list_offsets, {TopicPartition(name, 0): admin.OffsetSpec.latest()})
        yield f"topic {name} Delete", start(client.delete_records, [TopicPartition(name, 0, 0)])
    for name in TOPICS:
        yield f"topic {name} Create", start(client.create_topics, [admin.NewTopic(name)], validate_only=True)
        yield f"topic {name} Alter", start(client.create_partitions, [admin.NewPartitions(name, 9)], validate_only=True)
    for name in GROUPS:
        reset = [ConsumerGroupTopicPartitions(name, [TopicPartition("missing", 0, 0)])]
        yield f"group {name} Describe", start(client.list_consumer_group_offsets, [ConsumerGroupTopicPartitions(name)])
        yield f"group {name} Read", partial(_check_commit, start(client.alter_consumer_group_offsets, reset))
        yield f"group {name} Delete", start(client.delete_consumer_groups, [name])
    nothing = admin.AclBindingFilter("any", None, "any", "User:nobody", None, "any", "any")
    yield "cluster 1 Alter", start(client.delete_acls, [nothing])


def _check_commit(get_result: Callable[[], Any]) -> None:
    [partition] = get_result().topic_partitions
    if partition.error.name() != "UNKNOWN_TOPIC_OR_PART":
        raise KafkaException(partition.error)


def _produce(config: dict[str, Any]) -> set[str]:
    producer, errors = Producer(config), {}
    for name in TOPICS:
        producer.produce(
            name, b"probe", partition=0, on_delivery=lambda error, sent: errors.update({sent.topic(): error})
        )
    assert not producer.flush(TIMEOUT_S)
    assert {error.name() for error in errors.values() if error} <= {"TOPIC_AUTHORIZATION_FAILED"}
    return {f"topic {name} Write" for name, error in errors.items() if not error}


def _consume(config: dict[str, Any], visible: set[str]) -> set[str]:
    consumer, errors = Consumer(config | {"group.id": "unused", "enable.auto.commit": False}), {}
    consumer.assign([TopicPartition(name, 0, 0) for name in visible])
    while len(errors) < len(visible):
        message = consumer.poll(TIMEOUT_S)
        assert message is not None, errors
        if message.topic():
            errors.setdefault(message.topic(), message.error())
    consumer.close()
    assert {error.name() for error in errors.values() if error} <= {"TOPIC_AUTHORIZATION_FAILED"}
    return {f"topic {name} Read" for name, error in errors.items() if not error}
