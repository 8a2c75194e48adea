"""The pods of the Helm chart serve stock clients. They run in the image, with the rendered variables and files."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from docker.models.containers import Container

from odradek.testing.certificates import CertificateAuthority
from odradek.testing.postgres import USER
from tests.support.brokers.helm import GUIDE, render
from tests.support.clients.raw_client import eventually
from tests.support.runner.sweeps import sized
from tests.support.services.kubernetes import Node
from tests.support.services.podman import TIMEOUT_S, Podman, run_podman
from tests.support.services.postgres import Postgres

pytestmark = [pytest.mark.image, pytest.mark.timeout(1200), pytest.mark.usefixtures("kcat")]

HOST = "odradek.kafka.svc.cluster.local"
CONSOLE = "odradek-console.kafka.svc.cluster.local"
PASSWORDS = {"admin-password": "a $HOME;'=+/\\n\"", "inter-broker-password": 'between "brokers"\\'}
RECORDS = sorted(str(number) for number in range(60))
CURL = ("curl", "--noproxy", "*", "--output", "/dev/null", "--write-out", "%{http_code}")


@pytest.fixture
def podman() -> Iterator[Podman]:
    with run_podman() as service:
        yield service


@pytest.fixture(scope="module")
def database() -> Iterator[Postgres]:
    """A server with a Unix socket, which is reachable from other network namespaces."""
    server = Postgres()
    server.settings["unix_socket_directories"] = str(server.directory)
    server.directory.chmod(0o755)
    try:
        server.start()
        yield server
    finally:
        server.close()


class Release:
    """The running pods for some values files of the guide. The first pod of a cluster has no zone."""

    def __init__(self, podman: Podman, directory: Path, examples: str, database: Postgres | None = None) -> None:
        self._podman = podman
        authority = CertificateAuthority()
        self.ca_file = authority.write_certificate(directory / "ca.crt")
        identity = authority.issue_server(hosts=[*re.findall(r"DNS:([\w.*-]+)", GUIDE), "*.example.com"])
        tls = {"tls.crt": identity.certificate_pem, "tls.key": identity.key_pem(), "ca.crt": authority.certificate_pem}
        secret_data = {"odradek-tls": tls, "odradek-sasl": {key: f"{text}\n" for key, text in PASSWORDS.items()}}
        shared, overrides = {}, ""
        if database is not None:
            url = f"postgresql://{USER}@/{database.create_database()}?host=/mnt/postgres&port={database.port}"
            secret_data["odradek-db-app"] = {"uri": url}
            shared = {"postgres": database.directory}
            overrides = f"replicas={sized(2, full=3)}"
        manifests = render(
            examples,
            overrides,
            extraVolumes=[{"name": name, "hostPath": {"path": str(path)}} for name, path in shared.items()],
            extraVolumeMounts=[{"name": name, "mountPath": f"/mnt/{name}"} for name in shared],
        )
        self.node = Node(podman, directory, manifests, secret_data)
        self.zones = ["", "b", "c"][: manifests["StatefulSet/odradek"]["spec"]["replicas"]]
        self.pods = [self.node.start_pod(ordinal, zone) for ordinal, zone in enumerate(self.zones)]
        for pod in self.pods:
            self.node.wait_ready(pod)

    def login(self, user: str, password: str, mechanism: str = "PLAIN") -> list[str]:
        """Return the options of kcat for a user."""
        tls = ["-Xsecurity.protocol=SASL_SSL", f"-Xssl.ca.location={self.ca_file}"]
        return [*tls, f"-Xsasl.mechanism={mechanism}", f"-Xsasl.username={user}", f"-Xsasl.password={password}"]

    def expect_failed_login(self, port: int, user: str, password: str) -> None:
        """Use short attempts, because kcat repeats a failed login until its timeout."""
        command = ["kcat", "-L", "-m1", f"-b{HOST}:{port}", *self.login(user, password)]
        eventually(
            lambda: "SASL authentication error" in self._podman.run(*command, check=False).stderr, timeout_s=TIMEOUT_S
        )

    def list_addresses(self, *options: str) -> list[str]:
        metadata = json.loads(self._podman.run("kcat", "-LJ", "-m60", *options).stdout)
        return sorted(broker["name"] for broker in metadata["brokers"])

    def produce(self, *options: str) -> None:
        lines = "".join(f"{record}:{record}\n" for record in RECORDS)
        self._podman.run("kcat", "-P", "-torders", "-K:", "-m60", *options, stdin=lines)

    def consume(self, *options: str) -> list[str]:
        command = ["kcat", "-C", "-torders", "-m60", f"-c{len(RECORDS)}", "-Xisolation.level=read_committed"]
        return sorted(self._podman.run(*command, *options).stdout.split())


def run_admin_command(pod: Container, command: str) -> str:
    """Run an odradek command as the guide does."""
    options = f"--bootstrap-server {HOST}:9092 --command-config /mnt/shared/config/admin.properties"
    status, output = pod.exec_run(f"odradek {command} {options}")
    assert status == 0, output.decode()
    return output.decode()


@pytest.mark.full
def test_default_release_serves_other_namespaces_and_keeps_its_records(podman: Podman, tmp_path: Path) -> None:
    release = Release(podman, tmp_path, "")
    assert release.list_addresses(f"-b{HOST}") == [f"odradek-0.{HOST}:9092"]
    release.produce(f"-b{HOST}")
    assert podman.run(*CURL, f"http://{CONSOLE}:9404/").stdout == "200"

    (pod,) = release.pods
    pod.stop(timeout=60)
    assert pod.wait()["StatusCode"] == 0 and b"odradek: warning" not in pod.logs()
    podman.hosts_file.write_text("")
    release.node.wait_ready(release.node.start_pod(0))
    assert release.consume(f"-b{HOST}") == RECORDS


def test_secure_cluster_serves_internal_and_external_clients(
    podman: Podman, tmp_path: Path, database: Postgres
) -> None:
    release = Release(podman, tmp_path, "cluster secure external settings", database)
    admin = release.login("admin", PASSWORDS["admin-password"])
    inside, outside = [f"-b{HOST}", *admin], ["-bkafka-0.example.com:9094", *admin]
    ordinals = range(len(release.pods))
    addresses = [f"odradek-{n}.{HOST}:9092" for n in ordinals]
    eventually(
        lambda: all(release.list_addresses(f"-b{each}", *admin) == addresses for each in addresses), timeout_s=TIMEOUT_S
    )
    assert release.list_addresses(*outside) == [f"kafka-{n}.example.com:9094" for n in ordinals]
    brokers = json.loads(run_admin_command(release.pods[0], "cluster describe --json"))["brokers"]
    assert {row["id"]: row["rack"] for row in brokers} == {n: release.zones[n] or None for n in ordinals}

    # The records become visible only if the coordinator can send transaction markers to the other brokers.
    release.produce(*outside, "-Xtransactional.id=shop")
    assert release.consume(*inside) == RECORDS

    release.expect_failed_login(9091, "admin", PASSWORDS["admin-password"])
    for port in (9092, 9093, 9094):
        release.expect_failed_login(port, "odradek-broker", PASSWORDS["inter-broker-password"])
    for url in (f"https://{CONSOLE}:9404/", f"https://{HOST}:9404/metrics", f"https://{CONSOLE}:8081/subjects"):
        curl = (*CURL, "--cacert", release.ca_file, url)
        assert podman.run(*curl).stdout == "401"
        login = (*curl, "--user", f"admin:{PASSWORDS['admin-password']}")
        eventually(lambda login=login: podman.run(*login).stdout == "200", timeout_s=TIMEOUT_S, what=url)
    for pod in release.pods:
        log = pod.logs().decode()
        assert not any(text in log for text in ("odradek: warning", *PASSWORDS.values())), log


@pytest.mark.full
def test_user_of_the_guide_has_only_its_acls(podman: Podman, tmp_path: Path) -> None:
    release = Release(podman, tmp_path, "secure external")
    for command in re.findall(r"^admin (.*)", GUIDE, re.MULTILINE):
        run_admin_command(release.pods[0], command.replace("$SHOP_PASSWORD", "secret"))
    shop = ["-bkafka-0.example.com:9094", *release.login("shop", "secret", "SCRAM-SHA-512")]
    release.produce(*shop)
    assert "authorization failed" in podman.run("kcat", "-L", "-tpayments", "-m60", *shop).stdout
    assert release.consume(f"-b{HOST}", *release.login("admin", PASSWORDS["admin-password"])) == RECORDS


@pytest.mark.full
def test_cluster_without_security_keeps_serving_after_a_pod_stops(
    podman: Podman, tmp_path: Path, database: Postgres
) -> None:
    release = Release(podman, tmp_path, "cluster", database)
    release.produce(f"-b{HOST}")
    release.pods[2].stop(timeout=60)
    assert release.consume(f"-bodradek-0.{HOST}") == RECORDS


def test_cluster_pod_with_an_empty_database_url_does_not_start(podman: Podman, tmp_path: Path) -> None:
    """It would be a single node that acknowledges records on a temporary volume."""
    secret_data = {"odradek-db-app": {"uri": ""}}
    pod = Node(podman, tmp_path, render("cluster"), secret_data).start_pod(0)
    assert pod.wait(timeout=TIMEOUT_S)["StatusCode"] != 0
    assert b"KAFKA_ODRADEK_CLUSTER_POSTGRES_URL" in pod.logs()
