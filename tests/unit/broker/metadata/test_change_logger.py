"""Metadata changes are logged with a line limit and with secrets redacted."""

from __future__ import annotations

import logging
from typing import Any

import pytest

from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.image import MetadataImage, full_delta
from odradek.broker.metadata.publishers import MAX_LINES_PER_DELTA, MetadataChangeLogger
from odradek.protocol.stored.cluster import (
    AccessControlEntryRecord,
    ClientQuotaRecord,
    ConfigRecord,
    EntityData,
    FeatureLevelRecord,
    PartitionRecord,
    RemoveAccessControlEntryRecord,
    RemoveTopicRecord,
    RemoveUserScramCredentialRecord,
    TopicRecord,
    UserScramCredentialRecord,
)
from odradek.protocol.uuids import format_uuid

A = bytes([1]) * 16
ID = format_uuid(A)
TOPIC, BROKER = 2, 4
USER = [EntityData(entity_type="client-id", entity_name=None), EntityData(entity_type="user", entity_name="ann")]


class Harness:
    """A change logger and its current image."""

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        caplog.set_level(logging.INFO)
        self.caplog = caplog
        self.image = MetadataImage("c")
        self.log = MetadataChangeLogger(self.image)

    def commit(self, *records: Any) -> list[str]:
        """Publish the records as one delta and return the logged lines."""
        builder = MetadataImageBuilder(self.image)
        for position, record in enumerate(records, self.image.end_offset):
            builder.replay(record, position)
        self.image, delta = builder.build(end_offset=position + 1, epoch=1, timestamp_ms=7)
        self.caplog.clear()
        self.log.on_metadata_update(delta, self.image)
        return [record.getMessage() for record in self.caplog.records]


@pytest.fixture
def harness(caplog: pytest.LogCaptureFixture) -> Harness:
    return Harness(caplog)


def partition(number: int, topic_id: bytes = A) -> PartitionRecord:
    return PartitionRecord(
        partition_id=number, topic_id=topic_id, replicas=[1], isr=[1], leader=1, directories=[bytes(16)]
    )


def config(name: str, value: str | None, *, resource_type: int = TOPIC, resource_name: str = "t") -> ConfigRecord:
    return ConfigRecord(resource_type=resource_type, resource_name=resource_name, name=name, value=value)


def test_topic_creation_expansion_and_deletion_are_logged(harness: Harness) -> None:
    assert harness.commit(TopicRecord(name="t", topic_id=A), partition(0)) == [
        f"topic created topic=t id={ID} partitions=1"
    ]
    assert harness.commit(partition(1), partition(2)) == [f"partitions added topic=t id={ID} partitions=3"]
    assert harness.commit(RemoveTopicRecord(topic_id=A)) == [f"topic deleted topic=t id={ID}"]


def test_config_changes_are_logged_with_new_values(harness: Harness) -> None:
    assert harness.commit(config("retention.ms", "5"), config("cleanup.policy", "compact")) == [
        "configs changed topic=t retention.ms=5, cleanup.policy=compact"
    ]
    assert harness.commit(config("retention.ms", "5"), config("cleanup.policy", None)) == [
        "configs changed topic=t cleanup.policy (removed)"
    ]
    assert harness.commit(config("retention.ms", "5")) == []


def test_sensitive_values_are_redacted(harness: Harness) -> None:
    assert harness.commit(
        config("ssl.key.password", "secret", resource_type=BROKER, resource_name=""),
        config("some.plugin.key", "secret", resource_type=BROKER, resource_name=""),
    ) == ["configs changed broker=(default) ssl.key.password=[hidden], some.plugin.key=[hidden]"]


def test_bootstrap_feature_levels_are_not_logged(harness: Harness) -> None:
    assert harness.commit(FeatureLevelRecord(name="group.version", feature_level=1)) == []


def test_features_quotas_credentials_and_acls(harness: Harness) -> None:
    harness.commit(FeatureLevelRecord(name="group.version", feature_level=1))
    acl = {
        "id": A, "resource_type": 2, "resource_name": "t", "pattern_type": 3, "principal": "User:ann",
        "host": "*", "operation": 3, "permission_type": 3,
    }  # fmt: skip
    password = {"salt": b"pepper", "stored_key": b"one", "server_key": b"two", "iterations": 4096}
    assert harness.commit(
        FeatureLevelRecord(name="group.version", feature_level=0),
        ClientQuotaRecord(entity=USER, key="producer_byte_rate", value=1024.0, remove=False),
        UserScramCredentialRecord(name="ann", mechanism=1, **password),
        AccessControlEntryRecord(**acl),
    ) == [
        "feature changed feature=group.version level=0 previous_level=1",
        "quotas changed client-id=(default) user=ann producer_byte_rate=1024",
        "credential set user=ann mechanism=SCRAM-SHA-256",
        "acl added permission=ALLOW principal='User:ann' host='*' operation=READ resource_type=TOPIC "
        "pattern_type=LITERAL resource='t'",
    ]
    assert harness.commit(
        ClientQuotaRecord(entity=USER, key="producer_byte_rate", value=0.0, remove=True),
        RemoveUserScramCredentialRecord(name="ann", mechanism=1),
        RemoveAccessControlEntryRecord(id=A),
    )[:2] == [
        "quotas changed client-id=(default) user=ann (removed)",
        "credential removed user=ann mechanism=SCRAM-SHA-256",
    ]


def test_lines_per_delta_are_limited(harness: Harness) -> None:
    lines = harness.commit(
        *(config("retention.ms", "5", resource_name=f"t{number}") for number in range(MAX_LINES_PER_DELTA + 7))
    )
    assert len(lines) == MAX_LINES_PER_DELTA + 1
    assert lines[-1] == "further metadata changes omitted count=7"


def test_initial_image_is_not_logged(harness: Harness) -> None:
    harness.commit(TopicRecord(name="t", topic_id=A), partition(0), config("retention.ms", "5"))
    harness.caplog.clear()
    MetadataChangeLogger(harness.image).on_metadata_update(full_delta(harness.image), harness.image)
    assert harness.caplog.records == []
