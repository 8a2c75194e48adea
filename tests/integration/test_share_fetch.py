"""Share consumers on tiered, compacted and preallocated topics, and under a quota."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.tiered import TIERED_TOPIC, tiered_properties, wait_until_remote_only
from tests.support.clients.admin import set_configs
from tests.support.clients.quotas import set_quota
from tests.support.clients.raw_client import eventually
from tests.support.clients.share_queue import ACCEPT, RELEASE, ShareQueue, ShareSessionClient
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.faults.disk import wait_until_cleaned
from tests.support.formats import batches
from tests.support.formats.batches import Record

START_MS = 1_700_000_000_000


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    directory = tmp_path_factory.mktemp("share-fetch")
    properties = {**tiered_properties(directory / "store"), "log.cleaner.backoff.ms": "50"}
    broker = BrokerProcess(directory / "broker", properties)
    broker.start()
    yield broker
    broker.close()
    assert not broker.logged_errors()


def accept_until(consumer: ShareSessionClient, last_offset: int, **fields: int) -> list[int]:
    """Accept records up to an offset, and return the offsets of those that were received."""
    offsets: list[int] = []
    while last_offset not in offsets:
        result = consumer.fetch(**fields)
        assert result.acquired, result
        offsets += consumer.received_offsets()
        assert consumer.acknowledge(*((first, last, ACCEPT) for first, last, _ in result.acquired)) == 0
    return offsets


@pytest.mark.parametrize("acquire_mode", [0, 1])
def test_tiered_records_are_delivered_except_aborted_ones(
    broker: BrokerProcess, unique: str, acquire_mode: int
) -> None:
    with ShareQueue(broker, unique, TIERED_TOPIC, isolation_level="read_committed") as queue:
        queue.append(3, 3, 3)
        producer = RawProducer(queue.client, unique).init()
        producer.add_partitions(unique, 0)
        producer.send(unique, "aborted", "aborted")
        producer.finish(commit=False)
        wait_for_markers(queue.client, unique)
        for _ in range(3):
            queue.client.append(unique, batches.of_size(600_000))
        wait_until_remote_only(broker, unique, 13)
        offsets = accept_until(queue.consumer(), 14, max_records=2, share_acquire_mode=acquire_mode)
        assert [offset for offset in offsets if offset != 11] == [*range(9), 12, 13, 14]  # 11 is the marker


@pytest.mark.parametrize(("isolation_level", "commit"), [("read_uncommitted", True), ("read_committed", False)])
def test_a_marker_is_not_delivered_without_records(
    broker: BrokerProcess, unique: str, isolation_level: str, commit: bool
) -> None:
    with ShareQueue(broker, unique, isolation_level=isolation_level) as queue:
        consumer, producer = queue.consumer(), RawProducer(queue.client, unique).init()
        producer.add_partitions(unique, 0)
        producer.send(unique, "value")
        if commit:
            accept_until(consumer, 0)
        producer.finish(commit=commit)
        wait_for_markers(queue.client, unique)
        assert not consumer.poll().acquired
        queue.append(1)
        assert accept_until(consumer, 2)[-1] == 2


def test_records_that_compaction_has_removed_are_skipped(broker: BrokerProcess, unique: str) -> None:
    with ShareQueue(broker, unique, {"segment_ms": "1", "min_cleanable_dirty_ratio": "0"}) as queue:
        for offset, key in enumerate(b"aaabaaacd"):
            queue.client.append(unique, batches.build([Record(b"v", bytes([key]), timestamp=START_MS + 1000 * offset)]))
        consumer = queue.consumer()
        assert consumer.fetch(max_records=1).acquired == [(0, 0, 1)]
        assert consumer.acknowledge((0, 0, RELEASE)) == 0
        set_configs(queue.client, unique, cleanup_policy="compact")
        wait_until_cleaned(broker, unique, 8)
        assert accept_until(consumer, 8, max_records=2) == [3, 6, 7, 8]


def test_a_preallocated_topic_is_read_from_its_tail_cache(broker: BrokerProcess, unique: str) -> None:
    with ShareQueue(broker, unique, {"preallocate": "true", "segment_bytes": str(1 << 22)}) as queue:
        queue.append(3, 3, 3)
        assert accept_until(queue.consumer(), 8, max_records=2) == list(range(9))


def test_a_throttled_fetch_acquires_nothing(broker: BrokerProcess, unique: str) -> None:
    with ShareQueue(broker, unique) as queue:
        for _ in range(2):
            queue.client.append(unique, batches.of_size(100_000))
        throttled = queue.consumer("a")
        throttled.client.client_id = unique
        set_quota(queue.client, {"client-id": unique}, consumer_byte_rate=1000)
        assert throttled.fetch().acquired == [(0, 0, 1)]
        assert not throttled.fetch((0, 0, ACCEPT)).acquired and throttled.response.throttle_time_ms > 0
        assert queue.consumer("b").fetch().acquired == [(1, 1, 1)]
    eventually(lambda: "\nodradek_share_partitions 0" in broker.http_get("/metrics"))
