"""The helpers of an embedded broker accept Python's own types, and work while a test freezes time."""

from __future__ import annotations

import time
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from io import BytesIO
from uuid import uuid4

import fastavro
import pytest
from freezegun import freeze_time

from odradek.testing import EmbeddedBroker, Topic


@pytest.mark.parametrize(("day", "options"), [("2100-01-01", {"secure": True}), ("2001-01-01", {"in_process": True})])
def test_helpers_take_timedeltas_and_ignore_frozen_time(day: str, options: dict):
    start_ms, minute = int(time.time() * 1000), timedelta(minutes=1)
    topics = [Topic("t", config={"retention.ms": timedelta(hours=1)})]
    with freeze_time(day), EmbeddedBroker(topics=topics, start_timeout_s=minute, **options) as broker:
        (record,) = broker.produce("t", "a")
        for wait in (
            partial(broker.read, "t", at_least=2),
            partial(broker.wait_for_group, "g", "t"),
            partial(broker.wait_for_stable_group, "g"),
            broker.faults.delay("Produce", minute).wait,
        ):
            with pytest.raises(TimeoutError):
                wait(timeout_s=timedelta(milliseconds=50))
        for expected in ([record], []):
            broker.advance_clock(40 * minute)
            broker.run_retention("t")
            assert broker.read("t") == expected
    assert start_ms <= record.timestamp_ms <= time.time() * 1000


def test_python_values_are_encoded_as_their_libraries_do():
    moment = datetime(2024, 5, 6, 7, 8, 9, 123456, UTC)
    cases = [
        ("long", "timestamp-millis", moment),
        ("long", "timestamp-micros", moment),
        ("long", "local-timestamp-millis", moment.replace(tzinfo=None)),
        ("int", "date", date(2024, 5, 6)),
        ("int", "time-millis", moment.time()),
        ("bytes", "decimal", Decimal("-12.50")),
        ("string", "uuid", uuid4()),
    ]
    fields, value = [{"name": "raw", "type": "bytes"}], {"raw": b"\xff\0"}
    for index, (base, logical, item) in enumerate(cases):
        fields.append(
            {"name": f"f{index}", "type": ["null", {"type": base, "logicalType": logical, "precision": 9, "scale": 2}]}
        )
        value[f"f{index}"] = item
    avro = {"type": "record", "name": "R", "fields": fields}
    fastavro.schemaless_writer(expected := BytesIO(), avro, value)
    proto = """syntax = "proto3"; import "google/protobuf/timestamp.proto"; import "google/protobuf/duration.proto";
        message M { google.protobuf.Timestamp at = 1; google.protobuf.Duration took = 2; bytes raw = 3; }"""
    with EmbeddedBroker(schema_registry=True) as broker, freeze_time("2100-01-01"):
        assert broker.encode(broker.register_schema("a", avro), value)[5:] == expected.getvalue()
        broker.register_schema("p-value", proto, "PROTOBUF")
        broker.produce_values("p", {"at": datetime.now(), "took": timedelta(seconds=1.5), "raw": b"\xff"})
        assert broker.read_values("p") == [{"at": "2100-01-01T00:00:00Z", "took": "1.500s", "raw": "/w=="}]
