"""CreateTopics, DescribeConfigs, CreatePartitions, log.dirs and advertised listeners."""

import os
import socket
from pathlib import Path

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess, BrokerStartupError
from tests.support.clients.raw_client import RawClient, Struct
from tests.support.formats import batches
from tests.support.runner.ports import free_port

EXIT_WITHIN_S = 15


def _topic(name: str, partitions: int = 1, replication: int = 1, **configs: str | None) -> dict:
    rows = [{"name": key.replace("_", "."), "value": value} for key, value in configs.items()]
    return {"name": name, "num_partitions": partitions, "replication_factor": replication, "configs": rows}


def _create(client: RawClient, *topics: dict, version: int = 7, validate_only: bool = False) -> dict[str, Struct]:
    response = client.request(
        "create_topics", version, topics=list(topics), timeout_ms=15000, validate_only=validate_only
    )
    assert len(response.topics) == len({row.name for row in response.topics})
    return {row.name: row for row in response.topics}


CREATE_CASES = {
    "ok1": (_topic("ok1", -1, -1), 0),
    "rf3": (_topic("rf3", 1, 3), 38),
    "p0": (_topic("p0", 0), 37),
    "pneg": (_topic("pneg", -5), 37),
    "a_b": (_topic("a_b", 1, 3), 36),
    "a.b": (_topic("a.b"), 17),
    "": (_topic(""), 17),
    ".": (_topic("."), 17),
    "..": (_topic(".."), 17),
    "x" * 250: (_topic("x" * 250), 17),
    "a/b": (_topic("a/b"), 17),
    "cfg1": (_topic("cfg1", no_such_key="1"), 40),
    "cfg2": (_topic("cfg2", retention_ms="abc"), 40),
    "cfg3": (_topic("cfg3", cleanup_policy="foo"), 40),
    "cfg4": (_topic("cfg4", retention_ms=None), 40),
}


@pytest.mark.parametrize("version", [4, 5, 7])
def test_create_topics_validates_each_topic_independently(broker_factory, version: int) -> None:
    broker = broker_factory()
    with RawClient(address(broker)) as client:
        client.create_topic("a_b")
        rows = _create(client, *(topic for topic, _ in CREATE_CASES.values()), version=version)
        assert {name: row.error_code for name, row in rows.items()} == {
            name: code for name, (_, code) in CREATE_CASES.items()
        }
        if version >= 5:
            assert (rows["ok1"].num_partitions, rows["ok1"].replication_factor) == (1, 1)
            assert {row.name for row in rows["ok1"].configs} >= {"retention.ms", "cleanup.policy"}
        assert "a_b" in rows["a.b"].error_message
        assert rows["a_b"].error_message == "Topic 'a_b' already exists."

        twice = _create(client, _topic("dup"), _topic("dup"), _topic("once"), version=version)
        assert {name: row.error_code for name, row in twice.items()} == {"dup": 42, "once": 0}

        dry_run = _create(client, _topic("new1"), _topic("rf3b", 1, 3), version=version, validate_only=True)
        assert {name: row.error_code for name, row in dry_run.items()} == {"new1": 0, "rf3b": 38}

        for name in ("ok1", "once"):
            client.wait_for_topic(name, 1)
        assert client.topic_names() == {"a_b", "ok1", "once"}
        folders = {name for name in os.listdir(broker.data_directory) if name.endswith("-0")}
        assert folders - {"__cluster_metadata-0"} == {"a_b-0", "ok1-0", "once-0"}


def _describe(client: RawClient, version: int, kind: int, name: str, keys: list[str] | None, synonyms: bool = False):
    resource = {"resource_type": kind, "resource_name": name, "configuration_keys": keys}
    response = client.request("describe_configs", version, resources=[resource], include_synonyms=synonyms)
    [result] = response.results
    assert (result.resource_type, result.resource_name) == (kind, name)
    return result


TOPIC, BROKER = 2, 4
TOPIC_CONFIGS = set(
    [
        "cleanup.policy",
        "compression.type",
        "compression.gzip.level",
        "compression.lz4.level",
        "compression.zstd.level",
        "delete.retention.ms",
        "file.delete.delay.ms",
        "flush.messages",
        "flush.ms",
        "index.interval.bytes",
        "max.compaction.lag.ms",
        "min.compaction.lag.ms",
        "max.message.bytes",
        "message.timestamp.type",
        "message.timestamp.before.max.ms",
        "message.timestamp.after.max.ms",
        "min.cleanable.dirty.ratio",
        "min.insync.replicas",
        "preallocate",
        "retention.bytes",
        "retention.ms",
        "segment.bytes",
        "segment.index.bytes",
        "segment.jitter.ms",
        "segment.ms",
        "unclean.leader.election.enable",
        "leader.replication.throttled.replicas",
        "follower.replication.throttled.replicas",
        "remote.storage.enable",
        "remote.log.copy.disable",
        "remote.log.delete.on.disable",
        "local.retention.bytes",
        "local.retention.ms",
    ]
)


@pytest.fixture
def configured_topic(client: RawClient) -> str:
    """A topic whose only override is retention.ms=1000."""
    if "configured" not in client.topic_names():
        client.create_topic("configured", retention_ms="1000")
    return "configured"


@pytest.mark.parametrize("version", [1, 2, 3, 4])
def test_describe_topic_configs(client: RawClient, configured_topic: str, version: int) -> None:
    everything = _describe(client, version, TOPIC, configured_topic, None)
    assert everything.error_code == 0
    rows = {row.name: row for row in everything.configs}
    assert len(rows) == len(everything.configs)
    assert rows.keys() >= TOPIC_CONFIGS
    assert (rows["retention.ms"].value, rows["retention.ms"].config_source) == ("1000", 1)
    # Kafka sets min.insync.replicas as a cluster-wide dynamic default (3) when it formats.
    inherited = {name: row.config_source for name, row in rows.items() if name != "retention.ms"}
    assert inherited.pop("min.insync.replicas") in (3, 4, 5)
    assert set(inherited.values()) <= {4, 5}
    assert all(row.value is not None and not row.read_only and not row.is_sensitive for row in rows.values())
    assert all(row.synonyms == [] for row in rows.values())

    two = _describe(client, version, TOPIC, configured_topic, ["retention.ms", "cleanup.policy"])
    assert {row.name: row.value for row in two.configs} == {"retention.ms": "1000", "cleanup.policy": "delete"}
    unknown = _describe(client, version, TOPIC, configured_topic, ["no.such"])
    assert (unknown.error_code, unknown.configs) == (0, [])
    missing = _describe(client, version, TOPIC, "missing", None)
    assert (missing.error_code, missing.configs) == (3, [])
    assert _describe(client, version, TOPIC, "il legal", None).error_code == 17


@pytest.mark.parametrize("version", [1, 4])
def test_synonyms_list_every_layer(client: RawClient, configured_topic: str, version: int) -> None:
    result = _describe(client, version, TOPIC, configured_topic, ["retention.ms", "max.message.bytes"], synonyms=True)
    found = {row.name: [(layer.name, layer.value, layer.source) for layer in row.synonyms] for row in result.configs}
    # log.retention.ms is unset, so minutes and hours are not listed as synonyms.
    assert found["retention.ms"] == [("retention.ms", "1000", 1)]
    assert found["max.message.bytes"] == [("message.max.bytes", "1048588", 5)]


@pytest.mark.parametrize("version", [1, 4])
def test_describe_broker_configs(client: RawClient, version: int) -> None:
    broker_result = _describe(client, version, BROKER, "1", None)
    rows = {row.name: row for row in broker_result.configs}
    assert broker_result.error_code == 0
    assert rows.keys() >= {"log.retention.hours", "num.partitions", "message.max.bytes", "log.dirs", "node.id"}
    assert (rows["node.id"].value, rows["node.id"].config_source, rows["node.id"].read_only) == ("1", 4, True)
    assert (rows["num.partitions"].value, rows["num.partitions"].config_source) == ("1", 5)
    passwords = {row.name for row in broker_result.configs if row.is_sensitive}
    assert passwords >= {"ssl.keystore.password", "ssl.key.password", "ssl.truststore.password"}
    assert all(rows[name].value is None for name in passwords)

    filtered = _describe(client, version, BROKER, "1", ["num.partitions", "no.such"])
    assert [row.name for row in filtered.configs] == ["num.partitions"]
    for wrong in ("999", "abc"):
        assert _describe(client, version, BROKER, wrong, None).error_code == 42
    defaults = _describe(client, version, BROKER, "", None)
    assert defaults.error_code == 0
    assert {(row.name, row.config_source) for row in defaults.configs} <= {("min.insync.replicas", 3)}
    assert _describe(client, version, 77, "1", None).error_code == 42


def _create_partitions(
    client: RawClient, topic: str, count: int, *, validate_only: bool = False, version: int = 3
) -> int:
    response = client.request(
        "create_partitions",
        version,
        topics=[{"name": topic, "count": count, "assignments": None}],
        timeout_ms=15000,
        validate_only=validate_only,
    )
    [result] = response.results
    assert result.name == topic
    return result.error_code


@pytest.mark.parametrize("version", [0, 1, 2, 3])
def test_create_partitions(broker: BrokerProcess, client: RawClient, make_name, version: int) -> None:
    topic = make_name()
    client.create_topic(topic)
    old = batches.from_values(*(f"{number}" for number in range(10)))
    client.append(topic, old)
    before = client.fetch_all(topic)
    assert _create_partitions(client, topic, 4, version=version) == 0
    client.wait_for_topic(topic, 4)
    assert client.append(topic, batches.from_values("new"), 3) == 0
    assert _create_partitions(client, topic, 4, version=version) == 37
    assert _create_partitions(client, topic, 2, version=version) == 37
    assert _create_partitions(client, "missing", 4, version=version) == 3
    assert _create_partitions(client, topic, 6, validate_only=True, version=version) == 0
    assert len(client.topic(topic).partitions) == 4
    assert client.fetch_all(topic) == before


def test_added_partitions_survive_restart(broker: BrokerProcess, client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    client.append(topic, batches.from_values("old"))
    assert _create_partitions(client, topic, 4) == 0
    client.wait_for_topic(topic, 4)
    client.append(topic, batches.from_values("new"), 3)
    broker.restart()
    with RawClient(address(broker)) as new_client:
        new_client.wait_for_topic(topic, 4)
        assert [new_client.end_offset(topic, partition) for partition in range(4)] == [1, 0, 0, 1]
        assert [record.value for record in batches.parse_records(new_client.fetch_all(topic, 3))] == [b"new"]


def _log_dirs(client: RawClient) -> dict[str, set[tuple[str, int]]]:
    """List partitions by normalized directory, because Kafka keeps the "." in "./B"."""
    response = client.request("describe_log_dirs", 1, topics=None)
    return {
        os.path.normpath(row.log_dir): {
            (topic.name, part.partition_index) for topic in row.topics for part in topic.partitions
        }
        for row in response.results
    }


def test_log_dirs_are_normalized(broker_factory, monkeypatch: pytest.MonkeyPatch) -> None:
    broker: BrokerProcess = broker_factory(start=False)
    monkeypatch.chdir(broker.directory)  # Kafka's format step runs in the test's working directory
    absolute, relative = broker.directory / "A", broker.directory / "B"
    broker.data_directory = absolute  # the Kafka harness checks whether this directory is formatted
    broker.properties["log.dirs"] = f"{absolute}/, ./B"
    broker.start()
    topics = [f"t{number}" for number in range(6)]
    with RawClient(address(broker)) as client:
        for topic in topics:
            client.create_topic(topic)
            client.append(topic, batches.from_values(topic))
        supports_describe_log_dirs = client.supports("describe_log_dirs", 1)
        if supports_describe_log_dirs:
            assert _log_dirs(client).keys() == {str(absolute), str(relative)}
    assert broker.stop() in (0, 143)
    dirs_by_topic = {topic: [d for d in (absolute, relative) if (d / f"{topic}-0").is_dir()] for topic in topics}
    assert all(len(found) == 1 for found in dirs_by_topic.values())
    assert {found[0] for found in dirs_by_topic.values()} == {absolute, relative}
    broker.properties["log.dirs"] = f"{absolute},{relative}"
    broker.start()
    with RawClient(address(broker)) as client:
        for topic in topics:
            client.wait_for_topic(topic, 1)
            assert (client.start_offset(topic), client.end_offset(topic)) == (0, 1)
            assert [record.value for record in batches.parse_records(client.fetch_all(topic))] == [topic.encode()]
        if supports_describe_log_dirs:
            assert _log_dirs(client).keys() == {str(absolute), str(relative)}


def _expect_startup_failure(broker: BrokerProcess) -> str:
    """Assert that the broker exits with a non-zero code, and return its log."""
    try:
        broker.launch()
    except AssertionError as error:  # Kafka rejects some configs in its format step
        return str(error)
    assert broker.wait(timeout_s=EXIT_WITHIN_S) != 0
    with socket.socket() as probe:
        assert probe.connect_ex((broker.host, broker.port)) != 0
    return broker.log_text()


def test_duplicate_log_directory_is_rejected(broker_factory) -> None:
    broker: BrokerProcess = broker_factory(start=False)
    directory = broker.directory / "A"
    broker.data_directory = directory
    broker.properties["log.dirs"] = f"{directory},{directory}/"
    output = _expect_startup_failure(broker)
    assert str(directory) in output


def test_missing_directories_are_created(broker_factory) -> None:
    broker: BrokerProcess = broker_factory(start=False)
    deep = broker.directory / "deep" / "er" / "still"
    broker.data_directory = deep
    broker.properties["log.dirs"] = str(deep)
    broker.start()
    with RawClient(address(broker)) as client:
        client.create_topic("t")
        assert client.append("t", batches.from_values("v")) == 0
    assert (deep / "t-0").is_dir()
    assert (deep / "meta.properties").is_file()


def _configure_listeners(broker: BrokerProcess, listeners: str, advertised: str | None) -> None:
    controller = getattr(broker, "controller_port", None)
    extra = f",CONTROLLER://127.0.0.1:{controller}" if controller else ""
    broker.properties["listeners"] = listeners + extra
    broker.properties.pop("advertised.listeners", None)
    if advertised is not None:
        broker.properties["advertised.listeners"] = advertised


def test_wildcard_advertised_listener_is_rejected(broker_factory) -> None:
    broker: BrokerProcess = broker_factory(start=False)
    _configure_listeners(broker, f"PLAINTEXT://0.0.0.0:{broker.port}", f"PLAINTEXT://0.0.0.0:{broker.port}")
    output = _expect_startup_failure(broker)
    assert "advertised.listeners" in output
    assert "0.0.0.0" in output


@pytest.mark.parametrize("host", ["0.0.0.0", ""], ids=["0.0.0.0", "empty"])
def test_wildcard_host_is_never_advertised(broker_factory, host: str) -> None:
    broker: BrokerProcess = broker_factory(start=False)
    _configure_listeners(broker, f"PLAINTEXT://{host}:{broker.port}", None)
    try:
        broker.start()
    except (BrokerStartupError, AssertionError) as error:
        assert "listeners" in str(error)  # failing with a clear error is also acceptable
        return
    with RawClient(address(broker)) as client:
        [node] = client.metadata([]).brokers
        assert node.host not in ("", "0.0.0.0", "::")
        assert node.port == broker.port
        with RawClient((node.host, node.port)) as advertised_client:
            assert advertised_client.metadata([]).brokers


def test_lowercase_listener_name_is_accepted(broker_factory) -> None:
    broker: BrokerProcess = broker_factory(start=False)
    _configure_listeners(broker, f"plaintext://127.0.0.1:{broker.port}", None)
    broker.start()
    with RawClient(address(broker)) as client:
        assert [(node.host, node.port) for node in client.metadata([]).brokers] == [address(broker)]


def test_duplicate_listener_port_is_rejected(broker_factory) -> None:
    broker: BrokerProcess = broker_factory(start=False)
    port = free_port()
    both = f"PLAINTEXT://127.0.0.1:{port},EXT://127.0.0.1:{port}"
    _configure_listeners(broker, both, both)
    broker.properties["listener.security.protocol.map"] = "PLAINTEXT:PLAINTEXT,EXT:PLAINTEXT,CONTROLLER:PLAINTEXT"
    output = _expect_startup_failure(broker)
    assert "listeners" in output
    assert "port" in output


def test_relative_log_dir_resolves_against_working_directory(broker_factory, monkeypatch: pytest.MonkeyPatch) -> None:
    broker: BrokerProcess = broker_factory(start=False)
    monkeypatch.chdir(broker.directory)
    broker.data_directory = Path(broker.directory, "here")
    broker.properties["log.dirs"] = "here"
    broker.start()
    assert (broker.directory / "here" / "meta.properties").is_file()
