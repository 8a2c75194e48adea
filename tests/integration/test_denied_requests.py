"""A denied request causes no work and holds nothing, whether or not its resources exist.

The tests are generated from the tables of Kafka routes and console pages. They count effects instead of measuring time.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from http.client import HTTPConnection
from types import coroutine
from typing import Any
from urllib.parse import urlsplit

import pytest

from odradek.broker.api.forwarding import RequestForwarder
from odradek.broker.api.routes import ROUTES
from odradek.broker.cluster.controller import SharedController
from odradek.broker.cluster.host import ClusterHosting
from odradek.broker.coordinator.runtime.runtime import CoordinatorRuntime
from odradek.broker.metadata.controller.quorum_controller import QuorumController
from odradek.broker.network.route import RequestContext, Route
from odradek.broker.partition.purgatory import DelayedOperation
from odradek.broker.remote.reader import RemoteLogReader
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.security.acl import AclOperation, AclPermissionType, PatternType, ResourceType
from odradek.broker.server import broker as broker_module
from odradek.broker.server.handlers import build_routes
from odradek.broker.web.console import FormPath, PagePath, pages
from odradek.config.keys.security import STANDARD_AUTHORIZER
from odradek.testing import EmbeddedBroker
from tests.support.checkers.acl_matrix import requests
from tests.support.checkers.acl_matrix.requests import MISSING, OTHER, SCRATCH, TOPIC
from tests.support.clients import sasl, wire
from tests.support.clients.http_client import basic
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches

pytestmark = pytest.mark.pure  # compiled callers would bypass the patched methods

PASSWORD = "password"
GRANTS = {"nobody": None, "owner": AclOperation.ALL, "observer": AclOperation.DESCRIBE}
"""Each user's only ACL, which is for TOPIC and EMPTY_GROUP."""
PROPERTIES = sasl.sasl_properties(dict.fromkeys(("admin", *GRANTS), PASSWORD)) | {
    "authorizer.class.name": STANDARD_AUTHORIZER,
    "super.users": "User:admin",
    "auto.leader.rebalance.enable": "false",
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
}
COUNTED_METHODS = {
    QuorumController: ("refresh", "_execute"),
    SharedController: ("refresh", "_execute"),
    ClusterHosting: ("on_produce_rejected",),
    CoordinatorRuntime: ("get_shard", "schedule", "execute", "submit"),
    RemoteLogReader: ("read",),
}
"""Work that may need neither a wait nor a task, unlike a call of a disk, a database, a store or another broker."""
CONSOLE_FUNCTIONS = ((pages, "gather_issues"), (RequestForwarder, "_send_locally"), (RequestForwarder, "_send_to_peer"))


class EffectCounter:
    """Counts what the handlers do for the users in GRANTS."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.effects: Counter[str] = Counter()
        self._handler_thread: int | None = None
        patch.setattr(broker_module, "build_routes", self._build_routes)
        for owner, names in COUNTED_METHODS.items():
            for name in names:
                patch.setattr(owner, name, self._count_calls(getattr(owner, name)))
        for owner, name in CONSOLE_FUNCTIONS:
            patch.setattr(owner, name, self._count_calls(getattr(owner, name), is_console=True))

    def _count_calls(self, method: Callable[..., Any], is_console: bool = False) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            if is_console or self._handler_thread == threading.get_ident():
                self.effects[method.__name__] += 1
            return method(*args, **kwargs)

        return call

    def _build_routes(self, **parts: Any) -> tuple[Any, ...]:
        routes, *handlers = build_routes(**parts)
        handle = partial(self._handle, parts["runtime"].limits)
        return {key: replace(route, handler=partial(handle, route)) for key, route in routes.items()}, *handlers

    async def _handle(self, limits: ResourceLimits, route: Route, request: Any, context: RequestContext) -> Any:
        async def run() -> Any:
            result = route.handler(request, context)
            return await result if hasattr(result, "__await__") else result

        return await (self._observe(run(), limits) if context.principal.removeprefix("User:") in GRANTS else run())

    @coroutine
    def _observe(self, handler: Any, limits: ResourceLimits) -> Generator[Any, None, Any]:
        while True:
            tasks, usage = asyncio.all_tasks(), {limit: limit.used for limit in limits}
            self._handler_thread = threading.get_ident()
            try:
                awaited = handler.send(None)
            except StopIteration as stop:
                self.effects["wait"] += isinstance(stop.value, DelayedOperation)
                return stop.value
            finally:
                self._handler_thread = None
                self.effects["task"] += len(asyncio.all_tasks() - tasks)
                self.effects.update({limit.name: limit.used - used for limit, used in usage.items()})
            self.effects["wait"] += awaited is not None  # None only ends a time slice
            yield awaited

    def count(self, action: Callable[[], object]) -> Counter[str]:
        self.effects.clear()
        action()
        return +self.effects


class Node:
    """A broker with topics, groups, transactional ids and the ACLs of GRANTS."""

    def __init__(self, broker: EmbeddedBroker, counter: EffectCounter) -> None:
        self.broker, self.counter = broker, counter
        with self.connect("admin") as admin:
            self.topic_ids = {name: admin.create_topic(name, 2) for name in (TOPIC, OTHER, SCRATCH)}
            for topic in (TOPIC, OTHER):
                for partition in range(2):
                    admin.append(topic, batches.from_values("v"), partition)
            for group in (requests.CLASSIC_GROUP, requests.EMPTY_GROUP, OTHER):
                commit(admin, group, TOPIC, 1)
            eventually(lambda: admin.request("find_coordinator", 1, key=OTHER, key_type=1).error_code == 0)
            values = {"transactional_id": requests.TRANSACTIONAL_ID, "transaction_timeout_ms": 60_000}
            eventually(lambda: admin.request("init_producer_id", 1, **values).error_code == 0)
            creations = [
                {"resource_type": resource_type, "resource_name": name, "resource_pattern_type": PatternType.LITERAL}
                | {"principal": f"User:{user}", "host": "*"}
                | {"operation": operation, "permission_type": AclPermissionType.ALLOW}
                for resource_type, name in ((ResourceType.TOPIC, TOPIC), (ResourceType.GROUP, requests.EMPTY_GROUP))
                for user, operation in GRANTS.items()
                if operation is not None
            ]
            assert not any(row.error_code for row in admin.request("create_acls", 3, creations=creations).results)
        self._requests = requests.build_requests(self.topic_ids, str(broker.data_dir))
        plain = self._requests[0]
        data = [{"index": 9, "records": batches.from_values("v", base_sequence=0, **requests.UNKNOWN_PRODUCER)}]
        topics = [topic | {"partition_data": data} for topic in plain.values["topic_data"]]
        self._requests.append(plain._replace(title="idempotent", values=plain.values | {"topic_data": topics}))

    def connect(self, user: str) -> RawClient:
        host, port = self.broker.bootstrap_servers.rsplit(":", 1)
        return sasl.connect((host, int(port)), user, PASSWORD)

    def list_requests(self, route: Route) -> list[requests.Request]:
        found = [request for request in self._requests if request.api == route.api_key.name.lower()]
        assert found
        return found

    def count_effects(self, client: RawClient, request: requests.Request, version: int) -> Counter[str]:
        values = requests.prune(wire.request_schema(request.api, version), request.values)
        return self.counter.count(lambda: client.request(request.api, version, **values))


@pytest.fixture(scope="module", params=["single", "cluster"])
def node(request: pytest.FixtureRequest) -> Iterator[Node]:
    with ExitStack() as stack:
        counter, properties = EffectCounter(stack.enter_context(pytest.MonkeyPatch.context())), PROPERTIES
        if request.param == "cluster":
            properties = properties | {
                "odradek.cluster.session.timeout.ms": "30000",
                "controlled.shutdown.enable": "false",
            }
            properties = request.getfixturevalue("module_cluster_factory")(properties, size=0).properties
        node = Node(stack.enter_context(EmbeddedBroker(properties | {"node.id": "1"}, in_process=True)), counter)
        if request.param == "cluster":
            stack.enter_context(EmbeddedBroker(properties | {"node.id": "2"}, in_process=True))
            with node.connect("admin") as admin:
                eventually(lambda: len(admin.metadata([]).brokers) == 2)
        yield node


def test_denied_request_has_no_effect(node: Node) -> None:
    with node.connect("nobody") as client:
        found = {
            (request.api, request.title, version): effects
            for route in ROUTES.values()
            if route.permissions
            for request in node.list_requests(route)
            for version in (route.min_accepted_version, route.max_version)
            if version in request.versions and (effects := node.count_effects(client, request, version))
        }
    assert found == {}


def remove_denied_topics(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: remove_denied_topics(item) for key, item in value.items()}
    if isinstance(value, list):
        return [
            remove_denied_topics(row)
            for row in value
            if not isinstance(row, dict) or row.get("name") not in (MISSING, OTHER)
        ]
    return value


def test_denied_topics_add_no_work_to_an_allowed_request(node: Node) -> None:
    """The oldest versions name topics. An unknown id needs a refresh, because it may belong to an allowed one."""
    counted = {name for names in COUNTED_METHODS.values() for name in names}
    with node.connect("owner") as client:
        client.client_id = "adminclient-1"  # every commit is then audited, and not only the connection's first one
        for route in filter(lambda route: route.permissions, ROUTES.values()):
            for request in node.list_requests(route):
                reduced = request._replace(values=remove_denied_topics(request.values))
                if reduced != request and (version := route.min_accepted_version) in request.versions:
                    added = node.count_effects(client, request, version) - node.count_effects(client, reduced, version)
                    assert not counted & added.keys(), request[:2]


def test_denied_transactional_id_prevents_the_wait_for_an_allowed_partition(node: Node) -> None:
    batch = batches.from_values("v", attributes=batches.TRANSACTIONAL, base_sequence=0, **requests.UNKNOWN_PRODUCER)
    with node.connect("owner") as client:
        assert not node.counter.count(lambda: client.produce(TOPIC, batch, 9, transactional_id=OTHER))


def test_allowed_listing_refreshes_the_metadata(node: Node) -> None:
    with node.connect("owner") as client:
        assert node.counter.count(lambda: client.metadata(None))["refresh"] == 1


def test_allowed_commit_reaches_the_coordinator(node: Node) -> None:
    with node.connect("owner") as client:
        assert node.counter.count(lambda: commit(client, requests.EMPTY_GROUP, TOPIC, 1))["schedule"]


def request_page(node: Node, user: str, path: str, form: str | None) -> tuple[int, Counter[str]]:
    """Return the status and the effects of a GET request, or of a POST request if there is a form."""
    headers = {"Authorization": basic(user, PASSWORD), "Accept": "text/html", "Sec-Fetch-Site": "same-origin"}
    headers["Content-Type"] = "application/x-www-form-urlencoded"
    node.counter.effects.clear()
    with closing(HTTPConnection(urlsplit(node.broker.http_url).netloc, timeout=60)) as web:
        web.request("GET" if form is None else "POST", path, form, headers)
        return web.getresponse().status, +node.counter.effects


@pytest.mark.parametrize("route", [route for route in (*PagePath, *FormPath) if "*" in route])
def test_denied_page_has_no_effect(node: Node, route: str) -> None:
    for name in (OTHER, MISSING):
        for form in (None, "") if isinstance(route, FormPath) else (None,):
            assert request_page(node, "observer", route.replace("*", name), form) == (404, {})
    name = TOPIC if route.startswith("/topics") else requests.EMPTY_GROUP
    status, effects = request_page(node, "observer", route.replace("*", name), None)
    assert (status, bool(effects)) in ((200, True), (403, False))


def test_denied_action_stays_on_the_broker_that_authorizes_it(node: Node) -> None:
    with node.connect("admin") as admin:
        assignments = [{"broker_ids": [len(admin.metadata([]).brokers)]}]
        grown = {"name": TOPIC, "count": 3, "assignments": assignments}
        assert not admin.request("create_partitions", 3, topics=[grown], **requests.TIMEOUT).results[0].error_code
    form = f"name={MISSING}&partition=2&confirmation={TOPIC}&topic_id={node.topic_ids[TOPIC].hex()}"
    form += "&count=9&plan=2_0_1_1&password=x&repeated_password=x"
    form += "&principal=User:observer&permission_type=ALLOW&resource_type=CLUSTER&ALL=on"
    for route in (
        *(FormPath.NEW_TOPIC, FormPath.DELETE_TOPIC, FormPath.PRODUCE, FormPath.DELETE_RECORDS),
        *(FormPath.ADD_PARTITIONS, FormPath.NEW_ACL, FormPath.NEW_USER),
    ):
        status = 403 if route in (FormPath.NEW_ACL, FormPath.NEW_USER) else 422  # their plan's first lookup is denied
        assert request_page(node, "observer", route.replace("*", TOPIC), form) == (status, {"_send_locally": 1}), route
