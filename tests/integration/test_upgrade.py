"""Upgrades a single node from the previous release and rolls it back, while applications keep running."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from odradek._version import VERSION
from tests.support.brokers.previous_release import prepare_releases
from tests.support.brokers.process import BrokerFactory
from tests.support.clients.client_host import ClientHost
from tests.support.clients.raw_client import eventually
from tests.support.clients.upgrade_workload import PARTITION_COUNT, TOPICS, UpgradeWorkload


@pytest.mark.jvm
@pytest.mark.timeout(900)
def test_upgrade_and_rollback_keep_exact_counts(
    broker_factory: BrokerFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    previous, current = prepare_releases(tmp_path, monkeypatch)
    broker = broker_factory(environment=previous)
    with broker.connect() as client:
        for topic in TOPICS:
            client.create_topic(topic, PARTITION_COUNT)

    def list_journals() -> list[Path]:
        return list(broker.data_directory.glob("*.journal*"))

    def run_release(release: dict[str, str]) -> None:
        broker.environment = release
        broker.start()
        assert (f'version="{VERSION}"' in broker.http_get("/metrics")) == (release is current)
        workload.wait_for_progress()

    with closing(ClientHost()) as host, closing(UpgradeWorkload(broker.bootstrap, host)) as workload:
        workload.wait_for_progress()
        for release in (current, previous, current):
            assert broker.stop() == 0
            assert not list_journals()
            run_release(release)

        # A rollback after a crash leaves a stale journal, which must not undo the writes of the previous release.
        eventually(list_journals)
        broker.kill()
        run_release(previous)
        assert broker.stop() == 0
        run_release(current)
        workload.finish()

    assert broker.stop() == 0
    assert not list_journals()
    subprocess.run([sys.executable, "-m", "odradek", "verify", broker.data_directory], check=True)
