"""How groups count towards the state budget, and what they can do when it is full."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest

from odradek.broker.coordinator.errors import CoordinatorError, CoordinatorNotAvailable
from odradek.broker.coordinator.group.classic.requests import JoinRequest, LeavingMember, SyncRequest
from odradek.broker.coordinator.group.consumer.requests import ConsumerHeartbeatRequest
from odradek.broker.coordinator.group.consumer_protocol import serialize_assignment
from odradek.broker.coordinator.group.records import CommittedOffset, OffsetKey, offset_record
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.partition.transactions import TransactionalProducer, TransactionSupportedOperation
from odradek.broker.runtime.waiting import resolve
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.builder import build_batch
from odradek.protocol.stored.consumer_protocol import ConsumerProtocolSubscription
from odradek.protocol.stored.framing import encode_versioned
from tests.support.sim.groups import BatchTooLarge, GroupRig


async def commit(rig, principal, *, group="g", partition=0, metadata=""):
    return await rig.commit(group, 1, partition=partition, metadata=metadata, principal=principal)


async def join(rig, principals, metadata=b"", assignment=b"", protocol_type="consumer"):
    """Form a classic group. The first principal leads it, and sends `assignment` for the last."""
    requests = [
        JoinRequest("g", "", name, "c", "h", 30_000, 30_000, protocol_type, (("range", metadata),), principal=name)
        for name in principals
    ]
    tasks = [rig.tasks.spawn("join", rig.coordinator.join(request)) for request in requests]
    await rig.time.advance(100)
    leader, last = await tasks[0], await tasks[-1]
    assignments = {last.member_id: assignment}
    await rig.coordinator.sync(
        SyncRequest("g", 1, leader.member_id, principals[0], None, None, assignments, principals[0])
    )
    return leader.error


async def send_join(rig, metadata=b"", **fields):
    request = JoinRequest("g", "", None, "c", "h", 30_000, 30_000, "consumer", (("range", metadata),), principal="a")
    task = rig.tasks.spawn("join", rig.coordinator.join(request._replace(requires_known_member_id=False, **fields)))
    await rig.time.advance(100)
    return await task


def subscription(topic_count):
    return encode_versioned(ConsumerProtocolSubscription(topics=list(map(str, range(topic_count)))), 0)


def heartbeat(principal, *topics, group="g", member_id=None, **fields):
    fields |= {"rebalance_timeout_ms": 1000, "topic_names": frozenset(topics), "owned_partitions": {}}
    return ConsumerHeartbeatRequest(group, member_id or principal, 0, principal=principal, **fields)


def create_topic(rig, name, partition_count):
    topic_id = rig.add_topic(name, partition_count)
    for shard in rig.coordinator.shards():
        shard.on_topics_changed(frozenset([name]))
    return topic_id


async def measure(rig):
    """Return the measured bytes by principal."""
    await rig.limits.state.check(0)
    return sum((usage.created_bytes for usage in rig.limits.state.usage.values()), Counter())


async def leak_groups(rig):
    """Commit anonymously for new groups, retrying as clients do, until the rejection is final."""
    for number in range(10_000):
        try:
            if await rig.commit(f"leak-{number}", 1) == [ErrorCode.POLICY_VIOLATION]:
                return
        except CoordinatorError as error:
            assert error.error_code is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
            await rig.limits.state.check(0)
    pytest.fail("no commit was rejected")


@pytest.mark.parametrize("kind", ["offsets", "classic", "consumer", "share"])
async def test_principals_pay_for_the_state_that_they_cause_and_loaded_state_is_anonymous(kind):
    rig = GroupRig(initial_rebalance_delay_ms=10)
    rig.add_topic("large", 500)
    if kind == "classic":
        await join(rig, ["heavy", "light"], assignment=bytes(50_000))
    elif kind == "offsets":
        await commit(rig, "light")
        for partition in range(1, 12):
            await commit(rig, "heavy", partition=partition, metadata="x" * 4000)
    else:
        for principal, topic in [("light", "u")] * 2 + [("heavy", "large")] * 2:
            await resolve(getattr(rig.coordinator, f"{kind}_group_heartbeat")(heartbeat(principal, topic)))
            await rig.time.advance(2000)
    totals = await measure(rig)
    assert totals[ANONYMOUS_PRINCIPAL] < 100 < totals["light"] < 7000 and totals["heavy"] > 40_000
    assert await measure(rig.restarted()) == {ANONYMOUS_PRINCIPAL: totals.total()}


@pytest.mark.parametrize("restarts", [False, True])
async def test_leak_stops_neither_running_groups_nor_other_principals(restarts):
    rig = GroupRig()
    topic_id = rig.add_topic("large", 40)
    await rig.commit("g", 1)
    rig.limits.state.limit.resize(200_000)
    await leak_groups(rig)
    if restarts:
        rig = rig.restarted()
        rig.limits.state.limit.resize(200_000)
        await measure(rig)
    assert await rig.commit("g", 2) == await commit(rig, "other", group="new") == [ErrorCode.NONE]
    for member_id in "abc":
        request = heartbeat(ANONYMOUS_PRINCIPAL, "large", member_id=member_id)
        assert len((await resolve(rig.coordinator.consumer_group_heartbeat(request))).assignment[topic_id]) == 40
        await resolve(rig.coordinator.consumer_group_heartbeat(ConsumerHeartbeatRequest("g", member_id, -1)))
        await measure(rig)
        await leak_groups(rig)


async def test_pending_offsets_are_bounded_but_fit_into_a_full_budget():
    rig = GroupRig()
    await rig.commit("g", 1)
    rig.limits.state.limit.resize(200_000)
    await leak_groups(rig)
    request = rig.commit_request("g", 2, metadata="")

    async def commit_in_transaction(producer_id):
        await measure(rig)
        producer = TransactionalProducer("id", producer_id, 0, TransactionSupportedOperation.ADD_PARTITION)
        return await resolve(rig.coordinator.commit_transactional_offsets(request, producer))

    with pytest.raises(CoordinatorNotAvailable):
        for producer_id in range(20):
            await commit_in_transaction(producer_id)
    assert producer_id > 10
    await resolve(
        rig.coordinator.end_transaction(rig.coordinator.partition_for("g"), TransactionMarker(0, 0, True, 0, 2))
    )
    assert await commit_in_transaction(producer_id) == [ErrorCode.NONE]


async def test_new_partition_does_not_fail_the_other_offsets_of_its_commit():
    rig = GroupRig()
    await rig.commit("g", 1)
    rig.limits.state.limit.resize(1)
    request = rig.commit_request("g", 2, partition=1, metadata="longer")
    request.offsets += rig.commit_request("g", 2, metadata="longer").offsets
    codes = await resolve(rig.coordinator.commit_offsets(request))
    assert codes == [ErrorCode.POLICY_VIOLATION, ErrorCode.NONE]
    assert await rig.committed("g") == {("t", 0): 2}


@pytest.mark.parametrize("deleted", ["group", "offset"])
async def test_deletion_starts_a_measurement(deleted):
    rig = GroupRig()
    await rig.commit("g", 1)
    before = await measure(rig)
    check_is_due = rig.tasks.spawn("wait", rig.limits.state.wait_until_check_is_due())
    await (
        rig.coordinator.delete_groups(["g"]) if deleted == "group" else rig.coordinator.delete_offsets("g", [("t", 0)])
    )
    await rig.time.advance(1)
    assert check_is_due.done() and await measure(rig) < before


@pytest.mark.parametrize("kind", ["consumer", "share"])
async def test_subscription_whose_partitions_do_not_fit_gets_a_retriable_error(kind):
    rig = GroupRig()
    rig.add_topic("large", 500)
    rig.limits.state.limit.resize(30_000)
    with pytest.raises(CoordinatorNotAvailable, match="budget"):
        await resolve(getattr(rig.coordinator, f"{kind}_group_heartbeat")(heartbeat("a", "large")))
    assert not await measure(rig)


async def test_share_consumers_that_all_get_every_partition_stay_within_the_budget(monkeypatch):
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 10**12)  # `measure` must not run other tasks
    rig, names = GroupRig(), [f"t{index}" for index in range(40)]
    rig.limits.state.limit.resize(300_000)
    for has_topics in (False, True, True, True):
        for index in range(20):
            request = heartbeat("a", *names[index % 2 :], member_id=str(index))
            with suppress(CoordinatorNotAvailable):
                await resolve(rig.coordinator.share_group_heartbeat(request))
            await measure(rig)
        if not has_topics:
            rig.limits.state.limit.resize(450_000)  # leaves memory for the share-partitions
            for name in names:
                create_topic(rig, name, 1)
        await rig.time.advance(2000)
    assert len(rig.coordinator.get_group("g").target_assignments["0"]) == 40
    assert (await measure(rig)).total() < 500_000


async def test_parsed_subscriptions_and_regex_matches_stay_within_the_budget(caplog):
    rig = GroupRig()
    rig.limits.state.limit.resize(30_000)
    with pytest.raises(CoordinatorNotAvailable):
        await send_join(rig, subscription(400))
    for index in range(400):
        rig.add_topic(f"t{index}", 1)
    await resolve(rig.coordinator.consumer_group_heartbeat(heartbeat("a", group="regex", topic_regex=".*")))
    async with asyncio.timeout(30):
        while "odradek.state.memory.bytes" not in caplog.text:
            await rig.time.advance(1)
    assert (await measure(rig)).total() < 30_000


@pytest.mark.parametrize("omitted", ["client id", "classic instance id", "consumer instance id"])
async def test_member_cannot_grow_by_omitting_a_field_that_stays_stored(omitted):
    rig, long = GroupRig(), "x" * 20_000
    if omitted == "consumer instance id":
        await resolve(rig.coordinator.consumer_group_heartbeat(heartbeat("a", "t", instance_id=long)))
        grow = partial(rig.coordinator.consumer_group_heartbeat, heartbeat("a", *map(str, range(100))))
    else:
        fields = {"client_id": long} if omitted == "client id" else {"group_instance_id": long}
        joined = await send_join(rig, **fields)
        grow = partial(send_join, rig, bytes(15_000), member_id=joined.member_id)
    rig.limits.state.limit.resize(1)
    with pytest.raises(CoordinatorError, match="budget"):
        await resolve(grow())


async def test_classic_member_of_a_consumer_group_pays_for_its_parsed_subscription():
    rig = GroupRig()
    rig.limits.state.limit.resize(30_000)
    await resolve(rig.coordinator.consumer_group_heartbeat(heartbeat("a", "t")))
    assert (await send_join(rig, subscription(1000))).error is ErrorCode.COORDINATOR_NOT_AVAILABLE
    member_id = (await send_join(rig, subscription(100))).member_id
    rig.limits.state.limit.resize(1)
    for count, error in ((100, ErrorCode.NONE), (101, ErrorCode.COORDINATOR_NOT_AVAILABLE)):
        assert (await send_join(rig, subscription(count), member_id=member_id)).error is error


@pytest.mark.parametrize(("topic_count", "partition_count"), [(1000, 1), (1, 1000)])
async def test_upgrade_pays_for_the_parsed_subscriptions_and_assignments(topic_count, partition_count):
    rig = GroupRig()
    metadata = subscription(topic_count)
    await join(rig, ["a"], metadata, serialize_assignment({"t": range(partition_count)}, subscription=metadata))
    rig.limits.state.limit.resize(rig.limits.state.limit.used + 30_000)
    with pytest.raises(CoordinatorError, match="budget"):
        await resolve(rig.coordinator.consumer_group_heartbeat(heartbeat("a", "t")))
    assert rig.coordinator.get_group("g").group_type == "classic"


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_classic_group_above_the_budget_reassigns_the_partitions_of_a_member_that_left(is_interrupted):
    rig = GroupRig(initial_rebalance_delay_ms=10)
    await join(rig, ["a", "b"], assignment=bytes(5000))
    member_id = rig.coordinator.get_group("g").leader_id
    rig.limits.state.limit.resize(1)
    await rig.coordinator.leave("g", [LeavingMember("", "b", None)])

    async def sync(size):
        return await rig.coordinator.sync(
            SyncRequest("g", joined.generation_id, member_id, None, None, None, {member_id: bytes(size)}, "a")
        )

    for metadata in (b"1", b"2"):
        joined = await send_join(rig, metadata, member_id=member_id)
        if is_interrupted:
            joined = await send_join(rig, member_id=member_id)
        with pytest.raises(CoordinatorError, match="budget"):
            await sync(5001)
        assert (await sync(5000)).error is ErrorCode.NONE


@pytest.mark.parametrize("kind", ["consumer", "share"])
async def test_loaded_group_above_the_budget_reassigns_the_partitions_of_a_member_that_left(kind):
    rig = GroupRig()
    topic_id = rig.add_topic("large", 100)
    for principal, topic in [("a", "t")] + [
        ("a", "large"),
        ("b", "large"),
    ] * 2:  # a share group keeps its state for "t"
        await resolve(getattr(rig.coordinator, f"{kind}_group_heartbeat")(heartbeat(principal, topic)))
        await rig.time.advance(2000)
    rig = rig.restarted()
    rig.limits.state.limit.resize(1)
    send = getattr(rig.coordinator, f"{kind}_group_heartbeat")
    await resolve(send(ConsumerHeartbeatRequest("g", "b", -1, principal="b")))
    await resolve(send(heartbeat("a", "large")))
    assert len(rig.coordinator.get_group("g").target_assignments["a"][topic_id]) == 100


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["consumer", "share"])
@pytest.mark.parametrize("partition_count", [100, 5000], ids=["inline", "offloaded"])
async def test_group_that_may_not_grow_still_reassigns_its_partitions(kind, partition_count):
    rig = GroupRig()
    old_id = rig.add_topic("old", partition_count)
    send = getattr(rig.coordinator, f"{kind}_group_heartbeat")

    async def rebalance(principals, *topics):
        for principal in principals * 3:
            await resolve(send(heartbeat(principal, *topics)))
            await rig.time.advance(2000)
        return {
            topic_id: len(each) for topic_id, each in rig.coordinator.get_group("g").target_assignments["a"].items()
        }

    await rebalance("ab", "old", "new")
    new_id = create_topic(rig, "new", 100)
    rig.limits.state.limit.resize(1)
    assert await rebalance("ab", "old", "new") == {old_id: partition_count // 2}
    await resolve(send(ConsumerHeartbeatRequest("g", "b", -1, principal="b")))
    assert await rebalance("a", "old", "new") == {old_id: partition_count}
    rig.limits.state.limit.resize(-1)
    assert await rebalance("a", "old", "new") == {old_id: partition_count, new_id: 100}


async def test_rejected_assignment_is_logged_and_retried_once_per_assignment_interval(caplog):
    rig = GroupRig()
    await resolve(rig.coordinator.consumer_group_heartbeat(heartbeat("a", "large")))
    create_topic(rig, "large", 500)
    rig.limits.state.limit.resize(30_000)
    for _ in range(3):
        await rig.time.advance(2000)
        for _ in range(5):
            await resolve(rig.coordinator.consumer_group_heartbeat(heartbeat("a", "large")))
    assert rig.limits.state.limit.hit_count == 3
    assert "odradek.state.memory.bytes" in caplog.text


async def test_failed_join_of_a_group_that_may_not_grow_leaves_no_partition_unassigned():
    rig = GroupRig()
    old_id = rig.add_topic("old", 5000)
    send = rig.coordinator.consumer_group_heartbeat

    async def rebalance(*topics):
        for _ in range(3):
            await resolve(send(heartbeat("a", *topics)))
            await rig.time.advance(2000)
        return {key: len(each) for key, each in rig.coordinator.get_group("g").target_assignments["a"].items()}

    await rebalance("old", "new")
    new_id = create_topic(rig, "new", 1000)
    rig.limits.state.limit.resize(rig.limits.state.limit.used + 150_000)
    assert await rebalance("old", "new") == {old_id: 5000}
    rig.log.failure = BatchTooLarge()
    with pytest.raises(CoordinatorError):
        await resolve(send(heartbeat("b", "old", "new")))
    rig.log.failure = None
    await rig.time.advance(2000)
    rig.limits.state.limit.resize(-1)
    assert await rebalance("old", "new") == {old_id: 5000, new_id: 1000}


@pytest.mark.parametrize(
    ("tenants", "is_mirrored"),
    [([b"User:a"], False), ([b"mirrors"], True), ([b"User:a", b"mirrors"], True), ([b"mirrors", b"10.0.0.1"], False)],
)
async def test_offset_with_the_headers_of_the_previous_release_loads(tenants, is_mirrored):
    rig = GroupRig()
    record = offset_record(OffsetKey("g", "t", 0), CommittedOffset(7, -1, "", 0))
    batch = build_batch([(record.key, record.value, [("tenant", name) for name in tenants])], timestamp=0)
    await resolve(rig.log.append(rig.coordinator.partition_for("g"), batch))
    committed = rig.restarted().coordinator.committed_offsets("g")["t"][0]
    assert (committed.offset, committed.is_mirrored) == (7, is_mirrored)
