"""Mirroring from a secured source: every kind of login, hidden credentials, ACLs and group offsets."""

from pathlib import Path

import certifi
import pytest

from odradek.broker.client.security import inline_key_stores
from odradek.broker.metadata.image import MIRROR_RESOURCE
from odradek.config.keys.security import STANDARD_AUTHORIZER
from odradek.testing.security import write_properties
from tests.support.brokers.mirrors import MirrorAdmin
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.brokers.secure_broker import MUTUAL_TLS, PASSWORDS, SecureBroker
from tests.support.clients import cli
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import eventually
from tests.support.clients.streams_groups import RawStreamsMember, subtopology, topology
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka has no mirrors")


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """A source on which alice has only the permissions that a mirror needs."""
    broker = SecureBroker(tmp_path_factory.mktemp("source"))
    broker.properties["super.users"] += ";User:ANONYMOUS"
    try:
        broker.start()
        credential = f"SCRAM-SHA-512=[password={PASSWORDS['alice']}]"
        cli.run("configs", "--alter", "--user=alice", "--add-config", credential, bootstrap=broker.bootstrap)
        allow(broker, "alice", "--topic=*", "--operation=Read", "--operation=DescribeConfigs")
        allow(broker, "alice", "--group=*", "--cluster", "--operation=Describe")
        yield broker
    finally:
        broker.close()


@pytest.fixture(scope="module")
def destination(tmp_path_factory, source):
    properties = {
        "authorizer.class.name": STANDARD_AUTHORIZER,
        "super.users": "User:ANONYMOUS",
        "offsets.topic.num.partitions": "3",
        "odradek.logger.levels": "root=DEBUG",
        "odradek.mirror.allowed.urls": source.login("OAUTHBEARER", "alice").token_file.as_uri(),
    }
    broker = BrokerProcess(tmp_path_factory.mktemp("destination"), properties)
    try:
        broker.start()
        yield broker
    finally:
        broker.close()
    assert not broker.logged_errors()


def allow(broker, user, *options):
    cli.run("acls", "--add", f"--allow-principal=User:{user}", *options, bootstrap=broker.bootstrap)


def prepare_mirror(source, name, login, settings=None):
    """Create a topic with three records, and return the command that mirrors it."""
    with source.connect() as client:
        client.create_topic(name)
        client.append(name, batches.from_values("a", "b", "c"))
    properties = {"bootstrap.servers": login.bootstrap, **login.java_properties(), **(settings or {})}
    path = write_properties(source.directory, properties)
    return "mirrors", "--create", "--mirror", name, "--topics", name, f"--source-config={path}"


@pytest.mark.parametrize("mechanism", [MUTUAL_TLS, "PLAIN", "SCRAM-SHA-512", "OAUTHBEARER"])
def test_records_are_copied_and_credentials_stay_hidden(source, destination, mechanism):
    name = mechanism.lower()
    output = cli.run(*prepare_mirror(source, name, source.login(mechanism, "alice")), bootstrap=destination.bootstrap)
    with source.connect() as original, destination.connect() as client:
        eventually(lambda: client.list_offset(name, -1).offset == 3)
        assert client.fetch_all(name) == original.fetch_all(name)
        resource = {"resource_type": MIRROR_RESOURCE, "resource_name": name, "configuration_keys": None}
        (result,) = client.request("describe_configs", 4, resources=[resource]).results
        assert result.error_code
        assert not result.configs
    (metadata_log,) = destination.data_directory.glob("__cluster_metadata-0/*.log")
    texts = (
        output,
        cli.run("mirrors", "--describe", "--mirror", name, bootstrap=destination.bootstrap),
        cli.run("dump-log", "--cluster-metadata-decoder", f"--files={metadata_log}"),
        destination.log_text(),
    )
    for text in texts:
        assert name in text
        assert PASSWORDS["alice"] not in text
        assert "PRIVATE KEY" not in text


@pytest.mark.parametrize(
    ("is_valid", "settings", "reason"), [(False, {}, "login"), (True, {"ssl.truststore.location": ""}, "certificate")]
)
def test_a_failed_authentication_prevents_the_creation(source, destination, is_valid, settings, reason):
    login = source.login("SCRAM-SHA-512", "alice", is_valid=is_valid)
    command = prepare_mirror(source, f"rejected-{is_valid}", login, settings)
    result = str(cli.run_unchecked(*command, bootstrap=destination.bootstrap))
    assert reason in result
    assert login.secret not in result
    assert "rejected" not in cli.run("mirrors", "--describe", bootstrap=destination.bootstrap)


def test_applications_find_their_acls_and_offsets_after_promotion(source, destination):
    settings = {"mirror.acls.enable": "true", "mirror.quiet.period.ms": "0"}
    command = prepare_mirror(source, "orders", source.login("PLAIN", "alice"), settings)
    allow(source, "app", "--topic=ord", "--resource-pattern-type=prefixed", "--operation=Read")
    allow(source, "app", "--cluster", "--operation=Alter")
    with source.connect() as client:
        for group in ("consumer", "streams"):
            commit(client, group, "orders", 2, epoch=0, metadata=group)
    cli.run(*command, bootstrap=destination.bootstrap)
    cli.run("mirrors", "--promote", "--mirror=orders", "--timeout=60000", bootstrap=destination.bootstrap)
    acls = cli.run("acls", "--list", "--principal=User:app", bootstrap=destination.bootstrap)
    assert "name=orders, patternType=LITERAL" in acls
    assert "CLUSTER" not in acls
    with destination.connect() as client:
        assert not RawConsumerMember(client, "consumer", "member").join("orders").error_code
        assert not RawStreamsMember(client, "streams", "member").join(topology(subtopology("0", "orders"))).error_code
        for group in ("consumer", "streams"):
            assert fetch_committed(client, group, "orders") == (2, -1, group)


@pytest.mark.parametrize("is_cluster", [False, pytest.param(True, marks=pytest.mark.external)])
def test_a_truststore_can_have_all_public_authorities(source, request, tmp_path, is_cluster):
    destination = (
        request.getfixturevalue("cluster_factory")({}, size=1) if is_cluster else request.getfixturevalue("destination")
    )
    name, login, bundle = f"bundle-{is_cluster}", source.login("PLAIN", "alice"), tmp_path / "bundle.pem"
    authority = inline_key_stores(login.java_properties())["ssl.truststore.certificates"]
    bundle.write_bytes(Path(certifi.where()).read_bytes() * 2 + authority.encode())
    settings = {"ssl.truststore.type": "PEM", "ssl.truststore.location": str(bundle), "ssl.truststore.password": ""}
    cli.run(*prepare_mirror(source, name, login, settings), bootstrap=destination.bootstrap)
    (destination[1] if is_cluster else destination).restart()
    MirrorAdmin(destination.bootstrap, name).wait_until_copied(name, 3)
