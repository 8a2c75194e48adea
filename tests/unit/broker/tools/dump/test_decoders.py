"""Decoders for internal topic records."""

from __future__ import annotations

from odradek.broker.tools.dump.decoders import (
    TOMBSTONE_LABEL,
    cluster_metadata_decoder,
    offsets_decoder,
    transaction_log_decoder,
)
from odradek.protocol.records.record import Record
from odradek.protocol.stored.cluster import ConfigRecord, TopicRecord
from odradek.protocol.stored.framing import encode_key, encode_metadata_record, encode_versioned
from odradek.protocol.stored.group import (
    GroupMetadataKey,
    GroupMetadataValue,
    LegacyOffsetCommitKey,
    LegacyOffsetCommitValue,
    MemberMetadata,
    OffsetCommitKey,
)
from tests.support.clients.groups import subscription


def record(key: bytes | None, value: bytes | None) -> Record:
    return Record(9, 0, key, value)


def test_tombstone_is_labelled() -> None:
    decoded, payload = offsets_decoder(record(encode_key(OffsetCommitKey(group="g", topic="t", partition=1)), None))
    assert decoded == {"type": "1", "data": {"group": "g", "topic": "t", "partition": 1}}
    assert payload == TOMBSTONE_LABEL


def test_legacy_offset_commit_is_decoded() -> None:
    value = encode_versioned(LegacyOffsetCommitValue(offset=3), 0)
    decoded, payload = offsets_decoder(record(encode_key(LegacyOffsetCommitKey(group="g")), value))
    assert (decoded["type"], payload["data"]["offset"]) == ("0", 3)


def test_member_metadata_is_decoded_only_for_consumer_protocol() -> None:
    member = MemberMetadata(member_id="m", subscription=subscription("t"), assignment=b"?")
    value = GroupMetadataValue(protocol_type="consumer", members=[member])
    _, payload = offsets_decoder(record(encode_key(GroupMetadataKey(group="g")), encode_versioned(value, 3)))
    [decoded] = payload["data"]["members"]
    assert decoded["subscription"] == {"topics": ["t"], "userData": None}
    assert decoded["assignment"] == "Pw=="
    value.protocol_type = "connect"
    _, payload = offsets_decoder(record(encode_key(GroupMetadataKey(group="g")), encode_versioned(value, 3)))
    assert isinstance(payload["data"]["members"][0]["subscription"], str)


def test_corrupt_or_unknown_record_yields_error_message() -> None:
    assert offsets_decoder(record(b"\0\x63rest", b"")) == ("Unknown record type 99 at offset 9, skipping.", None)
    for key, value in ((None, b""), (b"\0", b""), (b"\0\1\0\xff", b"\0\3"), (b"\0\2\0\1g", b"\0")):
        decoded, payload = offsets_decoder(record(key, value))
        assert decoded.startswith("Error at offset 9, skipping. ")
        assert payload is None
    assert transaction_log_decoder(record(b"\0\0\0\1t", b"\0\x63"))[0] == "Unknown record type 0 at offset 9, skipping."


def test_metadata_has_no_keys() -> None:
    topic = TopicRecord(name="t", topic_id=bytes(16))
    assert cluster_metadata_decoder(record(None, encode_metadata_record(topic))) == (
        None,
        {"type": "TOPIC_RECORD", "version": 0, "data": {"name": "t", "topicId": "AAAAAAAAAAAAAAAAAAAAAA"}},
    )
    for value in (None, b"", b"\1\2", b"\2\2\0", b"\1\x7f\0"):
        assert cluster_metadata_decoder(record(None, value))[1].startswith("Error at 9, skipping. ")


def test_the_credentials_of_a_mirror_stay_hidden_after_kafka_has_erased_their_resource_type() -> None:
    config = ConfigRecord(resource_type=0, resource_name="m", name="sasl.jaas.config", value="secret")
    assert "secret" not in str(cluster_metadata_decoder(record(None, encode_metadata_record(config))))
