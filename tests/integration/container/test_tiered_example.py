"""The commands and variables of the tiered storage Compose example work together, run as local processes."""

import json
import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.integration.container.test_manifests import DOCKER, read
from tests.support.brokers.entry_point import EntryPointBroker
from tests.support.brokers.process import ROOT
from tests.support.brokers.tiered import create_tiered_topic, fill_segments, tiered_properties, wait_until_remote_only
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.runner.ports import free_port
from tests.support.services.seaweedfs import SeaweedFS, require_weed

SERVICES = read(DOCKER / "tiered" / "compose.yaml")["services"]


def test_example_uses_the_tested_seaweedfs_version() -> None:
    [version] = {SERVICES[name]["image"].partition(":")[2] for name in ("seaweedfs", "create-bucket")}
    assert f"SEAWEEDFS_VERSION := {version}\n" in (ROOT / "Makefile").read_text(encoding="utf-8")


@pytest.mark.external
def test_tiered_compose_example(tmp_path: Path) -> None:
    server = SeaweedFS(tmp_path / "seaweedfs")
    # The example's variables replace the URL; the rest shortens the intervals.
    broker = EntryPointBroker(tmp_path / "broker", tiered_properties("s3://replaced"))
    text = json.dumps(SERVICES).replace("://:", "://127.0.0.1:")
    for old, new in {
        "seaweedfs:8333": f"127.0.0.1:{server.ports['s3']}",
        "seaweedfs:9333": f"127.0.0.1:{server.ports['master']}.{server.grpc_ports['master']}",
        ":9092": f":{broker.port}",
        ":19092": f":{free_port()}",
        ":9093": f":{free_port()}",
    }.items():
        text = text.replace(old, new)
    services = json.loads(text)
    with ExitStack() as stack:
        stack.callback(server.stop)
        server.launch(services["seaweedfs"]["command"], services["seaweedfs"]["environment"])
        path = f"{Path(require_weed()).parent}{os.pathsep}{os.environ['PATH']}"
        for _ in ("first start", "restart"):
            subprocess.run(services["create-bucket"]["entrypoint"], env={"PATH": path}, check=True, timeout=60)
        broker.set_variables(**services["broker"]["environment"])
        stack.callback(broker.close)
        broker.start()
        with RawClient((broker.host, broker.port)) as client:
            create_tiered_topic(client, "t")
            wait_until_remote_only(broker, "t", fill_segments(client, "t", 1))
            assert eventually(lambda: client.fetch("t", 0).records)
    assert not broker.logged_errors()
