"""Tests for a client that half-closes its connection while a Fetch is read in several time slices."""

import socket
from itertools import count
from time import monotonic_ns

import pytest

from odradek.broker.api.dispatcher import RequestDispatcher
from odradek.broker.api.fetch.handler import PARTITIONS_PER_STEP, FetchApi
from odradek.broker.api.fetch.sessions import FetchSessionCache
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.routes import build_handler_table
from odradek.broker.network.route import Route
from odradek.broker.quota.clients import ClientQuotas
from odradek.broker.quota.rates import QuotaWindows
from odradek.broker.runtime.instruments import BrokerStats
from odradek.broker.runtime.slicing import SLICE_NS
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import encode_bytes
from odradek.protocol.headers import encode_request_header
from odradek.protocol.messages.fetch import FetchPartition, FetchRequest, FetchTopic
from odradek.storage.env.threads import SYSTEM_THREADS
from tests.support.harnesses.socket_peer import SocketPeer, create_resources
from tests.support.runner.waiting import run_in_thread

VERSION = 11
PARTITION_COUNT = 5 * PARTITIONS_PER_STEP


@pytest.mark.parametrize(("max_wait_ms", "min_bytes", "response_count"), [(0, 1, 1), (60_000, 0, 1), (60_000, 1, 0)])
async def test_half_close_cancels_only_a_fetch_that_may_wait(
    hosted, monkeypatch, max_wait_ms, min_bytes, response_count
):
    monkeypatch.setattr(SYSTEM_THREADS, "monotonic_ns", count(0, SLICE_NS).__next__)
    hosted.create("t", PARTITION_COUNT)
    sessions = FetchSessionCache(0, count(1).__next__, hosted.clock.now_ms)
    (route,) = build_handler_table(
        [FetchApi(hosted.manager, hosted.image, sessions, LeaderHints(hosted.image), 1 << 20)]
    ).values()
    routes = {
        ApiKey.FETCH: route,
        ApiKey.API_VERSIONS: Route(ApiKey.API_VERSIONS, 0, 4, lambda request, context: None, ()),
    }
    quotas = ClientQuotas(QuotaWindows(), QuotaWindows(), monotonic_ns)
    peer = SocketPeer(create_resources(RequestDispatcher(routes, BrokerStats(), quotas, monotonic_ns, run_in_thread)))
    topic = FetchTopic(topic="t", partitions=[FetchPartition(partition=index) for index in range(PARTITION_COUNT)])
    request = FetchRequest(max_wait_ms=max_wait_ms, min_bytes=min_bytes, topics=[topic])
    peer.queue(encode_request_header(ApiKey.FETCH, VERSION, 0, "test") + encode_bytes(request, VERSION))
    with peer.socket:
        peer.write()
        peer.socket.shutdown(socket.SHUT_WR)
        await peer.exchange()
    assert (len(peer.responses), peer.connection.closed) == (response_count, True)
