"""The forecast, the budget preview and the reports of early deletions, on a real broker."""

from __future__ import annotations

import json
import re
from typing import Any
from urllib.request import Request, urlopen

import pytest

from tests.support.brokers.process import BrokerFactory, BrokerProcess, is_cluster_run, is_reference_run
from tests.support.checkers.verdict import read_status
from tests.support.clients import cli
from tests.support.clients.groups import find_coordinator
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import eventually
from tests.support.clients.share_queue import ShareSessionClient, join_share_group, set_group_configs
from tests.support.formats import batches

pytestmark = pytest.mark.skipif(is_reference_run() or is_cluster_run(), reason="requires a single Odradek node")

BUDGET_BYTES = 32 << 20


def read_disks(broker: BrokerProcess, query: str = "") -> Any:
    url = f"http://{broker.host}:{broker.http_port}/disks?{query}"
    with urlopen(Request(url, headers={"Accept": "application/json"}), timeout=30) as response:
        return json.load(response)


def test_budget_is_previewed_and_its_deletions_are_reported(broker_factory: BrokerFactory) -> None:
    broker = broker_factory({"log.segment.bytes": str(4 << 20)})
    batch = batches.build([batches.Record(bytes(1_000_000))])
    with broker.connect() as client:
        client.create_topic("events", retention_ms=str(10**14))
        client.create_topic("archive", retention_ms="-1")
        for _ in range(40):
            client.append("events", batch)
        for group, offset in (("slow", 1), ("fast", 40)):
            find_coordinator(client, group)
            reset = f"--reset-offsets --group {group} --topic events --to-offset {offset} --execute"
            cli.run("groups", *reset.split(), bootstrap=broker.bootstrap)
        set_group_configs(broker, "workers", auto_offset_reset="earliest")
        join_share_group(client, "workers", "events")
        with ShareSessionClient(broker, "workers", "events") as worker:
            assert eventually(lambda: worker.fetch(max_records=1).acquired)
            assert worker.acknowledge((0, 0, 1)) == 0

        [forecast] = cli.run_json("log-dirs", "--forecast", bootstrap=broker.bootstrap)["logDirs"]
        assert forecast["fullInMs"] > 0 and forecast["topics"][0]["topic"] == "events"
        assert "events" in cli.run("log-dirs", "--forecast", bootstrap=broker.bootstrap)
        assert read_disks(broker, "budget=90%25")["log_dirs"][0]["preview"]["topics"] == []
        [preview] = read_disks(broker, "budget=32+MiB")["log_dirs"][0]["preview"]["topics"]
        assert "preview-1" in broker.http_get(f"/disks?budget={BUDGET_BYTES}")
        assert client.start_offset("events") == 0

        change = f"--alter --broker {broker.node_id} --add-config odradek.log.dir.max.bytes={BUDGET_BYTES}"
        cli.run("configs", *change.split(), bootstrap=broker.bootstrap)
        [loss] = eventually(lambda: read_disks(broker)["early_deletions"])
        count = client.start_offset("events")
        assert loss["record_count"] == preview["record_count"] == count
        assert loss["groups"] == [{"group_id": each, "record_count": count - 1} for each in ("slow", "workers")]
        metrics = scrape(broker)
        assert list(metrics["odradek_log_early_deleted_bytes_total"].values()) == [count * len(batch)] * 2
        assert not any(metrics["odradek_log_dir_full"].values())

        assert any(client.produce("archive", batch).error_code for _ in range(40))
        assert all(scrape(broker)["odradek_log_dir_full"].values())
        checks = read_status(f"--url=http://{broker.host}:{broker.http_port}", bootstrap=broker.bootstrap)["checks"]
        [problem] = [each["detail"] for each in checks if each["name"] == "problem" and each["level"] == "error"]
        assert re.search("exhausted.* Largest topics: archive .* Fastest-growing: .*archive", problem)
        assert read_disks(broker)["log_dirs"][0]["forecast"]["full_in_ms"] == 0
    assert broker.stop() == 0
    assert sum(map(int, re.findall(r"early topic=events bytes=\d+ records=(\d+)", broker.log_text()))) == 40
