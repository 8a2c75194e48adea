"""Produces the broker's own batches through the Produce handler, without a connection."""

from __future__ import annotations

import asyncio
from typing import Any

from odradek.broker.metadata.image import TopicImage
from odradek.broker.network.route import TIME_SLICE_NS, Handler, RequestContext
from odradek.broker.partition.partition import ACKS_ALL
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.broker.runtime.waiting import resolve
from odradek.config.views import ListenerConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceData,
)
from odradek.storage.env.clock import Clock


class LocalProducer:
    """Produces to the partitions that this broker leads.

    Args:
        produce: The handler of Produce requests.
        listener: Any listener, for the context of the requests.
        version: The API version of the requests.
    """

    def __init__(
        self, *, produce: Handler, listener: ListenerConfig, clock: Clock, version: int, timeout_ms: int
    ) -> None:
        self._produce = produce
        self._listener = listener
        self._clock = clock
        self._version = version
        self._timeout_ms = timeout_ms

    async def send(
        self, topic: TopicImage, index: int, records: bytearray, principal: str
    ) -> PartitionProduceResponse | None:
        """Produce a batch with acks=all, and return the partition's response if it has an error."""
        data = TopicProduceData(topic.name, topic.topic_id, [PartitionProduceData(index, memoryview(records))])
        request = ProduceRequest(acks=ACKS_ALL, timeout_ms=self._timeout_ms, topic_data=[data])
        context = RequestContext(-1, self._listener, "", ApiKey.PRODUCE, self._version, principal=principal)
        context.owns_frame = True
        context.time_slice_end_ns = self._clock.monotonic_ns() + TIME_SLICE_NS
        response: ProduceResponse = await _wait_for_response(await resolve(self._produce(request, context)))
        result = response.responses[0].partition_responses[0]
        return result if result.error_code else None


async def _wait_for_response(result: Any) -> Any:
    if isinstance(result, DelayedOperation):
        outcomes: asyncio.Queue[object] = asyncio.Queue()
        result.set_callbacks(outcomes.put_nowait, outcomes.put_nowait)
        try:
            if isinstance(outcome := await outcomes.get(), Exception):
                raise outcome
            return outcome
        finally:
            result.cancel()
    return result
