"""Generates load from pre-encoded requests. Response bytes are counted but not decoded, which saves CPU time."""

import contextlib
import gc
import multiprocessing
import os
import select
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from odradek.broker.security.acl import AclOperation, AclPermissionType
from tests.support.clients import wire
from tests.support.clients.raw_client import RawClient, produce_values
from tests.support.formats import batches

MIB = 1 << 20
PRODUCE_VERSION, FETCH_VERSION = 9, 11
PARTITIONS_PER_REQUEST = 200
FORK = multiprocessing.get_context("fork")
_T = TypeVar("_T")


class Request(NamedTuple):
    """One or more encoded requests, and the size of their responses including the size prefixes."""

    frame: bytes
    response_size: int

    def repeat(self, count: int, per_send: int = 1) -> list["Request"]:
        """Return `count` copies for `send_pipelined`, concatenated in blocks of `per_send`."""
        blocks, rest = divmod(count, per_send)
        block, last = (Request(self.frame * size, self.response_size * size) for size in (per_send, rest))
        return [block] * blocks + [last] * bool(rest)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def build_record_batch(value_bytes: int = 100, timestamp_ms: int | None = None) -> bytes:
    """Build a batch of one random record, by default with the current time."""
    timestamp = now_ms() if timestamp_ms is None else timestamp_ms
    return batches.build([batches.Record(os.urandom(value_bytes), timestamp=timestamp)])


def frame(api: str, version: int, /, **values: Any) -> bytes:
    """Encode a size-prefixed request with correlation id 0."""
    payload = wire.encode_request(api, version, 0, "bench", values)
    return struct.pack(">i", len(payload)) + payload


def decode_response(api: str, version: int, response: bytes) -> Any:
    return wire.decode_response(api, version, response)[1]


def produce_frame(topic: str, batch_by_partition: Mapping[int, bytes], acks: int = 1) -> bytes:
    return frame("produce", PRODUCE_VERSION, **produce_values(topic, batch_by_partition, acks))


def commit_values(group: str, topics: Sequence[str], partitions: int, offset: int = 1) -> dict[str, Any]:
    """Return the fields of an OffsetCommit request from outside the group, for all partitions of some topics."""
    rows = [{"partition_index": n, "committed_offset": offset, "committed_metadata": ""} for n in range(partitions)]
    commits = [{"name": topic, "partitions": rows} for topic in topics]
    return {"group_id": group, "generation_id_or_member_epoch": -1, "member_id": "", "topics": commits}


def exchange(client: RawClient, request: bytes) -> bytes:
    """Send a frame and return the response without its size prefix."""
    client.socket.sendall(request)
    return client.receive_frame()


def time_round_trip_ms(client: RawClient, request: bytes) -> float:
    start = time.perf_counter()
    exchange(client, request)
    return 1000 * (time.perf_counter() - start)


def prepare(client: RawClient, request: bytes) -> Request:
    """Send a frame once to learn the size of its response."""
    return Request(request, len(exchange(client, request)) + 4)


def produce(client: RawClient, topic: str, batch_by_partition: Mapping[int, bytes], acks: int = 1) -> Request:
    """Produce once, check the response, and return the request so that it can be repeated."""
    request = produce_frame(topic, batch_by_partition, acks)
    response = exchange(client, request)
    _check_produce_response(response)
    return Request(request, len(response) + 4)


def produce_to_all(client: RawClient, topic: str, partitions: int, batch: bytes, count: int = 1, acks: int = 1) -> None:
    """Append a batch `count` times to each partition."""
    for first in range(0, partitions, PARTITIONS_PER_REQUEST):
        indexes = range(first, min(first + PARTITIONS_PER_REQUEST, partitions))
        request = produce(client, topic, dict.fromkeys(indexes, batch), acks)
        for block in request.repeat(count - 1, 8):
            client.socket.sendall(block.frame)
            for _ in range(len(block.frame) // len(request.frame)):
                _check_produce_response(client.receive_frame())


def _check_produce_response(response: bytes) -> None:
    [result] = decode_response("produce", PRODUCE_VERSION, response).responses
    assert not any(row.error_code for row in result.partition_responses), result


def create_acls(client: RawClient, rules: Iterable[tuple[int, str, int, str]]) -> None:
    """Allow all operations for each (resource type, resource name, pattern type, principal)."""
    fields = ("resource_type", "resource_name", "resource_pattern_type", "principal")
    allow_all = {"host": "*", "operation": AclOperation.ALL, "permission_type": AclPermissionType.ALLOW}
    creations = [dict(zip(fields, rule, strict=True)) | allow_all for rule in rules]
    assert not any(each.error_code for each in client.request("create_acls", 3, creations=creations).results)


def list_end_offsets(client: RawClient, topic: str, partitions: int) -> list[int]:
    """Return the end offset that consumers see for each partition, or -1 if it has an error."""
    rows = [{"partition_index": index, "timestamp": -1} for index in range(partitions)]
    response = client.request("list_offsets", 1, replica_id=-1, topics=[{"name": topic, "partitions": rows}])
    offsets = {row.partition_index: row.offset for row in response.topics[0].partitions if not row.error_code}
    return [offsets.get(index, -1) for index in range(partitions)]


def count_records(client: RawClient, topic: str, partitions: int) -> int:
    """Count a topic's records by its end offsets."""
    offsets = list_end_offsets(client, topic, partitions)
    assert -1 not in offsets, f"a partition of {topic} is unavailable"
    return sum(offsets)


@contextlib.contextmanager
def open_sockets(address: tuple[str, int], count: int = 1) -> Iterator[list[socket.socket]]:
    """Open connections with buffers large enough for a deep pipeline."""
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(socket.create_connection(address, timeout=60)) for _ in range(count)]
        for connection in connections:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * MIB)
        yield connections


def discard_input(connection: socket.socket, buffer: bytearray) -> int:
    """Wait for input and return its size."""
    if count := connection.recv_into(buffer):
        return count
    raise ConnectionError("connection closed under load")


def send_pipelined(address: tuple[str, int], blocks: Sequence[Request], max_in_flight: int) -> float:
    """Send all blocks over a new connection, and return the seconds until the last response byte."""
    buffer = bytearray(2 * MIB)
    sent = completed = received = 0
    with open_sockets(address) as [connection]:
        start = time.perf_counter()
        while completed < len(blocks):
            while sent < len(blocks) and sent - completed < max_in_flight:
                connection.sendall(blocks[sent].frame)
                sent += 1
            received += discard_input(connection, buffer)
            while completed < len(blocks) and received >= blocks[completed].response_size:
                received -= blocks[completed].response_size
                completed += 1
        elapsed_s = time.perf_counter() - start
    assert received == 0, f"{received} unexpected bytes"
    return elapsed_s


def send_at_fixed_rate(
    connections: Sequence[socket.socket], request: Request, per_s: int, should_stop: Callable[[int], bool]
) -> list[float]:
    """Send round-robin until `should_stop(requests sent)`, and return the latencies in milliseconds.

    Latency counts from each request's scheduled time, which avoids coordinated omission when the broker stalls. The
    loop busy-waits, because kernel timers are coarser than the latencies.
    """
    by_descriptor = {connection.fileno(): connection for connection in connections}
    due: dict[int, deque[float]] = {descriptor: deque() for descriptor in by_descriptor}
    received = dict.fromkeys(by_descriptor, 0)
    buffer, latencies_ms = bytearray(65536), []
    with select.epoll() as poll:
        for descriptor in by_descriptor:
            poll.register(descriptor, select.EPOLLIN)
        start, sent, is_running = time.perf_counter(), 0, True
        while is_running or len(latencies_ms) < sent:
            while is_running and time.perf_counter() >= (due_s := start + sent / per_s):
                connection = connections[sent % len(connections)]
                due[connection.fileno()].append(due_s)
                connection.sendall(request.frame)
                sent += 1
                is_running = not should_stop(sent)
            for descriptor, _ in poll.poll(0):
                received[descriptor] += discard_input(by_descriptor[descriptor], buffer)
                now = time.perf_counter()
                while received[descriptor] >= request.response_size:
                    received[descriptor] -= request.response_size
                    latencies_ms.append(1000 * (now - due[descriptor].popleft()))
    return latencies_ms


@contextlib.contextmanager
def repeat_in_process(step: Callable[[], _T], pause_s: float = 0, *, niceness: int = 0) -> Iterator[list[_T]]:
    """Call `step` repeatedly in a forked process, so that it and the load do not delay each other.

    Yields:
        A list that holds the results of all calls after the block has ended.
    """
    pipe, child_pipe = FORK.Pipe()

    def run() -> None:
        gc.disable()  # a collection of the inherited objects would count as latency
        with contextlib.suppress(OSError):
            os.nice(niceness)
        child_pipe.send("ready")
        results = [step()]
        while not child_pipe.poll(pause_s):
            results.append(step())
        child_pipe.send(results)

    child = FORK.Process(target=run, daemon=True)
    child.start()
    child_pipe.close()
    try:
        pipe.recv()
        yield (results := [])
        pipe.send("stop")
        results += pipe.recv()
    finally:
        child.kill()
        child.join()
