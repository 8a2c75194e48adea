"""The console shows a user only what the user's ACLs allow."""

from __future__ import annotations

import itertools
import json
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.background.disk_budget import EarlyDeletion
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.monitoring.health_sampling import sample_health
from odradek.broker.runtime.request_errors import RequestError
from odradek.broker.runtime.state_budget import StateKind, StateSource
from odradek.broker.security.acl import (
    CLUSTER_DESCRIBE,
    CLUSTER_DESCRIBE_CONFIGS,
    CLUSTER_RESOURCE_NAME,
    GROUP_DESCRIBE,
    TOPIC_DESCRIBE,
    TOPIC_READ,
    TRANSACTIONAL_ID_DESCRIBE,
    Acl,
)
from odradek.broker.web.server import HttpError, HttpRequest, HttpUser
from odradek.config.views import LogConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.builder import build_batch
from odradek.storage.env.fs import DiskSpace
from odradek.storage.errors import StorageFailure
from odradek.storage.types import TopicPartition
from tests.support.clients.http_client import decode_page
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness, fake_move
from tests.support.harnesses.monitored_security import CERTIFICATE_EXPIRY_MS, FakeSecurity, create_acl
from tests.support.harnesses.partition_host import topic_id_for

OWN_RESOURCES = (create_acl(TOPIC_READ, "own*"), create_acl(GROUP_DESCRIBE, "own"))
CLUSTER = create_acl(CLUSTER_DESCRIBE, CLUSTER_RESOURCE_NAME)
WILDCARDS = tuple(create_acl(each, "*") for each in (TOPIC_DESCRIBE, GROUP_DESCRIBE, TRANSACTIONAL_ID_DESCRIBE))
TARGETS = (
    *("/", "/broker", "/topics", "/topics?q=secret", "/topics/own", "/topics/secret"),
    *("/groups", "/groups?q=secret", "/groups/own", "/groups/secret"),
)


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[StatusHarness]:
    harness = StatusHarness(tmp_path / "a", tmp_path / "b")
    harness.host.create("own")
    add_group(harness, "own", "own")
    harness.context.recent_logs.open()
    yield harness
    harness.context.recent_logs.close()


@pytest.fixture
def security(harness: StatusHarness) -> FakeSecurity:
    harness.context.security = security = FakeSecurity(harness.host.clock.monotonic_ns)
    return security


def add_group(harness: StatusHarness, group_id: str, *topics: str) -> None:
    group = ConsumerGroup(group_id)
    assigned: Any = {topic_id_for(topic): {0: 1} for topic in topics}
    group.members["m"] = ConsumerGroupMember("m", client_id=f"{group_id}-client", assigned=assigned)
    harness.groups.add(group, {topic: {0: 0} for topic in topics})


def add_secret_resources(harness: StatusHarness, security: FakeSecurity) -> None:
    """Add a topic and a group, and mention them wherever the page can show a name."""
    partition = harness.host.create("secret", config=LogConfig(delivery_mode="scheduled", delivery_max_delay_ms=-1))
    partition.append(build_batch([(None, b"x")], timestamp=NOW_MS + 5_000))
    add_group(harness, "secret", "own", "secret")
    add_group(harness, "own", "own", "secret")
    harness.moves.append(fake_move(harness.host, tp=TopicPartition("secret", 0), last_error="stuck"))
    harness.cleaner.failure_tracker.mark_uncleanable(partition.log, "bad batch")
    logging.getLogger("odradek.broker.x").warning("slow partition=secret-0")
    security.audit.record_decision(False, "User:eve", "10.0.0.2", TOPIC_READ, "secret", 1)
    security.audit.record_failed_login(listener="L", mechanism="PLAIN", host="h", reason="wrong", user="secret\ud800")


async def get(harness: StatusHarness, user: HttpUser, target: str, accept: str = "text/html") -> str:
    path, _, query = target.partition("?")
    try:
        return decode_page((await harness.pages.handle(HttpRequest(path, query, accept, user=user))).body)
    except HttpError as error:
        return f"{error.status} {error}"


async def get_all(harness: StatusHarness, user: HttpUser) -> dict[tuple[str, str], str]:
    requests = itertools.product(TARGETS, ("text/html", "application/json"))
    return {request: await get(harness, user, *request) for request in requests}


@pytest.mark.slow
@pytest.mark.parametrize(
    "acls",
    [
        OWN_RESOURCES,
        (*OWN_RESOURCES, CLUSTER),
        (CLUSTER, *WILDCARDS, *(create_acl(each, "sec*", is_denied=True) for each in (TOPIC_DESCRIBE, GROUP_DESCRIBE))),
    ],
    ids=["own resources", "cluster", "denied"],
)
async def test_hidden_resources_change_no_page(
    harness: StatusHarness, security: FakeSecurity, acls: tuple[Acl, ...]
) -> None:
    user = security.create_user(*acls)
    before = await get_all(harness, user)
    assert "own-client" in before["/groups/own", "text/html"]
    assert "/topics/own" in before["/", "text/html"]
    add_secret_resources(harness, security)
    assert await get_all(harness, user) == before


@pytest.mark.parametrize("principal", ["User:ann", "User:admin"])
async def test_user_who_may_describe_everything_sees_everything(
    harness: StatusHarness, security: FakeSecurity, principal: str
) -> None:
    add_secret_resources(harness, security)
    user = security.create_user(CLUSTER, *WILDCARDS, principal=principal)
    page = await get(harness, user, "/") + await get(harness, user, "/broker")
    for text in ("/topics/secret", "/groups/secret", "slow partition", "bad batch", "User:eve", "wrong", "CN=broker"):
        assert text in page
    assert f"Logged in as {principal}" in page
    (denial,) = json.loads(await get(harness, user, "/status.json"))["security"]["denials"]
    assert (denial["resource_name"], denial["time_ms"]) == ("secret", NOW_MS)


async def test_early_deletions_and_forecast_omit_hidden_names(harness: StatusHarness, security: FakeSecurity) -> None:
    add_secret_resources(harness, security)
    harness.spaces.update(dict.fromkeys(harness.host.logs.dirs, DiskSpace(1000, 900)))
    for topic in ("own", "secret"):
        harness.context.report_early_deletion(EarlyDeletion(TopicPartition(topic, 0), 0, 7, 100, NOW_MS))
    await harness.context.early_deletions.close()
    for acls in (OWN_RESOURCES, (*OWN_RESOURCES, CLUSTER)):
        user = security.create_user(*acls)
        text = await get(harness, user, "/disks") + await get(harness, user, "/status.json")
        assert "/groups/own" in text and "early_deletion" in text and "secret" not in text
        assert (harness.host.logs.dirs[0].path in text) == (CLUSTER in acls)
    text = await get(harness, HttpUser(), "/disks")
    assert text.count("/topics/secret") == text.count("/groups/secret") == 2


async def test_a_filling_disk_names_only_visible_topics_and_users(
    harness: StatusHarness, security: FakeSecurity
) -> None:
    add_secret_resources(harness, security)
    for topic in ("own", "secret"):
        harness.host.manager.find((topic, 0)).append(build_batch([(None, b"x")], timestamp=NOW_MS))
        error = RequestError(0, ErrorCode.KAFKA_STORAGE_ERROR, topic, "", "app", "10.0.0.2", f"User:{topic}-app")
        harness.context.request_errors.add(error)
    harness.spaces.update(dict.fromkeys(harness.host.logs.dirs, DiskSpace(1000, 30)))
    for user, is_restricted in ((security.create_user(*OWN_RESOURCES, CLUSTER), True), (HttpUser(), False)):
        status = json.loads(await get(harness, user, "/status.json"))
        text = " ".join(each["message"] for each in status["broker"]["health"]["issues"] if each["kind"] == "low_disk")
        assert "own (" in text and (status["verdict"] is None) == is_restricted
        assert [word in text for word in ("secret (", "User:secret-app", "User:own-app")] == [not is_restricted] * 3


async def test_lost_records_name_only_visible_groups_and_state_that_others_may_exist(
    harness: StatusHarness, security: FakeSecurity, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_group(harness, "secret", "own")
    lost = {harness.host.manager.find(("own", 0)).log: [range(5)]}
    monkeypatch.setattr("odradek.broker.web.console.readers.health.find_lost_offsets", lambda _: lost)
    for user, is_restricted in ((security.create_user(*OWN_RESOURCES), True), (HttpUser(), False)):
        issues = json.loads(await get(harness, user, "/status.json"))["broker"]["health"]["issues"]
        [text] = (each["message"] for each in issues if each["kind"] == "records_lost")
        assert ": own" in text and ("secret" not in text) == ("you may describe" in text) == is_restricted


async def test_checks_of_the_config_need_access_to_it(harness: StatusHarness, security: FakeSecurity) -> None:
    for acls in ((), (create_acl(CLUSTER_DESCRIBE_CONFIGS, CLUSTER_RESOURCE_NAME),)):
        user = security.create_user(*WILDCARDS, CLUSTER, *acls)
        checks = json.loads(await get(harness, user, "/status.json"))["verdict"]["checks"]
        unknown = [each["name"] for each in checks if each["detail"].startswith("Unknown")]
        assert unknown == ([] if acls else ["durable", "secured"])


async def test_broker_details_need_describe_on_the_cluster(
    harness: StatusHarness, security: FakeSecurity, tmp_path: Path
) -> None:
    harness.host.logs.dirs[1].fail(StorageFailure("cannot write secret-0", str(tmp_path / "b")))
    for acls, is_shown in ((WILDCARDS, False), ((*OWN_RESOURCES, CLUSTER), True)):
        pages = await get_all(harness, security.create_user(*acls))
        for detail in (str(tmp_path), "127.0.0.1:9092", "CN=broker", "Requests"):
            assert (detail in "".join(pages.values())) == is_shown, detail
        assert "secret-0" not in "".join(pages.values())


@pytest.mark.parametrize(("remaining_days", "level"), [(15, "ok"), (13, "warning"), (0, "error")])
async def test_expiring_certificate_is_a_health_issue(
    harness: StatusHarness, security: FakeSecurity, remaining_days: int, level: str
) -> None:
    harness.host.clock.wall_ms = CERTIFICATE_EXPIRY_MS - remaining_days * 86_400_000
    status = json.loads(await get(harness, security.create_user(CLUSTER), "/status.json"))
    assert status["broker"]["health"]["level"] == level


async def test_only_requests_that_name_a_resource_are_audited(harness: StatusHarness, security: FakeSecurity) -> None:
    user = security.create_user()
    for target in ("/", "/topics", "/groups", "/topics/own", "/groups/missing"):
        await get(harness, user, target)
    assert [denial.resource_name for denial, _ in security.audit.recent_denials] == ["missing", "own"]


@pytest.mark.parametrize("allows_by_default", [False, True])
def test_access_to_all_resources_agrees_with_single_decisions(allows_by_default: bool) -> None:
    security = FakeSecurity(lambda: 0, allows_by_default=allows_by_default)
    candidates = [
        create_acl(permission, name, is_denied=is_denied, principal=principal)
        for permission in (TOPIC_DESCRIBE, TOPIC_READ)
        for name in ("*", "a", "b*")
        for is_denied in (False, True)
        for principal in ("User:ann", "User:bob")
    ]
    for acls in [(), *itertools.combinations_with_replacement(candidates, 2)]:
        user = security.create_user(*acls)
        assert user.authorizer is not None
        is_allowed = all(user.is_authorized(TOPIC_DESCRIBE, name) for name in ("a", "bb", "c"))
        assert user.authorizer.authorize_all_resources(user.principal, user.host, TOPIC_DESCRIBE) == is_allowed, acls


@pytest.mark.parametrize("kind", [StateKind.TRANSACTIONAL_IDS, StateKind.GROUPS])
async def test_growing_state_is_explained_only_to_users_who_may_describe_everything(
    harness: StatusHarness, security: FakeSecurity, kind: StateKind
) -> None:
    limits = harness.stats.limits
    limits.state_memory.resize(1000)
    limits.state.sources[:] = [StateSource(kind, lambda: [("<b>nightly", 930)])]
    limits.state.admit(kind, "<b>nightly", 930, "User:etl")
    await limits.state.check(NOW_MS)
    limits.connections.record_hit("User:leaky")
    limits.log_warnings(harness.host.clock.monotonic_ns() / 1e6)
    expected = ("nightly", "User:etl", limits.state_memory.name, limits.connections.name)
    for acls, is_shown in (((CLUSTER, *WILDCARDS), True), ((CLUSTER, *WILDCARDS[:2]), False), (WILDCARDS, False)):
        user = security.create_user(*acls)
        summary = json.loads(await get(harness, user, "/", "application/json"))["limits"]
        page = await get(harness, user, "/broker")
        section = page.partition('id="state-growth"')[2].partition("<table")[0]
        assert "<b>" not in page and (kind.value in section) == is_shown
        for text in expected:
            assert (text in str(summary), text in (section if is_shown else page)) == (is_shown, is_shown)
    problems = (await sample_health(harness.context)).series.keys() & {"state_usage", "limit_usage"}
    assert problems == ({"state_usage"} if kind is StateKind.GROUPS else set())
