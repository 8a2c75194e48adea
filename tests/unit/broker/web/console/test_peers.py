"""Readers that run on another broker, and the pages that combine their results."""

from __future__ import annotations

import asyncio
import json
import math
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from odradek.broker.api.forwarding import CONSOLE_READ_PREFIX, ForwardingError, RequestForwarder
from odradek.broker.coordinator.errors import CoordinatorLoadInProgress
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.share.group import ShareGroup
from odradek.broker.monitoring.lag.share import SharePartitionLag
from odradek.broker.runtime.names import shorten_name
from odradek.broker.web.console import pages, peer_calls, peers
from odradek.broker.web.console.client import ConsoleClient, Throttles
from odradek.broker.web.console.model import HealthIssue, HealthLevel, TopicRow
from odradek.broker.web.console.peer_calls import decode_reply, encode_call, encode_reply
from odradek.broker.web.console.peers import READERS, serve_read
from odradek.broker.web.console.readers import groups, resources
from odradek.broker.web.console.readers.groups import MemberQuery
from odradek.broker.web.console.resources import merge_topics
from odradek.broker.web.console.serialization import encode_json
from odradek.broker.web.console.truncation import truncate_view
from odradek.broker.web.server import HttpError, HttpRequest, HttpUser
from odradek.protocol.messages.list_offsets import ListOffsetsRequest
from odradek.protocol.records.builder import build_batch
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness
from tests.support.harnesses.partition_host import broker_image


@pytest.fixture
def harness(tmp_path: Path) -> StatusHarness:
    harness = StatusHarness(tmp_path / "data")
    harness.host.create("t", partitions=2).append(build_batch([(None, b"x")] * 10, timestamp=NOW_MS))
    harness.groups.add(ConsumerGroup("g"), {"t": {0: 4}})
    return harness


async def call(harness: StatusHarness, name: str, *args: Any) -> Any:
    return decode_reply(
        READERS[name], await serve_read(harness.context, encode_call(name, *args), "User:a", "127.0.0.1")
    )


@pytest.mark.parametrize(
    ("name", "args"),
    [
        ("read_broker_traffic", []),
        ("read_group_range", ["unknown", ""]),
        ("read_group_range", ["g", ""]),
        ("read_groups", [None]),
        ("read_members", ["g", MemberQuery(2, "t", 0)]),
        ("read_next_records", [["t", "unknown"], [0, 0], [4, 0], [None, 7]]),
        ("read_fetched_offsets", [["t", "unknown"], [0, 0], [7, 7]]),
        ("read_partition_range", ["t", ""]),
        ("read_record_timestamps", [["t", "t"], [0, 1], [4, 0]]),
        ("read_retention", ["t", 0, 3, 1]),
        ("read_topic_range", [""]),
        ("read_unread_groups", ["t", [0], [0], [9]]),
    ],
)
async def test_result_equals_that_of_a_local_call(harness: StatusHarness, name: str, args: list[Any]) -> None:
    assert repr(await call(harness, name, *args)) == repr(await READERS[name](harness.context, HttpUser(), *args))


@pytest.mark.parametrize(
    "encoded",
    [
        encode_call("open"),
        encode_call("read_groups"),
        encode_call("read_groups", 1),
        encode_call("read_groups", "?").replace(b"?", rb"\ud800"),
        encode_call("read_record_timestamps", ["t"], [[]], [0]),
        pytest.param(b"[" * 100_000, id="nested"),
    ],
)
async def test_malformed_call_is_rejected(harness: StatusHarness, encoded: bytes) -> None:
    with pytest.raises(HttpError, match="malformed"):
        decode_reply(groups.read_groups, await serve_read(harness.context, encoded, "User:a", "127.0.0.1"))


async def test_errors_reach_the_caller(harness: StatusHarness) -> None:
    reply = await serve_read(harness.context, b'["0", "read_groups", null]', "User:a", "127.0.0.1")
    with pytest.raises(HttpError, match="versions"):
        decode_reply(groups.read_groups, reply)
    harness.groups.error = CoordinatorLoadInProgress("loading")
    with pytest.raises(HttpError, match="loading"):
        await call(harness, "read_group_range", "g", "")


async def test_sum_of_offsets_may_exceed_64_bits(harness: StatusHarness) -> None:
    harness.host.create("wide", partitions=4)
    harness.groups.add(ConsumerGroup("far"), {"wide": dict.fromkeys(range(4), 2**63 - 1)})
    await harness.observe(60_000)
    detail, _ = await call(harness, "read_group_range", "far", "")
    assert len(detail.lag_history) > 1 and {row.committed_offset for row in detail.offsets} == {2**63 - 1}


def test_rates_that_are_not_finite_become_unknown() -> None:
    row = TopicRow("t", 1, 0, 1, 0, 0, math.nan, math.inf, 1.5)
    rows, _ = decode_reply(resources.read_topic_range, encode_reply(["", ([row], "")]))
    assert rows == [row._replace(records_in=None, bytes_in=None)]


def test_lone_surrogate_does_not_hide_a_report() -> None:
    issue = HealthIssue(HealthLevel.ERROR, "/é\udcff is offline", group_id=shorten_name("g" * 1_000))
    assert decode_reply(READERS["read_issues"], encode_reply(["", [issue]])) == [
        issue._replace(message="/é? is offline")
    ]
    assert json.loads(encode_json(issue))["message"] == issue.message


def test_loading_the_console_does_not_import_msgspec() -> None:
    subprocess.run(
        [sys.executable, "-c", f"import sys, {pages.__name__}; assert 'msgspec' not in sys.modules"], check=True
    )


async def test_forwarded_request_has_the_negotiated_version(harness: StatusHarness) -> None:
    reply = SimpleNamespace(error_code=0, response_data=bytes(8))  # a correlation id and no topics
    sender = SimpleNamespace(negotiate_version=AsyncMock(return_value=1), request=AsyncMock(return_value=reply))
    harness.context.get_forwarder = lambda: RequestForwarder(None, sender)
    client = ConsoleClient(harness.context, HttpUser("User:a", "127.0.0.1"), asyncio.to_thread, Throttles())
    assert not (await client.request(ListOffsetsRequest(), node_id=7)).topics
    assert int.from_bytes(sender.request.call_args.args[1].request_data[2:4]) == 1


def test_merged_topic_counts_the_unreported_partitions() -> None:
    row = TopicRow("t", 3, 0, 1, 100, 10, None, None, None, elsewhere_count=2)
    peer_rows = [row._replace(bytes_in=5.0), row._replace(name="not yet known here")]
    assert merge_topics([row], peer_rows) == [TopicRow("t", 3, 0, 2, 200, 20, None, 5.0, None, elsewhere_count=1)]


@pytest.mark.parametrize("path", ["/topics", "/groups", "/topics/t"])
@pytest.mark.parametrize(
    "reply",
    [None, b'["\xff', b'["", [[["g", 1]], ""]]', b'["",' + b"[" * 100_000],
    ids=["unreachable", "not JSON", "wrong types", "nested"],
)
async def test_page_names_a_broker_without_a_valid_reply(
    harness: StatusHarness, monkeypatch: pytest.MonkeyPatch, path: str, reply: bytes | None
) -> None:
    async def send(frame: bytes, **_: Any) -> bytes:
        if reply is None or not frame.startswith(CONSOLE_READ_PREFIX):
            raise ForwardingError("unreachable")
        return reply

    monkeypatch.setattr(pages, "gather_issues", AsyncMock())
    harness.context.get_forwarder = lambda: SimpleNamespace(send=send, negotiate_version=AsyncMock(return_value=1))
    image = SimpleNamespace(unfenced_brokers=lambda: [SimpleNamespace(broker_id=node_id) for node_id in (1, 7)])
    monkeypatch.setattr(ConsoleClient, "image", image)
    assert b"No report from broker 7" in (await harness.pages.handle(HttpRequest(path, "", ""))).body


@pytest.mark.parametrize("path", ["/topics", "/status.json"])
async def test_topics_of_another_broker_are_fetched_in_bounded_replies(
    harness: StatusHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    peer = StatusHarness(tmp_path / "peer")
    peer.groups.add(ConsumerGroup("on the peer"))
    for name in [letter * 200 for letter in "ebdac"]:
        harness.host.create(name)
        peer.host.create(name).append(build_batch([(None, b"x")] * 10, timestamp=NOW_MS))

    async def send(frame: bytes, *, principal: str, host: str, node_id: int) -> bytes:
        return await serve_read(peer.context, frame.removeprefix(CONSOLE_READ_PREFIX), principal, "127.0.0.1")

    monkeypatch.setattr(resources, "TOPICS_PER_REPLY", 2)
    monkeypatch.setattr(peer_calls, "MAX_RESPONSE_BYTES", 1_000)
    monkeypatch.setattr(peers, "TIMEOUT_S", 60)
    monkeypatch.setattr(pages, "gather_issues", AsyncMock())
    harness.context.get_forwarder = lambda: SimpleNamespace(send=send)
    image = SimpleNamespace(unfenced_brokers=lambda: [SimpleNamespace(broker_id=node_id) for node_id in (1, 7)])
    monkeypatch.setattr(ConsoleClient, "image", image)
    view = json.loads((await harness.pages.handle(HttpRequest(path, "", "application/json"))).body)
    rows = view["rows"] if path == "/topics" else view["inventory"]["topics"]
    assert [row["record_count"] for row in rows] == [10] * 6
    assert path == "/topics" or {row["group_id"] for row in view["inventory"]["groups"]} == {"g", "on the peer"}


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/groups/large", "/groups/share", "/topics/a"])
async def test_one_group_or_topic_of_another_broker_is_fetched_in_bounded_replies(
    harness: StatusHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    peer, partition_counts = StatusHarness(tmp_path / "peer"), {"a-b": 4, "a": 36, "a.b": 1}
    for name, count in partition_counts.items():
        peer.host.create(name, partitions=count).append(build_batch([(None, b"x")] * 10, timestamp=NOW_MS))
    offsets = {name: dict.fromkeys(reversed(range(count)), 1) for name, count in partition_counts.items()}
    peer.groups.add(ConsumerGroup("large"), offsets)
    peer.groups.add(ShareGroup("share"))
    lags = [SharePartitionLag(name, index, 1, 2) for name, indexes in offsets.items() for index in indexes]
    monkeypatch.setattr("odradek.broker.monitoring.lag.share.read_share_lag", AsyncMock(return_value={"share": lags}))
    monkeypatch.setattr(pages, "gather_issues", AsyncMock())
    monkeypatch.setattr("odradek.broker.web.console.resources._read_settings", AsyncMock(return_value=None))
    request = HttpRequest(path, "", "application/json")
    expected = json.loads((await peer.pages.handle(request)).body)

    async def send(frame: bytes, *, principal: str, host: str, node_id: int) -> bytes:
        return await serve_read(peer.context, frame.removeprefix(CONSOLE_READ_PREFIX), principal, "127.0.0.1")

    image = peer.host.image()
    topics = {
        name: topic._replace(partitions=tuple(each._replace(leader=7) for each in topic.partitions))
        for name, topic in image.topics_by_name.items()
    }
    brokers = {**image.brokers, 7: broker_image(7)}
    image = replace(image, topics_by_name=topics, brokers=brokers)
    monkeypatch.setattr(harness.host, "image", lambda: image)
    monkeypatch.setattr(resources, "_is_led_elsewhere", lambda components, partition: partition.leader == 7)
    monkeypatch.setattr("odradek.broker.web.console.peers.find_coordinator", lambda *_: 7)
    monkeypatch.setattr(groups, "OFFSETS_PER_REPLY", 3)
    monkeypatch.setattr(resources, "PARTITIONS_PER_REPLY", 3)
    monkeypatch.setattr(peer_calls, "MAX_RESPONSE_BYTES", 800)
    monkeypatch.setattr(peers, "TIMEOUT_S", 60)
    harness.context.get_forwarder = lambda: SimpleNamespace(send=send)
    view = json.loads((await harness.pages.handle(request)).body)
    assert {**view, "broker": None} == {**expected, "broker": None}


async def test_list_of_groups_is_bounded_and_prefers_those_with_members(
    harness: StatusHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(groups, "MAX_LIST_BYTES", 100_000)
    monkeypatch.setattr(peer_calls, "MAX_RESPONSE_BYTES", 100_000)
    for index in range(400):
        harness.groups.add(ConsumerGroup(f"{index:1000}"))
    active = ConsumerGroup("last")
    active.members["m"] = ConsumerGroupMember("m")
    harness.groups.add(active)
    rows, error = await call(harness, "read_groups", None)
    assert 200 < len(rows) < 400 and rows[0].group_id == "last" and error
    monkeypatch.setattr(peer_calls, "MAX_RESPONSE_BYTES", 1_000)
    with pytest.raises(HttpError, match="too much"):
        await call(harness, "read_groups", None)


async def test_names_are_shortened_once(harness: StatusHarness) -> None:
    name = "".join(shorten_name("g" * 1_000))
    harness.groups.add(ConsumerGroup(name))
    detail, _ = await call(harness, "read_group_range", name, "")
    assert truncate_view(detail).group.group_id == shorten_name(name) != name
