"""Tests for Fetch requests that need a dispatcher slot and several time slices."""

from itertools import count

from odradek.broker.api.dispatcher import MAX_INLINE_ELEMENTS, RequestDispatcher
from odradek.broker.api.fetch.handler import FetchApi
from odradek.broker.api.fetch.sessions import FetchSessionCache
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.routes import build_handler_table
from odradek.broker.network.route import Route
from odradek.broker.quota.clients import ClientQuotas
from odradek.broker.quota.rates import QuotaWindows
from odradek.broker.runtime.instruments import BrokerStats
from odradek.broker.runtime.limits import MAX_LARGE_REQUESTS
from odradek.broker.runtime.slicing import SLICE_NS
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode
from odradek.protocol.messages.fetch import FetchPartition, FetchRequest, FetchResponse, FetchTopic
from odradek.storage.env.threads import SYSTEM_THREADS
from tests.support.faults.large_requests import to_frame
from tests.support.harnesses.partition_host import request_context
from tests.support.harnesses.pending import wait_for_outcomes
from tests.support.runner.waiting import settle, wait_until

VERSION = 11
INDEXES = range(MAX_INLINE_ELEMENTS + 10)


class Server:
    def __init__(self, hosted):
        self.requests = []
        sessions = FetchSessionCache(0, count(1).__next__, hosted.clock.now_ms)
        (route,) = build_handler_table(
            [FetchApi(hosted.manager, hosted.image, sessions, LeaderHints(hosted.image), 1 << 20)]
        ).values()
        routes = {ApiKey.FETCH: route, ApiKey.API_VERSIONS: Route(ApiKey.API_VERSIONS, 0, 4, lambda *_: None, ())}
        quotas = ClientQuotas(QuotaWindows(), QuotaWindows(), lambda: 0)
        self.dispatcher = RequestDispatcher(routes, BrokerStats(), quotas, lambda: 0, self.decode)

    async def decode(self, call, tenant: str):
        self.requests.append(call())
        return self.requests[-1]

    def fetch(self, indexes):
        topic = FetchTopic(topic="t", partitions=[FetchPartition(partition=index) for index in indexes])
        frame = to_frame(FetchRequest(max_wait_ms=60_000, min_bytes=1, topics=[topic]), VERSION)
        return self.dispatcher.execute(memoryview(frame)[4:], request_context(ApiKey.FETCH, VERSION))


async def test_fetch_keeps_its_slot_while_it_reads(hosted, monkeypatch):
    monkeypatch.setattr(SYSTEM_THREADS, "monotonic_ns", count(0, SLICE_NS).__next__)
    server = Server(hosted)
    fetches = [server.fetch(INDEXES) for _ in range(MAX_LARGE_REQUESTS + 1)]
    await settle(50)
    assert len(server.requests) == MAX_LARGE_REQUESTS
    await wait_for_outcomes(*fetches)
    [topic] = decode(FetchResponse, VERSION, b"".join(fetches[-1].outcome), 8).responses
    assert [row.partition_index for row in topic.partitions] == list(INDEXES)


async def test_waiting_fetch_releases_its_slot_and_its_duplicate_partitions(hosted):
    hosted.create("t")
    server = Server(hosted)
    fetches = [server.fetch([0] * len(INDEXES)) for _ in range(MAX_LARGE_REQUESTS + 1)]
    await wait_until(lambda: not any(fetch.is_handler_running for fetch in fetches))
    for fetch, request in zip(fetches, server.requests, strict=True):
        assert (fetch.outcome, request.topics) == (None, [])
        fetch.abandon()
