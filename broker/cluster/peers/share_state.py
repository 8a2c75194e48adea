"""Sends share state operations to the share coordinators of other brokers."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress
from itertools import count
from typing import Any, NamedTuple

from odradek.broker.client.peers import PeerUnavailable
from odradek.broker.cluster.peers.batcher import PeerBatcher
from odradek.broker.cluster.peers.client import MAX_CONNECTIONS, PeerClient
from odradek.broker.coordinator.share.coordinator import ShareCoordinator
from odradek.broker.coordinator.share.persister import ShareStateError
from odradek.broker.coordinator.share.rpc import fill_row, load_messages, parse_row
from odradek.broker.coordinator.share.state import SharePartitionKey, ShareState
from odradek.broker.metadata.image import NO_LEADER
from odradek.broker.runtime.tasks import TaskOwner
from odradek.protocol.api_keys import VERSIONS, ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import REQUESTS

BATCHES_PER_REQUEST = 10_000
"""A request can exceed this by one write, and still stays below odradek.request.max.elements."""


class _Call(NamedTuple):
    api_key: ApiKey
    key: SharePartitionKey
    request: ShareState


class ShareStateRouter:
    """Runs an operation of the share coordinator on the broker that is responsible for it.

    Concurrent calls for one broker, API and group share a request, and their writes share a commit.
    """

    def __init__(self, *, node_id: int, coordinator: ShareCoordinator, peers: PeerClient, tasks: TaskOwner) -> None:
        self._node_id = node_id
        self._coordinator = coordinator
        self._peers = peers
        self._tasks = tasks
        self._call_ids = count()
        self._batcher = PeerBatcher(tasks, self._send)

    async def __call__(self, api_key: ApiKey, key: SharePartitionKey, request: ShareState) -> ShareState:
        """Like `ShareCoordinator.execute`. Without a response, raise COORDINATOR_NOT_AVAILABLE."""
        node_id = self._coordinator.find_coordinator(key.group_id, key.suffix)
        if node_id in (self._node_id, NO_LEADER):
            return await self._coordinator.execute(api_key, key, request)
        row = await self._batcher.call(node_id, next(self._call_ids), _Call(api_key, key, request), source=key.group_id)
        if row is None:
            raise ShareStateError(ErrorCode.COORDINATOR_NOT_AVAILABLE)
        if row.error_code == ErrorCode.CLUSTER_AUTHORIZATION_FAILED:
            self._peers.report_denied(node_id)
            raise ShareStateError(ErrorCode.COORDINATOR_NOT_AVAILABLE)  # the client's permissions are not at fault
        if row.error_code:
            raise ShareStateError(ErrorCode.for_code(row.error_code), row.error_message)
        return parse_row(row)

    async def _send(self, node_id: int, calls: dict[int, _Call]) -> dict[int, Any]:
        grouped: defaultdict[tuple[ApiKey, str, int], dict[int, _Call]] = defaultdict(dict)
        batch_count = 0
        for call_id, call in calls.items():
            batch_count += len(call.request.batches)
            grouped[call.api_key, call.key.group_id, batch_count // BATCHES_PER_REQUEST][call_id] = call
        rows: dict[int, Any] = {}
        remaining = iter(grouped.items())

        async def send_remaining() -> None:
            with suppress(PeerUnavailable):
                for (api_key, group_id, _), selected in remaining:
                    rows.update(await self._request(node_id, api_key, group_id, selected))

        sender_count = min(len(grouped), MAX_CONNECTIONS - 1)  # one connection remains for transactions
        await asyncio.wait([self._tasks.spawn("share-state-requests", send_remaining()) for _ in range(sender_count)])
        if not rows:
            raise PeerUnavailable(f"broker {node_id} did not respond")
        return rows

    async def _request(self, node_id: int, api_key: ApiKey, group_id: str, calls: dict[int, _Call]) -> dict[int, Any]:
        messages = load_messages(api_key)
        topics = [
            messages.TopicData(
                topic_id=key.topic_id,
                partitions=[fill_row(messages, messages.PartitionData(partition=key.partition), state)],
            )
            for _, key, state in calls.values()
        ]
        request = REQUESTS[api_key](group_id=group_id, topics=topics)
        response = await self._peers.request(node_id, request, VERSIONS[api_key].max_version)
        return dict(zip(calls, (row for topic in response.results for row in topic.partitions), strict=False))
