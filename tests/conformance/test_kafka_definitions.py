"""The compatibility page lists exactly the differences from the definitions in Kafka's jars."""

from __future__ import annotations

import pytest

from tests.support.checkers.kafka_definitions import (
    Definitions,
    Difference,
    compare,
    find_mismatches,
    read_kafka_definitions,
    read_listed_differences,
    read_odradek_definitions,
)
from tests.support.services import java

pytestmark = pytest.mark.jvm


@pytest.fixture(scope="module")
def kafka() -> Definitions:
    return read_kafka_definitions(java.CLASSPATH_FILE.read_text(encoding="utf-8").strip())


def test_compatibility_page_lists_every_difference(kafka: Definitions) -> None:
    mismatches = find_mismatches(compare(kafka, read_odradek_definitions()), read_listed_differences())
    assert not mismatches, "as | subject | Kafka | Odradek |:\n" + "\n".join(mismatches)


def test_every_kind_of_planted_difference_is_reported(kafka: Definitions) -> None:
    field = ("type", "versions", "nullable versions", "default", "position")
    config = ("type", "default", "internal")
    attributes_by_item = {
        "api METADATA": ("key", "versions", "listeners"),
        "message FetchRequest": ("id", "versions", "flexible versions"),
        "message FetchRequest.cluster_id": field,
        "message FetchResponse.responses.partitions.high_watermark": field,
        "message PartitionRecord.leader": field,
        "message OffsetCommitValue.topic_id": field,
        "error NOT_COORDINATOR": ("code", "retriable"),
        "broker config log.retention.ms": (*config, "update mode"),
        "topic config segment.ms": config,
        "group config share.isolation.level": config,
        "client-metrics config interval.ms": config,
        "feature group.version": ("levels",),
    }
    ours = read_odradek_definitions()
    known = set(compare(kafka, ours))
    for item, attributes in attributes_by_item.items():
        planted = ours | {item: ours[item] | dict.fromkeys(attributes, "planted")}
        expected = {Difference(f"{item}: {name}", kafka[item][name] or "empty", "planted") for name in attributes}
        assert set(compare(kafka, planted)) - known == expected
        assert compare({item: kafka[item]}, {}) == [Difference(item, "present", "absent")]
        assert compare({}, {item: ours[item]}) == [Difference(item, "absent", "present")]


def test_a_row_must_match_the_values_and_still_exist() -> None:
    found = Difference("topic config a.b: default", "1", "2")
    assert not find_mismatches([found], [found._replace(subject="topic config a.*")])
    assert len(find_mismatches([found], [found._replace(kafka="3")])) == 2
    assert find_mismatches([], [found]) and find_mismatches([found], [])
