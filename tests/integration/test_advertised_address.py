"""The advertised address in the startup log, in the warning of the command line, and after `serve --port`."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.metadata import MetadataResponse, MetadataResponseBroker
from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.scripted_broker import ScriptedBroker
from tests.support.checkers.guides import Terminal
from tests.support.clients import cli
from tests.support.runner.ports import free_port


def test_unreachable_address_is_logged_and_reported_once(tmp_path: Path) -> None:
    port, advertised = free_port(), f"localhost:{free_port()}"
    command = f"odradek serve --port {port} --override advertised.listeners=PLAINTEXT://{advertised}"
    command += " --override listeners=PLAINTEXT://127.0.0.1:9092"
    with Terminal(tmp_path).serving(command) as log:
        assert f"advertised=PLAINTEXT://{advertised} " in log.read_text()
        result = cli.run_unchecked("topics", "create", "a", "b", bootstrap=f"127.0.0.1:{port}")
    [warning] = result.err.splitlines()
    assert result.code == 0 and advertised in warning and "advertised.listeners" in warning


@pytest.mark.parametrize("is_same_cluster", [True, False])
def test_reachable_address_is_reported_only_for_another_cluster(shared_broker: BrokerProcess, is_same_cluster: bool):
    with shared_broker.connect() as client:
        cluster_id = client.metadata([]).cluster_id if is_same_cluster else "other"
    node = MetadataResponseBroker(node_id=1, host=shared_broker.host, port=shared_broker.port)
    with ScriptedBroker({ApiKey.METADATA: lambda _: MetadataResponse(brokers=[node], cluster_id=cluster_id)}) as proxy:
        result = cli.run_unchecked("topics", "list", bootstrap=proxy.address)
    assert result.code == 0
    assert (result.err == "") if is_same_cluster else ("another cluster" in result.err)


def test_port_option_moves_only_the_first_client_listener(tmp_path: Path) -> None:
    (defaults := tmp_path / "defaults.properties").write_text(
        "controller.listener.names=CONTROLLER\n"
        "listeners=CONTROLLER://:9093,PLAINTEXT://:9092\n"
        "advertised.listeners=PLAINTEXT://localhost:9092\n"
    )
    output = cli.run("config", "--defaults", str(defaults), "--port", "19092")
    assert "listeners=CONTROLLER://:9093,PLAINTEXT://:19092" in output
    assert "advertised.listeners=PLAINTEXT://localhost:19092" in output
    mapped = "advertised.listeners=PLAINTEXT://localhost:9092"
    assert mapped in cli.run("config", "--override", mapped, "--port", "19092")
