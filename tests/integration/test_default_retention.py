"""A default retention that was forgotten, or differs between brokers, deletes no records."""

import time

import pytest

from tests.support.clients.admin import describe_configs
from tests.support.clients.raw_client import eventually
from tests.support.formats import batches

DAY_MS = 86_400_000
QUICK_CHECKS = {"log.retention.check.interval.ms": "50", "log.initial.task.delay.ms": "0"}


def append_old_record(client, topic):
    client.append(topic, batches.build([batches.Record(b"old", timestamp=int(time.time() * 1000) - 10 * DAY_MS)]))


@pytest.mark.parametrize(("key", "value"), [("log.retention.ms", "-1"), ("log.retention.hours", "720")])
def test_broker_does_not_start_without_its_longer_retention(broker_factory, key, value):
    broker = broker_factory({**QUICK_CHECKS, key: value})
    with broker.connect() as client:
        client.create_topic("orders")
        append_old_record(client, "orders")
    broker.stop()

    del broker.properties[key]
    broker.launch()
    assert broker.wait(timeout_s=20) == 1
    assert "log.retention.hours=168" in broker.log_tail() and "orders" in broker.log_tail()

    for safe_key, safe_value in ((key, value), ("odradek.log.retention.enable", "false")):
        broker.properties[safe_key] = safe_value
        broker.start()
        with broker.connect() as client:
            assert len(batches.parse_records(client.fetch_all("orders"))) == 1
        broker.stop()
        del broker.properties[safe_key]
    broker.launch()
    assert broker.wait(timeout_s=20) == 1

    broker.properties["log.retention.hours"] = "168"
    broker.start()
    with broker.connect() as client:
        eventually(lambda: client.start_offset("orders") == 1)
    broker.stop()

    del broker.properties["log.retention.hours"]
    broker.start()


def test_broker_starts_if_no_topic_uses_the_default_retention(broker_factory):
    broker = broker_factory({"log.retention.ms": "-1"})
    with broker.connect() as client:
        client.create_topic("compacted", cleanup_policy="compact")
        client.create_topic("own", retention_ms="-1")
    broker.stop()
    del broker.properties["log.retention.ms"]
    broker.start()
    with broker.connect() as client:
        client.create_topic("new")
        assert describe_configs(client, "new", "retention.ms")["retention.ms"][0] == str(7 * DAY_MS)
