"""Record formatting in `odradek consume`."""

from __future__ import annotations

import json
import struct

import pytest

from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.consumer import ConsumerBatch
from odradek.broker.tools.cli.consume import DefaultMessageFormatter, DeserializationError, format_json
from odradek.broker.tools.cli.errors import CommandError
from odradek.protocol.records.batch import HEADER_SIZE, parse_header
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.view import Headers, RecordView

HEADERS = (("a", b"1"), ("b", None))
PARTITION = TopicPartition("topic", 3)


def make_record(
    key: bytes | None = b"k", value: bytes | None = b"v", headers: Headers = HEADERS, timestamp: int = 1000
) -> ConsumerBatch:
    data = bytes(build_batch([(key, value, headers)], base_offset=7, timestamp=timestamp, leader_epoch=4))
    return ConsumerBatch(PARTITION, [RecordView(data, HEADER_SIZE, len(data))], [parse_header(data)])


def print_all_properties(**overrides: str) -> dict[str, str]:
    names = ("timestamp", "partition", "offset", "delivery", "epoch", "headers", "key")
    return {**{f"print.{name}": "true" for name in names}, **overrides}


def test_only_value_is_printed_by_default():
    assert DefaultMessageFormatter({})(make_record()) == b"v\n"


def test_field_order_matches_kafka():
    assert (
        DefaultMessageFormatter(print_all_properties())(make_record())
        == b"CreateTime:1000\tPartition:3\tOffset:7\tDelivery:NOT_PRESENT\tEpoch:4\ta:1,b:null\tk\tv\n"
    )


def test_separators_and_null_literal_are_configurable():
    properties = {"key.separator": "|", "line.separator": ";", "headers.separator": "&", "null.literal": "-"}
    line = DefaultMessageFormatter({"print.key": "TRUE", "print.headers": "true", **properties})(
        make_record(value=None)
    )
    assert line == b"a:1&b:-|k|-;"


def test_value_can_be_omitted():
    assert DefaultMessageFormatter({"print.value": "false", "print.key": "true"})(make_record()) == b"k\n"
    assert DefaultMessageFormatter({"print.value": "false"})(make_record()) == b""


def test_missing_headers_and_timestamp_print_placeholders():
    bare = make_record(headers=(), timestamp=-1)
    line = DefaultMessageFormatter({"print.headers": "true", "print.timestamp": "true"})(bare)
    assert line == b"NO_TIMESTAMP\tNO_HEADERS\tv\n"


@pytest.mark.parametrize(
    ("name", "data", "text"),
    [
        ("org.apache.kafka.common.serialization.LongDeserializer", struct.pack(">q", -5), b"-5"),
        ("IntegerDeserializer", struct.pack(">i", 5), b"5"),
        ("ShortDeserializer", struct.pack(">h", 5), b"5"),
        ("DoubleDeserializer", struct.pack(">d", 0.5), b"0.5"),
        ("BooleanDeserializer", b"\x01", b"true"),
        ("StringDeserializer", b"text", b"text"),
    ],
)
def test_builtin_deserializers(name: str, data: bytes, text: bytes):
    assert DefaultMessageFormatter({"value.deserializer": name})(make_record(value=data)) == text + b"\n"


def test_invalid_data_raises_deserialization_error():
    with pytest.raises(DeserializationError, match="8"):
        DefaultMessageFormatter({"value.deserializer": "LongDeserializer"})(make_record(value=b"four"))


def test_unknown_deserializer_is_rejected():
    with pytest.raises(CommandError, match=r"com\.example\.Mine"):
        DefaultMessageFormatter({"key.deserializer": "com.example.Mine"})


def test_json_includes_all_fields_and_base64_encodes_binary():
    fields = json.loads(format_json(make_record(key=b"\xff", value=None)))
    assert fields == {
        "topic": "topic",
        "partition": 3,
        "offset": 7,
        "timestamp": 1000,
        "timestampType": "CreateTime",
        "leaderEpoch": 4,
        "key": {"base64": "/w=="},
        "value": None,
        "headers": [["a", "1"], ["b", None]],
    }
