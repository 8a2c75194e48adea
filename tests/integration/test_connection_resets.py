"""A connection that is reset releases its resources, whatever input arrives together with the reset."""

import socket
import struct
from collections.abc import Iterator

import pytest

from tests.integration.test_connection_limits import RESET, count_descriptors, wait_for_descriptor_count
from tests.integration.test_tls import TlsBroker
from tests.support.brokers.process import is_reference_run
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values
from tests.support.formats import batches
from tests.support.harnesses.sasl_session import request_frame

pytestmark = pytest.mark.skipif(is_reference_run(), reason="Kafka does not read while a request is pending")

CONNECTIONS = 25


def with_size(request: bytes) -> bytes:
    return struct.pack(">i", len(request)) + request


DELAYED_FETCH = fetch_values([{"topic": "empty", "partitions": [fetch_row(0, 0)]}], version=11, max_wait_ms=600_000)
INPUTS = {
    "partial size prefix": b"\0\0",
    "partial large frame": struct.pack(">i", 1 << 20) + bytes(20_000),
    "delayed fetch": with_size(request_frame("fetch", 11, **DELAYED_FETCH)),
}


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsBroker]:
    broker = TlsBroker(tmp_path_factory.mktemp("resets"))
    broker.start()
    with broker.connect() as client:
        client.create_topic("empty")
    yield broker
    broker.close()
    assert not broker.logged_errors()


def send_and_reset(broker: TlsBroker, protocol: str, data: bytes) -> None:
    """Reset connections after sending `data`. The broker is paused, so that it finds both in the same poll."""
    before = count_descriptors(broker)
    clients = [
        broker.connect() if protocol == "SSL" else RawClient((broker.host, broker.port)) for _ in range(CONNECTIONS)
    ]
    assert all(client.versions() for client in clients)
    broker.pause()
    try:
        for client in clients:
            client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
            client.socket.sendall(data)
            client.close()
    finally:
        broker.resume()
    assert wait_for_descriptor_count(broker, before)


@pytest.mark.parametrize("name", INPUTS)
@pytest.mark.parametrize("protocol", ["PLAINTEXT", "SSL"])
@pytest.mark.linux
def test_a_reset_after_input_closes_the_connection(broker: TlsBroker, protocol: str, name: str) -> None:
    send_and_reset(broker, protocol, INPUTS[name])


@pytest.mark.parametrize("protocol", ["PLAINTEXT", "SSL"])
@pytest.mark.linux
def test_produce_requests_without_a_response_are_appended_before_the_reset(broker: TlsBroker, protocol: str) -> None:
    # The second request waits in the receive buffer while an executor decompresses the first.
    batch = batches.from_values(bytes(3_000_000), codec=batches.GZIP)
    topic_data = [{"name": protocol, "partition_data": [{"index": 0, "records": batch}]}]
    request = request_frame("produce", 7, transactional_id=None, acks=0, timeout_ms=1000, topic_data=topic_data)
    with broker.connect() as client:
        client.create_topic(protocol)
        client.append(protocol, batch)
        send_and_reset(broker, protocol, with_size(request) * 2)
        eventually(lambda: client.end_offset(protocol) == 1 + 2 * CONNECTIONS)
