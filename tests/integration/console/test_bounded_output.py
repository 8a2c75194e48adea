"""Every page of the console, in HTML and JSON, after clients have chosen the longest text wherever they can.

Each page is requested from both brokers of a cluster, so it is built from local state once and from a reply once.
"""

from __future__ import annotations

import html
import json
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

import pytest

from odradek.broker.coordinator.group.consumer_protocol import serialize_assignment
from odradek.broker.runtime.names import shorten_name
from odradek.broker.web.console import FormPath, PagePath
from odradek.broker.web.console.pagination import ROWS_PER_PAGE, encode_path_segment
from odradek.broker.web.console.truncation import MAX_TEXT_LENGTH
from tests.integration.console.conftest import SHARED_PROPERTIES
from tests.integration.console.deployments import PASSWORD, secure
from tests.support.brokers.cluster import open_cluster_factory
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.admin import SET, delete_records, incremental_alter_configs
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import RawClassicMember, subscription
from tests.support.clients.http_client import basic
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.routing_client import RoutingClient
from tests.support.clients.share_queue import join_share_group
from tests.support.clients.transactional_producer import RawProducer
from tests.support.formats import batches

JSON, HTML = "application/json", "text/html"
MAX_PAGE_BYTES = 256 * 1024
TOPIC, PARTITIONS = "t" * 249, list(range(ROWS_PER_PAGE + 1))


def fill(ending: str, length: int = 32_767) -> str:
    """Return text of `length` bytes. All such texts have the same beginning, which needs escaping."""
    return '<"/\x01é' + ending.rjust(length - 6, "9")


IDLE_GROUPS = (fill("a"), fill("b"), "".join(shorten_name(fill("a"))), "\x01" * 32_767)
"""The third one imitates the way in which the first one is shown."""
CLASSIC_GROUP = fill("classic")
GROUPS = (CLASSIC_GROUP, fill("consumer"), fill("share"), *IDLE_GROUPS)
QUERIES = {
    PagePath.RECORD: "?partition=0&offset=9",
    FormPath.RESET_OFFSETS: "?strategy=latest",
    FormPath.DELETE_RECORDS: "?strategy=latest&partitions=0",
}


def fetch(node: BrokerProcess, path: str, accept: str = HTML, form: bytes | None = None, user: str = "admin") -> str:
    headers = {"Accept": accept, "Authorization": basic(user, PASSWORD), "Sec-Fetch-Site": "same-origin"}
    with urlopen(Request(f"http://{node.host}:{node.http_port}{path}", form, headers), timeout=60) as response:
        return response.read().decode()


def populate(node: BrokerProcess, stack: ExitStack) -> None:
    client_id, data = fill("client"), fill("record").encode()
    client = stack.enter_context(RoutingClient((node.host, node.port), client_id=client_id))
    client.create_topic(TOPIC, len(PARTITIONS))
    replicas = [("leader.replication.throttled.replicas", SET, "0:" + "9" * 32_000)]
    assert incremental_alter_configs(client, TOPIC, replicas).error_code == 0
    for _ in range(10):
        client.append(TOPIC, batches.build([batches.Record(data, data, [(data, data)], time.time_ns() // 10**6)]))
    delete_records(client, TOPIC, 5)  # the groups miss records, which is reported as a problem
    for group in IDLE_GROUPS:
        commit(client, group, TOPIC, 1, metadata=fill("metadata", 4096))

    for group in (fill("consumer"), fill("share")):  # waits for their coordinators
        eventually(lambda key=group: client.request("offset_fetch", 5, group_id=key, topics=None).error_code == 0)
    coordinator = client.find_coordinator(CLASSIC_GROUP, 0)
    connection = stack.enter_context(RawClient((coordinator.host, coordinator.port), client_id=client_id))
    protocols = ((fill("protocol"), subscription(TOPIC)),)
    commit(client, CLASSIC_GROUP, TOPIC, 1)
    member = RawClassicMember(
        connection, CLASSIC_GROUP, protocols, fill("instance", 32_700), session_timeout_ms=600_000
    )
    member.become_stable(
        serialize_assignment({TOPIC: PARTITIONS, fill("topic", 15_000): [0]}, subscription=subscription())
    )
    for index in PARTITIONS:
        topic = {"name": TOPIC, "partitions": [{"partition_index": index, "committed_offset": 0}]}
        assert member.commit(TOPIC, 0, topics=[topic]) == 0
    consumer = RawConsumerMember(client, fill("consumer"), fill("member"), fill("instance"))
    assert consumer.join(TOPIC, rack_id=fill("rack")).error_code == 0
    client.create_topic("queue")
    join_share_group(client, fill("share"), "queue")
    RawProducer(client, fill("transaction"), timeout_ms=600_000).init().add_partitions(TOPIC, 1)

    # Request errors, a failed login and a denial.
    client.metadata([fill("topic")])
    assert member.commit(TOPIC, 0, member_id="unknown") != 0
    for user in (fill("user", 5_000), "alice"):
        with suppress(HTTPError):
            fetch(node, "/groups/" + "9" * 2_000, user=user)
    eventually(lambda: "group_loses_records" in fetch(node, "/status.json"), timeout_s=60, interval_s=1)


@pytest.fixture
def nodes(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[list[BrokerProcess]]:
    with open_cluster_factory(tmp_path, request.getfixturevalue("postgres")) as make, ExitStack() as stack:
        properties = {"odradek.cluster.session.timeout.ms": "30000", "auto.leader.rebalance.enable": "false"}
        cluster = make(SHARED_PROPERTIES | properties, size=2, start=False)
        nodes = list(cluster.brokers.values())
        for node in nodes:
            secure(node)
        cluster.start()
        populate(nodes[0], stack)
        yield nodes


def count_longest_list(value: object) -> int:
    items = list(value.values()) if isinstance(value, dict) else value if isinstance(value, list) else []
    row_count = sum(isinstance(item, dict) for item in items) if isinstance(value, list) else 0
    return max([row_count, *map(count_longest_list, items)])


def check_pages(node: BrokerProcess) -> None:
    for route in (*PagePath, *FormPath, "/metrics"):
        for name in GROUPS[:3] if route == PagePath.GROUP else [CLASSIC_GROUP if "groups" in route else TOPIC]:
            path = route.replace("*", encode_path_segment(name)) + QUERIES.get(route, "")
            for accept in (JSON, HTML):
                body = fetch(node, path, accept)
                assert route == "/metrics" or len(body) < MAX_PAGE_BYTES, (route, accept)
                assert route == PagePath.RECORD or body.count("9" * MAX_TEXT_LENGTH) == 0, (route, accept)
                if body[0] != "{":  # also if the page has no JSON form
                    break
                assert count_longest_list(json.loads(body)) <= ROWS_PER_PAGE, route
    for path, field in (
        (f"/topics/{TOPIC}", "partitions"),
        (f"/groups/{encode_path_segment(CLASSIC_GROUP)}", "offsets"),
    ):
        last_page = json.loads(fetch(node, f"{path}?page=2", JSON))
        assert ([row["partition"] for row in last_page[field]], last_page["page_count"]) == ([ROWS_PER_PAGE], 2)


def check_links_and_actions(node: BrokerProcess, offsets: list[int]) -> None:
    """Reset each of the similar groups to its own offset, and read the offsets with their full ids."""
    links = set(re.findall(r'href="(/groups/[^"]+)"', fetch(node, "/groups")))
    assert links == {f"/groups/{encode_path_segment(group)}" for group in GROUPS} and len(links) == len(GROUPS)
    for group, offset in zip(IDLE_GROUPS, offsets, strict=True):
        path = f"/groups/{encode_path_segment(group)}"
        (link,) = re.findall(r'href="([^"]+/reset-offsets)"', fetch(node, path))
        preview = fetch(node, f"{link}?strategy=offset&value={offset}")
        ((action, plan),) = re.findall(r'method="post" action="([^"]+)".*?"plan" value="([^"]+)"', preview, re.DOTALL)
        fetch(node, action, form=urlencode({"plan": html.unescape(plan)}).encode())
        with pytest.raises(HTTPError, match="404"):
            fetch(node, path, user="alice")
    with RoutingClient((node.host, node.port)) as client:
        responses = [client.request("offset_fetch", 5, group_id=group, topics=None) for group in IDLE_GROUPS]
    assert [each.topics[0].partitions[0].committed_offset for each in responses] == offsets


def test_every_page_is_bounded_and_links_reach_their_own_group(nodes: list[BrokerProcess]) -> None:
    for node in nodes:
        check_pages(node)
    for node, offsets in zip(nodes, ([5, 6, 7, 8], [9, 8, 6, 5]), strict=True):
        check_links_and_actions(node, offsets)
