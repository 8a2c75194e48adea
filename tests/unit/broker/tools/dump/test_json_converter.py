"""Conversion of stored messages to Kafka's JSON format."""

from __future__ import annotations

import pytest

from odradek.broker.tools.dump.json_converter import camel_case, format_java_double, serialize_json, to_json
from odradek.protocol.stored.cluster import ClientQuotaRecord, EntityData
from odradek.protocol.stored.group import OffsetCommitValue
from odradek.protocol.stored.raft import KRaftVersionRecord
from odradek.protocol.stored.transaction import TransactionLogValue


def test_field_names_are_camel_case() -> None:
    assert camel_case("transaction_last_update_timestamp_ms") == "transactionLastUpdateTimestampMs"
    assert to_json(KRaftVersionRecord(k_raft_version=1), 0) == {"version": 0, "kRaftVersion": 1}


def test_other_version_fields_and_tagged_defaults_are_omitted() -> None:
    value = OffsetCommitValue(offset=7, metadata="m", commit_timestamp=5)
    assert list(to_json(value, 3)) == ["offset", "leaderEpoch", "metadata", "commitTimestamp"]
    assert "topicId" not in to_json(value, 4)
    assert to_json(OffsetCommitValue(topic_id=bytes(15) + b"\1"), 4)["topicId"] == "AAAAAAAAAAAAAAAAAAAAAQ"


def test_null_field_is_preserved() -> None:
    assert to_json(TransactionLogValue(transaction_partitions=None), 0)["transactionPartitions"] is None


def test_string_escaping_matches_jackson() -> None:
    assert serialize_json({"a": ['"\\/', "\n\x1f\x7f", "\u00fc\U0001f600", None, True, 1]}) == (
        '{"a":["\\"\\\\/","\\n\\u001F\x7f","\u00fc\U0001f600",null,true,1]}'
    )
    assert serialize_json("\\u001f stays") == '"\\\\u001f stays"'


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (0.0, "0.0"), (1.0, "1.0"), (0.001, "0.001"), (9999999.0, "9999999.0"), (10485760.0, "1.048576E7"),
        (1e7, "1.0E7"), (-2.5e10, "-2.5E10"), (1e22, "1.0E22"), (1.5e-7, "1.5E-7"), (0.00025, "2.5E-4"),
        (float("inf"), '"Infinity"'),
    ],
)  # fmt: skip
def test_double_formatting_matches_java(value: float, text: str) -> None:
    assert format_java_double(value) == text


def test_quota_value_uses_java_notation() -> None:
    quota = ClientQuotaRecord(entity=[EntityData(entity_type="user", entity_name=None)], key="k", value=2e9)
    assert '"value":2.0E9' in serialize_json(to_json(quota, 0))
