"""ACL changes apply to fetch sessions and delayed fetches, and a session serves only the client that created it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from odradek.broker.api.fetch.handler import DelayedFetch
from odradek.broker.quota.clients import RequestQuotas
from odradek.broker.security.acl import (
    CLUSTER_RESOURCE_NAME,
    TOPIC_READ,
    Acl,
    AclOperation,
    AclPermissionType,
    PatternType,
    ResourceType,
)
from odradek.config.views import LogConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.fetch import FetchRequest, FetchResponse, ReplicaState
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.handlers import await_operation
from tests.support.harnesses.partition_host import PartitionHost, request_context
from tests.support.runner.waiting import wait_until
from tests.unit.broker.api.fetch.test_delayed_fetch import (
    WIDE,
    fetch_partition,
    fetch_topic,
    slow_reads,  # noqa: F401
    start_wide_fetch,
)
from tests.unit.broker.api.fetch.test_handler import (
    BATCH_BYTES,
    MAX_BYTES,
    Consumer,
    batch,
    offsets,
    partition_responses,
    to_message,
)
from tests.unit.broker.security.test_authorizer import ALICE, HOST, create_authorizer, parse_acls

DENIED = ErrorCode.TOPIC_AUTHORIZATION_FAILED
by_name_and_id = pytest.mark.parametrize("version", [12, 17])


class SecuredConsumer(Consumer):
    """Alice, who may initially read the topics a and b."""

    def __init__(self, hosted: PartitionHost) -> None:
        super().__init__(hosted)
        self.authorizer, self.audit = create_authorizer("allow read a; allow read b")
        self.client = {"principal": ALICE, "client_host": HOST}
        self.replica_id = -1
        self.a, self.b = hosted.create("a"), hosted.create("b")

    def begin(self, request: FetchRequest, version: int, request_quotas: RequestQuotas | None = None) -> Any:
        if version < 15:
            request.replica_id = self.replica_id
        else:
            request.replica_state = ReplicaState(replica_id=self.replica_id)
        context = request_context(ApiKey.FETCH, version)
        for name, value in {"authorizer": self.authorizer, **self.client}.items():
            setattr(context, name, value)
        return self.api.fetch(decode(FetchRequest, version, encode_bytes(request, version)), context)

    def set_acls(self, rules: str) -> None:
        self.authorizer.update(parse_acls(rules))

    async def open_session(self, version: int) -> int:
        """Open a session in which both partitions are idle. Its next epoch is 1."""
        return (await self.fetch(("a", 0, 0), ("b", 0, 0), session=(0, 0), version=version)).session_id


@pytest.fixture
async def consumer(hosted: PartitionHost) -> SecuredConsumer:
    return SecuredConsumer(hosted)


def summarize(response: FetchResponse) -> list[tuple[int, int, list[int]]]:
    """Return each partition's error code, high watermark and record offsets."""
    return sorted((data.error_code, data.high_watermark, offsets(data)) for data in partition_responses(response))


@by_name_and_id
async def test_session_follows_revocation_and_grant(consumer: SecuredConsumer, version: int) -> None:
    session_id = await consumer.open_session(version)
    consumer.set_acls("allow read b")
    assert summarize(await consumer.fetch(session=(session_id, 1), version=version)) == [(DENIED, -1, [])]
    consumer.a.append(batch())
    assert summarize(await consumer.fetch(session=(session_id, 2), version=version)) == [(DENIED, -1, [])]
    assert consumer.audit.denials == {TOPIC_READ: 2}
    consumer.set_acls("allow read a; allow read b")
    assert summarize(await consumer.fetch(session=(session_id, 3), version=version)) == [(0, 1, [0])]


@by_name_and_id
async def test_unrelated_acl_change_does_not_disturb_a_delayed_fetch(consumer: SecuredConsumer, version: int) -> None:
    session = (await consumer.open_session(version), 1)
    consumer.a.append(batch())
    operation = consumer.begin(
        FetchRequest(max_wait_ms=60_000, min_bytes=3 * BATCH_BYTES, session_id=session[0], session_epoch=1), version
    )
    waiting = asyncio.ensure_future(await_operation(operation))
    consumer.set_acls("allow read *")
    consumer.a.append(batch())
    await wait_until(lambda: bool(consumer.a.waiters))  # the fetch has applied the change and waits again
    consumer.b.append(batch())
    assert summarize(to_message(await asyncio.wait_for(waiting, 5), version)) == [(0, 1, [0]), (0, 2, [0, 1])]


@by_name_and_id
@pytest.mark.parametrize("uses_session", [False, True])
@pytest.mark.parametrize("event", ["append", "append to other topic", "expiry"])
async def test_delayed_fetch_returns_nothing_after_revocation(
    consumer: SecuredConsumer, version: int, uses_session: bool, event: str
) -> None:
    request = FetchRequest(max_wait_ms=60_000, min_bytes=MAX_BYTES)
    if uses_session:
        request.session_id, request.session_epoch = await consumer.open_session(version), 1
    else:
        request.topics = [fetch_topic(name, fetch_partition(0, 0)) for name in "ab"]
    consumer.a.append(batch())  # the fetch holds this record while it waits
    operation = consumer.begin(request, version)
    assert isinstance(operation, DelayedFetch)
    waiting = asyncio.ensure_future(await_operation(operation))
    await asyncio.sleep(0)
    consumer.set_acls("allow read b")
    if event == "expiry":
        operation.expire()
    else:
        (consumer.a if event == "append" else consumer.b).append(batch())
    results = summarize(to_message(await asyncio.wait_for(waiting, 5), version))
    assert results[-1] == (DENIED, -1, [])
    assert [records for _, _, records in results if records] == ([[0]] if event == "append to other topic" else [])


@pytest.mark.pure
@pytest.mark.usefixtures("slow_reads")
async def test_revocation_applies_between_time_slices(consumer: SecuredConsumer, hosted: PartitionHost) -> None:
    hosted.create("wide", partitions=len(WIDE))
    consumer.set_acls("allow read wide")
    handler = await start_wide_fetch(consumer)
    read_count = sum(bool(hosted.manager.get("wide", index).waiters) for index in WIDE)
    assert 0 < read_count < len(WIDE)
    consumer.set_acls("")
    hosted.manager.get("wide", WIDE[-1]).append(batch())
    assert summarize(await handler) == [(0, 0, [])] * read_count + [(DENIED, -1, [])] * (len(WIDE) - read_count)


@by_name_and_id
@pytest.mark.parametrize("difference", [{"principal": "User:admin"}, {"client_host": "10.0.0.2"}])
async def test_other_client_can_neither_use_nor_close_a_session(
    consumer: SecuredConsumer, version: int, difference: dict[str, str]
) -> None:
    session_id = await consumer.open_session(version)
    consumer.a.append(batch())
    owner, consumer.client = consumer.client, consumer.client | difference
    for epoch in (1, 7):
        response = await consumer.fetch(session=(session_id, epoch), version=version)
        assert (response.error_code, response.responses) == (ErrorCode.FETCH_SESSION_ID_NOT_FOUND, [])
    await consumer.fetch(session=(session_id, -1), version=version)
    consumer.client = owner
    assert summarize(await consumer.fetch(session=(session_id, 1), version=version)) == [(0, 1, [0])]


@by_name_and_id
async def test_replica_id_needs_cluster_action_instead_of_read(consumer: SecuredConsumer, version: int) -> None:
    session_id = await consumer.open_session(version)
    consumer.a.append(batch())
    consumer.replica_id = 0
    assert summarize(await consumer.fetch(("a", 0, 0), ("absent", 0, 0), version=version)) == [(DENIED, -1, [])] * 2
    assert (await consumer.fetch(session=(session_id, 1), version=version)).responses == []
    resource = ResourceType.CLUSTER, CLUSTER_RESOURCE_NAME, PatternType.LITERAL
    consumer.authorizer.update(
        {b"id": Acl(*resource, ALICE, "*", AclOperation.CLUSTER_ACTION, AclPermissionType.ALLOW)}
    )
    not_a_replica = (ErrorCode.NOT_LEADER_OR_FOLLOWER, -1, [])
    assert summarize(await consumer.fetch(("a", 0, 0), version=version)) == [not_a_replica]


@by_name_and_id
@pytest.mark.parametrize(
    ("replica_id", "rules", "expected"),
    [
        (-1, "allow all s", (0, 1, [])),
        (-2, "allow read s", (0, 1, [])),
        (-2, "allow alter_configs s", (DENIED, -1, [])),
        (-2, "allow read s; allow alter_configs s", (0, 1, [0])),
    ],
)
async def test_pending_records_need_the_debugging_replica_id_and_alter_configs(
    consumer: SecuredConsumer, version: int, replica_id: int, rules: str, expected: tuple[int, int, list[int]]
) -> None:
    consumer.hosted.create("s", config=LogConfig(delivery_mode="scheduled")).append(batch(timestamp=NOW_MS + 60_000))
    consumer.replica_id = replica_id
    consumer.set_acls(rules)
    assert summarize(await consumer.fetch(("s", 0, 0), version=version)) == [expected]


@by_name_and_id
@pytest.mark.parametrize("is_incremental", [False, True])
async def test_denied_partition_holds_no_session(consumer: SecuredConsumer, version: int, is_incremental: bool) -> None:
    consumer.hosted.create("c")
    session = (await consumer.open_session(version), 1) if is_incremental else (0, 0)
    response = await consumer.fetch(("c", 0, 0), session=session, version=version)
    assert summarize(response) == [(DENIED, -1, [])]
    assert response.session_id == len(consumer.sessions) == consumer.sessions.partition_count == 0
