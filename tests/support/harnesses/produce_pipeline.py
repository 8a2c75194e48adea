"""The Produce path from socket to log, with a manual clock and disk I/O that the test controls."""

from __future__ import annotations

from typing import Any

from odradek.broker.api.dispatcher import RequestDispatcher
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.produce.handler import ProduceApi
from odradek.broker.api.routes import build_handler_table
from odradek.broker.network.route import Route
from odradek.broker.quota.clients import ClientQuotas
from odradek.broker.quota.rates import QuotaWindows
from odradek.broker.runtime.instruments import BrokerStats
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.headers import encode_request_header
from odradek.protocol.messages.api_versions import ApiVersionsResponse
from odradek.protocol.messages.produce import PartitionProduceData, ProduceRequest, ProduceResponse, TopicProduceData
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.record import iter_records
from odradek.storage.log.partition_log import PartitionLog
from tests.support.formats import batches
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import PartitionHost
from tests.support.harnesses.socket_peer import SocketPeer, create_resources
from tests.support.harnesses.transaction_verifier import ScriptedVerifier
from tests.support.runner.waiting import run_in_thread
from tests.support.sim.logs import read_all

VERSION = 8


def produce(*topics: str, value: bytes = b"v", acks: int = -1, timeout_ms: int = 600_000, **fields: Any) -> bytes:
    """Encode a request with one single-record batch per topic. `fields` are passed to `build_batch`."""
    data = [PartitionProduceData(index=0, records=build_batch([(b"k", value)], **{"timestamp": NOW_MS, **fields}))]
    topic_data = [TopicProduceData(name=topic, partition_data=data) for topic in topics]
    request = ProduceRequest(acks=acks, timeout_ms=timeout_ms, topic_data=topic_data)
    return encode_request_header(ApiKey.PRODUCE, VERSION, 0, "test") + encode_bytes(request, VERSION)


def read_values(log: PartitionLog) -> list[bytes]:
    """Return the record values in a log."""
    return [bytes(record.value) for batch in batches.parse(read_all(log)) for record in iter_records(batch.raw)]


class ProducePeer(SocketPeer):
    """A client that numbers its requests from 0."""

    request_count = 0

    def queue(self, *payloads: bytes) -> None:
        for payload in payloads:
            super().queue(payload[:4] + self.request_count.to_bytes(4, "big") + payload[8:])
            self.request_count += 1

    @property
    def correlation_ids(self) -> list[int]:
        """The request number of each response."""
        return [int.from_bytes(response[:4], "big") for response in self.responses]

    @property
    def messages(self) -> list[ProduceResponse]:
        """The decoded responses, which must be in request order."""
        assert self.correlation_ids == sorted(set(self.correlation_ids))
        return [decode(ProduceResponse, VERSION, response, 4) for response in self.responses]

    @property
    def results(self) -> list[tuple[int, int]]:
        """The (error code, base offset) of every batch that has a response."""
        topics = [topic for message in self.messages for topic in message.responses]
        return [(result.error_code, result.base_offset) for topic in topics for result in topic.partition_responses]


class ProduceServer:
    """Serves Produce and ApiVersions for the partitions of `host`."""

    def __init__(self, host: PartitionHost) -> None:
        self.host = host
        self.executors: Any = host.executors
        self.stats = BrokerStats()
        self.quotas = ClientQuotas(QuotaWindows(), QuotaWindows(), self.monotonic_ns)
        self.append_ns = 0  # simulated duration of an append
        self.elapsed_ns = 0
        self.tick_ns = 0  # added to `elapsed_ns` whenever the clock is read
        self.now_ms = host.clock.now_ms
        verifier = ScriptedVerifier(host.manager)
        api = ProduceApi(host.manager, host.image, LeaderHints(host.image), host.executors, verifier, frozenset(), self)
        routes = (
            *build_handler_table([api]).values(),
            Route(ApiKey.API_VERSIONS, 0, 4, lambda request, context: ApiVersionsResponse(), ()),
        )
        dispatcher = RequestDispatcher(
            {route.api_key: route for route in routes},
            self.stats,
            self.quotas,
            self.monotonic_ns,
            run_in_thread,
        )
        self.resources = create_resources(dispatcher)
        self._peers: list[ProducePeer] = []

    def monotonic_ns(self) -> int:
        """Return the simulated time."""
        self.elapsed_ns += self.tick_ns
        return self.elapsed_ns + self.append_ns * sum(partition.log.log_end_offset for partition in self.host.manager)

    def connect(self) -> ProducePeer:
        """Open a connection."""
        self._peers.append(ProducePeer(self.resources))
        return self._peers[-1]

    async def close(self) -> None:
        """Close the connections and cancel their handlers."""
        for peer in self._peers:
            peer.close()
        await self.resources.tasks.close()
