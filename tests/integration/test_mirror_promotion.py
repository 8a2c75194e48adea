"""The preflight check, the synchronisation of topics, and planned and forced promotions."""

from collections.abc import Callable, Iterator

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
)

from odradek.broker.client.mirrors import AlterMirrorError
from odradek.protocol.messages.alter_mirror import MirrorOperation
from odradek.testing import BrokerFailed, EmbeddedBroker, Record
from tests.support.brokers.mirrors import MirrorAdmin
from tests.support.brokers.tiered import tiered_properties
from tests.support.clients import cli
from tests.support.clients.feeder import Feeder
from tests.support.clients.raw_client import eventually
from tests.support.harnesses.clocks import now_ms


class Side(EmbeddedBroker):
    """A broker with a stock admin client."""

    def __enter__(self) -> "Side":
        self.client = AdminClient({"bootstrap.servers": self.start().bootstrap_servers})
        return self

    def get_configs(self, topic: str) -> dict[str, str]:
        (future,) = self.client.describe_configs([ConfigResource("topic", topic)]).values()
        return {name: entry.value for name, entry in future.result().items()}

    def set_config(self, topic: str, name: str, value: str | None) -> None:
        operation = AlterConfigOpType.DELETE if value is None else AlterConfigOpType.SET
        entry = ConfigEntry(name, value, incremental_operation=operation)
        resource = ConfigResource("topic", topic, incremental_configs=[entry])
        self.client.incremental_alter_configs([resource])[resource].result()

    def commit(self, topic: str, offset: int) -> None:
        request = ConsumerGroupTopicPartitions(topic, [TopicPartition(topic, 0, offset)])
        self.client.alter_consumer_group_offsets([request])[topic].result()

    def get_committed(self, topic: str) -> list[int]:
        result = self.client.list_consumer_group_offsets([ConsumerGroupTopicPartitions(topic)])[topic].result()
        return [partition.offset for partition in result.topic_partitions]

    def get_values(self, topic: str) -> list[bytes]:
        return [record.value for record in self.read(topic)]

    def begin_transaction(self, topic: str, value: str) -> Producer:
        producer = Producer({"bootstrap.servers": self.bootstrap_servers, "transactional.id": topic})
        producer.list_topics(topic)
        producer.init_transactions()
        producer.begin_transaction()
        producer.produce(topic, value)
        producer.flush()
        return producer


@pytest.fixture(scope="module")
def source() -> Iterator[Side]:
    with Side({"log.retention.ms": -1}) as side:
        yield side


@pytest.fixture(scope="module")
def destination() -> Iterator[Side]:
    with Side({"auto.create.topics.enable": False}) as side:
        yield side


@pytest.fixture
def topic(source: Side, make_name: Callable[[], str]) -> str:
    name = make_name()
    source.create_topic(name, config={"segment.ms": 7_200_000, "flush.messages": 5, "journal.enable": "false"})
    source.produce(name, "first")
    return name


@pytest.fixture
def mirror(source: Side, destination: Side, topic: str) -> Iterator[MirrorAdmin]:
    admin = MirrorAdmin(destination.bootstrap_servers, topic).create(source.bootstrap_servers, f"{topic}(-.*)?")
    admin.wait_until_copied(topic, 1)
    yield admin
    source.faults.clear()
    admin.alter(MirrorOperation.FORCE_PROMOTE)
    eventually(lambda: admin.describe().state == "STOPPED")
    admin.alter(MirrorOperation.DELETE)


def wait_for_obstacle(mirror: MirrorAdmin, text: str) -> None:
    eventually(lambda: any("waiting" in note and text in note for note in mirror.describe().notes))
    assert {status.state for status in mirror.describe().partitions} == {"DRAINING"}


def test_topics_partitions_and_configs_follow(source, destination, topic, mirror):
    configs = destination.get_configs(topic)
    assert (configs["segment.ms"], configs["retention.ms"]) == ("7200000", "-1")
    assert configs["flush.messages"] != "5" and configs["journal.enable"] == "true"
    destination.set_config(topic, "flush.ms", "900")
    source.set_config(topic, "segment.ms", None)
    source.set_config(topic, "retention.bytes", "123456789")
    source.client.create_partitions([NewPartitions(topic, 3)])[topic].result()
    source.produce(topic, Record("added", partition=2))
    source.create_topic(f"{topic}-new")
    mirror.wait_until_copied(topic, 1, partition=2)
    mirror.wait_until_copied(f"{topic}-new", 0)
    eventually(lambda: destination.get_configs(topic)["retention.bytes"] == "123456789")
    configs = destination.get_configs(topic)
    assert (configs["retention.bytes"], configs["segment.ms"], configs["flush.ms"]) == ("123456789", "604800000", "900")


def test_copying_starts_at_a_time(source, destination, topic):
    start_ms = now_ms() + 60_000
    source.produce(topic, Record("recent", timestamp_ms=start_ms))
    source.create_topic(f"{topic}-old")
    source.produce(f"{topic}-old", "old")
    mirror = MirrorAdmin(destination.bootstrap_servers, topic)
    mirror.create(source.bootstrap_servers, f"{topic}(-old)?", {"mirror.start.timestamp": str(start_ms)})
    mirror.wait_until_copied(topic, 2)
    mirror.wait_until_copied(f"{topic}-old", 1)
    mirror.alter(MirrorOperation.PAUSE)
    assert (destination.get_values(topic), destination.get_values(f"{topic}-old")) == ([b"recent"], [])


def test_preflight_lists_all_problems_and_changes_nothing(destination, topic):
    with EmbeddedBroker(secure=True, topics=[topic, "unreadable", "fine"]) as source:
        user = source.add_user("mirror")
        source.allow("mirror", "Describe", "DescribeConfigs", topic="*")
        for name in (topic, "fine"):
            source.allow("mirror", "Read", topic=name)
        destination.create_topic(topic)
        login = f'username="mirror" password="{user.password}"'
        configs = {
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": user.sasl_mechanism,
            "sasl.jaas.config": f"org.apache.kafka.common.security.scram.ScramLoginModule required {login};",
            "ssl.truststore.type": "PEM",
            "ssl.truststore.certificates": user.ca_file.read_text(),
            "mirror.acls.enable": "true",
        }
        mirror = MirrorAdmin(destination.bootstrap_servers, topic)
        with pytest.raises(AlterMirrorError) as failure:
            mirror.create(source.bootstrap_servers, ".*", configs)
    problems = [(topic, "exists"), ("unreadable", "Read"), ("ACLs", "Describe"), ("ACLs", "authorizer")]
    errors = failure.value.response.errors
    assert len(errors) == len(problems)
    assert all(any(subject in error and cause in error for error in errors) for subject, cause in problems)
    assert "fine" not in destination.client.list_topics().topics
    with pytest.raises(AlterMirrorError, match="does not exist"):
        mirror.alter(MirrorOperation.PAUSE)


def test_planned_promotion_waits_for_records_transactions_and_groups(source, destination, topic, mirror):
    mirror.alter(MirrorOperation.PAUSE)
    fetches = source.faults.error("Fetch", "NOT_LEADER_OR_FOLLOWER", topic=topic)
    groups = source.faults.disconnect("OffsetFetch")
    producer = source.begin_transaction(topic, "second")
    source.commit(topic, 2)
    mirror.alter(MirrorOperation.PROMOTE)
    wait_for_obstacle(mirror, f"{topic}-0")
    fetches.remove()
    wait_for_obstacle(mirror, "transaction")
    producer.commit_transaction()
    wait_for_obstacle(mirror, "group offsets")
    with pytest.raises(BrokerFailed, match="mirror"):
        destination.produce(topic, "too early")
    groups.remove()
    mirror.wait_for(topic, state="STOPPED", lag_records=0)
    assert destination.get_committed(topic) == [2]
    assert destination.produce(topic, "local")[0].offset == 3
    assert destination.get_values(topic) == [b"first", b"second", b"local"]


def test_a_name_clash_blocks_the_promotion_of_the_mirror_until_it_is_cancelled(source, destination, topic, mirror):
    for side in (destination, source):
        side.create_topic(f"{topic}-clash")
    mirror.alter(MirrorOperation.PROMOTE)
    wait_for_obstacle(mirror, "errors")
    mirror.alter(MirrorOperation.RESUME)
    assert mirror.describe().state == "MIRRORING"
    mirror.alter(MirrorOperation.PROMOTE, topics=topic)
    mirror.wait_for(topic, state="STOPPED")


def test_forced_promotion_does_not_wait_for_a_silent_source(source, destination, topic, mirror):
    producer = source.begin_transaction(topic, "open")
    mirror.wait_until_copied(topic, 2)
    for api in ("Metadata", "Fetch"):
        source.faults.delay(api, 600).wait()
    mirror.alter(MirrorOperation.FORCE_PROMOTE)
    mirror.wait_for(topic, state="STOPPED", lag_records=0)
    destination.begin_transaction(topic, "local").commit_transaction()
    assert [record.value for record in destination.read(topic, at_least=2)] == [b"first", b"local"]
    source.faults.clear()
    producer.abort_transaction()


def test_a_deleted_topic_is_copied_again_unless_it_was_promoted(source, destination, topic, mirror):
    with pytest.raises(AlterMirrorError, match="read-only"):
        mirror.alter(MirrorOperation.DELETE)
    destination.client.delete_topics([topic])[topic].result()
    mirror.wait_until_copied(topic, 1)
    mirror.alter(MirrorOperation.FORCE_PROMOTE, topics=topic)
    mirror.wait_for(topic, state="STOPPED")
    destination.client.delete_topics([topic])[topic].result()
    source.create_topic(f"{topic}-later")
    mirror.wait_until_copied(f"{topic}-later", 0)
    assert topic not in destination.client.list_topics().topics


def test_a_definition_is_not_overwritten_or_pointed_at_another_cluster(source, destination, topic, mirror):
    with pytest.raises(AlterMirrorError, match="already exists"):
        mirror.create(source.bootstrap_servers, "other")
    with pytest.raises(AlterMirrorError) as failure:
        mirror.alter(MirrorOperation.ALTER, configs={"bootstrap.servers": destination.bootstrap_servers})
    assert mirror.describe().source_cluster_id in failure.value.message


@pytest.mark.parametrize("operation", [MirrorOperation.PAUSE, MirrorOperation.RESUME])
def test_withdrawing_a_busy_topic_does_not_promote_the_idle_ones(source, topic, mirror, operation):
    source.create_topic(f"{topic}-idle")
    mirror.wait_until_copied(f"{topic}-idle", 0)
    producer = source.begin_transaction(topic, "open")
    mirror.alter(MirrorOperation.PROMOTE)
    assert mirror.alter(operation, topics=topic).topics == [topic]
    assert (mirror.describe().state, mirror.wait_for(f"{topic}-idle").state) == ("MIRRORING", "MIRRORING")
    producer.abort_transaction()


def test_an_existing_problem_does_not_prevent_new_client_properties(source, destination, topic, mirror):
    for side in (destination, source):
        side.create_topic(f"{topic}-clash")
    properties = {"bootstrap.servers": source.bootstrap_servers, "client.id": "rotated"}
    response = mirror.alter(MirrorOperation.ALTER, configs=properties)
    assert response.topics == [topic]
    assert any("clash" in warning for warning in response.warnings)
    with pytest.raises(AlterMirrorError):
        mirror.alter(MirrorOperation.ALTER, configs={"mirror.topics.include": f"{topic}.*"})


def test_topics_beyond_the_state_budget_do_not_stop_the_others(source, topic):
    with Side({"odradek.state.memory.bytes": 400_000, "offsets.topic.num.partitions": 1}) as destination:
        mirror = MirrorAdmin(destination.bootstrap_servers, topic).create(source.bootstrap_servers, f"{topic}(-.*)?")
        mirror.wait_until_copied(topic, 1)
        for future in source.client.create_topics([NewTopic(f"{topic}-{number}", 1) for number in range(30)]).values():
            future.result()
        eventually(lambda: any("memory budget" in error for error in mirror.describe().errors))
        source.commit(topic, 1)
        eventually(lambda: destination.get_committed(topic) == [1])


def rehearse_creation(source: Side, destination: Side, topic: str, settings: dict[str, str] | None = None):
    configs = {"bootstrap.servers": source.bootstrap_servers, "mirror.topics.include": topic, **(settings or {})}
    mirror = MirrorAdmin(destination.bootstrap_servers, topic)
    return mirror.alter(MirrorOperation.CREATE, configs=configs, validate_only=True)


@pytest.mark.parametrize("has_object_store", [False, True])
def test_every_effective_config_is_kept_or_reported(tmp_path, has_object_store):
    defaults = {
        "log.message.timestamp.after.max.ms": 2**63 - 1,
        "log.segment.bytes": 2**21,
        "log.retention.bytes": 2**23,
        "log.local.retention.bytes": 2**22,
        "log.roll.hours": 2,
        "compression.type": "zstd",
        "log.flush.interval.messages": 9,
    }
    local = {"log.cleaner.min.cleanable.ratio": 0.9, **(tiered_properties(tmp_path / "b") if has_object_store else {})}
    settings = {"mirror.topic.properties.exclude": "segment.ms"}
    with Side(defaults | tiered_properties(tmp_path / "a")) as source, Side(local) as destination:
        source.create_topic("t", config={"remote.storage.enable": True})
        reports = [rehearse_creation(source, destination, "t", settings)]
        mirror = MirrorAdmin(destination.bootstrap_servers, "m").create(source.bootstrap_servers, "t", settings)
        mirror.wait_until_copied("t", 0)
        mirror.alter(MirrorOperation.PAUSE)
        reports += [mirror.alter(MirrorOperation.PROMOTE, topics=each, validate_only=True) for each in (None, "t")]
        mirror.alter(MirrorOperation.PROMOTE)
        mirror.wait_for("t", state="STOPPED")
        destination.produce("t", Record("tomorrow", timestamp_ms=now_ms() + 86_400_000))
        original, promoted = source.get_configs("t"), destination.get_configs("t")
    different = {key for key in original if original[key] != promoted[key]}
    tiering = set() if has_object_store else {"remote.storage.enable", "local.retention.bytes"}
    assert different == {"flush.messages", "segment.ms", *tiering}
    for report in reports:
        assert original.keys() & " ".join(report.warnings).split() == different


def test_the_dry_run_compares_the_remaining_bytes_with_the_disk_budget(source, topic):
    source.produce(topic, "x" * 500_000)
    with Side({"odradek.log.dir.max.bytes": 2**26}) as destination:
        report = rehearse_creation(source, destination, topic)
        assert 500_000 < report.needed_bytes < 501_000
        assert report.has_disk_budget and 2**25 < report.free_bytes < 2**26
        mirror = MirrorAdmin(destination.bootstrap_servers, topic).create(source.bootstrap_servers, topic)
        mirror.wait_until_copied(topic, 2)
        assert mirror.alter(MirrorOperation.PROMOTE, validate_only=True).needed_bytes == 0


@pytest.mark.parametrize(
    ("api", "subject"),
    [("OffsetFetch", "group offsets"), ("ListGroups", "groups"), ("ListOffsets", "leader"), (None, "transaction")],
)
def test_the_dry_run_reports_what_would_delay_the_promotion(source, topic, mirror, api, subject):
    def is_reported() -> bool:
        return subject in " ".join(mirror.alter(MirrorOperation.PROMOTE, validate_only=True).warnings).replace(
            topic, ""
        )

    source.commit(topic, 1)
    assert not is_reported()
    undo = source.faults.disconnect(api).remove if api else source.begin_transaction(topic, "open").abort_transaction
    assert is_reported()
    assert mirror.describe().state == "MIRRORING"
    undo()


def test_the_dry_run_fails_if_group_offsets_or_acls_can_never_be_copied(source, topic):
    request = ConsumerGroupTopicPartitions(topic, [TopicPartition(topic, 0, 1, "metadata")])
    source.client.alter_consumer_group_offsets([request])[topic].result()
    with Side({"offset.metadata.max.bytes": 4}) as destination, pytest.raises(AlterMirrorError) as failure:
        rehearse_creation(source, destination, topic, {"mirror.acls.enable": "true"})
    errors = " ".join(failure.value.response.errors)
    assert "offset.metadata.max.bytes" in errors and "SECURITY_DISABLED" in errors


def test_wait_includes_group_offsets_and_ends_while_they_change(source, destination, topic, mirror):
    def advance(_: int) -> None:
        source.commit(topic, source.produce(topic, "next")[0].offset + 1)

    mirror.alter(MirrorOperation.ALTER, configs={"mirror.sync.interval.ms": "2000"})
    with Feeder(advance):
        eventually(lambda: source.get_committed(topic) > [10])
        committed = source.get_committed(topic)
        cli.run("mirrors", "--describe", "--wait", "--mirror", topic, bootstrap=destination.bootstrap_servers)
        assert destination.get_committed(topic) >= committed
