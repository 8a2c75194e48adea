"""Tests for request dispatch, response encoding and throttling."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import count
from typing import Any

import pytest

from odradek.broker.api.dispatcher import MAX_INLINE_ELEMENTS, RequestDispatcher
from odradek.broker.api.routes import ROUTES
from odradek.broker.network.pipeline import PendingRequest
from odradek.broker.network.route import CloseConnection, EncodedResponse, RequestContext, Route
from odradek.broker.partition.purgatory import DelayedOperation, Purgatory
from odradek.broker.quota.clients import ClientQuotas
from odradek.broker.quota.rates import QuotaWindows
from odradek.broker.runtime.instruments import BrokerStats
from odradek.broker.runtime.limits import MAX_LARGE_REQUESTS
from odradek.broker.runtime.request_errors import RequestErrorLog
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.config.views import AuthorizerConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.lazy import lazy_map
from odradek.protocol.codec.primitives import BYTES_PER_ELEMENT
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ErrorCode, ProtocolError
from odradek.protocol.headers import encode_request_header
from odradek.protocol.messages.api_versions import ApiVersionsResponse
from odradek.protocol.messages.join_group import JoinGroupRequest
from odradek.protocol.messages.list_groups import ListedGroup, ListGroupsRequest, ListGroupsResponse
from odradek.protocol.messages.sync_group import SyncGroupRequest
from odradek.protocol.messages.write_txn_markers import WriteTxnMarkersResponse
from tests.support.faults.large_requests import build_request, to_frame
from tests.support.harnesses.partition_host import LISTENER
from tests.support.harnesses.pending import wait_for_outcomes
from tests.support.runner.waiting import run_in_thread, settle, wait_until

LIST_GROUPS_V0 = bytes.fromhex("0010 0000 0000002a 0003 617070")
"""Key 16, version 0, correlation id 42, client id "app"."""


class DispatcherHarness:
    """A dispatcher with one handler for ListGroups and one for ApiVersions."""

    def __init__(self, authorizer: StandardAuthorizer | None = None, **route_options: Any) -> None:
        self.stats = BrokerStats()
        self.context = RequestContext(3, LISTENER, "10.0.0.9")
        self.mutes: list[int] = []  # throttle times passed to the connection
        self.contexts: list[RequestContext] = []
        self.requests: list[Any] = []
        self.make_response: Callable[[], Any] = lambda: ListGroupsResponse(error_code=7)
        self.gate: asyncio.Future[None] | None = None
        ticks = count(0, 1_000_000)
        self.quotas = ClientQuotas(QuotaWindows(), QuotaWindows(), lambda: next(ticks))
        routes = {
            ApiKey.LIST_GROUPS: Route(ApiKey.LIST_GROUPS, 0, 4, self._handle, (), **route_options),
            ApiKey.API_VERSIONS: Route(ApiKey.API_VERSIONS, 0, 4, self._handle, ()),
            ApiKey.PRODUCE: Route(ApiKey.PRODUCE, 0, 13, self._handle, (), reject_below_version=3),
            ApiKey.WRITE_TXN_MARKERS: Route(ApiKey.WRITE_TXN_MARKERS, 1, 2, self._handle, (), is_quota_exempt=True),
        }
        self.dispatcher = RequestDispatcher(
            routes, self.stats, self.quotas, lambda: next(ticks), run_in_thread, authorizer
        )

    async def _handle(self, request: Any, context: RequestContext) -> Any:
        self.requests.append(request)
        self.contexts.append(context)
        if self.gate is not None:
            await self.gate
        return self.make_response()

    def run(self, frame: bytes) -> Any:
        try:
            return self.dispatcher.execute(memoryview(bytearray(frame)), self.context)
        finally:
            if self.context.throttle_ms:
                self.mutes.append(self.context.throttle_ms)

    def get_response(self, frame: bytes) -> bytes:
        return b"".join(self.run(frame))

    def run_delayed(self, frame: bytes) -> tuple[DelayedOperation, Any]:
        """Run a request whose handler returns a delayed operation."""
        operation = DelayedOperation(Purgatory(asyncio.get_running_loop()))
        self.make_response = lambda: operation
        return operation, self.run(frame)


@pytest.fixture
def harness() -> DispatcherHarness:
    return DispatcherHarness()


def test_response_has_size_prefix_and_correlation_id(harness: DispatcherHarness) -> None:
    encoded = harness.get_response(LIST_GROUPS_V0)
    assert int.from_bytes(encoded[:4], "big") == len(encoded) - 4
    assert encoded[4:8] == bytes.fromhex("0000002a")
    response = decode(ListGroupsResponse, 0, encoded[8:])
    assert (response.error_code, response.groups) == (7, [])
    assert harness.requests == [ListGroupsRequest()]


def test_handler_receives_request_context(harness: DispatcherHarness) -> None:
    harness.get_response(LIST_GROUPS_V0)
    (context,) = harness.contexts
    assert (context.connection_id, context.client_host, context.client_id, context.listener) == (
        3,
        "10.0.0.9",
        "app",
        LISTENER,
    )
    assert (context.api_key, context.api_version, context.correlation_id) == (ApiKey.LIST_GROUPS, 0, 42)


def test_pre_encoded_response_gets_header_and_size_prefix(harness: DispatcherHarness) -> None:
    harness.make_response = lambda: EncodedResponse(encode_bytes(ListGroupsResponse(error_code=7), 0))
    before = harness.get_response(LIST_GROUPS_V0)
    harness.make_response = lambda: ListGroupsResponse(error_code=7)
    assert harness.get_response(LIST_GROUPS_V0) == before


def test_none_result_sends_no_response(harness: DispatcherHarness) -> None:
    harness.make_response = lambda: None
    assert harness.run(LIST_GROUPS_V0) == []


async def test_suspended_handler_is_returned_as_pending_request(harness: DispatcherHarness) -> None:
    harness.gate = asyncio.get_running_loop().create_future()
    pending = harness.run(LIST_GROUPS_V0)
    assert isinstance(pending, PendingRequest)
    await asyncio.sleep(0)
    assert pending.outcome is None
    harness.gate.set_result(None)
    await wait_for_outcomes(pending)
    assert b"".join(pending.outcome)[4:8] == bytes.fromhex("0000002a")


@pytest.mark.parametrize(
    ("frame", "description"),
    [
        (b"", "no header"),
        (bytes.fromhex("0010 0000 0000"), "half a header"),
        (bytes.fromhex("0010 0000 0000002a 7fff 61"), "a client id longer than the frame"),
        (bytes.fromhex("0010 0004 0000002a 0000 00 ff"), "an array longer than the frame"),
    ],
)
def test_malformed_request_raises_protocol_error(harness: DispatcherHarness, frame: bytes, description: str) -> None:
    with pytest.raises(ProtocolError):
        harness.run(frame)
    assert harness.stats.rejected_frames + harness.stats.for_api("list_groups").malformed_count == 1, description
    assert not harness.requests


@pytest.mark.parametrize(
    "frame",
    [
        bytes.fromhex("7fff 0000 0000002a ffff"),  # no such key
        bytes.fromhex("0010 0063 0000002a ffff"),  # no such version
        bytes.fromhex("0010 0005 0000002a ffff 00"),  # declared in the schema but not in the route
        bytes.fromhex("0000 0002 0000002a ffff"),  # advertised for old clients but rejected
        bytes.fromhex("0003 0000 0000002a ffff"),  # a key without a route
    ],
)
def test_unsupported_key_or_version_closes_connection(harness: DispatcherHarness, frame: bytes) -> None:
    with pytest.raises(CloseConnection):
        harness.run(frame)
    assert harness.stats.rejected_frames == 1
    assert not harness.requests


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("0013 0000 0000002a 0003 617070", "api=CREATE_TOPICS version=0 client_id='app'"),
        ("0010 0005 0000002a 0003 617070 00", "api=LIST_GROUPS version=5 client_id='app'"),
        ("0010 0063 0000002a 0002 0aff", "api=LIST_GROUPS version=99 client_id='\\n\ufffd'"),
        ("0003 0000 0000002a ffff", "api=METADATA version=0 client_id=''"),
        ("0007 0000 0000002a", "api=UNKNOWN(7) version=0 client_id=''"),
        ("7fff 0000 0000002a 0009 61", "api=UNKNOWN(32767) version=0 client_id=''"),
    ],
)
def test_repeated_unsupported_request_is_logged_once(
    harness: DispatcherHarness, header: str, expected: str, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(3):
        with pytest.raises(CloseConnection):
            harness.run(bytes.fromhex(header))
    [record] = caplog.records
    assert record.levelname == "WARNING" and f"{expected} peer=10.0.0.9" in record.message


def test_unknown_apis_share_a_log_limit_that_does_not_hide_served_apis(
    harness: DispatcherHarness, caplog: pytest.LogCaptureFixture
) -> None:
    for api_key in (*range(1000, 1100), ApiKey.LIST_GROUPS):
        with pytest.raises(CloseConnection):
            harness.run(api_key.to_bytes(2) + bytes.fromhex("0063 0000002a ffff"))
    assert len(caplog.messages) == 2 and "api=LIST_GROUPS" in caplog.messages[1]


def test_unsupported_api_versions_request_gets_v0_response(harness: DispatcherHarness) -> None:
    encoded = harness.get_response(bytes.fromhex("0012 0063 0000002a ffff"))
    assert encoded[4:8] == bytes.fromhex("0000002a")
    response = decode(ApiVersionsResponse, 0, encoded[8:])
    assert response.error_code == ErrorCode.UNSUPPORTED_VERSION
    assert [(row.api_key, row.min_version, row.max_version) for row in response.api_keys] == [(18, 0, 4)]


def _raise() -> Any:
    raise RuntimeError("handler bug")


@pytest.mark.parametrize("response", [_raise, lambda: ListGroupsResponse(groups=[None])])  # type: ignore[list-item]
def test_handler_or_encoding_failure_closes_connection(
    harness: DispatcherHarness, response: Callable[[], Any], caplog: pytest.LogCaptureFixture
) -> None:
    harness.make_response = response
    with pytest.raises(CloseConnection):
        harness.run(LIST_GROUPS_V0)
    assert "request failed api=LIST_GROUPS version=0" in caplog.text
    assert harness.stats.for_api("list_groups").failed_count == 1


def test_should_close_flag_closes_connection(harness: DispatcherHarness) -> None:
    def fail() -> None:
        harness.context.should_close = True

    harness.make_response = fail
    with pytest.raises(CloseConnection):
        harness.run(LIST_GROUPS_V0)
    assert harness.stats.for_api("list_groups").failed_count == 1
    harness.make_response = lambda: None
    assert harness.run(LIST_GROUPS_V0) == [], "the flag is reset for the next request"


def test_requests_are_counted_by_api(harness: DispatcherHarness) -> None:
    for _ in range(3):
        harness.get_response(LIST_GROUPS_V0)
    stats = harness.stats.for_api("list_groups")
    assert (sum(stats.latency.counts), stats.received_bytes, stats.failed_count) == (3, 3 * len(LIST_GROUPS_V0), 0)
    assert stats.latency.total == pytest.approx(0.003)


def test_error_codes_are_counted_by_api(harness: DispatcherHarness) -> None:
    for code in (7, 7, 0, 16):
        harness.make_response = lambda code=code: ListGroupsResponse(error_code=code)  # type: ignore[misc]
        harness.get_response(LIST_GROUPS_V0)
    assert harness.stats.for_api("list_groups").errors == {7: 2, 16: 1}
    harness.get_response(bytes.fromhex("0012 0063 0000002a ffff"))
    assert harness.stats.for_api("api_versions").errors == {int(ErrorCode.UNSUPPORTED_VERSION): 1}


async def test_processing_and_wait_time_are_recorded_separately(harness: DispatcherHarness) -> None:
    harness.gate = asyncio.get_running_loop().create_future()
    pending = harness.run(LIST_GROUPS_V0)
    harness.gate.set_result(None)
    await wait_for_outcomes(pending)
    stats = harness.stats.for_api("list_groups")
    assert stats.delayed is not None
    assert (stats.delayed.local_time.total, stats.delayed.wait_time.total) == (
        pytest.approx(0.001),
        pytest.approx(0.001),
    )
    assert stats.latency.total == stats.delayed.total_time.total == pytest.approx(0.002)


def test_records_are_views_into_the_frame(harness: DispatcherHarness) -> None:
    """An extra copy of a produced batch would cost half as much as appending it."""
    body = bytes.fromhex("ffff ffff 00000064 00000001 0001 74 00000001 00000000 00000003 616263")
    frame = bytearray(bytes.fromhex("0000 0003 0000002a ffff") + body)
    harness.make_response = lambda: None
    harness.dispatcher.execute(memoryview(frame), harness.context)
    records = harness.requests[0].topic_data[0].partition_data[0].records
    frame[-3:] = b"xyz"
    assert bytes(records) == b"xyz"


LIST_GROUPS_V1 = bytes.fromhex("0010 0001 0000002a 0003 617070")
DEFAULT_CLIENT = (("client-id", None),)


@pytest.fixture
def mutes(harness: DispatcherHarness) -> list[int]:
    return harness.mutes


def test_quota_violation_sets_throttle_time_and_mutes_connection(harness: DispatcherHarness, mutes: list[int]) -> None:
    assert decode(ListGroupsResponse, 1, harness.get_response(LIST_GROUPS_V1)[8:]).throttle_time_ms == 0
    harness.quotas.update_quotas({DEFAULT_CLIENT: {"request_percentage": 0.001}})
    assert decode(ListGroupsResponse, 1, harness.get_response(LIST_GROUPS_V1)[8:]).throttle_time_ms == 1_000
    assert mutes == [1_000]
    harness.quotas.update_quotas({})
    assert decode(ListGroupsResponse, 1, harness.get_response(LIST_GROUPS_V1)[8:]).throttle_time_ms == 0
    assert mutes == [1_000]


def test_version_without_throttle_field_still_mutes_connection(harness: DispatcherHarness, mutes: list[int]) -> None:
    before = harness.get_response(LIST_GROUPS_V0)
    harness.quotas.update_quotas({DEFAULT_CLIENT: {"request_percentage": 0.001}})
    assert harness.get_response(LIST_GROUPS_V0) == before
    assert mutes == [1_000]


@pytest.mark.parametrize(("position", "reported"), [(0, 1_000), (None, 0)])
def test_pre_encoded_response_gets_throttle_time_if_supported(
    harness: DispatcherHarness, mutes: list[int], position: int | None, reported: int
) -> None:
    harness.make_response = lambda: EncodedResponse(encode_bytes(ListGroupsResponse(error_code=7), 1), position)
    harness.quotas.update_quotas({DEFAULT_CLIENT: {"request_percentage": 0.001}})
    response = decode(ListGroupsResponse, 1, harness.get_response(LIST_GROUPS_V1)[8:])
    assert (response.throttle_time_ms, response.error_code) == (reported, 7)
    assert mutes == [1_000]


@pytest.mark.parametrize(("super_user", "expected"), [("User:ANONYMOUS", []), ("User:broker", [1_000])])
def test_inter_broker_requests_are_throttled_only_if_unauthorized(super_user: str, expected: list[int]) -> None:
    authorizer = StandardAuthorizer(AuthorizerConfig(frozenset({super_user}), False), AuditLog(lambda: 0))
    harness = DispatcherHarness(authorizer)
    harness.quotas.update_quotas({DEFAULT_CLIENT: {"request_percentage": 0.001}})
    harness.make_response = lambda: WriteTxnMarkersResponse()
    assert harness.get_response(bytes.fromhex("001b 0001 0000002a 0003 617070 00 01 00"))
    assert harness.mutes == expected


def test_a_client_without_a_quota_is_not_metered(harness: DispatcherHarness, mutes: list[int]) -> None:
    harness.quotas.update_quotas({(("client-id", "other"),): {"request_percentage": 0.001}})
    assert harness.get_response(LIST_GROUPS_V1) and not mutes
    harness.quotas.update_quotas({(("client-id", "app"),): {"request_percentage": 0.001}})
    assert harness.get_response(LIST_GROUPS_V1) and mutes
    assert harness.context.request_quotas is None, "the request_quotas is cleared after the response"


async def test_suspended_request_is_throttled_for_processing_time(harness: DispatcherHarness) -> None:
    harness.quotas.update_quotas({DEFAULT_CLIENT: {"request_percentage": 0.001}})
    harness.gate = asyncio.get_running_loop().create_future()
    pending = harness.run(LIST_GROUPS_V1)
    harness.gate.set_result(None)
    await wait_for_outcomes(pending)
    response = decode(ListGroupsResponse, 1, b"".join(pending.outcome)[8:])
    assert response.throttle_time_ms == pending.context.throttle_ms == 1_000


def test_closing_request_does_not_mute_connection(harness: DispatcherHarness, mutes: list[int]) -> None:
    harness.quotas.update_quotas({DEFAULT_CLIENT: {"request_percentage": 0.001}})

    def fail() -> None:
        harness.context.should_close = True

    harness.make_response = fail
    with pytest.raises(CloseConnection):
        harness.run(LIST_GROUPS_V1)
    assert not mutes


def test_errors_of_an_unsent_response_are_counted(harness: DispatcherHarness) -> None:
    def fail() -> ListGroupsResponse:
        harness.context.should_close = True
        return ListGroupsResponse(error_code=3)

    harness.make_response = fail
    with pytest.raises(CloseConnection):
        harness.run(LIST_GROUPS_V1)
    assert harness.stats.for_api("list_groups").errors == {3: 1}


async def test_delayed_response_is_encoded_and_counted_on_completion(harness: DispatcherHarness) -> None:
    operation, pending = harness.run_delayed(LIST_GROUPS_V0)
    stats = harness.stats.for_api("list_groups")
    assert (pending.outcome, pending.is_handler_running, sum(stats.latency.counts)) == (None, False, 0)
    operation.complete(ListGroupsResponse(error_code=7))
    assert b"".join(pending.outcome)[4:8] == bytes.fromhex("0000002a")
    assert (stats.errors, stats.failed_count, stats.received_bytes) == ({7: 1}, 0, len(LIST_GROUPS_V0))
    assert sum(stats.latency.counts) == stats.delayed.wait_time.count == 1


@pytest.mark.parametrize("is_encoding_error", [False, True])
async def test_delayed_failure_closes_connection(harness: DispatcherHarness, is_encoding_error: bool) -> None:
    operation, pending = harness.run_delayed(LIST_GROUPS_V0)
    if is_encoding_error:
        operation.complete(ListGroupsResponse(error_code=1 << 20))
    else:
        operation.fail(ValueError("broken"))
    assert isinstance(pending.outcome, CloseConnection)
    stats = harness.stats.for_api("list_groups")
    assert stats.failed_count == sum(stats.latency.counts) == stats.delayed.wait_time.count == 1


@pytest.mark.parametrize("is_pipelined", [False, True])
async def test_request_is_pipelined_only_after_its_handler_returns(is_pipelined: bool) -> None:
    harness = DispatcherHarness(is_pipelined=is_pipelined)
    harness.gate = asyncio.get_running_loop().create_future()
    _, pending = harness.run_delayed(LIST_GROUPS_V0)
    assert not pending.is_pipelined
    harness.gate.set_result(None)
    await settle()
    assert (pending.is_pipelined, pending.outcome) == (is_pipelined, None)


async def test_delay_does_not_count_towards_request_quota(harness: DispatcherHarness) -> None:
    harness.quotas.update_quotas({DEFAULT_CLIENT: {"request_percentage": 1}})
    operation, pending = harness.run_delayed(LIST_GROUPS_V1)
    for _ in range(5_000):
        harness.dispatcher.monotonic_ns()  # advances the clock by 1 ms
    operation.complete(ListGroupsResponse())
    assert pending.outcome and not pending.context.throttle_ms


async def test_long_response_is_built_in_time_slices(harness: DispatcherHarness) -> None:
    names, built, progress = [str(index) for index in range(100)], [], set()
    harness.make_response = lambda: ListGroupsResponse(
        groups=lazy_map(lambda name: built.append(name) or ListedGroup(group_id=name), names)
    )
    pending = harness.run(LIST_GROUPS_V0)
    while pending.outcome is None:
        progress.add(len(built))
        await asyncio.sleep(0)
    assert len(progress) >= 6
    assert [group.group_id for group in decode(ListGroupsResponse, 0, b"".join(pending.outcome), 8).groups] == names


async def test_large_requests_wait_for_a_slot_that_cancellation_frees(harness: DispatcherHarness) -> None:
    async def run_inline(call: Callable[[], Any], tenant: str) -> Any:
        return call()

    async def wait_forever(request: Any, context: RequestContext) -> None:
        harness.requests.append(request)
        await asyncio.Event().wait()

    routes = {key: Route(key, 0, 4, wait_forever, ()) for key in (ApiKey.LIST_GROUPS, ApiKey.API_VERSIONS)}
    harness.dispatcher = RequestDispatcher(routes, harness.stats, harness.quotas, lambda: 0, run_inline)
    body = encode_bytes(ListGroupsRequest(states_filter=[""] * (MAX_INLINE_ELEMENTS + 1)), 4)
    frame = encode_request_header(ApiKey.LIST_GROUPS, 4, 1, "app") + body
    requests = [run_on_new_connection(harness, frame) for _ in range(MAX_LARGE_REQUESTS + 2)]
    for cancelled_count, pending in enumerate(requests):
        await asyncio.sleep(0)
        assert len(harness.requests) == min(MAX_LARGE_REQUESTS + cancelled_count, len(requests))
        pending.abandon()
        await wait_for_outcomes(pending)


LARGE_LIST_GROUPS = to_frame(ListGroupsRequest(states_filter=[""] * (MAX_INLINE_ELEMENTS + 1)), 4)[4:]


def run_on_new_connection(harness: DispatcherHarness, frame: bytes, principal: str = "User:app") -> Any:
    harness.context = RequestContext(3, LISTENER, "10.0.0.9", principal=principal)
    return harness.run(frame)


async def test_a_burst_of_large_requests_waits(harness: DispatcherHarness) -> None:
    harness.stats.limits.waiting_requests.resize(len(LARGE_LIST_GROUPS))
    waiting = [run_on_new_connection(harness, LARGE_LIST_GROUPS) for _ in range(10)]
    await wait_for_outcomes(*waiting)
    assert all(isinstance(pending.outcome, list) for pending in waiting)


async def test_a_burst_with_large_responses_waits() -> None:
    harness = DispatcherHarness(is_listing=lambda request: False)
    harness.stats.limits.waiting_responses.resize(1_000_000)
    harness.make_response = lambda: ListGroupsResponse(groups=[ListedGroup(group_id="x" * 30_000)] * 20)
    waiting = [run_on_new_connection(harness, LIST_GROUPS_V0) for _ in range(30)]
    await wait_for_outcomes(*waiting)
    assert all(len(pending.outcome[0]) > 600_000 for pending in waiting)


async def test_large_listing_waits_while_its_tenant_reads_earlier_responses() -> None:
    harness = DispatcherHarness(is_listing=True)
    harness.stats.limits.responses.resize(1_000_000)
    harness.make_response = lambda: EncodedResponse(bytes(300_000))
    readers: list[Any] = [object() for _ in range(3)]
    for reader in readers:
        assert isinstance(run_on_new_connection(harness, LIST_GROUPS_V0), list)
        harness.dispatcher.unsent.update(reader, 300_000, "User:app")
    pending = run_on_new_connection(harness, LIST_GROUPS_V0)
    assert pending.outcome is None
    assert isinstance(run_on_new_connection(harness, LIST_GROUPS_V0, "User:neighbour"), list)
    harness.dispatcher.unsent.update(readers[0], 0, "User:app")
    await wait_for_outcomes(pending)
    assert isinstance(pending.outcome, list)


@pytest.mark.parametrize("option", ["is_listing", "is_pipelined"])
async def test_one_tenant_cannot_take_every_slot(option: str) -> None:
    harness = DispatcherHarness(**{option: True})
    frame, requests = LIST_GROUPS_V0 if option == "is_listing" else LARGE_LIST_GROUPS, []
    for principal in ["heavy"] * 5 + ["neighbour"]:
        harness.gate = asyncio.get_running_loop().create_future()
        requests.append(run_on_new_connection(harness, frame, principal))
    await wait_until(lambda: len(harness.contexts) > MAX_LARGE_REQUESTS)
    assert sorted(context.tenant for context in harness.contexts) == ["heavy", "heavy", "neighbour"]
    for pending in requests:
        pending.context.continues_after_disconnect = False
        pending.abandon()
    await wait_for_outcomes(*requests)


async def test_requests_that_outlive_their_connection_are_limited() -> None:
    harness = DispatcherHarness(is_pipelined=True)
    limit = harness.stats.limits.waiting_requests
    limit.resize(100_000)

    def send_and_disconnect(principal: str, count: int) -> None:
        for _ in range(count):
            harness.gate = asyncio.ensure_future(asyncio.sleep(0))
            pending = run_on_new_connection(harness, LIST_GROUPS_V0, principal)
            pending.context.continues_after_disconnect = True
            pending.on_progress = lambda request: request.abandon()  # as a closed connection does
            pending.abandon()

    with pytest.raises(CloseConnection):
        send_and_disconnect("heavy", 20)
    send_and_disconnect("neighbour", 1)
    await harness.dispatcher.tasks.join()
    assert limit.used == 0


async def test_unfinished_responses_are_limited(harness: DispatcherHarness) -> None:
    harness.stats.limits.waiting_responses.resize(1_000_000)
    harness.make_response = lambda: ListGroupsResponse(groups=[ListedGroup(group_id="x" * 30_000)] * 150)
    for is_abandoned in (True, False, False):
        accepted = [run_on_new_connection(harness, LIST_GROUPS_V0) for _ in range(2)]
        with pytest.raises(CloseConnection):
            accepted.extend(run_on_new_connection(harness, LIST_GROUPS_V0) for _ in range(20))
        for pending in accepted if is_abandoned else ():
            pending.abandon()
        await wait_for_outcomes(*accepted)
        assert is_abandoned or all(len(pending.outcome[0]) > 4_500_000 for pending in accepted)


async def test_listings_hold_a_slot_until_their_response_is_encoded() -> None:
    harness = DispatcherHarness(is_listing=True)
    assert harness.get_response(LIST_GROUPS_V0) == DispatcherHarness().get_response(LIST_GROUPS_V0)
    harness.requests.clear()
    requests: list[Any] = []
    unfinished_counts = []

    def list_groups() -> ListGroupsResponse:
        unfinished_counts.append(len(harness.requests) - sum(pending.outcome is not None for pending in requests))
        return ListGroupsResponse(groups=[ListedGroup(group_id="x" * 30_000)] * 10)

    harness.make_response = list_groups
    requests.extend(run_on_new_connection(harness, LIST_GROUPS_V0) for _ in range(10))
    await wait_for_outcomes(*requests)
    assert max(unfinished_counts) == MAX_LARGE_REQUESTS
    assert all(len(pending.outcome[0]) > 300_000 for pending in requests)


@pytest.mark.parametrize("is_listing", [True, False])
async def test_route_can_decide_per_request_whether_it_needs_a_listing_slot(*, is_listing: bool) -> None:
    harness = DispatcherHarness(is_listing=lambda request: is_listing)
    gates, requests = [asyncio.get_running_loop().create_future() for _ in range(MAX_LARGE_REQUESTS + 1)], []
    for gate in gates:
        harness.gate = gate
        requests.append(run_on_new_connection(harness, LIST_GROUPS_V0))
    assert len(harness.requests) == MAX_LARGE_REQUESTS + (not is_listing)
    for gate in gates:
        gate.set_result(None)
    await wait_for_outcomes(*requests)


async def test_failed_and_cancelled_listings_free_their_slots() -> None:
    harness = DispatcherHarness(is_listing=True)
    harness.make_response = _raise
    for _ in range(MAX_LARGE_REQUESTS + 1):
        with pytest.raises(CloseConnection):
            harness.run(LIST_GROUPS_V0)
    harness.make_response = ListGroupsResponse
    requests = []
    for _ in range(MAX_LARGE_REQUESTS + 2):
        harness.gate = asyncio.get_running_loop().create_future()
        requests.append(run_on_new_connection(harness, LIST_GROUPS_V0))
    await asyncio.sleep(0)
    for pending in requests:
        pending.context.continues_after_disconnect = False
        pending.abandon()
    await wait_for_outcomes(*requests)
    harness.gate = None
    assert isinstance(harness.run(LIST_GROUPS_V0), list)


async def test_waiting_for_a_rebalance_does_not_block_other_large_requests(harness: DispatcherHarness) -> None:
    rebalanced, handled = asyncio.Event(), []

    async def handle(request: Any, context: RequestContext) -> None:
        handled.append(request.API_KEY)
        await rebalanced.wait()

    async def run_inline(call: Callable[[], Any], tenant: str) -> Any:
        return call()

    routes = {
        key: replace(ROUTES[key], handler=handle)
        for key in (ApiKey.SYNC_GROUP, ApiKey.LIST_GROUPS, ApiKey.API_VERSIONS)
    }
    harness.dispatcher = RequestDispatcher(routes, harness.stats, harness.quotas, lambda: 0, run_inline)
    sync = to_frame(build_request(SyncGroupRequest, {("assignments",): MAX_INLINE_ELEMENTS + 1}, str), 4)[4:]
    frames = [sync] * MAX_LARGE_REQUESTS + [LARGE_LIST_GROUPS]
    requests = [run_on_new_connection(harness, frame) for frame in frames]
    await asyncio.sleep(0)
    rebalanced.set()
    assert ApiKey.LIST_GROUPS in handled
    await wait_for_outcomes(*requests)


@pytest.mark.parametrize("api_key", [ApiKey.JOIN_GROUP, ApiKey.SYNC_GROUP])
async def test_large_rebalance_requests_do_not_wait_for_each_other(harness: DispatcherHarness, api_key: ApiKey) -> None:
    member_count = 5 * MAX_LARGE_REQUESTS
    rebalance = asyncio.Barrier(member_count)

    async def join(request: Any, context: RequestContext) -> None:
        await rebalance.wait()

    routes = {key: replace(ROUTES[key], handler=join) for key in (api_key, ApiKey.API_VERSIONS)}
    harness.dispatcher = RequestDispatcher(routes, harness.stats, harness.quotas, lambda: 0, run_in_thread)
    data = bytes(MAX_INLINE_ELEMENTS * BYTES_PER_ELEMENT)
    if api_key is ApiKey.JOIN_GROUP:
        request = build_request(JoinGroupRequest, {("protocols",): 1}, str, metadata=data)
    else:
        request = build_request(SyncGroupRequest, {("assignments",): 1}, str, assignment=data)
    frame = to_frame(request, 4)[4:]
    requests = [run_on_new_connection(harness, frame) for _ in range(member_count)]
    async with asyncio.timeout(30):  # shorter than the leases that the last member would have to wait for
        await wait_for_outcomes(*requests)
    assert [request.outcome for request in requests] == [[]] * member_count


def read_request_errors(harness: DispatcherHarness, frame: bytes) -> list[tuple[Any, ...]]:
    log = harness.stats.request_errors = RequestErrorLog(lambda: 0)
    with suppress(CloseConnection, ProtocolError):
        harness.run(frame)
    return [error[:-2] for error, _ in reversed(log.newest_first())]


@pytest.mark.parametrize(
    ("frame", "expected"),
    [
        (LIST_GROUPS_V0, (16, 7, "", "", "app")),
        (encode_request_header(16, 4, 1, "app") + b"\x7f", (16, "malformed request", "", "", "app")),
        (encode_request_header(0, 2, 1, "app"), (0, "unsupported version 2", "", "", "")),
        (b"\x00", (-1, "malformed request", "", "", "")),
    ],
)
def test_errors_and_closed_connections_are_recorded(
    harness: DispatcherHarness, frame: bytes, expected: tuple[Any, ...]
) -> None:
    assert read_request_errors(harness, frame) == [expected]


@pytest.mark.parametrize("is_listing", [False, True])
async def test_disconnect_cancels_a_suspended_handler(is_listing: bool) -> None:
    harness = DispatcherHarness(is_listing=is_listing)
    harness.gate = asyncio.get_running_loop().create_future()
    pending = harness.run(LIST_GROUPS_V0)
    pending.abandon()
    await wait_for_outcomes(pending)
    assert harness.gate.cancelled()
