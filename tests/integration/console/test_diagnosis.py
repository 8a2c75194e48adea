"""Provokes problems on real brokers, and watches them appear in the console and clear. The wall clock is shifted."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import product
from pathlib import Path
from urllib.request import Request, urlopen

import pytest
from confluent_kafka import Consumer
from playwright.sync_api import Browser, Page

from odradek.broker.coordinator.group.consumer_protocol import serialize_assignment
from odradek.broker.security.acl import GROUP_DESCRIBE, TOPIC_DESCRIBE
from odradek.testing.certificates import CertificateAuthority
from tests.integration.console.conftest import SHARED_PROPERTIES, TIMEOUT_S
from tests.integration.console.deployments import Deployment, secure
from tests.integration.console.dom_queries import OVERFLOWING, text
from tests.support.brokers.cluster import open_cluster_factory
from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.tiered import create_tiered_topic, fill_segments, tiered_properties
from tests.support.clients.admin import delete_records
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.groups import RawClassicMember, subscription
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.routing_client import RoutingClient
from tests.support.clients.share_queue import ACCEPT, ShareSessionClient, join_share_group, set_group_configs
from tests.support.clients.tls import store_properties
from tests.support.clients.transactional_producer import RawProducer, write_marker
from tests.support.clients.wire import Struct
from tests.support.faults.corruption import flip_bits
from tests.support.formats import batches
from tests.support.harnesses.clocks import ShiftedClock
from tests.support.runner.ports import free_port

pytestmark = pytest.mark.browser

SESSION_TIMEOUT_MS = 600_000
"""Longer than a test may run, because its members send no heartbeats and its share consumer keeps its records."""
CLOCK_SLOWDOWN = 10
"""A test may run for five minutes, but a problem can change after one minute on the wall clock."""
PROPERTIES = {
    **SHARED_PROPERTIES,
    "odradek.cluster.clock.max.skew.ms": "86400000",  # the test advances only the brokers' clocks
    "group.share.max.record.lock.duration.ms": str(SESSION_TIMEOUT_MS),
    "group.share.record.lock.duration.ms": str(SESSION_TIMEOUT_MS),
    "transaction.partition.verification.enable": "false",  # lets a transaction hang
    "transaction.max.timeout.ms": "900000",
    "odradek.cluster.session.timeout.ms": "20000",
}
RECORD_COUNT = 10
LOAD_PROBLEMS = ("event_loop_lags", "low_disk", "disk_fills_soon", "slow_disk", "slow_produce", "slow_commits")
"""These depend on the machine that runs the tests."""
CLOCK_JUMP_SHIM = """
from odradek.broker.monitoring.lag import history
history.MAX_SAMPLE_GAP_MS = 86_400_000
"""
"""Lets the time that a test skips count as observed."""
FREE_SPACE_SHIM = """
import os
_statvfs = os.statvfs
def statvfs(path):
    real = _statvfs(path)
    free = real.f_blocks // (50 if os.path.exists({flag!r}) else 2)
    return os.statvfs_result((*real[:3], free, free, *real[5:]))
os.statvfs = statvfs
"""


def read_problems(page: Page, path: str = "/", ignored: tuple[str, ...] = LOAD_PROBLEMS) -> list[str]:
    page.goto(path)
    entries = page.locator(".problem[data-kind], .problem li")
    problems = entries.evaluate_all("all => all.map(p => [p.dataset.kind, p.innerText])")
    return [" ".join(content.split()) for kind, content in problems if kind not in ignored]


def wait_for_problems(page: Page, *expected: str, path: str = "/", ignored: tuple[str, ...] = LOAD_PROBLEMS) -> None:
    """Wait until there is exactly one problem for each string, which lists parts of its text with "..." between."""

    def matches() -> bool:
        problems = read_problems(page, path, ignored)
        missing = [each for each in expected if not any(all(map(p.__contains__, each.split("..."))) for p in problems)]
        assert (missing, len(problems)) == ([], len(expected)), "\n".join(problems)
        return True

    eventually(matches, timeout_s=TIMEOUT_S, interval_s=0.2)


class Scene:
    """A deployment whose wall clock the test advances, with clients that stay connected."""

    def __init__(self, deployment: Deployment, clock: ShiftedClock, stack: ExitStack) -> None:
        self.deployment, self._clock, self.stack = deployment, clock, stack
        self._shift_s = 0
        self.client = self.connect("setup")

    def connect(self, client_id: str) -> RoutingClient:
        node = self.deployment.nodes[0]
        return self.stack.enter_context(RoutingClient((node.host, node.port), client_id=client_id))

    def connect_to(self, broker: Struct, client_id: str) -> RawClient:
        return self.stack.enter_context(RawClient((broker.host, broker.port), client_id=client_id))

    def advance(self, seconds: int) -> None:
        self._shift_s += seconds
        self._clock.set(self._shift_s)

    def append(self, topic: str, count: int = RECORD_COUNT, *, delay_s: int = 0) -> None:
        timestamp_ms = self._clock.now_ms() + delay_s * 1000
        self.client.append(topic, batches.from_values(*["value"] * count, timestamp=timestamp_ms))

    def create_topic(self, name: str) -> None:
        self.client.create_topic(name)
        self.append(name)

    def join(self, group: str, topic: str, offset: int) -> RawClassicMember:
        """Return the only member of a classic group, which owns partition 0 and has committed an offset."""
        commit(self.client, group, topic, offset)
        client = self.connect_to(self.client.find_coordinator(group, 0), f"{group}-client")
        protocols = (("range", subscription(topic)),)
        member = RawClassicMember(client, group, protocols, session_timeout_ms=SESSION_TIMEOUT_MS)
        member.become_stable(serialize_assignment({topic: [0]}, subscription=subscription(topic)))
        return member

    def wait_for_lag_samples(self, *groups: str) -> None:
        """Wait until the history of each group has a sample that was taken after this call."""
        start_ms = self._clock.now_ms()
        headers = {"Accept": "application/json", **self.deployment.login_headers("admin")}

        def is_sampled(group: str) -> bool:
            with urlopen(Request(f"{self.deployment.url}/groups/{group}", headers=headers)) as response:
                samples = json.load(response)["lag_history"][:-1]  # the last one is the current lag
            return any(sample["time_ms"] > start_ms for sample in samples)

        eventually(lambda: all(map(is_sampled, groups)), timeout_s=TIMEOUT_S, interval_s=0.5)


@pytest.fixture
def open_page(browser: Browser) -> Iterator[Callable[..., Page]]:
    with ExitStack() as stack:

        def open_page(deployment: Deployment, user: str = "alice", node: int = 0) -> Page:
            url = f"http://{deployment.nodes[node].host}:{deployment.nodes[node].http_port}"
            context = browser.new_context(base_url=url, extra_http_headers=deployment.login_headers(user))
            return stack.enter_context(context).new_page()

        yield open_page


@pytest.fixture(params=["unsecured node", "secured cluster"])
def scene(request: pytest.FixtureRequest, browser: Browser, tmp_path: Path) -> Iterator[Scene]:
    clock = ShiftedClock(tmp_path / "clock", slowdown=CLOCK_SLOWDOWN)
    with (tmp_path / "clock" / "sitecustomize.py").open("a") as shim:
        shim.write(CLOCK_JUMP_SHIM)
    with ExitStack() as stack:
        if request.param == "unsecured node":
            node = BrokerProcess(tmp_path, PROPERTIES, environment=clock.environment)
            stack.callback(node.close)
            node.start()
            deployment = Deployment([node], is_secured=False)
        else:
            make = stack.enter_context(open_cluster_factory(tmp_path, request.getfixturevalue("postgres")))
            cluster = make(PROPERTIES, size=2, start=False, environment=clock.environment)
            for node in cluster.brokers.values():
                secure(node)
            cluster.start()
            deployment = Deployment(list(cluster.brokers.values()), is_secured=True)
        yield Scene(deployment, clock, stack)


@pytest.mark.sampled(one_in=2)
def test_group_and_transaction_problems_appear_and_clear(scene: Scene, open_page: Callable[..., Page]) -> None:
    deployment, client = scene.deployment, scene.client
    deployment.allow("app-", TOPIC_DESCRIBE, GROUP_DESCRIBE)
    for topic in ("app-orders", "app-payments", "app-trimmed", "app-hanging", "app-clicks", "app-queue", "secret"):
        scene.create_topic(topic)

    # These are healthy.
    commit(client, "app-finished", "app-orders", RECORD_COUNT)
    client.create_topic("app-reminders", delivery_mode="scheduled")
    scene.append("app-reminders", delay_s=86_400)
    scene.join("app-waiting", "app-reminders", 0)
    settings = {"group.id": "app-healthy", "auto.offset.reset": "earliest", "auto.commit.interval.ms": 100}
    healthy = Consumer({"bootstrap.servers": deployment.bootstrap, **settings})
    scene.stack.callback(healthy.close)
    healthy.subscribe(["app-orders"])
    assert len(healthy.consume(RECORD_COUNT, TIMEOUT_S)) == RECORD_COUNT

    commit(client, "app-stopped", "app-orders", 1)
    commit(client, "app-hidden-topic", "secret", 1)
    commit(client, "app-late", "app-trimmed", 2)
    delete_records(client, "app-trimmed", 5)
    commit(client, "app-frozen", "app-orders", 4)
    frozen = RawConsumerMember(scene.connect("billing-7"), "app-frozen", "frozen")
    frozen.join("app-orders")
    eventually(lambda: frozen.report_owned() and frozen.assigned)
    scene.client.create_topic("app-empty")
    new, idle = (RawConsumerMember(scene.connect(name), f"app-{name}", name) for name in ("new", "idle"))
    scene.create_topic("app-news")
    new.join("app-news")
    idle.join("app-empty")  # healthy
    slow = scene.join("app-slow", "app-clicks", 1)
    producer = RawProducer(scene.connect("payer"), "payer-1", timeout_ms=900_000).init()
    producer.add_partitions("app-payments", 0)
    producer.send("app-payments", "a", "b")
    blocked = scene.join("app-blocked", "app-payments", RECORD_COUNT)
    hanging = RawProducer(scene.connect("lost"), "lost-1").init()
    hanging.send("app-hanging", "a")
    set_group_configs(deployment, "app-queue", auto_offset_reset="earliest", assignment_interval_ms=0)
    eventually(lambda: join_share_group(scene.connect("worker"), "app-queue", "app-queue") is None)
    worker = scene.stack.enter_context(ShareSessionClient(deployment, "app-queue", "app-queue"))
    eventually(lambda: worker.poll().acquired)
    assert worker.acknowledge((0, 0, ACCEPT)) == 0

    scene.wait_for_lag_samples("app-new")
    scene.append("app-news")
    scene.wait_for_lag_samples(
        "app-new", "app-stopped", "app-queue", "app-slow", "app-blocked", "app-frozen", "app-hidden-topic"
    )
    page = open_page(deployment)
    late = "Group app-late is 3 offsets behind the start of app-trimmed-0"
    wait_for_problems(page, late)

    scene.advance(6 * 60)
    scene.append("app-clicks")
    slow.commit("app-clicks", 2)
    flapper = RawClassicMember(scene.connect_to(client.find_coordinator("app-flapping", 0), "flapper"), "app-flapping")
    for _ in range(6):
        flapper.member_id = ""
        flapper.become_stable()
        scene.advance(4)
        flapper.leave()
        scene.advance(4)
    frozen_text = "app-frozen has committed no progress in app-orders-0...a lag of 6"
    transaction = "A transaction has been open in app-payments-0"
    if not deployment.is_secured:
        transaction += "...--transactionalId=payer-1"
    abort = "abort --topic app-hanging --partition 0 --start-offset 10"
    hanging_text = f"A transaction has been hanging in app-hanging-0...{abort}"
    blocked_text = "app-blocked has committed no progress...partition 0 belongs to an open transaction"
    loop = "app-flapping has rebalanced at least 12 times...left the group...flapper on 127.0.0.1"
    expected = [
        *(late, frozen_text, "app-blocked has committed no progress", transaction, loop),
        "app-new has committed no progress in app-news-0",
        "app-stopped has committed no progress in app-orders-0...a lag of 9",
        "app-queue has not moved its start offset in app-queue-0...a lag of 9",
        "app-slow is at least...behind in app-clicks, with a lag of 18",
    ]
    if not deployment.is_secured:  # in a cluster, a transaction hangs only after transaction.max.timeout.ms
        expected += [hanging_text, "app-hidden-topic has committed no progress in secret"]
    wait_for_problems(page, *expected)
    assert ("secret" in text(page), "payer-1" in text(page)) == (not deployment.is_secured,) * 2
    assert "≤ 20" in page.locator("#groups-table tr", has_text="app-new").inner_text()
    page.set_viewport_size({"width": 375, "height": 740})
    assert page.evaluate(OVERFLOWING) == []
    marked = page.locator("#groups-table tr", has_text="has a problem").locator("th").all_inner_texts()
    assert "app-frozen" in marked and "app-healthy" not in marked
    page.get_by_role("link", name="Group app-frozen").click()
    assert "billing-7" in text(page, "#offsets")
    wait_for_problems(page, blocked_text, transaction, path="/topics/app-payments")
    if deployment.is_secured:
        wait_for_problems(open_page(deployment, node=1), *expected)
        wait_for_problems(open_page(deployment, "admin"), "has committed no progress in secret", path="/topics/secret")

    # Committing the same offset again is no progress. Failing requests are stated.
    row = {"partition_index": 0, "committed_offset": 4}
    values = {"group_id": frozen.group, "member_id": "frozen", "topics": [{"name": "app-orders", "partitions": [row]}]}
    frozen.client.request("offset_commit", 9, generation_id_or_member_epoch=frozen.epoch, **values)
    wait_for_problems(page, frozen_text, path="/groups/app-frozen")
    for _ in range(3):
        frozen.client.request("offset_commit", 9, generation_id_or_member_epoch=frozen.epoch + 1, **values)
    wait_for_problems(page, "OffsetCommit requests...3 times with STALE_MEMBER_EPOCH", path="/groups/app-frozen")

    frozen.leave()
    new.leave()
    commit(client, "app-new", "app-news", 2 * RECORD_COUNT)
    assert producer.finish(commit=True) == 0
    eventually(lambda: client.end_offset("app-payments") == RECORD_COUNT + 3)
    blocked.commit("app-payments", RECORD_COUNT + 3)
    slow.commit("app-clicks", 2 * RECORD_COUNT)
    assert worker.acknowledge((1, RECORD_COUNT - 1, ACCEPT)) == 0
    commit(client, "app-hidden-topic", "secret", RECORD_COUNT)
    commit(client, "app-late", "app-trimmed", RECORD_COUNT)
    for group in ("app-stopped", "app-frozen"):
        commit(client, group, "app-orders", RECORD_COUNT)
    scene.advance(11 * 60)
    wait_for_problems(page, hanging_text)
    operator = scene.connect_to(client.find_leader("app-hanging"), "operator")
    assert write_marker(operator, "app-hanging", hanging.producer_id, hanging.epoch) == 0
    wait_for_problems(page)


def test_fetches_and_reasons_of_clients_are_shown(scene: Scene, open_page: Callable[..., Page]) -> None:
    """Two partitions per topic, so that the coordinator of a cluster leads only some of them."""
    members, deployment = {}, scene.deployment
    scene.client.create_topic("orders", 2)
    for index in range(2):
        scene.client.append("orders", batches.from_values(*["value"] * RECORD_COUNT), partition=index)
    for group, offsets in (("idle", [RECORD_COUNT]), ("slow", [0, 7])):
        client = scene.connect_to(scene.client.find_coordinator(group, 0), group)
        fetch_offsets = partial(client.request, "offset_fetch", 5, group_id=group, topics=None)
        eventually(lambda call=fetch_offsets: call().error_code == 0, timeout_s=TIMEOUT_S)  # the coordinator has loaded
        protocols = (("range", subscription("orders")),)
        members[group] = RawClassicMember(client, group, protocols, session_timeout_ms=SESSION_TIMEOUT_MS)
        members[group].become_stable(serialize_assignment({"orders": [0, 1]}, subscription=subscription("orders")))
        fetcher = scene.connect(group)
        for offset, index in product(offsets, range(2)):
            fetcher.fetch("orders", offset, partition=index)
    page = open_page(deployment, "admin")

    def read_fetched_offsets() -> list[int | None]:
        response = page.request.get("/groups/slow", headers={"Accept": "application/json"})
        return [row["fetched_offset"] for row in response.json()["offsets"]]

    eventually(lambda: read_fetched_offsets() == [7, 7], timeout_s=TIMEOUT_S)
    page.goto("/groups/slow/skip")
    assert page.get_by_role("cell", name="7", exact=True).count() == 2
    other = scene.connect("slow")
    other.fetch("orders", 3, partition=1)
    eventually(lambda: read_fetched_offsets() == [7, None], timeout_s=TIMEOUT_S)
    other.close()
    eventually(lambda: read_fetched_offsets() == [7, 7], timeout_s=TIMEOUT_S, interval_s=0.5)

    scene.wait_for_lag_samples("idle", "slow")
    scene.advance(7 * 60)
    slow, reason = members["slow"], "consumer poll timeout has expired."
    slow.client.request("leave_group", 5, group_id="slow", members=[{"member_id": slow.member_id, "reason": reason}])
    expected = f"slow has committed no progress in orders-0, orders-1... 20. Cause...“{reason}”...max.poll.records"
    wait_for_problems(page, expected)
    scene.wait_for_lag_samples("slow")
    wait_for_problems(page, expected, path="/groups/slow")
    assert reason in text(page, "#rebalances")


@pytest.mark.sampled(one_in=2)
def test_request_errors_name_api_topic_and_client(deployment: Deployment, user_page: Page) -> None:
    deployment.allow("errors-", TOPIC_DESCRIBE)
    with RoutingClient((deployment.nodes[0].host, deployment.nodes[0].port), client_id="<b>app") as client:
        for topic in ("errors-own", "hidden-errors"):
            client.create_topic(topic, max_message_bytes="200")
            for _ in range(2):
                client.produce(topic, batches.of_size(500))
            client.fetch(topic, 99)
        client.socket.sendall(b"\x16\x03\x01\x02\x00")
        client.expect_close()
    user_page.goto("/")
    rows = [" ".join(row.split()) for row in user_page.locator("#request-errors tbody tr").all_inner_texts()]
    sender = "another user" if deployment.is_secured else "<b>app 127.0.0.1"
    for error, api, count in (("MESSAGE_TOO_LARGE", "Produce", 2), ("OFFSET_OUT_OF_RANGE", "Fetch", 1)):
        assert any(
            row.startswith(error) and f"{api} errors-own {sender}" in row and f" {count} " in row for row in rows
        )
    for restricted in ("hidden-errors", "TLS handshake on a listener without TLS"):
        assert any(restricted in row for row in rows) != deployment.is_secured


def test_storage_and_certificate_problems_appear_and_clear(open_page: Callable[..., Page], tmp_path: Path) -> None:
    clock, authority, store, low_disk = (
        ShiftedClock(tmp_path / "clock"),
        CertificateAuthority(),
        tmp_path / "store",
        tmp_path / "low",
    )
    with (tmp_path / "clock" / "sitecustomize.py").open("a") as shim:
        shim.write(FREE_SPACE_SHIM.format(flag=str(low_disk)))
    properties = {
        **tiered_properties(store),
        **store_properties(tmp_path, authority),
        "odradek.ssl.reload.interval.ms": "100",
    }
    broker = BrokerProcess(tmp_path, properties, environment=clock.environment)
    broker.properties["listeners"] += f",SSL://{broker.host}:{free_port()}"
    keystore = Path(properties["ssl.keystore.location"])
    authority.issue_server(not_after=datetime.now(UTC) + timedelta(days=5)).write_keystore(keystore)
    with ExitStack() as stack:
        stack.callback(broker.close)
        broker.start()
        with broker.connect() as client:
            for topic in ("damaged", "lost"):
                client.create_topic(topic)
                for _ in range(3):
                    client.append(topic, batches.of_size(200))
        broker.stop()
        flip_bits(next((broker.data_directory / "damaged-0").glob("*.log")), 300)
        shutil.rmtree(broker.data_directory / "lost-0")
        low_disk.touch()
        broker.start()
        client = stack.enter_context(broker.connect())
        create_tiered_topic(client, "tiered")
        client.fetch("damaged", 0)
        store.rename(tmp_path / "unmounted")
        fill_segments(client, "tiered", 2)
        clock.set(31 * 60)
        page, ignored = (
            open_page(Deployment([broker], is_secured=False)),
            ("event_loop_lags", "disk_fills_soon", "server_errors"),
        )
        wait_for_problems(
            page,
            "Consumers of damaged-0 stop at the lost offsets 1-1...lost.offsets.accepted=[0:1-1]",
            "The log of damaged-0 is damaged...odradek repair",
            "lost-0 is damaged and offline: the partition directory is missing",
            "has 2% free space",
            "The certificate of the listener SSL expires in 4 d",
            "The object store is unavailable...tiered-0 cannot be copied...of tiered-0 have waited for up to 31 min",
            ignored=ignored,
        )
        (tmp_path / "unmounted").rename(store)
        low_disk.unlink()
        authority.issue_server().write_keystore(keystore)
        for topic in ("damaged", "lost"):
            client.delete_topic(topic)
        wait_for_problems(page, ignored=ignored)
