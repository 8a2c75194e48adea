"""The container image built from docker/Dockerfile, run as uid 1000 in place of apache/kafka.

Environment variables, startup failures and shutdown are covered by integration tests that do not need the image.
"""

from __future__ import annotations

import csv
import json
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient

from odradek.broker.tools.cli.commands import COMMANDS
from tests.support.brokers import container_image
from tests.support.brokers.container_image import Container
from tests.support.brokers.entry_point import to_env_vars
from tests.support.brokers.tiered import create_tiered_topic, fill_segments, tiered_properties
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.stock import PYTHON_CLIENTS
from tests.support.clients.stock.base import StockClient
from tests.support.clients.stock.kcat import run_kcat
from tests.support.runner.ports import free_port
from tests.support.runner.prerequisites import is_ci
from tests.support.services.postgres import Postgres
from tests.support.services.seaweedfs import S3Location

pytestmark = [
    pytest.mark.image,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(
        bool(container_image.unavailable_reason()) and not is_ci(), reason=container_image.unavailable_reason()
    ),
]

REMOTE_VOLUME = "/var/lib/kafka/remote"

REQUIRED_SCRIPTS = {
    *("kafka-topics.sh", "kafka-configs.sh", "kafka-consumer-groups.sh", "kafka-broker-api-versions.sh"),
    *("kafka-console-producer.sh", "kafka-console-consumer.sh", "kafka-get-offsets.sh", "kafka-log-dirs.sh"),
    "kafka-dump-log.sh",
}

ContainerFactory = Callable[[], Container]


@pytest.fixture(scope="session")
def image_name() -> str:
    return container_image.ensure_built()


@pytest.fixture
def make_container(image_name: str, tmp_path: Path) -> Iterator[ContainerFactory]:
    containers: list[Container] = []

    def create() -> Container:
        containers.append(Container(image_name, tmp_path))
        return containers[-1]

    yield create
    for container in containers:
        container.close()


class ContainerConfig:
    """The apache/kafka environment variables for a combined node, using free ports."""

    def __init__(self) -> None:
        self.port, self.http_port, self.controller_port = free_port(), free_port(), free_port()
        self.bootstrap = f"127.0.0.1:{self.port}"
        self.variables = {
            "KAFKA_NODE_ID": "1",
            "KAFKA_PROCESS_ROLES": "broker,controller",
            "KAFKA_LISTENERS": f"PLAINTEXT://:{self.port},CONTROLLER://:{self.controller_port}",
            "KAFKA_ADVERTISED_LISTENERS": f"PLAINTEXT://{self.bootstrap}",
            "KAFKA_LISTENER_SECURITY_PROTOCOL_MAP": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "KAFKA_CONTROLLER_LISTENER_NAMES": "CONTROLLER",
            "KAFKA_CONTROLLER_QUORUM_VOTERS": f"1@localhost:{self.controller_port}",
            "KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR": "1",
            "KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS": "0",
            "KAFKA_HEAP_OPTS": "-Xmx1g",
            "KAFKA_ODRADEK_HTTP_LISTENER": f"127.0.0.1:{self.http_port}",
            "CLUSTER_ID": "5L6g3nShT-eMCtK--X86sw",
        }


@pytest.fixture
def config() -> ContainerConfig:
    return ContainerConfig()


def make_owned_dir(path: Path, user: int = container_image.USER_ID) -> Path:
    """Create a directory owned by `user` and make its ancestors traversable."""
    path.mkdir()
    os.chown(path, user, user)
    for directory in (path, *path.parents):
        directory.chmod(directory.stat().st_mode | 0o055)
        if directory == Path("/tmp"):
            break
    return path


def test_image_metadata(image_name: str) -> None:
    described = json.loads(container_image.buildah("inspect", "--type", "image", image_name))["Docker"]["config"]
    assert described["User"] == "appuser"
    assert described["Cmd"] == ["/etc/kafka/docker/run"]
    assert not described["Entrypoint"]
    assert set(described["Volumes"]) == {"/etc/kafka/secrets", "/var/lib/kafka/data", "/mnt/shared/config"}
    assert set(described["ExposedPorts"]) == {"8081/tcp", "9092/tcp", "9093/tcp", "9404/tcp", "9405/tcp"}
    assert described["Healthcheck"]["Test"] == ["CMD", "/etc/kafka/docker/healthcheck"]
    assert described["StopSignal"] == "SIGTERM"
    assert described["Labels"]["org.opencontainers.image.title"] == "odradek"


def test_image_is_precompiled_and_has_no_build_tools(make_container: ContainerFactory) -> None:
    container = make_container()
    assert container.run("sh", "-c", "id -u; id -un").split() == ["1000", "appuser"]
    assert f"({container_image.FORM}" in container.run("odradek", "--version")
    found = container.run("sh", "-c", "command -v pip pip3 gcc cc make strip || true")
    assert found == ""
    assert list(container.root.glob("opt/odradek/lib/python3*/site-packages/setuptools")) == []
    loaded = container.run(
        "sh", "-c", "python -v -c 'import odradek.broker.server.main' 2>&1 | grep '^# code object from'"
    )
    assert [line for line in loaded.splitlines() if not line.endswith(".pyc'")] == [], (
        "these modules have no precompiled bytecode"
    )


def test_image_has_the_security_libraries_and_ca_certificates(make_container: ContainerFactory) -> None:
    code = (
        "import jks, ssl, odradek.broker.security.oauth, odradek.broker.security.tls_listeners;"
        "print(ssl.create_default_context().cert_store_stats()['x509_ca'])"
    )
    assert int(make_container().run("python", "-c", code)) > 0


def test_python_and_the_dependencies_are_complete(make_container: ContainerFactory) -> None:
    container = make_container()
    assert "/usr/lib/python3" not in container.run("dpkg", "--verify")
    (site_packages,) = container.root.glob("opt/odradek/lib/python3*/site-packages")
    for package in site_packages.glob("*.dist-info"):
        for name, _, size in csv.reader((package / "RECORD").read_text().splitlines()):
            assert not size or (site_packages / name).stat().st_size == int(size), name


def test_registry_accepts_all_schema_formats(make_container: ContainerFactory, config: ContainerConfig) -> None:
    schemas = {
        "AVRO": '{"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]}',
        "JSON": '{"type": "object", "properties": {"id": {"type": "integer"}}}',
        "PROTOBUF": 'syntax = "proto3"; import "google/protobuf/timestamp.proto"; import "google/type/money.proto";'
        "message Order { google.protobuf.Timestamp time = 1; google.type.Money price = 2; }",
    }
    container, address = make_container(), f"127.0.0.1:{free_port()}"
    container.start(environment=config.variables | {"KAFKA_ODRADEK_SCHEMA_REGISTRY_LISTENER": address})
    container.wait_ready()
    with SchemaRegistryClient({"url": f"http://{address}"}) as client:
        assert [client.register_schema(name, Schema(text, name)) for name, text in schemas.items()] == [1, 2, 3]
    assert container.stop(timeout_s=10) == 0


def test_standard_clients_work_and_data_survives_container(
    make_container: ContainerFactory, config: ContainerConfig, tmp_path: Path
) -> None:
    data = make_owned_dir(tmp_path / "data")
    volumes = {data: "/var/lib/kafka/data"}
    container = make_container()
    start_time = time.time()
    container.start(environment=config.variables, volumes=volumes)
    container.wait_ready()
    assert os.stat(f"/proc/{container.broker_pid()}").st_uid == container_image.USER_ID

    environment = {name: config.variables[name] for name in ("KAFKA_ODRADEK_HTTP_LISTENER",)}
    assert container.run("/etc/kafka/docker/healthcheck", environment=environment) == "ready\n"
    use_client(PYTHON_CLIENTS["kafka-python"], config.bootstrap, "python")
    use_client(PYTHON_CLIENTS["librdkafka"], config.bootstrap, "confluent", group_id="g")
    assert 'topic "python"' in run_kcat("kcat", config.bootstrap, "-L")
    with RawClient(("127.0.0.1", config.controller_port)) as client:
        assert client.request("describe_cluster", 1, endpoint_type=2).cluster_id == config.variables["CLUSTER_ID"]

    assert container.stop(timeout_s=10) == 0
    assert container_image.changed_files(container.root, since=start_time) == [], (
        "the broker must not write to the root file system, which may be read-only"
    )
    assert (data / ".kafka_cleanshutdown").exists()
    restarted = make_container()
    restarted.start(environment=config.variables, volumes=volumes)
    restarted.wait_ready()
    with RawClient(("127.0.0.1", config.port)) as client:
        assert (client.end_offset("python"), client.end_offset("confluent")) == (20, 20)


def use_client(library: StockClient, bootstrap: str, topic: str, **config: str) -> None:
    values = [b"%d" % number for number in range(20)]
    with library.producer(bootstrap) as producer:
        producer.send_values(topic, values)
    assert [record.value for record in library.read(bootstrap, topic, 20, **config)] == values


def test_kafka_scripts_are_installed_and_work(make_container: ContainerFactory, config: ContainerConfig) -> None:
    container = make_container()
    container.start(environment=config.variables)
    container.wait_ready()
    scripts = {command.script for command in COMMANDS.values() if command.script}
    present = set(container.run("ls", "/opt/kafka/bin").split())
    assert scripts <= present and {script.removesuffix(".sh") for script in scripts} <= present
    assert present >= REQUIRED_SCRIPTS
    server = ("--bootstrap-server", config.bootstrap)
    topic = (*server, "--topic", "t")
    container.run("kafka-topics.sh", "--create", *topic, "--partitions", "2")
    assert "PartitionCount: 2" in container.run("/opt/kafka/bin/kafka-topics.sh", "--describe", *topic)
    container.run("kafka-console-producer.sh", *topic, stdin="one\ntwo\n")
    from_start = ("--from-beginning", "--max-messages", "2", "--group", "g")
    assert sorted(container.run("kafka-console-consumer.sh", *topic, *from_start).split()) == ["one", "two"]
    assert container.run("kafka-consumer-groups.sh", *server, "--list").split() == ["g"]
    offsets = container.run("kafka-get-offsets.sh", *topic).split()
    assert sum(int(line.split(":")[2]) for line in offsets) == 2, offsets
    assert "Produce(0)" in container.run("kafka-broker-api-versions.sh", *server)
    assert "/var/lib/kafka/data" in container.run("kafka-log-dirs.sh", *server, "--describe")
    (segment,) = container.run("sh", "-c", "ls /var/lib/kafka/data/__cluster_metadata-0/*0.log").split()
    assert "baseOffset: 0" in container.run("kafka-dump-log.sh", "--files", segment)
    described = ("--describe", "--entity-type", "topics", "--entity-name", "t", "--all")
    assert "retention.ms=604800000" in container.run("kafka-configs.sh", *server, *described)
    assert config.variables["CLUSTER_ID"] in container.run("/opt/kafka/bin/kafka-cluster.sh", "cluster-id", *server)
    assert len(container.run("kafka-storage", "random-uuid").strip()) == 22


@pytest.mark.full
def test_health_checks_of_other_images_pass_only_while_the_broker_runs(
    make_container: ContainerFactory, config: ContainerConfig
) -> None:
    options = "--command-config /tmp/client.properties"
    checks = [
        f"nc -z localhost {config.port}",
        f"echo > /dev/tcp/127.0.0.1/{config.port}",
        f"netstat -ltn | grep -q ':{config.port} '",
        f"wget -q -O /dev/null http://127.0.0.1:{config.http_port}/readyz",
        f"/usr/bin/kafka-topics --bootstrap-server :{config.port} --list {options}",
        f"/opt/bitnami/kafka/bin/kafka-broker-api-versions.sh --bootstrap-server {config.bootstrap} {options}",
        f"kafka-metadata-quorum.sh --bootstrap-controller :{config.controller_port} {options} describe --status",
        f"cub kafka-ready -b {config.bootstrap} 1 0",
        f"ub kafka-ready 1 0 -b {config.bootstrap} -c /tmp/client.properties",
        f"cub sr-ready localhost {config.http_port} 0",
    ]
    container = make_container()
    container.run("sh", "-c", "echo default.api.timeout.ms=0 > /tmp/client.properties")

    def find_passing(*commands: str) -> list[str]:
        script = 'for check; do if sh -c "$check" >&2; then echo "$check"; fi; done'
        return container.run("sh", "-lc", script, "sh", *commands).splitlines()

    assert find_passing(*checks) == []
    container.start("/entrypoint.sh", "/run.sh", environment=config.variables)
    container.wait_ready()
    assert find_passing(*checks, f"cub kafka-ready -b {config.bootstrap} 2 0") == checks


@pytest.mark.full
def test_init_container_waits_for_the_broker(make_container: ContainerFactory, config: ContainerConfig) -> None:
    init = make_container()
    init.start("kafka-topics.sh", "--bootstrap-server", config.bootstrap, "--create", "--topic", "t")
    eventually(lambda: config.bootstrap in init.log_text(), timeout_s=30, what="the first attempt to fail")
    make_container().start(environment=config.variables)
    assert init.wait(timeout_s=90) == 0, init.log_text()
    with RawClient(("127.0.0.1", config.port)) as client:
        client.wait_for_topic("t", 1)


@pytest.mark.full
def test_confluent_command_can_format_the_storage_and_add_properties(
    make_container: ContainerFactory, config: ContainerConfig
) -> None:
    script = """
        kafka-storage format -t $CLUSTER_ID -c /etc/kafka/kraft/server.properties
        /etc/confluent/docker/configure
        echo broker.rack=appended >> /etc/kafka/kafka.properties
        exec /etc/confluent/docker/launch
    """
    container = make_container()
    container.start("bash", "-ec", script, environment=config.variables)
    container.wait_ready()
    with RawClient(("127.0.0.1", config.port)) as client:
        assert client.metadata([]).brokers[0].rack == "appended"


def test_bitnami_init_scripts_stop_startup(
    make_container: ContainerFactory, config: ContainerConfig, tmp_path: Path
) -> None:
    scripts, container = make_owned_dir(tmp_path / "scripts"), make_container()
    (scripts / "acls.sh").touch()
    container.start(environment=config.variables, volumes={scripts: "/docker-entrypoint-initdb.d"})
    assert container.wait() != 0
    assert "/docker-entrypoint-initdb.d/acls.sh" in container.log_text()


@pytest.mark.full
def test_segments_are_copied_to_the_remote_volume_and_to_s3(
    make_container: ContainerFactory, s3_location: S3Location, tmp_path: Path
) -> None:
    remote = make_owned_dir(tmp_path / "remote")
    for url, list_keys in (
        (f"file://{REMOTE_VOLUME}", lambda: [path.name for path in remote.rglob("*")]),
        (s3_location.url, s3_location.list_keys),
    ):
        container, config = make_container(), ContainerConfig()
        assert (container.root / REMOTE_VOLUME[1:]).stat().st_uid == container_image.USER_ID, "named volumes inherit it"
        environment = config.variables | to_env_vars(tiered_properties(url)) | s3_location.environment
        container.start(environment=environment, volumes={remote: REMOTE_VOLUME})
        container.wait_ready()
        with RawClient(("127.0.0.1", config.port)) as client:
            create_tiered_topic(client, "t")
            fill_segments(client, "t", 1)
        eventually(lambda list_keys=list_keys: any(key.endswith(".rsm-manifest") for key in list_keys()))
        assert container.stop(timeout_s=10) == 0


def test_broker_creates_a_cluster(
    make_container: ContainerFactory, config: ContainerConfig, postgres: Postgres, tmp_path: Path
) -> None:
    database, container = postgres.create_database(), make_container()
    urls = {
        "odradek.cluster.postgres.url": postgres.url(database),
        "odradek.object.store.url": f"file://{REMOTE_VOLUME}",
    }
    remote = make_owned_dir(tmp_path / "remote")
    container.start(environment=config.variables | to_env_vars(urls), volumes={remote: REMOTE_VOLUME})
    container.wait_ready()
    assert postgres.query("SELECT count(*) FROM odradek.writers WHERE is_live", database) == [["1"]]
    assert container.stop(timeout_s=30) == 0


def test_environment_overrides_properties_file(
    make_container: ContainerFactory, config: ContainerConfig, tmp_path: Path
) -> None:
    mounted = make_owned_dir(tmp_path / "config")
    (mounted / "server.properties").write_text("num.partitions=2\nbroker.rack=of-the-file\n", encoding="utf-8")
    container = make_container()
    container.start(
        environment={**config.variables, "KAFKA_NUM_PARTITIONS": "3"}, volumes={mounted: "/mnt/shared/config"}
    )
    container.wait_ready()
    with RawClient(("127.0.0.1", config.port)) as client:
        topics = [{"name": "t", "num_partitions": -1, "replication_factor": 1}]
        client.request("create_topics", 7, topics=topics, timeout_ms=15_000)
        client.wait_for_topic("t", 3)
        assert client.metadata([]).brokers[0].rack == "of-the-file"


def test_bitnami_variables_and_volume_are_used(
    make_container: ContainerFactory, config: ContainerConfig, tmp_path: Path
) -> None:
    volume, cluster_id = make_owned_dir(tmp_path / "volume"), config.variables.pop("CLUSTER_ID")
    variables = {name.replace("KAFKA_", "KAFKA_CFG_"): value for name, value in config.variables.items()}
    container = make_container()
    container.run("sh", "-c", "echo num.partitions=2 >> /opt/bitnami/kafka/config/server.properties")
    container.start(environment=variables | {"KAFKA_KRAFT_CLUSTER_ID": cluster_id}, volumes={volume: "/bitnami"})
    container.wait_ready()
    with RawClient(("127.0.0.1", config.port)) as client:
        client.create_topic("t")
        assert client.metadata([]).cluster_id == cluster_id
    assert (volume / "kafka/data/t-0").is_dir()


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("run", ["/etc/kafka/docker/run", "/etc/confluent/docker/run"])
def test_injected_script_can_start_broker(
    make_container: ContainerFactory, config: ContainerConfig, tmp_path: Path, run: str
) -> None:
    """Testcontainers starts the broker this way, once it knows the address to advertise."""
    shared = make_owned_dir(tmp_path / "shared")
    container = make_container()
    wait_command = "while [ ! -f /tmp/shared/start.sh ]; do sleep 0.05; done; /tmp/shared/start.sh"
    advertised = config.variables.pop("KAFKA_ADVERTISED_LISTENERS")
    container.start("sh", "-c", wait_command, environment=config.variables, volumes={shared: "/tmp/shared"})
    script = shared / "script"
    script.write_text(f"#!/bin/bash\nexport KAFKA_ADVERTISED_LISTENERS={advertised}\n{run}\n", encoding="utf-8")
    script.chmod(0o755)
    script.rename(shared / "start.sh")
    container.wait_ready()
    assert "Transitioning from RECOVERY to RUNNING" in container.log_text()
    with RawClient(("127.0.0.1", config.port)) as client:
        assert client.metadata([]).brokers[0].port == config.port


def test_unwritable_volume_error_names_path_and_user(
    make_container: ContainerFactory, config: ContainerConfig, tmp_path: Path
) -> None:
    data = make_owned_dir(tmp_path / "data", user=0)
    container = make_container()
    container.start(environment=config.variables, volumes={data: "/var/lib/kafka/data"})
    assert container.wait() != 0
    line = next(line for line in container.log_text().splitlines() if line.startswith("odradek:"))
    assert "cannot use log directory /var/lib/kafka/data: Permission denied" in line
    assert "runs as user 1000" in line and "`user:`" in line
