"""Message classes: defaults, equality, repr and consistency with the version tables."""

import copy
import dataclasses

import pytest

from odradek.protocol.api_keys import CONTROLLER_ONLY_APIS, VERSIONS, ApiKey
from odradek.protocol.codec.primitives import INT32, STRING, array
from odradek.protocol.codec.schema import build_struct, field, message
from odradek.protocol.messages import REQUESTS, RESPONSES
from odradek.protocol.messages.fetch import FetchPartition, FetchRequest, FetchTopic
from odradek.protocol.stored.cluster import RECORDS


def test_every_field_has_a_default_and_lists_are_fresh() -> None:
    first, second = FetchRequest(), FetchRequest()
    first.topics.append(FetchTopic())
    assert second.topics == []
    assert first.replica_state is not second.replica_state
    assert second.max_bytes == 0x7FFFFFFF


def test_positional_and_keyword_arguments_fill_fields_in_order() -> None:
    assert FetchTopic("t", partitions=[FetchPartition(3)]).partitions[0].partition == 3
    with pytest.raises(TypeError):
        FetchTopic(no_such_field=1)  # type: ignore[call-arg]


def test_messages_compare_by_value_and_are_not_hashable() -> None:
    assert FetchTopic(topic="a") == FetchTopic(topic="a")
    assert FetchTopic(topic="a") != FetchTopic(topic="b")
    assert FetchTopic() != FetchPartition()
    with pytest.raises(TypeError):
        hash(FetchTopic())


def test_messages_are_dataclasses_with_slots() -> None:
    changed = dataclasses.replace(FetchTopic(topic="a"), topic="b")  # type: ignore[type-var]
    assert changed == FetchTopic(topic="b")
    with pytest.raises(AttributeError):
        changed.topik = "c"  # type: ignore[attr-defined]


def test_messages_can_be_copied() -> None:
    topic = FetchTopic("t", partitions=[FetchPartition(3)])
    assert copy.copy(topic) == copy.deepcopy(topic) == topic
    assert copy.copy(topic).partitions is topic.partitions is not copy.deepcopy(topic).partitions


def test_repr_names_the_fields() -> None:
    assert repr(FetchTopic(topic="a")).startswith("FetchTopic(topic='a', topic_id=")


def test_nullable_since() -> None:
    @message
    class Sample:
        MIN_VERSION, MAX_VERSION, FLEXIBLE_SINCE = 0, 1, 1

        names: list[str] | None = field(array(STRING), nullable_since=1)
        count: int = field(INT32, since=1)

    assert build_struct(Sample, 1).build(Sample(names=None, count=2)) == b"\0\0\0\0\x02\0"
    assert build_struct(Sample, 0).build(Sample(names=["a"], count=2)) == b"\0\0\0\x01\0\x01a"
    with pytest.raises(ValueError, match="null is not allowed"):
        build_struct(Sample, 0).build(Sample(names=None))


def test_version_table_matches_message_classes() -> None:
    assert VERSIONS.keys() & CONTROLLER_ONLY_APIS == {ApiKey.ENVELOPE}  # the brokers of a cluster also use it
    for key, versions in VERSIONS.items():
        for message_type in (REQUESTS[key], RESPONSES[key]):
            assert key == message_type.API_KEY
            assert (versions.min_version, versions.max_version) == (message_type.MIN_VERSION, message_type.MAX_VERSION)
            assert versions.flexible_since == message_type.FLEXIBLE_SINCE


def test_an_unknown_key_has_no_class() -> None:
    with pytest.raises(KeyError):
        REQUESTS[4]  # type: ignore[index]


def test_metadata_records_are_indexed_by_their_type_ids() -> None:
    assert all(number == record.RECORD_TYPE for number, record in RECORDS.items())
