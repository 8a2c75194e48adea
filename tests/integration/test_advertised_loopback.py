"""The log and the console report a remote client that was given a loopback address."""

import os
from contextlib import closing
from pathlib import Path

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import eventually

REMOTE_CLIENT_SHIM = """
from odradek.broker.network import loopback
loopback.CHECK_INTERVAL_MS = 50
loopback.is_loopback = lambda host: host == "localhost"
loopback._is_local_or_forwarded = lambda address: False
"""
"""Makes 127.0.0.1 count as a remote address."""
FIX = "KAFKA_ADVERTISED_LISTENERS"


def test_a_client_is_reported_until_it_gets_past_bootstrapping(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(REMOTE_CLIENT_SHIM)
    path = os.pathsep.join(filter(None, (str(tmp_path), os.environ.get("PYTHONPATH"))))
    with closing(BrokerProcess(tmp_path / "node", environment={"PYTHONPATH": path})) as broker:
        broker.properties["advertised.listeners"] = f"PLAINTEXT://localhost:{broker.port}"
        broker.start()

        def is_shown() -> bool:
            return 'data-kind="loopback_advertised"' in broker.http_get("/")

        with broker.connect() as client:
            client.metadata([])
        eventually(lambda: is_shown() and FIX in broker.log_text(), timeout_s=60)
        with broker.connect() as client:
            client.request("list_groups", 0)
            eventually(lambda: not is_shown(), timeout_s=60)
