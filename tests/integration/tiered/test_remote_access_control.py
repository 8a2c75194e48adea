"""ACLs and client quotas apply to the remote tier and to its catalog."""

from __future__ import annotations

from typing import Any

import pytest

from odradek.broker.security.acl import AclOperation, AclPermissionType, PatternType, ResourceType
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.config.keys.security import STANDARD_AUTHORIZER
from odradek.protocol.errors import ErrorCode
from odradek.storage.segment.names import REMOTE_INDEX_CACHE_DIR, REMOTE_LOG_METADATA_TOPIC
from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.tiered import BATCH_BYTES, create_tiered_topic, fill_segments, wait_until_remote_only
from tests.support.clients.quotas import set_quota
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values
from tests.support.formats import batches

PROPERTIES = {"authorizer.class.name": STANDARD_AUTHORIZER, "allow.everyone.if.no.acl.found": "true"}
DENIED = ErrorCode.TOPIC_AUTHORIZATION_FAILED


@pytest.fixture
def topic(broker: BrokerProcess, client: RawClient, unique: str) -> str:
    """A topic whose offsets 0 to 3 are only in the remote tier."""
    create_tiered_topic(client, unique)
    wait_until_remote_only(broker, unique, fill_segments(client, unique, 2))
    return unique


def deny(client: RawClient, topic: str) -> None:
    acl = {
        "resource_type": ResourceType.TOPIC,
        "resource_name": topic,
        "resource_pattern_type": PatternType.LITERAL,
        "principal": ANONYMOUS_PRINCIPAL,
        "host": "*",
        "operation": AclOperation.ALL,
        "permission_type": AclPermissionType.DENY,
    }
    assert not client.request("create_acls", 3, creations=[acl]).results[0].error_code


def fetch(client: RawClient, topic: str, **options: Any) -> Any:
    rows = [{"topic": topic, "partitions": [fetch_row(0, 0)]}]
    return client.request("fetch", 11, **fetch_values(rows, version=11, max_wait_ms=20_000, **options))


def test_a_revocation_applies_to_cached_and_uncached_remote_records(
    broker: BrokerProcess, client: RawClient, topic: str
) -> None:
    first = fetch(client, topic, session_id=0, session_epoch=0)
    assert first.session_id and first.responses[0].partitions[0].records
    cache = broker.data_directory / REMOTE_INDEX_CACHE_DIR
    cached = set(cache.iterdir())
    deny(client, topic)
    in_session = fetch(client, topic, session_id=first.session_id, session_epoch=1).responses[0].partitions[0]
    for result in (in_session, client.fetch(topic, 0), client.fetch(topic, 2)):
        assert result.error_code == DENIED and not result.records
    for timestamp in (0, -3, -4, -5):
        result = client.list_offset(topic, timestamp, version=9)
        assert (result.error_code, result.offset) == (DENIED, -1)
    assert set(cache.iterdir()) == cached


def test_the_catalog_needs_its_own_acl(client: RawClient, topic: str) -> None:
    assert topic.encode() in client.fetch_all(REMOTE_LOG_METADATA_TOPIC)
    deny(client, REMOTE_LOG_METADATA_TOPIC)
    result = client.fetch(REMOTE_LOG_METADATA_TOPIC, 0)
    assert result.error_code == DENIED and not result.records
    assert client.fetch(topic, 0, max_wait_ms=20_000).records


def test_remote_records_count_against_the_client_quota(broker: BrokerProcess, client: RawClient, topic: str) -> None:
    set_quota(client, {"client-id": topic}, consumer_byte_rate=BATCH_BYTES / 8)
    with RawClient((broker.host, broker.port), client_id=topic) as limited:
        first = fetch(limited, topic)
        assert len(batches.parse(first.responses[0].partitions[0].records)) == 1  # of the two in the chunk
        eventually(lambda: (response := fetch(limited, topic)).throttle_time_ms and not response.responses)
