"""Generates messages from their schemas, mixing plausible values with boundary values.

Plausible values are chosen by field name, and learned from responses, so that requests pass validation and reach real
topics, members and transactions. A field without a rule gets values of its wire type, so new APIs need no changes here.
"""

import re
from collections import defaultdict, deque
from functools import cache
from random import Random
from typing import Any

from odradek.config.keys import BROKER_KEYS, CLIENT_METRICS_KEYS, GROUP_KEYS, TOPIC_KEYS
from odradek.protocol.codec.primitives import ArrayType, WireType
from odradek.protocol.codec.schema import field_specs
from odradek.protocol.records.builder import encode_record
from odradek.protocol.records.compression import compress
from tests.support.formats import batches, otlp

TOPICS = ["plain", "compacted", "scheduled", "recompressed"]
THROTTLED_CLIENT = "throttled"
METRICS = otlp.metrics_data(otlp.gauge("a.b", otlp.point(1.5, {"c": "d"})), otlp.sum_metric("e", otlp.point(2)))

_LOCKS_OUT_CLIENTS = re.compile("listener|connection|queued|request|response|message.max|reserve")
_CONFIGS = {  # resource type: (resource names, keys)
    2: (TOPICS, list(TOPIC_KEYS)),
    4: (
        ["", "1"],
        [name for name, key in BROKER_KEYS.items() if not key.is_read_only and not _LOCKS_OUT_CLIENTS.search(name)],
    ),
    16: (["subscription"], list(CLIENT_METRICS_KEYS)),
    32: (["g0", "g1"], list(GROUP_KEYS)),
}
_CONFIG_VALUES = "0 1 -1 24 100 0.5 5000 50000 1048576 2147483647 9223372036854775807 NaN"
_CONFIG_VALUES += " true false compact delete zstd uncompressed LogAppendTime scheduled *"
_STRINGS = ["", " ", ".", "..", "../x", "a\0b", "a\nb", '"\\{%s}<', "é😀", "²", "(", "-1", "x" * 249, "x" * 250]
_STRINGS += ["__consumer_offsets", "__transaction_state", "__cluster_metadata"]
_LONG_STRINGS = ["x" * 32767, "9" * 5000, "é" * 16383]

# The first pattern that matches "Struct.field:type" applies.
_PLAUSIBLE: dict[str, list[Any]] = {
    r"transactional_ids?:": ["x0", "x1", "x2"],
    r"(group_ids?|groups|groups_names):": ["g0", "g1", *"abcdefgh"],
    r"JoinGroupRequest.member_id:": [""],
    r"member_id:": ["", "m0", "m1"],
    r"mechanism:int": [1, 2],
    r"partition(s|_index|_indexes)?:|\.index:": [0, 1],
    r"instance_id:string": [None, None, None, "i0", "i1"],
    r"subtopology_id:": ["0", "1"],
    r"protocol_type:": ["consumer"],
    r"Protocol\.name:|protocol_name:|assignor:": ["range"],
    r"(regex|pattern):string": [None, None, ".*", "p.*"],
    r"cluster_id:|rack_id:": [None],
    r"filters?:string": ["Stable", "Empty", "consumer", "Ongoing"],
    r"entity_type:": ["client-id", "client-id", "user", "ip"],
    r"entity_name:|match:": [THROTTLED_CLIENT, "192.0.2.1"],
    r"\.key:string": ["producer_byte_rate", "consumer_byte_rate", "request_percentage", "connection_creation_rate"],
    r"feature:": [
        "metadata.version",
        "group.version",
        "share.version",
        "streams.version",
        "transaction.version",
        "kraft.version",
    ],
    r"\.value:string": _CONFIG_VALUES.split(),
    r"(DeleteTopic|CreatableTopic).*:string": ["t0", "t1"],
    r":string": [*TOPICS * 4, "t0", "t1"],
    r"acks:": [1, -1],
    r"replica_id:|leader_epoch:|fetched_epoch:|retention_time_ms:|producer_(id|epoch):": [-1],
    r"(session_epoch|member_epoch|generation_id):": [-1, 0, 0, 1],
    r"session_id:": [0],
    r"resource_types?:": [2, *_CONFIGS],
    r"max_wait_ms:": [0, 1],
    r"(session|transaction)_timeout_ms:": [200, 2000],
    r"rebalance_timeout_ms:": [1, 50],
    r"timeout_ms:|iterations:|max_bytes:": [4096],
    r"replication_factor:int|broker_ids?:|replicas:|num_partitions:": [1],
    r"max_version_level:": [1, 1, 1, 1, 2, 2, 0],
    r"\.count:": [2, 3, 4],
    r"timestamp:": [-6, -5, -4, -3, -2, -1, 0, 1],
    r"validate_only:": [False],
    r"metrics:bytes": [METRICS],
    r"metadata:bytes": [b"\0\0\0\0\0\1\0\5plain\0\0\0\0"],
    r"assignment:bytes": [b"\0\0\0\0\0\1\0\5plain\0\0\0\1\0\0\0\0\0\0\0\0"],
    r":bytes": [b"", bytes(32)],
    r":uuid": [bytes(16)],
    r":bool": [False, True],
    r"": [0, 0, 0, 1, 1, 2],
}
# Fields that are only valid together, by the field of the response that establishes them.
_SESSIONS = {
    "producer_id": ("transactional_id", "producer_id", "producer_epoch"),
    "member_id": ("group_id", "member_id", "member_epoch", "group_instance_id"),
    "subscription_id": ("client_instance_id", "subscription_id"),
    "session_id": ("session_id",),
}
_specs = cache(field_specs)


@cache
def _plausible_values(field: str) -> list[Any]:
    return next(values for pattern, values in _PLAUSIBLE.items() if re.search(pattern, field))


def _canonical(name: str) -> str:
    return "member_epoch" if name.startswith("generation_id") else name.removeprefix("v3_and_below_")


def mutate(rng: Random, data: bytes) -> bytes:
    """Overwrite, insert or delete a few bytes."""
    position = rng.randrange(len(data) + 1)
    patch = rng.choice([b"", b"\0", b"\xff", b"\xff\xff\xff\xff\x0f", b"\x7f\xff\xff\xff", rng.randbytes(1)])
    return data[:position] + patch + data[position + rng.choice([0, 1, len(patch), len(patch)]) :]


class MessageGenerator:
    """Generates messages and batches. `known` holds the plausible values that only the caller knows, by field name."""

    def __init__(self, rng: Random, now_ms: int) -> None:
        self.rng = rng
        self.now_ms = now_ms
        self.known: dict[str, list[Any]] = {}
        self._sessions: dict[str, deque[dict[str, Any]]] = defaultdict(lambda: deque(maxlen=2))
        self._session: dict[str, Any] = {}
        self._chosen: dict[str, Any] = {}
        self._boundary_rate = 0.0

    def message(self, message_type: Any, version: int, boundary_rate: float) -> Any:
        """Generate a message in which the given share of the fields has boundary values."""
        self._boundary_rate, self._session, self._chosen = boundary_rate, {}, {}
        for sessions in self._sessions.values():
            if self.rng.random() < 0.7:
                self._session |= sessions[-1 if self.rng.random() < 0.8 else 0]
        return self._struct(message_type, version)

    def override(self, message: Any, **values: Any) -> None:
        """Change fields of the latest message, so that `learn` also uses the new values."""
        self._chosen |= values
        for name, value in values.items():
            setattr(message, name, value)

    def learn(self, response: Any) -> str | None:
        """Remember the ids and epochs in the response to the latest message, and return the id's field name."""
        fields = {_canonical(name): getattr(response, name) for name in _specs(type(response))}
        for key, names in _SESSIONS.items():
            if fields.get(key) not in (None, "", -1, 0):
                values = self._chosen | fields
                self._sessions[key].append({name: values[name] for name in names if name in values})
                return key
        return None

    def batch(self) -> bytes:
        """Generate a batch with a valid CRC, from the producer of the latest message if it has one."""
        rng, count, codec = self.rng, self.rng.randint(1, 4), self.rng.randrange(5)
        section = b"".join(
            encode_record(
                index,
                self._integer(index, 64),
                None if self._is_boundary() else b"%d" % rng.randrange(20),
                rng.choice([None, b"", b"v" * 20]),
                [("h", rng.choice([None, b"v"]))] * rng.randrange(3),
            )
            for index in range(count)
        )
        payload = compress(codec, mutate(rng, section) if self._is_boundary() else section)
        return batches.build(
            [],
            codec=codec,
            section=mutate(rng, payload) if self._is_boundary() else payload,
            attributes=self._integer(batches.TRANSACTIONAL if self._session.get("transactional_id") else 0, 16) & ~7,
            count=self._integer(count, 32),
            last_offset_delta=count - 1,
            base_timestamp=self._integer(self.now_ms, 64),
            max_timestamp=self._integer(self.now_ms, 64),
            producer_id=self._integer(self._session.get("producer_id", -1), 64),
            producer_epoch=self._integer(self._session.get("producer_epoch", -1), 16),
            base_sequence=self._integer(rng.choice([0, 0, count]), 32),
        )

    def _is_boundary(self) -> bool:
        return self.rng.random() < self._boundary_rate

    def _integer(self, plausible: int, bits: int) -> int:
        return self._boundary(f"int{bits}") if self._is_boundary() else plausible

    def _struct(self, message_type: Any, version: int) -> Any:
        values = {}
        for name, spec in _specs(message_type).items():
            if spec.exists_in(version):
                value = self._value(message_type.__name__, _canonical(name), spec.codec, version)
                if value is None or (self._is_boundary() and self.rng.random() < 0.3):
                    value = None if version >= spec.nullable_since else value or getattr(spec.codec, "default", value)
                values[name] = self._chosen[_canonical(name)] = value
        return message_type(**values)

    def _value(self, owner: str, name: str, codec: Any, version: int) -> Any:
        rng = self.rng
        if isinstance(codec, ArrayType):
            lengths = [0, 0, 1] if name in ("assignments", "topic_partitions") else [1, 1, 1, 2]
            count = rng.choice([0, 5] if self._is_boundary() else lengths)
            values = (self._value(owner, name, codec.element, version) for _ in range(count))
            return [value for value in values if value is not None]
        if not isinstance(codec, WireType):
            return self._struct(codec, version)
        if codec.name == "records":
            return self.batch()
        if self._is_boundary():
            return self._boundary(codec.name)
        if name in self._session:
            return self._session[name]
        if name == "resource_name" or (name == "name" and owner.endswith("Config")):
            resource_names, keys = _CONFIGS.get(self._chosen.get("resource_type", 2), _CONFIGS[2])
            return rng.choice(keys if name == "name" else resource_names)
        return rng.choice(self.known.get(name) or _plausible_values(f"{owner}.{name}:{codec.name}"))

    def _boundary(self, type_name: str) -> Any:
        rng = self.rng
        match type_name:
            case "string":
                return rng.choice(_STRINGS + _LONG_STRINGS)
            case "bytes":
                return rng.randbytes(rng.choice([0, 1, 2, 30]))
            case "uuid":
                return rng.choice([bytes(16), bytes(15) + b"\1", rng.randbytes(16)])
            case "bool":
                return rng.random() < 0.5
            case "float64":
                return float(rng.choice(["nan", "inf", "-inf", "-1", "5e-324", "1e308", "0.5"]))
        limit = 1 << int(type_name.lstrip("uint")) - 1
        value = rng.choice([-limit, -limit + (limit >> 21), -2, -1, 0, 1, 8, 16, 32, 64, limit - 2, limit - 1])
        return abs(value) if type_name.startswith("u") else value
