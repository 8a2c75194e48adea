"""A minimal Kafka client over a blocking socket.

``RawClient`` can pipeline requests, send malformed bytes and detect disconnects. Responses are decoded strictly (see
``wire``). All waits use deadlines rather than fixed sleeps.
"""

import contextlib
import itertools
import socket
import struct
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

from tests.support.clients import wire
from tests.support.clients.wire import Struct

DEFAULT_TIMEOUT_S = 30.0
_T = TypeVar("_T")


class ConnectionClosed(Exception):
    """The broker closed the connection while a response was expected."""


def eventually(
    check: Callable[[], _T], *, timeout_s: float = DEFAULT_TIMEOUT_S, interval_s: float = 0.02, what: str = ""
) -> _T:
    """Call ``check`` until it returns something true; fail after the deadline with its last value or error."""
    deadline = time.monotonic() + timeout_s
    while True:
        error: BaseException | None = None
        result = None
        try:
            result = check()
            if result:
                return result
        except (AssertionError, ConnectionClosed, OSError) as failure:
            error = failure
        if time.monotonic() > deadline:
            raise AssertionError(
                f"timed out after {timeout_s} s: {what or check} (last: {error or result!r})"
            ) from error
        time.sleep(interval_s)


class RawClient:
    """One connection. Correlation ids start at 1, and ``request`` checks that the response's id matches."""

    def __init__(
        self,
        address: tuple[str, int],
        *,
        client_id: str | None = "raw",
        timeout_s: float = DEFAULT_TIMEOUT_S,
        source_host: str | None = None,
    ):
        self.address = address
        self.client_id = client_id
        self.socket = socket.create_connection(address, timeout_s, (source_host, 0) if source_host else None)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._correlation_ids = itertools.count(1)
        self._versions: dict[int, tuple[int, int]] | None = None

    def __enter__(self) -> "RawClient":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.socket.close()

    # --- frames

    def frame(
        self, api: str, version: int, /, header_tags: Mapping[int, bytes] = {}, body: bytes | None = None, **values: Any
    ) -> tuple[int, bytes]:
        """Build a request with its length; return its correlation id and its bytes."""
        schema = wire.request_schema(api, version)
        correlation_id = next(self._correlation_ids)
        payload = wire.encode_header(
            wire.API_KEYS[api], version, correlation_id, self.client_id, flexible=schema.__flexible__, tags=header_tags
        ) + (wire.encode_struct(schema, values) if body is None else body)
        return correlation_id, struct.pack(">i", len(payload)) + payload

    def custom_frame(self, api_key: int, version: int, body: bytes, *, flexible: bool) -> tuple[int, bytes]:
        """Build a request with an API key or version that has no schema."""
        correlation_id = next(self._correlation_ids)
        payload = wire.encode_header(api_key, version, correlation_id, self.client_id, flexible=flexible) + body
        return correlation_id, struct.pack(">i", len(payload)) + payload

    def send(self, api: str, version: int, /, **values: Any) -> int:
        correlation_id, data = self.frame(api, version, **values)
        self.socket.sendall(data)
        return correlation_id

    def receive_frame(self) -> bytes:
        return self._receive(struct.unpack(">i", self._receive(4))[0])

    def receive(self, api: str, version: int) -> tuple[int, Struct]:
        return wire.decode_response(api, version, self.receive_frame())

    def request(self, api: str, version: int, /, **values: Any) -> Struct:
        """Send one request and decode its entire response."""
        correlation_id = self.send(api, version, **values)
        response_id, body = self.receive(api, version)
        assert response_id == correlation_id, (response_id, correlation_id)
        return body

    def _receive(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            try:
                chunk = self.socket.recv(size - len(data))
            except ConnectionResetError as error:
                raise ConnectionClosed(f"reset after {len(data)} of {size} bytes") from error
            if not chunk:
                raise ConnectionClosed(f"closed after {len(data)} of {size} bytes")
            data += chunk
        return bytes(data)

    def expect_close(self, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        """Assert that the broker closes the connection without sending data, well before the idle timeout."""
        self.socket.settimeout(timeout_s)
        try:
            data = self.socket.recv(4096)
        except ConnectionResetError:
            return
        except TimeoutError:
            raise AssertionError(f"still open after {timeout_s} s") from None
        assert data == b"", f"received {data[:60]!r}"

    def expect_silence(self, *, duration_s: float) -> None:
        """Assert that the connection is open and nothing arrives for a while."""
        self.socket.settimeout(duration_s)
        with contextlib.suppress(TimeoutError):
            data = self.socket.recv(4096)
            raise AssertionError(f"closed or received data: {data[:60]!r}")
        self.socket.settimeout(DEFAULT_TIMEOUT_S)

    # --- versions

    def versions(self) -> dict[int, tuple[int, int]]:
        """Return the broker's advertised versions as {api key: (min, max)}. The result is cached."""
        if self._versions is None:
            response = self.request("api_versions", 0)
            assert response.error_code == 0
            self._versions = {row.api_key: (row.min_version, row.max_version) for row in response.api_keys}
        return self._versions

    def served_versions(self) -> dict[int, tuple[int, int]]:
        """Like `versions`, with the telemetry APIs, which a broker listener serves even if it does not list them."""
        return self.versions() | {
            wire.API_KEYS[api]: (0, 0) for api in ("get_telemetry_subscriptions", "push_telemetry")
        }

    def supports(self, api: str, version: int) -> bool:
        low, high = self.served_versions().get(wire.API_KEYS[api], (0, -1))
        return low <= version <= high

    def max_version(self, api: str) -> int:
        return self.served_versions()[wire.API_KEYS[api]][1]

    def supported_versions(self, api: str, *requested: int) -> list[int]:
        """Filter versions (default: all) to the supported ones. Produce v0-v2 are advertised but unusable."""
        low, high = self.served_versions().get(wire.API_KEYS[api], (0, -1))
        if api == "produce":
            low = max(low, 3)
        return [version for version in (requested or range(low, high + 1)) if low <= version <= high]

    # --- topics

    def metadata(self, names: Sequence[str] | None, *, version: int = 12, create: bool = False) -> Struct:
        topics = None if names is None else [{"name": name} for name in names]
        if names is None and version == 0:
            topics = []
        options: dict[str, Any] = {"allow_auto_topic_creation": create} if version >= 4 else {}
        return self.request("metadata", version, topics=topics, **options)

    def topic(self, name: str) -> Struct:
        """Return a topic's metadata without auto-creating it."""
        [topic] = self.metadata([name]).topics
        return topic

    def topic_names(self) -> set[str]:
        return {topic.name for topic in self.metadata(None).topics}

    def create_topic(self, name: str, partitions: int = 1, **configs: str) -> bytes:
        """Create a topic (config dots written as underscores), wait until it has leaders, return its id."""
        rows = [{"name": key.replace("_", "."), "value": value} for key, value in configs.items()]
        response = self.request(
            "create_topics",
            7,
            topics=[{"name": name, "num_partitions": partitions, "replication_factor": 1, "configs": rows}],
            timeout_ms=15000,
        )
        assert response.topics[0].error_code == 0, response.topics[0]
        return self.wait_for_topic(name, partitions)

    def wait_for_topic(self, name: str, partitions: int) -> bytes:
        """Wait until every partition has an active leader and return the topic id."""
        requested = [{"partition_index": index, "timestamp": -1} for index in range(partitions)]

        def ready() -> bytes | None:
            topic = self.topic(name)
            if topic.error_code != 0 or {row.partition_index for row in topic.partitions} != set(range(partitions)):
                return None
            response = self.request("list_offsets", 1, replica_id=-1, topics=[{"name": name, "partitions": requested}])
            has_leaders = all(row.error_code == 0 for row in response.topics[0].partitions)
            return topic.topic_id if has_leaders else None

        return eventually(ready, what=f"topic {name} with {partitions} leaders")

    def delete_topic(self, name: str) -> None:
        """Delete a topic and wait until metadata no longer lists it."""
        response = self.request("delete_topics", 6, topics=[{"name": name}], timeout_ms=15000)
        assert response.responses[0].error_code == 0, response
        eventually(lambda: name not in self.topic_names(), what=f"deletion of topic {name}")

    # --- data

    def produce(
        self,
        topic: str,
        batch: bytes | None,
        partition: int = 0,
        *,
        acks: int = -1,
        version: int = 9,
        transactional_id: str | None = None,
    ) -> Struct:
        """Produce to one partition and return the partition response."""
        response = self.request("produce", version, **produce_values(topic, {partition: batch}, acks, transactional_id))
        assert [row.name for row in response.responses] == [topic]
        [result] = response.responses[0].partition_responses
        assert result.index == partition
        return result

    def append(self, topic: str, batch: bytes, partition: int = 0, **options: Any) -> int:
        """Produce, assert success and return the base offset."""
        result = self.produce(topic, batch, partition, **options)
        assert result.error_code == 0, result
        return result.base_offset

    def fetch(self, topic: str, offset: int, partition: int = 0, *, version: int = 11, **options: Any) -> Struct:
        """Fetch one partition without a session (by topic id from v13) and return the partition response."""
        topic_id = options.pop("topic_id", None)
        if version >= 13 and topic_id is None:
            topic_id = self.topic(topic).topic_id
        row = fetch_row(partition, offset, **{key: options.pop(key) for key in _ROW_OPTIONS if key in options})
        topic_key = {"topic_id": topic_id} if version >= 13 else {"topic": topic}
        response = self.request(
            "fetch", version, **fetch_values([{**topic_key, "partitions": [row]}], version=version, **options)
        )
        if version >= 7:
            assert response.error_code == 0, response
        [[result]] = [entry.partitions for entry in response.responses]
        assert result.partition_index == partition
        return result

    def fetch_across_tiers(self, topic: str, offset: int, partition: int = 0, **options: Any) -> Struct:
        """Like ``fetch``, but repeat it while a remote read is pending. An empty local read is returned as it is."""
        deadline = time.monotonic() + DEFAULT_TIMEOUT_S
        while True:
            result = self.fetch(topic, offset, partition, **options)
            if result.error_code or result.records or offset >= result.last_stable_offset:
                return result
            if offset >= self.list_offset(topic, -4, partition, version=8).offset:  # the local log start offset
                return result
            assert time.monotonic() < deadline, f"the remote read at offset {offset} did not complete: {result}"

    def fetch_all(self, topic: str, partition: int = 0, offset: int = 0, **options: Any) -> bytes:
        """Fetch from an offset to the high watermark and return the concatenated batches."""
        from tests.support.formats import batches

        data = bytearray()
        while True:
            result = self.fetch_across_tiers(topic, offset, partition, **options)
            fetched = batches.parse(result.records or b"")
            has_advanced = fetched[-1].next_offset > offset if fetched else offset >= result.high_watermark
            assert result.error_code == 0 and has_advanced, (
                f"cannot fetch {topic}-{partition} offset={offset} error_code={result.error_code} "
                f"log_start_offset={result.log_start_offset} high_watermark={result.high_watermark}"
            )
            if not fetched:
                return bytes(data)
            for batch in fetched:
                data += batch.raw
            offset = fetched[-1].next_offset

    def list_offset(
        self, topic: str, timestamp: int, partition: int = 0, *, version: int = 5, isolation: int = 0
    ) -> Struct:
        """Look up one offset and return the partition response."""
        options: dict[str, Any] = {"isolation_level": isolation} if version >= 2 else {}
        response = self.request(
            "list_offsets",
            version,
            replica_id=-1,
            topics=[{"name": topic, "partitions": [{"partition_index": partition, "timestamp": timestamp}]}],
            **options,
        )
        [[result]] = [entry.partitions for entry in response.topics]
        return result

    def end_offset(self, topic: str, partition: int = 0) -> int:
        result = self.list_offset(topic, -1, partition)
        assert result.error_code == 0, result
        return result.offset

    def start_offset(self, topic: str, partition: int = 0) -> int:
        result = self.list_offset(topic, -2, partition)
        assert result.error_code == 0, result
        return result.offset

    def producer_id(self) -> int:
        """Get a fresh producer id (its epoch is 0)."""

        def attempt() -> Struct | None:
            response = self.request("init_producer_id", 1, transactional_id=None, transaction_timeout_ms=60000)
            return response if response.error_code == 0 else None

        return eventually(attempt, what="producer id").producer_id


_ROW_OPTIONS = ("partition_max_bytes", "current_leader_epoch", "last_fetched_epoch")


def produce_values(
    topic: str, records_by_partition: Mapping[int, bytes | None], acks: int = -1, transactional_id: str | None = None
) -> dict[str, Any]:
    """Fields of a Produce request (v3-v12) to partitions of one topic."""
    return {
        "transactional_id": transactional_id,
        "acks": acks,
        "timeout_ms": 15000,
        "topic_data": [
            {
                "name": topic,
                "partition_data": [{"index": index, "records": data} for index, data in records_by_partition.items()],
            }
        ],
    }


def fetch_row(partition: int, offset: int, *, partition_max_bytes: int = 50_000_000, **fields: Any) -> dict[str, Any]:
    """One partition of a Fetch request."""
    return {"partition": partition, "fetch_offset": offset, "partition_max_bytes": partition_max_bytes, **fields}


def fetch_values(
    topics: Sequence[Mapping[str, Any]],
    *,
    version: int,
    max_wait_ms: int = 0,
    min_bytes: int = 1,
    max_bytes: int = 50_000_000,
    isolation: int = 0,
    **fields: Any,
) -> dict[str, Any]:
    """Return the fields of a Fetch request. Pass fetch session fields, such as ``session_id``, in ``fields``."""
    values: dict[str, Any] = {
        "max_wait_ms": max_wait_ms,
        "min_bytes": min_bytes,
        "max_bytes": max_bytes,
        "isolation_level": isolation,
        "topics": topics,
        **fields,
    }
    if version < 15:
        values["replica_id"] = -1
    return values


@contextlib.contextmanager
def connections(address: tuple[str, int], count: int, **options: Any) -> Iterator[list[RawClient]]:
    """Open several connections and close them all at the end."""
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(RawClient(address, **options)) for _ in range(count)]
