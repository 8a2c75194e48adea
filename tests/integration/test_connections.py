"""Version negotiation, acks=0, malicious frames and decompression bombs."""

import random
import struct
import time
from collections.abc import Callable

import pytest
from aiokafka.admin import AIOKafkaAdminClient
from confluent_kafka.admin import AdminClient
from kafka import KafkaAdminClient

from tests.support.brokers.process import BrokerProcess
from tests.support.clients import wire
from tests.support.clients.raw_client import RawClient, eventually, produce_values
from tests.support.faults.bombs import build_bomb
from tests.support.formats import batches

MEBIBYTE = 1 << 20
TLS_CLIENT_HELLO = bytes.fromhex("160301007a010000760303") + bytes(111)


def test_unsupported_api_versions_request_gets_v0_response(client: RawClient) -> None:
    low, high = client.versions()[18]
    body = b"\x06probe\x041.0\x00"
    correlation_id, data = client.custom_frame(18, 127, body, flexible=True)
    client.socket.sendall(data)
    response_id, response = client.receive("api_versions", 0)
    assert response_id == correlation_id
    assert response.error_code == 35
    assert [(row.min_version, row.max_version) for row in response.api_keys if row.api_key == 18] == [(low, high)]
    retry_response = client.request("api_versions", high, client_software_name="probe", client_software_version="1.0")
    assert retry_response.error_code == 0


@pytest.mark.parametrize("version", [3, 4])
def test_api_versions_response_uses_header_v0(client: RawClient, version: int) -> None:
    if not client.supports("api_versions", version):
        pytest.skip("the broker does not support this version")
    # The client expects no tagged fields in the response header and must consume the whole frame.
    response = client.request("api_versions", version, client_software_name="probe", client_software_version="1.0")
    keys = [row.api_key for row in response.api_keys]
    assert response.error_code == 0
    assert len(keys) == len(set(keys)) > 0
    assert all(row.min_version <= row.max_version for row in response.api_keys)


async def test_standard_clients_connect_with_defaults(broker: BrokerProcess) -> None:
    assert AdminClient({"bootstrap.servers": broker.bootstrap}).list_topics(timeout=15).brokers
    admin = KafkaAdminClient(bootstrap_servers=broker.bootstrap)
    admin.list_topics()
    admin.close()
    aio = AIOKafkaAdminClient(bootstrap_servers=broker.bootstrap)
    await aio.start()
    await aio.list_topics()
    await aio.close()


def test_client_software_name_and_version_are_validated(client: RawClient) -> None:
    for name in ("bad name!", "", "-x"):
        response = client.request("api_versions", 3, client_software_name=name, client_software_version="1.0")
        assert response.error_code == 42, name
    good = client.request("api_versions", 3, client_software_name="probe-1.0", client_software_version="2.3.0-rc1")
    assert good.error_code == 0


def test_acks_0_has_no_response(client: RawClient, connect: Callable[..., RawClient], make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    batch = batches.from_values("v")
    other = connect()
    sent = bytearray()
    for _ in range(1000):
        sent += other.frame("produce", 9, **produce_values(topic, {0: batch}, acks=0))[1]
    row = {"name": topic, "partitions": [{"partition_index": 0, "timestamp": -1}]}
    listing, data = other.frame("list_offsets", 5, replica_id=-1, topics=[row])
    metadata, more = other.frame("metadata", 12, topics=[])
    other.socket.sendall(bytes(sent) + data + more)
    response_id, offsets = other.receive("list_offsets", 5)
    assert response_id == listing
    assert offsets.topics[0].partitions[0].offset == 1000
    assert other.receive("metadata", 12)[0] == metadata
    other.expect_silence(duration_s=0.2)


def test_failed_acks_0_closes_only_its_connection(client: RawClient, connect, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    bad_client = connect()
    bad_client.send("produce", 9, **produce_values(topic, {99: batches.from_values("v")}, acks=0))
    bad_client.expect_close()
    assert client.end_offset(topic) == 0


@pytest.mark.parametrize("codec", [batches.NONE, batches.GZIP])
def test_acks_0_records_sent_before_close_are_stored(client: RawClient, connect, make_name, codec: int) -> None:
    topic = make_name()
    client.create_topic(topic)
    count = 1000 if codec == batches.NONE else 5
    size = 20 if codec == batches.NONE else 2000
    batch = batches.from_values(random.Random(4).randbytes(size), codec=codec)
    other = connect()
    frames = [other.frame("produce", 9, **produce_values(topic, {0: batch}, acks=0))[1] for _ in range(count)]
    other.socket.sendall(b"".join(frames))
    other.close()
    eventually(lambda: client.end_offset(topic) == count, what=f"{count} records")


def test_invalid_acks_is_rejected(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    assert client.produce(topic, batches.from_values("v"), acks=2).error_code == 21
    assert client.end_offset(topic) == 0


HOSTILE_BYTES = {
    "http": b"GET / HTTP/1.1\r\n\r\n",
    "largest length": struct.pack(">i", 0x7FFFFFFF),
    "negative length": struct.pack(">i", -1),
    "zero length": struct.pack(">i", 0),
    "one byte over the limit": struct.pack(">i", 104857600 + 1),
    "TLS": TLS_CLIENT_HELLO,
    "unknown api key": struct.pack(">ihhih", 10, 9999, 0, 1, -1),
}


@pytest.mark.parametrize("data", HOSTILE_BYTES.values(), ids=HOSTILE_BYTES)
def test_non_kafka_traffic_closes_connection(client: RawClient, connect, data: bytes) -> None:
    bad_client = connect()
    bad_client.socket.sendall(data)
    assert client.request("metadata", 12, topics=[]).brokers
    bad_client.expect_close()
    assert client.request("metadata", 12, topics=[]).brokers


def test_slowly_sent_request_is_served(client: RawClient, connect) -> None:
    slow = connect()
    correlation_id, data = slow.frame("api_versions", 0)
    for byte in data:
        slow.socket.sendall(bytes([byte]))
        time.sleep(0.05)  # simulate a slow client
        assert client.request("metadata", 12, topics=[]).brokers
    response_id, response = slow.receive("api_versions", 0)
    assert (response_id, response.error_code) == (correlation_id, 0)


HUGE_COUNT = wire.uvarint(2**31)
FORGED_LENGTH_FRAMES = {
    "metadata v1": ("metadata", 1, struct.pack(">i", 0x7FFFFFFF)),
    "metadata v9": ("metadata", 9, HUGE_COUNT),
    "produce v9": ("produce", 9, b"\x00" + struct.pack(">hi", 1, 1000) + HUGE_COUNT),
    "string": ("offset_fetch", 1, struct.pack(">h", 0x7FFF) + b"abc"),
    # Kafka would read 2^31 as a negative int32 and see no tags.
    "tags": ("metadata", 9, b"\x01\x00\x00\x00" + wire.uvarint(2**31 - 1)),
}


@pytest.mark.parametrize("frame", FORGED_LENGTH_FRAMES.values(), ids=FORGED_LENGTH_FRAMES)
def test_forged_collection_length_closes_connection(client: RawClient, connect, frame: tuple[str, int, bytes]) -> None:
    api, version, body = frame
    bad_client = connect()
    _, data = bad_client.frame(api, version, body=body)
    assert len(data) < 60
    bad_client.socket.sendall(data)
    bad_client.expect_close()
    assert client.request("metadata", 12, topics=[]).brokers


def test_forged_record_count_is_rejected(client: RawClient, make_name) -> None:
    topic = make_name()
    client.create_topic(topic)
    invalid_batch = batches.build([batches.Record(b"v", timestamp=1_700_000_000_000)], count=0x7FFFFFFF)
    assert client.produce(topic, invalid_batch, version=3).error_code != 0
    assert client.end_offset(topic) == 0


@pytest.mark.sampled(one_in=4)
@pytest.mark.parametrize("codec", [batches.GZIP, batches.ZSTD], ids=["gzip", "zstd"])
@pytest.mark.parametrize("compression", ["producer", "uncompressed"])
def test_decompression_bomb_is_rejected(
    client: RawClient, make_name, codec: int, compression: str, is_reference: bool
) -> None:
    if is_reference:
        pytest.skip("Apache Kafka does not limit the decompressed size")
    topic = make_name("bomb")
    client.create_topic(topic, compression_type=compression)
    result = client.produce(topic, build_bomb("value", codec, 65 * MEBIBYTE))
    assert result.error_code == (10 if compression == "uncompressed" else 87)  # MESSAGE_TOO_LARGE, INVALID_RECORD
    assert client.append(topic, batches.from_values("v")) == 0


def test_telemetry_is_advertised_only_while_a_subscription_exists(broker: BrokerProcess) -> None:
    def list_telemetry_apis() -> set[int]:
        with broker.connect() as client:
            return client.versions().keys() & {71, 72}

    def alter_subscription(*configs: dict[str, str]) -> None:
        resource = {"resource_type": 16, "resource_name": "all", "configs": list(configs)}
        with broker.connect() as client:
            response = client.request("alter_configs", 2, resources=[resource], validate_only=False)
        assert response.responses[0].error_code == 0

    assert not list_telemetry_apis()
    alter_subscription({"name": "metrics", "value": "*"})
    assert list_telemetry_apis() == {71, 72}
    alter_subscription()
    assert not list_telemetry_apis()
