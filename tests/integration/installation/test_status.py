"""`odradek status` reports each missing safeguard, and never calls a broker healthy without checking it."""

from __future__ import annotations

import json
import os
import re
import shutil
import tempfile
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from odradek._properties import parse_properties
from odradek.broker.security.http_client import HttpClient
from odradek.broker.tools.installation import certificates
from odradek.broker.web.console.readers.diagnosis import CACHE_NS
from odradek.storage.env.mounts import is_memory_file_system
from tests.integration.installation.conftest import Server
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.checkers.guides import Terminal
from tests.support.checkers.verdict import read_status
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually
from tests.support.harnesses.clocks import ShiftedClock
from tests.support.runner.ports import free_port

pytestmark = pytest.mark.single_node("starts its own brokers")

FREE_SPACE_SHIM = """
import os
_statvfs = os.statvfs
def statvfs(path):
    free_mib = os.path.getsize({path!r})
    return os.statvfs_result((1 << 20, 1 << 20, 10_000, free_mib, free_mib, *_statvfs(path)[5:]))
os.statvfs = statvfs
"""


def read_report(server: Server) -> dict[str, Any]:
    return read_status("--command-config", str(server.directory / "admin.properties"))


def find_faults(report: dict[str, Any]) -> dict[str, str]:
    """Return the details by check. The build and the console's other problems depend on the machine."""
    faults = {each["name"]: each["detail"] for each in report["checks"] if each["level"] != "ok"}
    return {name: detail for name, detail in faults.items() if name not in ("compiled", "problem", "disk")}


def test_an_installation_passes_until_a_topic_leaves_the_journal(server: Server) -> None:
    if is_memory_file_system(server.directory.stat().st_dev):
        pytest.skip("the temporary directory is on tmpfs, which is not durable")
    server.run("backup", "create", "backup.tar")
    assert not find_faults(read_report(server))
    assert f"{server.directory}/data has " in server.run("status").out
    server.run("topics", "create", "clicks", "--config", "journal.enable=false")
    assert "clicks" in find_faults(read_report(server))["durable"]
    server.run("topics", "delete", "clicks")


def test_a_listener_that_only_requests_certificates_is_not_secured(tmp_path: Path) -> None:
    terminal = Terminal(tmp_path)
    terminal.install()
    overrides = (
        "listeners=SASL_SSL://127.0.0.1:9092,SSL://127.0.0.1:19092",
        "listener.name.ssl.ssl.client.auth=requested",
        "ssl.truststore.type=PEM",
        "ssl.truststore.location=ca.pem",
    )
    with terminal.serving(" --override ".join(["odradek serve server.properties", *overrides])):
        result = read_status("--command-config", "admin.properties")
    assert "SSL needs no login" in find_faults(result)["secured"]


def test_a_user_with_a_partial_view_gets_no_healthy_verdict(server: Server) -> None:
    server.run("users", "create", "shop")
    url = (server.directory / "admin.properties").read_text().rpartition("odradek.url=")[2].strip()
    result = read_status("--command-config", "shop.properties", "--url", url)
    assert "administrator" in find_faults(result)["console"]


def test_a_stopped_broker_is_an_error() -> None:
    result = read_status(bootstrap=f"127.0.0.1:{free_port()}")
    assert result["verdict"] == "error" and find_faults(result).keys() == {"connection"}
    assert "systemctl status" in str(result)


def test_a_wrong_password_has_a_next_step(server: Server) -> None:
    Path("old").write_text((server.directory / "admin.properties").read_text().replace('password="', 'password="x'))
    assert "Regain access" in cli.run_unchecked("status", "--command-config", "old").out


def test_every_missing_safeguard_is_reported(tmp_path: Path) -> None:
    terminal = Terminal(tmp_path)
    terminal.install()
    identity = certificates.load_identity(keystore := tmp_path / certificates.KEYSTORE_FILE)
    authority = certificates.load_issuer(tmp_path, identity)
    assert authority is not None
    authority.issue_server(not_after=datetime.now(UTC) + timedelta(days=10)).write_keystore(keystore)
    overrides = (
        "odradek.log.journal.enable=false",
        "allow.everyone.if.no.acl.found=true",
        "advertised.listeners=SASL_SSL://127.0.0.1:19092",
    )
    with terminal.serving(" --override ".join(["odradek serve server.properties", *overrides])):
        result = read_status("--command-config", "admin.properties")
        text = cli.run_unchecked("status", "--command-config", "admin.properties").out
    assert result["verdict"] == "error" and "in 9 days" in text and "Verdict: 1 error and " in text
    assert find_faults(result).keys() == {"reachable", "durable", "secured", "backed up", "certificate"}


def test_a_development_broker_is_unsecured_and_not_confused_with_another(
    broker: BrokerProcess, broker_factory: BrokerFactory
) -> None:
    for console, expected in ((broker, {"secured", "backed up"}), (broker_factory(), {"console"})):
        url = f"http://127.0.0.1:{console.http_port}"
        result = read_status("--url", url, bootstrap=broker.bootstrap)
        assert find_faults(result).keys() >= expected


def test_a_broker_without_a_verdict_is_named_with_its_version(
    broker: BrokerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    document = json.loads(broker.http_get("/status.json"))
    del document["verdict"]
    document["broker"]["info"]["version"] = "0.4.9"
    response = SimpleNamespace(status=200, body=json.dumps(document).encode())
    monkeypatch.setattr(HttpClient, "send", lambda *_, **__: response)
    report = read_status("--url", f"http://127.0.0.1:{broker.http_port}", bootstrap=broker.bootstrap)
    assert report["verdict"] == "warning" and "0.4.9" in find_faults(report)["console"]


def test_a_failed_backup_is_reported_until_the_next_one_succeeds(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.run("backup", "create", "backup.tar")
    Path("records").write_bytes((b"x" * 500_000 + b"\n") * 60)  # exceeds the socket buffers
    with Path("records").open() as records:
        monkeypatch.setattr("sys.stdin", records)
        assert not server.run("produce", "large").code
    assert server.run("backup", "create", "/dev/full").code
    eventually(lambda: "failed" in find_faults(read_report(server)).get("backed up", ""), timeout_s=60)
    server.run("backup", "create", "backup.tar")
    assert "backed up" not in find_faults(read_report(server))


def test_denials_and_failed_logins_are_listed_immediately(server: Server) -> None:
    """DAY-10, with a stock client. Its requests for optional information are not problems."""

    def list_problems() -> list[str]:
        checks = read_report(server)["checks"]
        return [each["detail"] for each in checks if each["name"] == "problem" and "till-app" in each["detail"]]

    server.run("users", "create", "till-app", "--produce", "receipts")
    config = {each.key: each.value for each in parse_properties(Path("till-app.librdkafka.conf").read_text())}
    producer, admin = Producer(config), AdminClient(config)
    producer.produce("receipts", b"1")
    assert producer.flush(60) == 0
    for _ in range(10):
        admin.describe_cluster(include_authorized_operations=True).result()
    assert list_problems() == []
    assert producer.list_topics("payroll", timeout=60).topics["payroll"].error
    [denial] = list_problems()
    assert all(word in denial for word in ("DESCRIBE", "topic", "payroll"))
    server.run("acls", "add", "--allow-principal", "User:till-app", "--producer", "--topic", "payroll")
    assert list_problems() == []
    outdated = Producer(config | {"sasl.password": "outdated-secret"})
    outdated.produce("receipts", b"1")
    [login] = eventually(list_problems)
    assert "127.0.0.1" in login and "outdated-secret" not in server.run("status", "--json").out


def test_a_report_states_that_it_omits_problems(broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with broker.connect() as client:
        client.create_topic("t")
    for number in range(60):
        with closing(Consumer({"bootstrap.servers": broker.bootstrap, "group.id": f"g{number}"})) as consumer:
            consumer.commit(offsets=[TopicPartition("t", 0, 5)], asynchronous=False)
    url = f"http://127.0.0.1:{broker.http_port}"
    faults = find_faults(read_status("--url", url, bootstrap=broker.bootstrap))
    assert int(re.findall(r"\d+", faults["incomplete"])[0]) >= 60


def test_a_denied_backup_needs_a_super_user(server: Server) -> None:
    server.run("users", "create", "archivist")
    url = (server.directory / "admin.properties").read_text().rpartition("odradek.url=")[2].strip()
    assert cli.run_unchecked("backup", "create", "b.tar", "--command-config", "archivist.properties", "--url", url).code
    checks = read_report(server)["checks"]
    assert ["super user" in each["nextStep"] for each in checks if "archivist was denied ALL" in each["detail"]] == [
        True
    ]


def test_advice_and_disk_line_fit_the_broker(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """DAY-11: a broker that was started with PURE=1, and has an offline log directory."""
    broker = BrokerProcess(tmp_path, {"log.dirs": f"{tmp_path / 'a'},{tmp_path / 'b'}"})
    request.addfinalizer(broker.close)
    broker.environment["ODRADEK_PURE"] = "1"
    broker.start()
    broker.stop()
    shutil.rmtree(tmp_path / "b")
    (tmp_path / "b").touch()
    broker.start()
    url = f"http://127.0.0.1:{broker.http_port}"
    report = read_status("--url", url, bootstrap=broker.bootstrap)
    checks = {each["name"]: each for each in report["checks"]}
    assert "PURE=1" in checks["compiled"]["nextStep"]
    assert checks["disk"]["level"] == "error" and checks["disk"]["detail"].count(" free") == 1


@pytest.mark.linux
@pytest.mark.parametrize("key", ["log.dirs", "metadata.log.dir"])
def test_a_directory_in_memory_is_not_durable(broker_factory: BrokerFactory, key: str) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        broker = broker_factory({key: directory})
        url = f"http://127.0.0.1:{broker.http_port}"
        report = read_status("--url", url, bootstrap=broker.bootstrap)
        broker.stop()
    [check] = [each for each in report["checks"] if each["name"] == "durable"]
    assert check["level"] == "warning" and directory in check["detail"]


def test_other_files_that_fill_the_disk_get_one_forecast(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    """DAY-11: the volume loses 20 MiB a minute."""
    clock, broker, free = ShiftedClock(tmp_path / "clock"), broker_factory(start=False), tmp_path / "free"
    with (tmp_path / "clock/sitecustomize.py").open("a") as shim:
        shim.write(FREE_SPACE_SHIM.format(path=str(free)))
    free.write_bytes(bytes(3_000))
    broker.environment.update(clock.environment)
    broker.start()

    def read_free_mib() -> int:
        return json.loads(broker.http_get("/status.json"))["inventory"]["log_dirs"][0]["usable_bytes"] >> 20

    for minute in (0, 5, 20):
        os.truncate(free, 3_000 - 20 * minute)
        eventually(lambda: read_free_mib() == free.stat().st_size)
        clock.set(60 * minute)
        time.sleep(CACHE_NS / 1e9)
        read_free_mib()  # takes a sample, because the diagnosis has expired
    url = f"http://127.0.0.1:{broker.http_port}"
    checks = read_status("--url", url, bootstrap=broker.bootstrap)["checks"]
    [disk] = [
        each
        for each in checks
        if str(broker.data_directory) in each["detail"]
        and "stalled" not in each["detail"]
        and each["name"] != "durable"
    ]
    assert disk["level"] == "warning" and "Full in 2" in disk["detail"] and disk["nextStep"]
