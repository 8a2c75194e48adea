"""Readers that run on another broker, and the pages that combine their results."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import AsyncMock

import pytest

from odradek.broker.api.forwarding import CONSOLE_READ_PREFIX, ForwardingError, RequestForwarder
from odradek.broker.coordinator.errors import CoordinatorLoadInProgress
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.share.group import ShareGroup
from odradek.broker.monitoring.lag.share import SharePartitionLag
from odradek.broker.runtime.names import shorten_name
from odradek.broker.web.console import pages, peer_calls, peers
from odradek.broker.web.console.client import ConsoleClient, Throttles
from odradek.broker.web.console.model import TopicRow
from odradek.broker.web.console.peers import READERS, compute_version, decode_reply, serve_read
from odradek.broker.web.console.readers import groups, resources
from odradek.broker.web.console.resources import merge_topics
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


async def call(harness: StatusHarness, name: str, *args: Any, version: str = "") -> Any:
    reader = READERS.get(name, READERS["read_group"])
    version = version or compute_version(reader)
    reply = await serve_read(harness.context, json.dumps([version, name, *args]).encode(), "User:a", "127.0.0.1")
    return decode_reply(reader, reply)


@pytest.mark.parametrize(
    ("name", "args"),
    [
        ("read_broker_traffic", []),
        ("read_group", ["g"]),
        ("read_group", ["unknown"]),
        ("read_group_range", ["g", ""]),
        ("read_groups", [None]),
        ("read_hosted_topics", []),
        ("read_inventory", []),
        ("read_partition_range", ["t", ""]),
        ("read_record_timestamps", [["t", "t"], [0, 1], [4, 0]]),
        ("read_retention", ["t", 0, 3, 1]),
        ("read_topic", ["t"]),
        ("read_topic_range", [""]),
        ("read_unread_groups", ["t", [0], [0], [9]]),
    ],
)
async def test_result_equals_that_of_a_local_call(harness: StatusHarness, name: str, args: list[Any]) -> None:
    assert repr(await call(harness, name, *args)) == repr(await READERS[name](harness.context, HttpUser(), *args))


@pytest.mark.parametrize(
    ("name", "args"),
    [("open", []), ("read_group", []), ("read_group", [1]), ("read_record_timestamps", [["t"], [[]], [0]])],
)
async def test_malformed_call_is_rejected(harness: StatusHarness, name: str, args: list[Any]) -> None:
    with pytest.raises(HttpError, match="malformed"):
        await call(harness, name, *args)


async def test_errors_reach_the_caller(harness: StatusHarness) -> None:
    with pytest.raises(HttpError, match="versions"):
        await call(harness, "read_group", "g", version="0")
    harness.groups.error = CoordinatorLoadInProgress("loading")
    with pytest.raises(HttpError, match="loading"):
        await call(harness, "read_group", "g")


def test_version_of_a_reader_changes_only_with_its_types() -> None:
    def compute(name: str, **fields: type) -> str:
        async def reader() -> None: ...

        result = list[NamedTuple(name, list(fields.items()))] | None
        reader.__annotations__ = {"components": Any, "user": HttpUser, "return": result}
        return compute_version(reader)

    assert compute("Row", a=int) == compute("Renamed", a=int)
    variants = [{"a": int}, {"a": str}, {"a": int, "b": int}, {"b": int, "a": int}]
    assert len({compute("Row", **fields) for fields in variants}) == len(variants)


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
async def test_page_names_an_unreachable_broker(
    harness: StatusHarness, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    async def send(frame: bytes, **_: Any) -> bytes:
        raise ForwardingError("unreachable")

    monkeypatch.setattr(pages, "gather_issues", AsyncMock())
    harness.context.get_forwarder = lambda: SimpleNamespace(send=send, negotiate_version=AsyncMock(return_value=1))
    image = SimpleNamespace(unfenced_brokers=lambda: [SimpleNamespace(broker_id=node_id) for node_id in (1, 7)])
    monkeypatch.setattr(ConsoleClient, "image", image)
    assert b"No report from broker 7" in (await harness.pages.handle(HttpRequest(path, "", ""))).body


@pytest.mark.parametrize("path", ["/topics", "/status.json"])
@pytest.mark.parametrize("is_earlier_release", [False, True])
async def test_topics_of_another_broker_are_fetched_in_bounded_replies(
    harness: StatusHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, is_earlier_release: bool
) -> None:
    peer = StatusHarness(tmp_path / "peer")
    peer.groups.add(ConsumerGroup("on the peer"))
    for name in [letter * 200 for letter in "ebdac"]:
        harness.host.create(name)
        peer.host.create(name).append(build_batch([(None, b"x")] * 10, timestamp=NOW_MS))

    async def send(frame: bytes, *, principal: str, host: str, node_id: int) -> bytes:
        if is_earlier_release and b"read_topic_range" in frame:
            return json.dumps(["503 Service Unavailable", "the brokers run different versions of Odradek"]).encode()
        return await serve_read(peer.context, frame.removeprefix(CONSOLE_READ_PREFIX), principal, "127.0.0.1")

    monkeypatch.setattr(resources, "TOPICS_PER_REPLY", 2)
    monkeypatch.setattr(peer_calls, "MAX_RESPONSE_BYTES", 10_000 if is_earlier_release else 1_000)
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
@pytest.mark.parametrize("is_earlier_release", [False, True])
async def test_one_group_or_topic_of_another_broker_is_fetched_in_bounded_replies(
    harness: StatusHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, is_earlier_release: bool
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
        if is_earlier_release and b"_range" in frame:
            return json.dumps(["400 Bad Request", "malformed console request"]).encode()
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
    monkeypatch.setattr(peer_calls, "MAX_RESPONSE_BYTES", 100_000 if is_earlier_release else 800)
    monkeypatch.setattr(peers, "TIMEOUT_S", 60)
    harness.context.get_forwarder = lambda: SimpleNamespace(send=send)
    view = json.loads((await harness.pages.handle(request)).body)
    assert {**view, "broker": None} == {**expected, "broker": None}


async def test_list_of_groups_is_bounded_and_divided_among_tenants(
    harness: StatusHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(groups, "MAX_LIST_BYTES", 100_000)
    monkeypatch.setattr(peer_calls, "MAX_RESPONSE_BYTES", 100_000)
    for index in range(400):
        harness.groups.add(ConsumerGroup(f"{index:1000}", "heavy"))
    harness.groups.add(ConsumerGroup("last", "light"))
    rows, error = await call(harness, "read_groups", None)
    assert peer_calls.ROWS_PER_CHUNK < len(rows) < 400 and rows[-1].group_id == "last" and error
    monkeypatch.setattr(peer_calls, "MAX_RESPONSE_BYTES", 1_000)
    with pytest.raises(HttpError, match="too much"):
        await call(harness, "read_groups", None)


async def test_names_are_shortened_once_whichever_release_replies(harness: StatusHarness) -> None:
    reader, name = READERS["read_group"], "".join(shorten_name("g" * 1_000))
    harness.groups.add(ConsumerGroup(name))
    old_reply = json.dumps(["", await reader(harness.context, HttpUser(), name)]).encode()
    for detail in (decode_reply(reader, old_reply), await call(harness, "read_group", name)):
        assert truncate_view(detail).group.group_id == shorten_name(name) != name
