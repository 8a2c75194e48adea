"""The consumer retries partitions whose start offset could not be looked up."""

from unittest.mock import Mock

import pytest

from odradek.broker.client import consumer
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.errors import ResponseError
from odradek.protocol.errors import ErrorCode


@pytest.mark.parametrize("is_revoked", [False, True])
def test_offset_lookup_is_retried_while_assigned(monkeypatch: pytest.MonkeyPatch, is_revoked: bool) -> None:
    ready, leaderless = TopicPartition("t", 0), TopicPartition("t", 1)
    error = ResponseError(ErrorCode.LEADER_NOT_AVAILABLE)
    lookups = [{ready: (None, 3), leaderless: (error, None)}, {leaderless: (None, 7)}]
    fetch = Mock(return_value=[])
    monkeypatch.setattr(consumer, "list_offsets", Mock(side_effect=lookups))
    monkeypatch.setattr(consumer, "fetch", fetch)
    source = Mock()
    source.poll_assignment.side_effect = [[ready, leaderless], [ready] if is_revoked else None, None]
    reader = consumer.SimpleConsumer(Mock(), source, consumer.StartPosition())
    for _ in range(3):
        reader.poll(0)
    assert fetch.call_args.args[1] == ({ready: 3} if is_revoked else {ready: 3, leaderless: 7})
