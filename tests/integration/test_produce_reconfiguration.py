"""Config changes apply to the next Produce request, even on a connection that is already producing."""

import time
from collections.abc import Callable

import pytest

from tests.support.clients.admin import BROKER, DELETE, SET, incremental_alter_configs
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.wire import Struct
from tests.support.formats import batches
from tests.support.formats.batches import Record

HOUR_MS = 3_600_000
MESSAGE_TOO_LARGE, INVALID_TIMESTAMP, INVALID_RECORD = 10, 32, 87


class WarmProducer:
    """A producer connection that has sent several similar requests, plus an admin connection."""

    def __init__(self, producer: RawClient, admin: RawClient, topic: str, applies_immediately: bool) -> None:
        self.producer = producer
        self.topic = topic
        self._admin = admin
        self._applies_immediately = applies_immediately
        for _ in range(4):
            self.send()

    def send(self, *, key: bytes | None = b"k", ahead_ms: int = 0, size: int = 300) -> Struct:
        """Produce one record."""
        record = Record(b"v" * size, key, timestamp=int(time.time() * 1000) + ahead_ms)
        return self.producer.produce(self.topic, batches.build([record]), acks=1)

    def probe_codec(self) -> int:
        """Produce a record and return the codec of the stored batch."""
        offset = self.send().base_offset
        [stored] = batches.parse(self._admin.fetch(self.topic, offset, min_bytes=1, max_wait_ms=10_000).records)
        return stored.codec

    def alter_config(
        self, name: str, value: str | None, *, resource: str = "", resource_type: int | None = None
    ) -> None:
        """Set a topic or broker config, or delete it if the value is None."""
        row = (name, DELETE if value is None else SET, value)
        options = {} if resource_type is None else {"resource_type": resource_type}
        result = incremental_alter_configs(
            self._admin, self.topic if resource_type is None else resource, [row], **options
        )
        assert result.error_code == 0, result

    def expect(self, check: Callable[[], bool]) -> None:
        """Assert the check, retrying for Kafka, which applies configs shortly after responding."""
        if self._applies_immediately:
            assert check()
        else:
            eventually(check, what="the new config to apply")


@pytest.fixture
def warm_producer(connect, make_name, is_reference: bool) -> WarmProducer:
    topic = make_name("live")
    admin = connect()
    admin.create_topic(topic)
    return WarmProducer(connect(), admin, topic, not is_reference)


def test_compression_type(warm_producer: WarmProducer) -> None:
    for name in ("gzip", "zstd", "snappy", "lz4", "uncompressed"):
        warm_producer.alter_config("compression.type", name)
        warm_producer.expect(lambda name=name: warm_producer.probe_codec() == batches.CODECS[name])
    warm_producer.alter_config("compression.type", "lz4")
    warm_producer.expect(lambda: warm_producer.probe_codec() == batches.LZ4)
    warm_producer.alter_config("compression.type", None)
    warm_producer.expect(lambda: warm_producer.probe_codec() == batches.NONE)


def test_max_message_bytes(warm_producer: WarmProducer) -> None:
    warm_producer.alter_config("max.message.bytes", "200")
    warm_producer.expect(lambda: warm_producer.send().error_code == MESSAGE_TOO_LARGE)
    assert warm_producer.send(size=50).error_code == 0
    warm_producer.alter_config("max.message.bytes", "2000000")
    warm_producer.expect(lambda: warm_producer.send(size=1_900_000).error_code == 0)
    warm_producer.alter_config("max.message.bytes", None)
    warm_producer.expect(lambda: warm_producer.send(size=1_900_000).error_code == MESSAGE_TOO_LARGE)


def test_message_timestamp_type(warm_producer: WarmProducer) -> None:
    assert warm_producer.send().log_append_time_ms == -1
    warm_producer.alter_config("message.timestamp.type", "LogAppendTime")
    warm_producer.expect(
        lambda: abs(warm_producer.send(ahead_ms=-HOUR_MS).log_append_time_ms - time.time() * 1000) < 5000
    )
    warm_producer.alter_config("message.timestamp.type", None)
    warm_producer.expect(lambda: warm_producer.send().log_append_time_ms == -1)


def test_timestamp_bounds(warm_producer: WarmProducer) -> None:
    assert warm_producer.send(ahead_ms=HOUR_MS // 2).error_code == 0
    warm_producer.alter_config("message.timestamp.after.max.ms", "60000")
    warm_producer.expect(lambda: warm_producer.send(ahead_ms=HOUR_MS // 2).error_code == INVALID_TIMESTAMP)
    warm_producer.alter_config("message.timestamp.before.max.ms", "60000")
    warm_producer.expect(lambda: warm_producer.send(ahead_ms=-HOUR_MS // 2).error_code == INVALID_TIMESTAMP)
    assert warm_producer.send().error_code == 0


def test_cleanup_policy(warm_producer: WarmProducer) -> None:
    assert warm_producer.send(key=None).error_code == 0
    warm_producer.alter_config("cleanup.policy", "compact,delete")
    warm_producer.expect(lambda: warm_producer.send(key=None).error_code == INVALID_RECORD)
    assert warm_producer.send().error_code == 0
    warm_producer.alter_config("cleanup.policy", "delete")
    warm_producer.expect(lambda: warm_producer.send(key=None).error_code == 0)


def test_min_insync_replicas_is_capped_at_replica_count(warm_producer: WarmProducer) -> None:
    warm_producer.alter_config("min.insync.replicas", "5")
    for acks in (1, -1):
        record = Record(b"v", b"k", timestamp=int(time.time() * 1000))
        assert warm_producer.producer.produce(warm_producer.topic, batches.build([record]), acks=acks).error_code == 0


@pytest.mark.parametrize("resource", ["", "1"], ids=["all brokers", "this broker"])
def test_inherited_broker_configs(warm_producer: WarmProducer, resource: str) -> None:
    def alter_broker_config(name: str, value: str | None) -> None:
        warm_producer.alter_config(name, value, resource=resource, resource_type=BROKER)

    alter_broker_config("message.max.bytes", "200")
    warm_producer.expect(lambda: warm_producer.send().error_code == MESSAGE_TOO_LARGE)
    warm_producer.alter_config("max.message.bytes", "100000")
    warm_producer.expect(lambda: warm_producer.send().error_code == 0)
    warm_producer.alter_config("max.message.bytes", None)
    warm_producer.expect(lambda: warm_producer.send().error_code == MESSAGE_TOO_LARGE)
    alter_broker_config("message.max.bytes", None)
    warm_producer.expect(lambda: warm_producer.send().error_code == 0)
    alter_broker_config("compression.type", "gzip")
    warm_producer.expect(lambda: warm_producer.probe_codec() == batches.GZIP)
    alter_broker_config("compression.type", None)
    warm_producer.expect(lambda: warm_producer.probe_codec() == batches.NONE)
