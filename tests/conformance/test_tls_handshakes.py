"""A Java client gets the same TLS outcome and principal from Odradek as from Apache Kafka."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from odradek.broker.security.keystores import InvalidSslConfig
from odradek.broker.security.tls_server import create_server_context
from odradek.broker.tools.cli import main
from odradek.config.keys.security import STANDARD_AUTHORIZER
from odradek.protocol.errors import ErrorCode
from odradek.testing.certificates import CertificateAuthority
from tests.support.brokers.process import BrokerProcess, KafkaProcess
from tests.support.clients import wire
from tests.support.clients.raw_client import eventually
from tests.support.clients.tls import PROVIDERS
from tests.support.clients.tls_matrix import ANONYMOUS, REJECTED, UNUSABLE, Properties, TlsMatrix
from tests.support.harnesses.sasl_session import request_frame
from tests.support.runner.ports import free_port
from tests.support.runner.sweeps import sampled
from tests.support.services import java

pytestmark = [pytest.mark.jvm, pytest.mark.filterwarnings("ignore:Parsed a serial number")]

PROGRAM = Path(java.__file__).parents[1] / "jvm" / "TlsClient.java"
JVM_OPTIONS = (*java.TOOL_OPTIONS, "--add-exports=java.base/sun.security.tools.keytool=ALL-UNNAMED")
ALLOW_DESCRIBE_TOPIC = {
    "resource_type": 2,
    "resource_pattern_type": 3,
    "host": "*",
    "operation": 8,
    "permission_type": 3,
}
ANY_ACL = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}


class Outcome(NamedTuple):
    principal: str
    version: str = ""
    suite: str = ""
    serial_number: int = 0


class JavaClient:
    def __init__(self, directory: Path) -> None:
        command = java.program_command(PROGRAM, jvm_options=JVM_OPTIONS)
        self.process = subprocess.Popen(
            command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def run(self, *fields: str) -> list[str]:
        print(*fields, sep="\t", file=self.process.stdin, flush=True)
        line = self.process.stdout.readline()
        assert line, f"the client has exited: {fields}"
        return line.strip().split("\t")

    def run_keytool(self, *arguments: str) -> None:
        assert self.run("keytool", *arguments) == ["done"]


class Node:
    """A broker on which each expected principal may describe one topic, so that a response reveals the principal."""

    def __init__(self, broker: BrokerProcess, client: JavaClient, principals: list[str]) -> None:
        self.broker, self.client, self.principals = broker, client, principals
        self.ports: dict[str, int] = {}
        broker.properties |= PROVIDERS | {
            "authorizer.class.name": STANDARD_AUTHORIZER,
            "super.users": f"User:{ANONYMOUS}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "advertised.listeners": f"PLAINTEXT://{broker.bootstrap}",
            "connection.failed.authentication.delay.ms": "0",
            "num.network.threads": "1",
            "odradek.ssl.reload.interval.ms": "0",
        }

    def listen(self, name: str, settings: Properties) -> None:
        self.ports[name], properties = free_port(), self.broker.properties
        for key in ("listeners", "advertised.listeners"):
            properties[key] += f",{name.upper()}://{self.broker.host}:{self.ports[name]}"
        properties["listener.security.protocol.map"] += f",{name.upper()}:SSL"
        properties |= {f"listener.name.{name}.{key}": value for key, value in settings.items()}

    def start(self) -> None:
        BrokerProcess.prepare(self.broker)
        assert main(["storage", "format", "-c", str(self.broker.properties_path), "-t", "MkU3OEVBNTcwNTJENDM2Qk"]) == 0
        self.broker.start(timeout_s=240)
        acls = [
            ALLOW_DESCRIBE_TOPIC | {"resource_name": str(index), "principal": f"User:{principal}"}
            for index, principal in enumerate(self.principals)
        ]
        with self.broker.connect() as admin:
            assert {each.error_code for each in admin.request("create_acls", 3, creations=acls).results} == {0}
            eventually(lambda: len(admin.request("describe_acls", 3, **ANY_ACL).resources) == len(acls))

    def connect(self, listener: str, properties: Properties) -> Outcome:
        if listener not in self.ports:
            return Outcome(UNUSABLE)
        topics = [{"name": str(index)} for index in range(len(self.principals))]
        request = request_frame("metadata", 4, topics=topics, allow_auto_topic_creation=False)
        frame = len(request).to_bytes(4) + request
        result = self.client.run(str(self.ports[listener]), frame.hex(), *map("=".join, properties.items()))
        if result[0] == "rejected":
            return Outcome(REJECTED)
        version, suite, serial_number, response = result
        names = [
            self.principals[int(topic.name)]
            for topic in wire.decode_response("metadata", 4, bytes.fromhex(response))[1].topics
            if topic.error_code != ErrorCode.TOPIC_AUTHORIZATION_FAILED
        ]
        principal = ANONYMOUS if len(names) == len(topics) else names[0] if names else "(unexpected principal)"
        return Outcome(principal, version, suite, int(serial_number))


class Secret:
    """A key and a certificate in two files, which the listener "renewed" reads through a config provider."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.authority = directory, CertificateAuthority()
        self.variables = {
            "ssl.keystore.key": f"${{dir:{directory}:tls.key}}",
            "ssl.keystore.certificate.chain": f"${{dir:{directory}:tls.crt}}",
        }
        truststore = self.authority.write_certificate(directory / "ca.crt")
        self.client = {"ssl.truststore.type": "PEM", "ssl.truststore.location": str(truststore)}
        self.renew()

    def renew(self) -> int:
        identity = self.authority.issue_server()
        identity.write_key(self.directory / "tls.key")
        identity.write_certificate(self.directory / "tls.crt")
        return identity.certificate.serial_number

    def check_dynamic_reload(self, node: Node) -> None:
        serial_number = self.renew()
        configs = [{"name": f"listener.name.renewed.{key}", "value": value} for key, value in self.variables.items()]
        resources = [{"resource_type": 4, "resource_name": "1", "configs": configs}]
        with node.broker.connect() as admin:
            (response,) = admin.request("incremental_alter_configs", 1, resources=resources).responses
        assert response.error_code == 0, response.error_message
        eventually(lambda: node.connect("renewed", self.client).serial_number == serial_number)


@pytest.fixture
def java_client(tmp_path: Path) -> Iterator[JavaClient]:
    client = JavaClient(tmp_path)
    yield client
    java.stop_jvm(client.process)


@pytest.mark.timeout(900)
def test_handshakes_principals_and_reloads_match_kafka(java_client: JavaClient, tmp_path: Path) -> None:
    matrix, secret = TlsMatrix(tmp_path, java_client.run_keytool), Secret(tmp_path)
    matrix.cases = dict(sampled(matrix.cases.items(), one_in=5))
    matrix.listeners = {case.listener: matrix.listeners[case.listener] for case in matrix.cases.values()}
    principals = sorted({name for case in matrix.cases.values() for name in (case.on_kafka, case.on_odradek)})
    kafka = Node(KafkaProcess(tmp_path / "kafka"), java_client, principals)
    kafka.broker.options += ("-Dkeystore.pkcs12.keyPbeIterationCount=1",)  # for its in-memory copies of PEM keys
    odradek = Node(BrokerProcess(tmp_path / "odradek"), java_client, principals)
    unusable = {case.listener for case in matrix.cases.values() if case.on_odradek == UNUSABLE}
    for name, settings in (matrix.listeners | {"renewed": secret.variables | {"ssl.keystore.type": "PEM"}}).items():
        kafka.listen(name, settings)
        if name in unusable:
            with pytest.raises(InvalidSslConfig):
                create_server_context(settings)
        else:
            odradek.listen(name, settings)

    outcomes = {}
    for node in (odradek, kafka):
        try:
            node.start()
            outcomes[node] = {name: node.connect(case.listener, case.client) for name, case in matrix.cases.items()}
            for _ in range(2):  # the second request changes no config
                secret.check_dynamic_reload(node)
        finally:
            if node.broker.process is not None:
                node.broker.kill()

    pairs = {name: (outcomes[kafka][name], outcomes[odradek][name]) for name in matrix.cases}
    assert {name: (theirs.principal, ours.principal) for name, (theirs, ours) in pairs.items()} == {
        name: (case.on_kafka, case.on_odradek) for name, case in matrix.cases.items()
    }
    for name, (theirs, ours) in pairs.items():
        if theirs.principal == ours.principal:
            assert (theirs.version, theirs.serial_number) == (ours.version, ours.serial_number), name
            if "ssl.cipher.suites" in matrix.listeners[matrix.cases[name].listener]:
                assert theirs.suite == ours.suite, name
    assert not odradek.broker.logged_errors()
