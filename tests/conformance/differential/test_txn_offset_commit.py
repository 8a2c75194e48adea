"""TxnOffsetCommit returns the same errors as Kafka, before and after KIP-1319."""

from __future__ import annotations

from typing import Any

import pytest

from odradek.protocol.errors import ErrorCode
from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import find_coordinator
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import RawProducer

pytestmark = pytest.mark.jvm


@pytest.mark.parametrize("version", [5, 6])
def test_errors_match_kafka(pair: BrokerPair, unique: str, version: int) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> dict[str, Any]:
        client.create_topic(unique)
        find_coordinator(client, unique)
        member = RawConsumerMember(client, unique, "member")
        eventually(lambda: member.join(unique).error_code == 0)
        producer = RawProducer(client, unique).init()

        def commit(group: str = unique, topic: str = unique, partition: int = 0, **identity: Any) -> int:
            return producer.commit_offsets(group, [(topic, partition, 1)], version=version, **identity)[0]

        eventually(lambda: commit() == 0)
        return {
            "member": commit(member_id="member", generation_id=member.epoch),
            "stale epoch": commit(member_id="member", generation_id=member.epoch + 1),
            "unknown member": commit(member_id="other", generation_id=member.epoch),
            "unknown group": commit(f"{unique}-other", member_id="member", generation_id=1),
            "new group": commit(f"{unique}-other"),
            "unknown topic": commit(topic=f"{unique}-other"),
            "unknown partition": commit(partition=1),
            "end": producer.finish(commit=True, version=5),
        }

    stale = ErrorCode.STALE_MEMBER_EPOCH if version >= 6 else ErrorCode.ILLEGAL_GENERATION
    assert pair.assert_same(run)["stale epoch"] == stale
