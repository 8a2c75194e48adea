"""Static config loading: precedence, defaults, warnings and error messages."""

from __future__ import annotations

import os

import pytest

from odradek.config.builders import build_broker_config, build_network_config
from odradek.config.errors import InvalidConfig
from odradek.config.loader import load_config

KRAFT_SERVER_PROPERTIES = """\
process.roles=broker,controller
node.id=7
controller.quorum.bootstrap.servers=localhost:9093
listeners=PLAINTEXT://:9092,CONTROLLER://:9093
inter.broker.listener.name=PLAINTEXT
advertised.listeners=PLAINTEXT://localhost:9092,CONTROLLER://localhost:9093
controller.listener.names=CONTROLLER
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,\\
    SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL
num.network.threads=3
num.io.threads=8
socket.send.buffer.bytes=102400
socket.receive.buffer.bytes=102400
socket.request.max.bytes=104857600
log.dirs=/tmp/kraft-combined-logs
num.partitions=1
num.recovery.threads.per.data.dir=1
offsets.topic.replication.factor=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
log.retention.hours=168
log.segment.bytes=1073741824
log.retention.check.interval.ms=300000
"""


def load_error(*overrides, environ=None):
    with pytest.raises(InvalidConfig) as exc_info:
        load_config(None, environ or {}, overrides)
    assert "\n" not in exc_info.value.message
    return exc_info.value.message


def test_empty_config_uses_loopback_and_local_data_directory():
    loaded = load_config(None, {}, [])
    assert loaded.warnings == ()
    listener = build_network_config(loaded.resolver).listeners[0]
    assert (listener.host, listener.port, listener.advertised_host) == ("127.0.0.1", 9092, "127.0.0.1")
    config = build_broker_config(loaded.resolver)
    assert config.log_dirs == (os.path.abspath("data"),)
    assert config.metadata_log_dir == os.path.abspath("data")
    assert config.node_id == 1
    assert config.http_listener == ("127.0.0.1", 9404)


def test_kafka_sample_config_is_accepted(tmp_path):
    path = tmp_path / "server.properties"
    path.write_text(KRAFT_SERVER_PROPERTIES)
    loaded = load_config(str(path), {}, [])
    assert loaded.warnings == ()
    assert build_broker_config(loaded.resolver).node_id == 7
    assert build_broker_config(loaded.resolver).log_dirs == ("/tmp/kraft-combined-logs",)
    assert [listener.name for listener in build_network_config(loaded.resolver).listeners] == ["PLAINTEXT"]


def test_precedence_is_override_then_environment_then_file(tmp_path):
    path = tmp_path / "server.properties"
    path.write_text("num.partitions=1\nbroker.rack=file\nlog.dirs=/file\n")
    environ = {"KAFKA_NUM_PARTITIONS": "2", "KAFKA_BROKER_RACK": "env"}
    resolver = load_config(str(path), environ, ["num.partitions=3"]).resolver
    assert (resolver.get("num.partitions"), resolver.get("broker.rack"), resolver.get("log.dirs")) == (
        3,
        "env",
        ("/file",),
    )
    assert resolver.static["log.dirs"].origin == "server.properties:3"


def test_one_warning_for_each_unknown_key():
    loaded = load_config(
        None, {"KAFKA_NO_SUCH": "x"}, ["other=y", "rsm.config.bucket=b", "listener.name.plaintext.ssl.client.auth=none"]
    )
    assert loaded.warnings == (
        "Unknown configuration key no.such is ignored (environment KAFKA_NO_SUCH)",
        "Unknown configuration key other is ignored (--override)",
    )


def test_unknown_key_warning_suggests_intended_key():
    loaded = load_config(None, {}, ["delivery.mode=scheduled", "retention.ms=1000", "num.partition=3"])
    assert loaded.warnings == (
        "Unknown configuration key delivery.mode is ignored (--override): it is a topic config",
        "Unknown configuration key retention.ms is ignored (--override): it is a topic config; "
        "the broker equivalent is log.retention.ms",
        "Unknown configuration key num.partition is ignored (--override): did you mean num.partitions?",
    )


@pytest.mark.parametrize(
    "name",
    [
        "odradek.log.flush.on.apend",
        "odradek.flush.on.append",
        "odradek.log.flush_on_append",
        "odradeck.log.flush.on.append",
        "ordadek.log.flush.on.append",
        "Odradek.log.flush.on.append",
        "odradeklog.flush.on.append",
    ],
)
def test_misspelt_extension_key_is_an_error_with_a_suggestion(name):
    """Covers PROD-03."""
    for environ, overrides in (({}, [f"{name}=true"]), ({f"KAFKA_{name}_".upper().replace(".", "_"): "true"}, [])):
        with pytest.raises(InvalidConfig, match=r"did you mean odradek\.log\.flush\.on\.append\?"):
            load_config(None, environ, overrides)


@pytest.mark.parametrize("service", ["KAFKA", "KAFKA_ODRADEK", "KAFKA_ODRADEK_HEADLESS"])
def test_variables_of_a_kubernetes_service_are_ignored(service):
    address, port = "tcp://10.0.0.1:9092", "9092"
    links = {"SERVICE_HOST": "10.0.0.1", "SERVICE_PORT": port, "SERVICE_PORT_TCP_CLIENTS": port, "PORT": address}
    links |= {"PORT_9092_TCP": address, "PORT_9092_TCP_ADDR": "10.0.0.1", "PORT_9092_TCP_PORT": port}
    loaded = load_config(None, {f"{service}_{name}": value for name, value in links.items()}, [])
    assert not loaded.warnings and loaded.resolver.static.keys() == {"listeners", "log.dirs"}


def test_config_dir_is_the_directory_of_the_file(tmp_path):
    (tmp_path / "server.properties").write_text("log.dirs=${config.dir}/a,${config.dir}/b\n")
    resolver = load_config(str(tmp_path / "server.properties"), {}, []).resolver
    assert resolver.get("log.dirs") == (f"{tmp_path}/a", f"{tmp_path}/b")


TIERED = "remote.log.storage.system.enable=true"


@pytest.mark.parametrize("local", ["log.local.retention.ms=604800001", "log.local.retention.bytes=-1"])
def test_local_retention_must_not_exceed_total_retention_with_tiered_storage(local):
    overrides = [local, "log.retention.bytes=1000"]
    load_config(None, {}, overrides)
    with pytest.raises(InvalidConfig, match=local.partition("=")[0]):
        load_config(None, {}, [*overrides, TIERED, "odradek.object.store.url=s3://bucket"])


@pytest.mark.parametrize("url", [[], ["odradek.object.store.url=s3://bucket"]])
def test_tiered_storage_plugin_must_be_allowed_explicitly(url):
    key, feature = "remote.log.storage.manager.class.name", "tiered-storage"
    overrides = [TIERED, f"{key}=com.example.Manager", *url]
    with pytest.raises(InvalidConfig, match=f"{key}.*add {feature} to odradek.allow.unsupported"):
        load_config(None, {}, [*overrides, "odradek.allow.unsupported=other-brokers"])
    [warning] = load_config(None, {}, [*overrides, f"odradek.allow.unsupported={feature}"]).warnings
    assert key in warning


@pytest.mark.parametrize("url", ["s3://bucket", "s3://a.b/c/d-1/", "gs://b/p", "az://c/p", "file:///mnt/cold data"])
def test_object_store_url_is_accepted(url):
    assert not load_config(None, {}, [TIERED, f"odradek.object.store.url={url}"]).warnings
    [warning] = load_config(None, {}, [f"odradek.object.store.url={url}"]).warnings
    assert "remote.log.storage.system.enable" in warning


@pytest.mark.parametrize("log_dirs", ["log.dirs=/a,/data/", "log.dir=/data"])
@pytest.mark.parametrize(("path", "warning_count"), [("/data", 1), ("/data/remote", 1), ("/data-remote", 0)])
def test_object_store_inside_a_log_directory_is_reported(log_dirs, path, warning_count):
    warnings = load_config(None, {}, [TIERED, log_dirs, f"odradek.object.store.url=file://{path}"]).warnings
    assert len(warnings) == warning_count


@pytest.mark.parametrize(
    "url",
    [
        "",
        "/mnt/cold",
        "file://cold",
        "file:///",
        "s3://",
        "s3://bucket//prefix",
        "s3://bucket/../other",
        "https://host/bucket",
        "s3://key:hunter2@bucket",
        "az://container/prefix?sig=hunter2",
    ],
)
def test_missing_or_invalid_object_store_url_is_rejected_without_showing_it(url):
    with pytest.raises(InvalidConfig, match=r"odradek\.object\.store\.url.*s3://bucket/prefix") as raised:
        load_config(None, {}, [TIERED, f"odradek.object.store.url={url}"])
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("override", "expected_text"),
    [
        ("log.retention.ms=abc", ["abc", "log.retention.ms", "64-bit integer"]),
        ("log.segment.bytes=14", ["14", "log.segment.bytes", "at least 1048576"]),
        ("auto.create.topics.enable=maybe", ["maybe", "auto.create.topics.enable", "true or false"]),
        ("log.cleanup.policy=foo", ["foo", "log.cleanup.policy", "compact, delete"]),
        ("log.dirs=", ["log.dirs", "not empty"]),
        ("log.dirs=/a,/a", ["/a,/a", "log.dirs"]),
        ("log.roll.ms=0", ["0", "log.roll.ms", "at least 1"]),
        ("log.roll.jitter.ms=-1", ["-1", "log.roll.jitter.ms", "at least 0"]),
        ("odradek.http.listener=nowhere", ["nowhere", "odradek.http.listener", "host:port"]),
        ("process.roles=controller", ["controller", "process.roles", "broker"]),
        ("process.roles=broker", ["process.roles", "broker,controller"]),
        ("log.retention.hours=0", ["log.retention.ms", "at least 1"]),
        ("log.cleaner.dedupe.buffer.size=1048576", ["1048576", "log.cleaner.dedupe.buffer.size"]),
        ("group.min.session.timeout.ms=1800001", ["1800001", "group.max.session.timeout.ms"]),
        ("log.cleaner.max.compaction.lag.ms=0", ["0", "at least 1"]),
    ],
)
def test_error_includes_key_value_and_valid_values(override, expected_text):
    message = load_error(override)
    for word in expected_text:
        assert word in message


def test_error_includes_origin():
    assert "(environment KAFKA_NUM_PARTITIONS)" in load_error(environ={"KAFKA_NUM_PARTITIONS": "0"})


def test_error_for_multiline_value_is_one_line():
    assert load_error("num.partitions=1\n2").startswith("Invalid value 1 2 for configuration num.partitions")


def test_zero_retention_is_allowed_if_overridden():
    assert load_config(None, {}, ["log.retention.hours=0", "log.retention.ms=5"]).resolver.get("log.retention.ms") == 5


def test_broker_id_is_alias_for_node_id():
    assert build_broker_config(load_config(None, {}, ["broker.id=5"]).resolver).node_id == 5
    assert "broker.id" in load_error("broker.id=5", "node.id=6")


def test_log_dir_replaces_default_log_dirs(tmp_path):
    config = build_broker_config(load_config(None, {}, [f"log.dir={tmp_path}"]).resolver)
    assert config.log_dirs == (str(tmp_path),)


def test_log_dirs_are_normalized(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = build_broker_config(load_config(None, {}, [f"log.dirs={tmp_path}/A/, ./B"]).resolver)
    assert config.log_dirs == (f"{tmp_path}/A", f"{tmp_path}/B")


def test_duplicate_log_directory_is_rejected(tmp_path):
    for other in (f"{tmp_path}/A/", f"{tmp_path}/x/../A"):
        message = load_error(f"log.dirs={tmp_path}/A,{other}")
        assert "log.dirs" in message and str(tmp_path) in message and "twice" in message


@pytest.mark.parametrize(
    ("advertised", "overrides", "hosts", "is_unreachable"),
    [
        ("PLAINTEXT://localhost:9092", [], ["127.0.0.1"], False),
        ("PLAINTEXT://[::1]:9092", [], ["::1"], False),
        (
            "PLAINTEXT://127.0.0.2:9092,C://c.example:9093",
            ["controller.listener.names=C"],
            ["127.0.0.2", "127.0.0.1"],
            False,
        ),
        ("PLAINTEXT://broker.example:9092", [], ["127.0.0.1"], True),
        ("SSL://broker.example:9092", [], ["127.0.0.1"], True),
        ("SSL://broker.example:9092", ["ssl.client.auth=required"], ["0.0.0.0"], False),
        ("SASL_SSL://broker.example:9092,PLAINTEXT://localhost:9093", [], ["0.0.0.0", "127.0.0.1"], False),
    ],
)
def test_advertised_listeners_alone_leave_loopback_only_with_a_login(advertised, overrides, hosts, is_unreachable):
    resolver, warnings = load_config(None, {"KAFKA_ADVERTISED_LISTENERS": advertised}, overrides)
    network = build_network_config(resolver)
    assert [each.host for each in (*network.listeners, *network.controller_listeners)] == hosts
    assert network.listeners[0].port == 9092 and network.listeners[0].advertised_host in advertised
    assert any("example" in each and "listeners=" in each for each in warnings) == is_unreachable


def test_advertised_listeners_alone_bind_all_interfaces_in_the_image():
    resolver, warnings = load_config(None, {"ODRADEK_IN_IMAGE": "1"}, ["advertised.listeners=PLAINTEXT://broker:9092"])
    assert build_network_config(resolver).listeners[0].host == "0.0.0.0" and not warnings


@pytest.mark.parametrize("voters", ["1@kafka-1:9093,2@kafka-2:9093", "11@controller:9093"])
def test_other_quorum_voters_are_rejected(voters):
    with pytest.raises(InvalidConfig, match="only voter"):
        load_config(None, {"KAFKA_CONTROLLER_QUORUM_VOTERS": voters}, [])
    assert load_config(None, {"KAFKA_CONTROLLER_QUORUM_VOTERS": "1@kafka-1:9093"}, []).warnings == ()


DEFAULTS = """\
listeners=PLAINTEXT://:9092,CONTROLLER://:9093
advertised.listeners=PLAINTEXT://localhost:9092
controller.listener.names=CONTROLLER
log.dirs=/default
node.id=4
"""


@pytest.fixture
def with_defaults(tmp_path):
    path = tmp_path / "defaults.properties"
    path.write_text(DEFAULTS)

    def load_with(*overrides, **environ):
        resolver = load_config(None, environ, overrides, defaults_path=str(path)).resolver
        listener = build_network_config(resolver).listeners[0]
        return resolver, (listener.name, listener.host, listener.port, listener.advertised_host)

    return load_with


def test_explicit_values_override_defaults_file(with_defaults):
    resolver, listener = with_defaults(KAFKA_NUM_PARTITIONS="3")
    assert listener == ("PLAINTEXT", "", 9092, "localhost")
    assert build_broker_config(resolver).log_dirs == ("/default",)
    assert resolver.static["log.dirs"].origin == "defaults.properties:4"
    assert build_broker_config(with_defaults("log.dirs=/given")[0]).log_dirs == ("/given",)


def test_alias_overrides_default(with_defaults):
    resolver, _ = with_defaults("log.dir=/given", "broker.id=9")
    config = build_broker_config(resolver)
    assert (config.log_dirs, config.node_id) == (("/given",), 9)


def test_setting_either_listener_key_discards_both_defaults(with_defaults):
    assert with_defaults("listeners=PLAINTEXT://10.0.0.1:1")[1] == ("PLAINTEXT", "10.0.0.1", 1, "10.0.0.1")
    environ = {"KAFKA_ADVERTISED_LISTENERS": "PLAINTEXT://broker.example:29092"}
    assert with_defaults(**environ)[1] == ("PLAINTEXT", "0.0.0.0", 29092, "broker.example")


def test_invalid_default_is_rejected_with_line_number(tmp_path):
    path = tmp_path / "defaults.properties"
    path.write_text("num.partitions=none\n")
    with pytest.raises(InvalidConfig, match=r"num\.partitions.*\(defaults\.properties:1\)"):
        load_config(None, {}, [], defaults_path=str(path))


def test_logger_levels_are_parsed_and_uppercased():
    config = build_broker_config(
        load_config(None, {}, ["odradek.logger.levels=root=warn, odradek.broker.api=Debug"]).resolver
    )
    assert config.logger_levels == (("root", "WARN"), ("odradek.broker.api", "DEBUG"))
    assert "odradek.logger.levels" in load_error("odradek.logger.levels=root=LOUD")


def test_http_listener_can_be_off_or_ipv6():
    assert build_broker_config(load_config(None, {}, ["odradek.http.listener="]).resolver).http_listener is None
    assert build_broker_config(load_config(None, {}, ["odradek.http.listener=[::1]:0"]).resolver).http_listener == (
        "::1",
        0,
    )


def test_dynamic_only_key_in_defaults_file_is_ignored(tmp_path):
    name = "replica.alter.log.dirs.io.max.bytes.per.second"
    path = tmp_path / "defaults.properties"
    path.write_text(f"{name}=5\n")
    loaded = load_config(None, {}, [], defaults_path=str(path))
    assert loaded.resolver.get(name) == load_config(None, {}, []).resolver.get(name)
    assert "can only be set dynamically" in loaded.warnings[0]
