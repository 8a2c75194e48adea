"""Transaction markers and aborted records do not count towards the lag in seconds, whichever broker leads them."""

from __future__ import annotations

import re
import time

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.formats import batches

PROPERTIES = {"offsets.topic.num.partitions": "1", "transaction.state.log.num.partitions": "1"}


def read_lags(brokers: list[BrokerProcess]) -> list[float]:
    """Return the group's maximum, and the value of each partition."""
    page = "".join(broker.http_get("/metrics") for broker in brokers)
    return [float(x) for x in re.findall(r"^odradek_consumer_group_(?:max_)?lag_seconds\{.*\} (\S+)", page, re.M)]


@pytest.mark.parametrize("size", [0, pytest.param(2, marks=pytest.mark.external)], ids=["single node", "cluster"])
def test_time_lag_is_zero_until_a_record_follows_the_markers(request: pytest.FixtureRequest, size: int) -> None:
    if size:
        cluster = request.getfixturevalue("cluster_factory")(PROPERTIES, size=size)
        cluster.create_topic("t", 2)
        assert set(cluster.leaders("t")) == {1, 2}
        brokers, client = list(cluster.brokers.values()), cluster.connect_routing()
    else:
        brokers = [request.getfixturevalue("broker_factory")(PROPERTIES)]
        client = RawClient(address(brokers[0]))
        client.create_topic("t", 2)
    with client:
        producer = RawProducer(client, "id").init()
        for is_committed in (True, False):
            assert producer.add_partitions("t", 0, 1) == [0, 0]
            for partition in (0, 1):
                producer.send("t", "record", partition=partition)
            assert producer.finish(commit=is_committed) == 0
            for partition in (0, 1):
                wait_for_markers(client, "t", partition)
        for partition in (0, 1):
            commit(client, "group", "t", 1, partition=partition)  # as librdkafka does after the first record
        read_lags(brokers)
        time.sleep(1.1)  # longer than the offsets of other brokers are cached
        eventually(lambda: read_lags(brokers) == [0, 0, 0], timeout_s=10)
        started_s = time.time()
        for partition in (0, 1):
            client.append("t", batches.from_values("new", timestamp=int(started_s * 1000)), partition)
        eventually(lambda: min(read_lags(brokers)) > 0)
