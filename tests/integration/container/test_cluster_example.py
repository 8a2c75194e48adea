"""The variables of the cluster Compose example form a cluster, run as local processes."""

import json
from contextlib import ExitStack
from pathlib import Path

from tests.integration.container.test_manifests import DOCKER, read
from tests.support.brokers.entry_point import EntryPointBroker
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually
from tests.support.runner.ports import free_port
from tests.support.services.postgres import Postgres

SERVICES = read(DOCKER / "cluster" / "compose.yaml")["services"]


def test_cluster_compose_example(tmp_path: Path, postgres: Postgres) -> None:
    url = postgres.url(postgres.create_database())
    brokers = {node_id: EntryPointBroker(tmp_path / f"broker-{node_id}") for node_id in (1, 2, 3)}
    with ExitStack() as stack:
        for node_id, broker in brokers.items():
            text = json.dumps(SERVICES[f"broker-{node_id}"]["environment"])
            for old, new in {
                "CONTROLLER://:9093": f"CONTROLLER://:{free_port()}",
                "HOST://:9092": f"HOST://:{broker.port}",
                f"localhost:{9091 + node_id}": broker.bootstrap,
                f"broker-{node_id}:": "127.0.0.1:",
                ":19092": f":{free_port()}",
                "://:": "://127.0.0.1:",
                "postgresql://odradek@postgres:5432/odradek": url,
            }.items():
                assert old in text
                text = text.replace(old, new)
            broker.set_variables(**json.loads(text))
            stack.callback(broker.close)
            broker.launch()
        for broker in brokers.values():
            broker.wait_ready(timeout_s=60)

        def list_brokers() -> list[int]:
            return [row["id"] for row in cli.run_json("cluster", "describe", bootstrap=brokers[1].bootstrap)["brokers"]]

        eventually(lambda: list_brokers() == [1, 2, 3])
