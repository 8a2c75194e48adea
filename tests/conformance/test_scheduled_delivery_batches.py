"""The producer configs in docs/how-to/schedule-records.md make each client send one record per batch."""

from __future__ import annotations

import re
from typing import Any

import pytest

from tests.support.brokers.process import ROOT, BrokerProcess
from tests.support.clients.raw_client import eventually
from tests.support.clients.stock import PYTHON_CLIENTS
from tests.support.clients.tool_host import KafkaTools
from tests.support.formats import batches

PAGE = (ROOT / "docs" / "how-to" / "schedule-records.md").read_text()
TABLE = PAGE.partition("## Set the delivery time\n")[2].partition("\n**")[0]
RECORD_COUNT = 500


def send_with_java(bootstrap: str, topic: str, config: dict[str, Any], tools: KafkaTools) -> None:
    pairs = [f"{name}={value}" for name, value in {"bootstrap.servers": bootstrap, **config}.items()]
    size = ("--num-records", str(RECORD_COUNT), "--record-size", "20", "--throughput", "-1")
    tools.run("kafka-producer-perf-test", "--topic", topic, *size, "--command-property", *pairs)


@pytest.mark.parametrize(
    "client", [pytest.param("Java", marks=pytest.mark.jvm), "librdkafka", "kafka-python", "aiokafka"]
)
def test_documented_config_sends_one_record_per_batch(
    client: str, shared_broker: BrokerProcess, unique: str, request: pytest.FixtureRequest
) -> None:
    [cell] = re.findall(rf"^\| {client}[ ,|].*\| ([^|]+) \|$", TABLE, re.MULTILINE)
    name, value = re.findall(r"`([\w.]+)=(\d+)`", cell)[0]
    config, bootstrap = {name: int(value)}, shared_broker.bootstrap
    if client == "Java":
        send_with_java(bootstrap, unique, config, request.getfixturevalue("tools"))
    else:
        with PYTHON_CLIENTS[client].producer(bootstrap, **config) as producer:
            producer.send_values(unique, [b"%d" % number for number in range(RECORD_COUNT)])
    with shared_broker.connect() as raw_client:
        eventually(lambda: raw_client.end_offset(unique) == RECORD_COUNT)  # acks=1 does not wait for the journal
        assert [batch.count for batch in batches.parse(raw_client.fetch_all(unique))] == [1] * RECORD_COUNT
