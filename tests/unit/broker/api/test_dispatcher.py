"""Tests for request dispatch, response encoding and throttling."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from odradek.broker.api.dispatcher import RequestDispatcher
from odradek.broker.network.connection import CloseConnection
from odradek.broker.network.route import EncodedResponse, FastPath, RequestContext, Route
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.broker.quota.clients import ClientQuotas
from odradek.broker.quota.rates import QuotaWindows
from odradek.broker.runtime.instruments import BrokerStats
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ErrorCode, ProtocolError
from odradek.protocol.messages.api_versions import ApiVersionsResponse
from odradek.protocol.messages.list_groups import ListGroupsRequest, ListGroupsResponse
from odradek.protocol.messages.write_txn_markers import WriteTxnMarkersResponse
from tests.support.partition_host import LISTENER

MUTE_DURATIONS_MS: list[int] = []
CONNECTION: Any = SimpleNamespace(context=RequestContext(3, LISTENER, "10.0.0.9"), mute=MUTE_DURATIONS_MS.append)
LIST_GROUPS_V0 = bytes.fromhex("0010 0000 0000002a 0003 617070")
"""Key 16, version 0, correlation id 42, client id "app"."""


class DispatcherHarness:
    """A dispatcher with one handler for ListGroups and one for ApiVersions."""

    def __init__(self) -> None:
        self.stats = BrokerStats()
        self.contexts: list[RequestContext] = []
        self.requests: list[Any] = []
        self.make_response: Callable[[], Any] = lambda: ListGroupsResponse(error_code=7)
        self.gate: asyncio.Future[None] | None = None
        ticks = count(0, 1_000_000)
        self.quotas = ClientQuotas(QuotaWindows(), QuotaWindows(), lambda: next(ticks))
        routes = {
            ApiKey.LIST_GROUPS: Route(ApiKey.LIST_GROUPS, 0, 4, self._handle),
            ApiKey.API_VERSIONS: Route(ApiKey.API_VERSIONS, 0, 4, self._handle),
            ApiKey.PRODUCE: Route(ApiKey.PRODUCE, 0, 13, self._handle, reject_below_version=3),
            ApiKey.WRITE_TXN_MARKERS: Route(ApiKey.WRITE_TXN_MARKERS, 1, 2, self._handle, is_quota_exempt=True),
        }
        self.dispatcher = RequestDispatcher(routes, self.stats, self.quotas, lambda: next(ticks))

    async def _handle(self, request: Any, context: RequestContext) -> Any:
        self.requests.append(request)
        self.contexts.append(replace(context))
        if self.gate is not None:
            await self.gate
        return self.make_response()

    def run(self, frame: bytes) -> tuple[bool, Any]:
        return self.dispatcher.execute(memoryview(bytearray(frame)), CONNECTION)

    def get_response(self, frame: bytes) -> bytes:
        done, buffers = self.run(frame)
        assert done
        return b"".join(buffers)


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
    assert harness.run(LIST_GROUPS_V0) == (True, [])


async def test_suspended_handler_is_returned_as_coroutine(harness: DispatcherHarness) -> None:
    harness.gate = asyncio.get_running_loop().create_future()
    done, coro = harness.run(LIST_GROUPS_V0)
    assert not done
    task = asyncio.ensure_future(coro)
    await asyncio.sleep(0)
    assert not task.done()
    harness.gate.set_result(None)
    assert b"".join(await task)[4:8] == bytes.fromhex("0000002a")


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
        CONNECTION.context.should_close = True

    harness.make_response = fail
    with pytest.raises(CloseConnection):
        harness.run(LIST_GROUPS_V0)
    assert harness.stats.for_api("list_groups").failed_count == 1
    harness.make_response = lambda: None
    assert harness.run(LIST_GROUPS_V0) == (True, []), "the flag is reset for the next request"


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
    _, coro = harness.run(LIST_GROUPS_V0)
    harness.gate.set_result(None)
    await coro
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
    harness.dispatcher.execute(memoryview(frame), CONNECTION)
    records = harness.requests[0].topic_data[0].partition_data[0].records
    frame[-3:] = b"xyz"
    assert bytes(records) == b"xyz"


LIST_GROUPS_V1 = bytes.fromhex("0010 0001 0000002a 0003 617070")
DEFAULT_CLIENT = (("client-id", None),)


@pytest.fixture
def mutes() -> list[int]:
    MUTE_DURATIONS_MS.clear()
    return MUTE_DURATIONS_MS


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


def test_inter_broker_requests_are_not_throttled(harness: DispatcherHarness, mutes: list[int]) -> None:
    harness.quotas.update_quotas({DEFAULT_CLIENT: {"request_percentage": 0.001}})
    harness.make_response = lambda: WriteTxnMarkersResponse()
    assert harness.get_response(bytes.fromhex("001b 0001 0000002a 0003 617070 00 01 00"))
    assert not mutes


def test_a_client_without_a_quota_is_not_metered(harness: DispatcherHarness, mutes: list[int]) -> None:
    harness.quotas.update_quotas({(("client-id", "other"),): {"request_percentage": 0.001}})
    assert harness.get_response(LIST_GROUPS_V1) and not mutes
    harness.quotas.update_quotas({(("client-id", "app"),): {"request_percentage": 0.001}})
    assert harness.get_response(LIST_GROUPS_V1) and mutes
    assert CONNECTION.context.request_quotas is None, "the request_quotas is cleared after the response"


async def test_suspended_request_is_throttled_for_processing_time(harness: DispatcherHarness, mutes: list[int]) -> None:
    harness.quotas.update_quotas({DEFAULT_CLIENT: {"request_percentage": 0.001}})
    harness.gate = asyncio.get_running_loop().create_future()
    _, coro = harness.run(LIST_GROUPS_V1)
    harness.gate.set_result(None)
    response = decode(ListGroupsResponse, 1, b"".join(await coro)[8:])
    assert response.throttle_time_ms == 1_000 and mutes == [1_000]


def test_closing_request_does_not_mute_connection(harness: DispatcherHarness, mutes: list[int]) -> None:
    harness.quotas.update_quotas({DEFAULT_CLIENT: {"request_percentage": 0.001}})

    def fail() -> None:
        CONNECTION.context.should_close = True

    harness.make_response = fail
    with pytest.raises(CloseConnection):
        harness.run(LIST_GROUPS_V1)
    assert not mutes


# --- fast path ---


class FakeDelayedOperation(DelayedOperation):
    """A delayed fast path request that the test completes."""

    def __init__(self) -> None:
        """Skip the purgatory, which these tests do not need."""

    def set_callbacks(self, on_response: Callable[[Any], None], on_error: Callable[[Exception], None]) -> None:
        self.on_response, self.on_error = on_response, on_error


def install_fast_path(harness: DispatcherHarness, outcome: Any) -> None:
    """Serve ListGroups on a fast path that returns `outcome`."""
    fast_path = FastPath(lambda frame: (0, 42, "app"), lambda request, context: outcome)
    routes = {
        ApiKey.LIST_GROUPS: Route(ApiKey.LIST_GROUPS, 0, 4, harness._handle, fast_path),
        ApiKey.API_VERSIONS: Route(ApiKey.API_VERSIONS, 0, 4, harness._handle),
    }
    harness.dispatcher = RequestDispatcher(routes, harness.stats, harness.quotas, count(0, 1_000_000).__next__)


def test_fast_path_buffers_are_sent_unchanged(harness: DispatcherHarness) -> None:
    install_fast_path(harness, [b"pieces", b" and regions"])
    assert harness.get_response(LIST_GROUPS_V0) == b"pieces and regions"
    assert not harness.requests
    assert sum(harness.stats.for_api("list_groups").latency.counts) == 1


@pytest.mark.pure  # compiled classes cannot be subclassed
def test_delayed_request_is_counted_on_completion_or_failure(harness: DispatcherHarness) -> None:
    delayed = FakeDelayedOperation()
    install_fast_path(harness, delayed)
    reported: list[Any] = []
    connection: Any = SimpleNamespace(
        context=RequestContext(3, LISTENER, "10.0.0.9"),
        complete_delayed_request=reported.append,
        fail_delayed_request=reported.append,
    )
    stats = harness.stats.for_api("list_groups")
    for completed_count in (1, 2):
        assert harness.dispatcher.execute(memoryview(LIST_GROUPS_V0), connection) == (False, delayed)
        assert sum(stats.latency.counts) == completed_count - 1
        if completed_count == 1:
            delayed.on_response([b"later"])
        else:
            delayed.on_error(ValueError("broken"))
        assert sum(stats.latency.counts) == completed_count
    assert reported[0] == [b"later"] and isinstance(reported[1], CloseConnection)
    assert (stats.failed_count, stats.received_bytes) == (1, 2 * len(LIST_GROUPS_V0))
    assert stats.delayed is not None and stats.delayed.wait_time.count == 2


@pytest.mark.pure
def test_delayed_response_object_is_encoded_and_errors_counted(harness: DispatcherHarness) -> None:
    delayed = FakeDelayedOperation()
    install_fast_path(harness, delayed)
    reported: list[Any] = []
    connection: Any = SimpleNamespace(
        context=RequestContext(3, LISTENER, "10.0.0.9"),
        complete_delayed_request=reported.append,
        fail_delayed_request=reported.append,
    )
    harness.dispatcher.execute(memoryview(LIST_GROUPS_V0), connection)
    delayed.on_response(ListGroupsResponse(error_code=7))
    assert b"".join(reported.pop())[4:8] == bytes.fromhex("0000002a")
    assert harness.stats.for_api("list_groups").errors == {7: 1}
    harness.dispatcher.execute(memoryview(LIST_GROUPS_V0), connection)
    delayed.on_response(ListGroupsResponse(error_code=1 << 20))
    assert isinstance(reported.pop(), CloseConnection), "an encoding error fails the request"
    assert harness.stats.for_api("list_groups").failed_count == 1
