"""Builds requests of any size for any API from its declared schema."""

import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from odradek.protocol.codec.primitives import INT32, STRING, UUID, ArrayType
from odradek.protocol.codec.schema import field_specs
from odradek.protocol.codec.serde import encode_bytes
from odradek.protocol.headers import encode_request_header
from tests.support.clients.raw_client import ConnectionClosed, RawClient

ArrayPath = tuple[str, ...]

# Values with which a request passes the checks that would skip most of its work.
VALID_VALUES = {
    "acks": 1,
    "generation_id": -1,
    "max_bytes": 50_000_000,
    "num_partitions": 1,
    "partition_max_bytes": 1_000_000,
    "protocol_type": "consumer",
    "rebalance_timeout_ms": 10_000,
    "replica_id": -1,
    "replication_factor": 1,
    "resource_type": 2,
    "session_timeout_ms": 10_000,
    "timeout_ms": 60_000,
}
_INDEX_FIELDS = ("index", "partition", "partition_index")


def array_paths(message_type: type, version: int) -> Iterator[ArrayPath]:
    """Yield the field names that lead to each array of a message."""
    for name, spec in field_specs(message_type).items():
        if spec.exists_in(version) and isinstance(spec.codec, ArrayType):
            yield (name,)
            if isinstance(spec.codec.element, type):
                yield from ((name, *path) for path in array_paths(spec.codec.element, version))


def build_request(
    message_type: Any,
    counts: Mapping[ArrayPath, int],
    name: Callable[[int], str],
    topic_id: Callable[[int], bytes] = lambda index: bytes(16),
    number: Callable[[int], int] = int,
    **values: Any,
) -> Any:
    """Return a request whose arrays have the given lengths.

    The strings, topic ids and partition numbers of an element are functions of its index. `values` sets fields by name,
    at any depth.
    """
    values = VALID_VALUES | values
    primitives = {STRING: name, UUID: topic_id, INT32: number}

    def builder(codec: Any, path: ArrayPath) -> Callable[[int], Any]:
        if isinstance(codec, ArrayType):
            element = builder(codec.element, path)
            return lambda _: list(map(element, range(counts[path])))
        if not isinstance(codec, type):
            return primitives.get(codec, lambda _: codec.default)
        specs = field_specs(codec)
        fields = {
            key: builder(spec.codec, (*path, key))
            for key, spec in specs.items()
            if (*path, key) in counts
            or key in _INDEX_FIELDS
            or (spec.codec in (STRING, UUID) and spec.tag is None and spec.default is not None and key not in values)
        }
        constants = {key: values[key] for key in specs if key in values and key not in fields}
        return lambda index: codec(**constants, **{key: build(index) for key, build in fields.items()})

    return builder(message_type, ())(0)


def counts_along(path: ArrayPath, total: int) -> dict[ArrayPath, int]:
    """Return array lengths that add up to `total`, with one element in each array that encloses `path`."""
    return {path[:depth]: 1 for depth in range(1, len(path))} | {path: total - len(path) + 1}


def to_frame(request: Any, version: int) -> bytes:
    payload = encode_request_header(request.API_KEY, version, 1, "large") + encode_bytes(request, version)
    return struct.pack(">i", len(payload)) + payload


def exchange(client: RawClient, frame: bytes) -> bytes | None:
    """Send a frame and return the response, or None if the broker closes the connection."""
    try:
        client.socket.sendall(frame)
        return client.receive_frame()
    except (ConnectionClosed, ConnectionError):
        return None
