"""Quotas set with ConfigCommand throttle Kafka's performance tools."""

from __future__ import annotations

import re

import pytest

from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients import tool_host

pytestmark = pytest.mark.jvm

RECORD_BYTES = 1_000
QUOTA_BYTES_PER_S = 400_000
COUNT = 8_000
# Two short quota windows keep the initial burst negligible relative to the whole run.
PROPERTIES = {"quota.window.num": "2", "quota.window.size.seconds": "1"}


def _configs(broker: BrokerProcess, *arguments: str) -> str:
    return tool_host.run("kafka-configs", "--bootstrap-server", broker.bootstrap, *arguments)


def _alter_quota(broker: BrokerProcess, *arguments: str) -> None:
    _configs(broker, "--alter", "--entity-type", "clients", *arguments)


def _produce(broker: BrokerProcess, topic: str, count: int) -> tuple[float, float]:
    """Produce at full speed and return (bytes per second, maximum throttle time in ms)."""
    output = tool_host.run(
        *("kafka-producer-perf-test", "--topic", topic, "--num-records", str(count), "--throughput", "-1"),
        *("--record-size", str(RECORD_BYTES), "--print-metrics", "--producer-props"),
        *(f"bootstrap.servers={broker.bootstrap}", "client.id=perf", "linger.ms=5", "buffer.memory=1000000"),
    )
    (mebibytes,) = re.findall(rf"^{count} records sent, .*\(([\d.]+) MB/sec\)", output, re.MULTILINE)
    (throttled_ms,) = re.findall(r"produce-throttle-time-max:.*: ([\d.]+)", output)
    return float(mebibytes) * 1024 * 1024, float(throttled_ms)


def _matches_quota(rate: float) -> bool:
    """Return whether a rate is near the quota. The lower bound is loose to allow for slow machines."""
    return QUOTA_BYTES_PER_S / 2 < rate < QUOTA_BYTES_PER_S * 1.1


def test_producer_and_consumer_are_throttled_to_quota(broker_factory: BrokerFactory) -> None:
    broker = broker_factory(PROPERTIES)
    _alter_quota(broker, "--entity-name", "perf", "--add-config", f"producer_byte_rate={QUOTA_BYTES_PER_S}")
    _alter_quota(broker, "--entity-default", "--add-config", f"consumer_byte_rate={QUOTA_BYTES_PER_S}")
    described = _configs(broker, "--describe", "--entity-type", "clients")
    assert (
        f"producer_byte_rate={float(QUOTA_BYTES_PER_S)}" in described
        and f"consumer_byte_rate={float(QUOTA_BYTES_PER_S)}" in described
    )

    rate, throttled_ms = _produce(broker, "t", COUNT)
    assert _matches_quota(rate)
    assert throttled_ms > 0

    header, row = tool_host.run(
        *("kafka-consumer-perf-test", "--bootstrap-server", broker.bootstrap, "--topic", "t"),
        *("--num-records", str(COUNT), "--timeout", "60000", "--fetch-size", "100000"),
    ).splitlines()[-2:]
    columns = dict(zip(header.split(", "), row.split(", "), strict=True))
    assert int(columns.get("data.consumed.in.nMsg") or columns["nMsg"]) == COUNT
    assert _matches_quota(float(columns["fetch.MB.sec"]) * 1024 * 1024)

    _alter_quota(broker, "--entity-name", "perf", "--delete-config", "producer_byte_rate")
    _, throttled_ms = _produce(broker, "t", COUNT)
    assert throttled_ms == 0
