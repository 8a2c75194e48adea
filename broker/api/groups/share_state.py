"""Handlers for the share coordinator's APIs (keys 83 to 87), which only brokers send.

InitializeShareGroupState, ReadShareGroupState and DeleteShareGroupState have version 0. Version 1 of
WriteShareGroupState and ReadShareGroupStateSummary adds the delivery complete count (KIP-1226).

Each partition succeeds or fails independently. Results are in the order of the request, which may repeat a partition.
As in Kafka, a request without a group id or with an empty partition list gets an empty response.
A large write is applied in parts, so one that fails may have taken effect partly.
"""

from __future__ import annotations

from itertools import islice
from typing import Any

from odradek.broker.coordinator.share.coordinator import ShareCoordinator
from odradek.broker.coordinator.share.persister import ShareStateError
from odradek.broker.coordinator.share.rpc import fill_row, load_messages, parse_row
from odradek.broker.coordinator.share.state import MAX_WRITE_BATCHES, SharePartitionKey, ShareState
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.waiting import gather_inline
from odradek.broker.security.acl import CLUSTER_ACTION
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.lazy import lazy_map
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import RESPONSES

Outcome = ShareState | tuple[ErrorCode, str]


class ShareStateApi:
    """Handles the share state APIs.

    Args:
        peer_listener: The listener on which other brokers name the principals of their clients. None on a single node.
    """

    def __init__(self, coordinator: ShareCoordinator, peer_listener: str | None = None) -> None:
        self._peer_listener = peer_listener
        self._coordinator = coordinator

    async def handle_share_state(self, request: Any, context: RequestContext) -> Any:
        """Run the request's operation on each of its share-partitions."""
        api_key = request.API_KEY
        messages, is_authorized = load_messages(api_key), context.is_authorized(CLUSTER_ACTION)
        needs_partitions = api_key is not ApiKey.INITIALIZE_SHARE_GROUP_STATE
        if is_authorized and (
            not request.group_id or (needs_partitions and not all(topic.partitions for topic in request.topics))
        ):
            return RESPONSES[api_key]()

        is_from_peer = context.listener.name == self._peer_listener

        async def execute(topic_id: bytes, row: Any) -> tuple[int, Outcome]:
            if not is_authorized:
                code = ErrorCode.CLUSTER_AUTHORIZATION_FAILED
                return row.partition, (code, code.text)
            key = SharePartitionKey(request.group_id, topic_id, row.partition)
            if api_key is ApiKey.INITIALIZE_SHARE_GROUP_STATE and not (is_from_peer and row.client_principal):
                row.client_principal = context.principal
            try:
                if api_key is not ApiKey.WRITE_SHARE_GROUP_STATE:
                    return row.partition, await self._coordinator.execute(api_key, key, parse_row(row))
                async for first in sliced(range(0, max(1, len(row.state_batches)), MAX_WRITE_BATCHES)):
                    await self._coordinator.execute(api_key, key, parse_row(row, first, first + MAX_WRITE_BATCHES))
                return row.partition, ShareState()
            except ShareStateError as error:
                return row.partition, (error.error_code, error.message)

        def build_row(partition: int, outcome: Outcome) -> Any:
            if isinstance(outcome, ShareState):
                return fill_row(messages, messages.PartitionResult(partition=partition), outcome)
            return messages.PartitionResult(partition=partition, error_code=outcome[0], error_message=outcome[1])

        calls = (execute(topic.topic_id, row) for topic in request.topics for row in topic.partitions)
        outcomes = iter(await gather_inline(calls))
        results = [
            messages.TopicResult(
                topic_id=topic.topic_id,
                partitions=lazy_map(lambda entry: build_row(*entry), list(islice(outcomes, len(topic.partitions)))),
            )
            async for topic in sliced(request.topics)
            if topic.partitions or not is_authorized
        ]
        return RESPONSES[api_key](results=results)
