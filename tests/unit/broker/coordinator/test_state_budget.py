"""Which tenant pays for coordinator state, and the turns in a shard's queue."""

import asyncio
from collections import Counter

import pytest

from odradek.broker.coordinator.errors import CoordinatorError
from odradek.broker.coordinator.group.classic.requests import JoinRequest, LeavingMember, SyncRequest
from odradek.broker.coordinator.group.consumer.requests import ConsumerHeartbeatRequest
from odradek.broker.coordinator.group.consumer_protocol import serialize_assignment
from odradek.broker.coordinator.group.shard import CommitRequest, OffsetCommitEntry
from odradek.broker.coordinator.runtime.fair_queue import FairQueue
from odradek.broker.coordinator.runtime.regex import compile_regex
from odradek.broker.coordinator.runtime.runtime import CoordinatorOperation, TransactionalWrite, noop_command
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.runtime.limits import ResourceLimits
from odradek.protocol.errors import ErrorCode
from odradek.protocol.stored.consumer_protocol import ConsumerProtocolSubscription
from odradek.protocol.stored.framing import encode_versioned
from tests.support.sim.groups import BatchTooLarge, GroupRig


async def commit(rig, tenant, *, group="g", partition=0, metadata="", retention_ms=-1):
    entry = OffsetCommitEntry("t", rig.topics["t"].topic_id, partition, 1, 0, metadata)
    await rig.coordinator.commit_offsets(CommitRequest(group, -1, "", None, retention_ms, [entry], tenant=tenant))


async def join(rig, tenants, metadata=b"", assignment=b"", protocol_type="consumer"):
    """Form a classic group. The first tenant leads it, and sends `assignment` for the last."""
    requests = [
        JoinRequest("g", "", name, "c", "h", 30_000, 30_000, protocol_type, (("range", metadata),), tenant=name)
        for name in tenants
    ]
    tasks = [rig.tasks.spawn("join", rig.coordinator.join(request)) for request in requests]
    await rig.time.advance(100)
    leader, last = await tasks[0], await tasks[-1]
    assignments = {last.member_id: assignment}
    await rig.coordinator.sync(SyncRequest("g", 1, leader.member_id, tenants[0], None, None, assignments, tenants[0]))
    return leader.error


async def send_join(rig, metadata=b"", **fields):
    request = JoinRequest("g", "", None, "c", "h", 30_000, 30_000, "consumer", (("range", metadata),), tenant="a")
    task = rig.tasks.spawn("join", rig.coordinator.join(request._replace(requires_known_member_id=False, **fields)))
    await rig.time.advance(100)
    return await task


def subscription(topic_count):
    return encode_versioned(ConsumerProtocolSubscription(topics=list(map(str, range(topic_count)))), 0)


def heartbeat(tenant, *topics, group="g", **fields):
    fields |= {"rebalance_timeout_ms": 1000, "topic_names": frozenset(topics), "owned_partitions": {}}
    return ConsumerHeartbeatRequest(group, tenant, 0, tenant=tenant, **fields)


def measure(rig):
    usage = Counter()
    for limit, amount, tenant in rig.coordinator.measure_usage():
        usage[limit.name, tenant] += amount
    return +usage


def charged(rig):
    return {(limit.name, tenant): held for limit in rig.limits for tenant, held in limit.used_by_tenant.items()}


@pytest.mark.parametrize("kind", ["offsets", "expiring offsets", "classic", "consumer", "share"])
async def test_tenants_of_a_shared_group_pay_for_their_own_part_also_after_loading(kind):
    rig = GroupRig(initial_rebalance_delay_ms=10)
    rig.add_topic("large", 500)
    if kind == "classic":
        await join(rig, ["heavy", "light"], assignment=bytes(50_000))
    elif "offsets" in kind:
        await commit(rig, "light")
        for partition in range(1, 12):
            await commit(
                rig, "heavy", partition=partition, metadata="x" * 4000, retention_ms=-1 if kind == "offsets" else 9
            )
    else:
        for tenant, topic in [("light", "u"), ("heavy", "large")] * 2:
            await getattr(rig.coordinator, f"{kind}_group_heartbeat")(heartbeat(tenant, topic))
            await rig.time.advance(2000)
    totals = Counter()
    for (_, tenant), amount in measure(rig).items():
        totals[tenant] += amount
    assert totals.keys() == {"light", "heavy"} and totals["light"] < 6000 and totals["heavy"] > 40_000
    assert charged(rig.restarted()) == measure(rig)


async def test_rejected_requests_hold_nothing():
    rig = GroupRig()
    assert await join(rig, ["a"], protocol_type="") is ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    with pytest.raises(CoordinatorError):
        await rig.coordinator.consumer_group_heartbeat(heartbeat("a", topic_regex="("))
    rig.limits.members.resize(1)
    for send in (rig.coordinator.consumer_group_heartbeat, rig.coordinator.share_group_heartbeat):
        with pytest.raises(CoordinatorError, match=r"'a'.*odradek\.group\.members\.max\.bytes"):
            await send(heartbeat("a", "t"))
    rig.limits.groups.resize(1)
    with pytest.raises(CoordinatorError):
        await commit(rig, "a")
    assert not charged(rig)


async def test_offset_changes_its_holder_only_within_the_share_of_the_sender():
    rig = GroupRig()
    await commit(rig, "a")
    rig.limits.offsets.resize(10_000)
    rig.limits.shares.overrides = {"full": 1}
    with pytest.raises(CoordinatorError):
        await commit(rig, "full", metadata="x" * 1000)
    for sender, holder in (("full", "a"), ("b", "b")):
        await commit(rig, sender)
        assert rig.coordinator.committed_offsets("g")["t"][0].tenant == holder


async def test_state_that_is_derived_from_a_small_request_stays_within_the_share():
    rig, limits = GroupRig(), ResourceLimits()
    rig.limits.members.resize(30_000)
    limits.members.resize(30_000)
    for index in range(400):
        rig.add_topic(f"t{index}", 1)
    await join(rig, ["a"], encode_versioned(ConsumerProtocolSubscription(topics=list(rig.topics)), 0))
    rig.add_topic("large", 500)
    await rig.coordinator.consumer_group_heartbeat(heartbeat("a", "large", group="assignment"))
    await rig.coordinator.consumer_group_heartbeat(heartbeat("a", group="regex", topic_regex=".*"))
    async with asyncio.timeout(30):
        while rig.limits.members.hit_count < 3:
            await rig.time.advance(1)
    assert max(measure(each).total() for each in (rig, rig.restarted(limits=limits))) < 30_000


def test_queue_serves_senders_in_turn_and_keeps_an_item_without_senders_behind_earlier_ones():
    queue = FairQueue()
    for item in ("a1", "a2", "a3", "0", "b1", "b2"):
        queue.append(item, tuple(item[:-1]))
    assert queue.popleft() == "a1"
    queue.append("c1", ("c",))
    assert queue.remove_where("b2".__eq__) == ["b2"]
    queue.append("ac", ("a", "c"))
    assert [queue.popleft() for _ in range(len(queue))] == ["a2", "b1", "a3", "0", "c1", "ac"]


def test_returning_senders_cannot_starve_a_sender_with_several_items():
    queue, served = FairQueue(), []
    for sender in "aaabcd":
        queue.append(sender, (sender,))
    for _ in range(20):
        served.append(sender := queue.popleft())
        if sender != "a":
            queue.append(sender, (sender,))
    assert served.count("a") == 3


def test_marker_waits_only_for_the_backlog_of_its_own_producer():
    queue, write = FairQueue(), TransactionalWrite(1, 0, None)
    backlog = [CoordinatorOperation(noop_command, transaction=write, tenant="a") for _ in range(10)]
    own, other = (CoordinatorOperation(noop_command, marker=TransactionMarker(pid, 0, True, 0, 2)) for pid in (1, 2))
    for operation in (*backlog, own, other):
        queue.append(operation, operation.list_senders(queue))
    served = [queue.popleft() for _ in range(len(queue))]
    assert served[-1] is own and other in served[:3]


@pytest.mark.parametrize(("part", "count"), [("a{0,1000}", 3), ("a{1000,}", 3), ("a?", 3000), (r"\PL|", 100)])
def test_regex_that_is_slow_to_compile_is_rejected(part, count):
    compile_regex(part + "".join(f"|topic-{index}.*" for index in range(1000)), "regex")
    with pytest.raises(CoordinatorError):
        compile_regex(part * count, "regex")


def test_regex_cannot_capture_many_groups():
    assert compile_regex("(.?)" * 100, "regex").groups == 0
    with pytest.raises(CoordinatorError):
        compile_regex("".join(f"(?P<g{index}>.?)" for index in range(100)), "regex")


@pytest.mark.parametrize("restarts", [False, True])
async def test_retention_of_the_holder_keeps_an_offset_that_another_tenant_has_committed(restarts):
    rig = GroupRig()
    for partition in (0, 1):
        await commit(rig, "a", partition=partition)
    rig.limits.offsets.resize(1)
    await commit(rig, "b")
    if restarts:
        rig = rig.restarted()
    await rig.coordinator.expire_tenants({"a": 0})
    assert list(rig.coordinator.committed_offsets("g")["t"]) == [0]


async def test_retention_of_a_tenant_keeps_a_recent_commit_to_a_group_that_has_long_been_empty():
    rig = GroupRig()
    await join(rig, ["a"])
    await rig.coordinator.leave("g", [LeavingMember("", "a", None)])
    await rig.time.advance(5000)
    await commit(rig, "a")
    for is_kept in (True, False):
        await rig.coordinator.expire_tenants({"a": 1000})
        assert bool(rig.coordinator.committed_offsets("g")) is is_kept
        await rig.time.advance(1000)


@pytest.mark.parametrize("omitted", ["client id", "classic instance id", "consumer instance id"])
async def test_member_cannot_grow_by_omitting_a_field_that_stays_stored(omitted):
    rig, long = GroupRig(), "x" * 20_000
    if omitted == "consumer instance id":
        await rig.coordinator.consumer_group_heartbeat(heartbeat("a", "t", instance_id=long))
        grow = rig.coordinator.consumer_group_heartbeat(heartbeat("a", *map(str, range(100))))
    else:
        fields = {"client_id": long} if omitted == "client id" else {"group_instance_id": long}
        joined = await send_join(rig, **fields)
        grow = send_join(rig, bytes(15_000), member_id=joined.member_id)
    rig.limits.members.resize(1)
    with pytest.raises(CoordinatorError, match="share"):
        await grow


async def test_classic_member_of_a_consumer_group_pays_for_its_parsed_subscription():
    rig = GroupRig()
    rig.limits.members.resize(30_000)
    await rig.coordinator.consumer_group_heartbeat(heartbeat("a", "t"))
    assert (await send_join(rig, subscription(1000))).error is ErrorCode.GROUP_MAX_SIZE_REACHED
    member_id = (await send_join(rig, subscription(100))).member_id
    rig.limits.members.resize(1)
    for count, error in ((100, ErrorCode.NONE), (101, ErrorCode.COORDINATOR_NOT_AVAILABLE)):
        assert (await send_join(rig, subscription(count), member_id=member_id)).error is error


@pytest.mark.parametrize(("topic_count", "partition_count"), [(1000, 1), (1, 1000)])
async def test_upgrade_pays_for_the_parsed_subscriptions_and_assignments(topic_count, partition_count):
    rig = GroupRig()
    rig.limits.members.resize(30_000)
    metadata = subscription(topic_count)
    await join(rig, ["a"], metadata, serialize_assignment({"t": range(partition_count)}, subscription=metadata))
    before = charged(rig)
    with pytest.raises(CoordinatorError, match="share"):
        await rig.coordinator.consumer_group_heartbeat(heartbeat("a", "t"))
    assert charged(rig) == before and rig.coordinator.get_group("g").group_type == "classic"


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_classic_group_above_its_share_reassigns_the_partitions_of_a_member_that_left(is_interrupted):
    rig = GroupRig(initial_rebalance_delay_ms=10)
    await join(rig, ["a", "b"], assignment=bytes(5000))
    member_id = rig.coordinator.get_group("g").leader_id
    rig.limits.members.resize(1)
    await rig.coordinator.leave("g", [LeavingMember("", "b", None)])

    async def sync(size):
        return await rig.coordinator.sync(
            SyncRequest("g", joined.generation_id, member_id, None, None, None, {member_id: bytes(size)}, "a")
        )

    for metadata in (b"1", b"2"):
        joined = await send_join(rig, metadata, member_id=member_id)
        if is_interrupted:
            joined = await send_join(rig, member_id=member_id)
        with pytest.raises(CoordinatorError, match="share"):
            await sync(5001)
        assert (await sync(5000)).error is ErrorCode.NONE


@pytest.mark.parametrize("kind", ["consumer", "share"])
async def test_loaded_group_above_its_share_reassigns_the_partitions_of_a_member_that_left(kind):
    rig = GroupRig()
    topic_id = rig.add_topic("large", 100)
    for tenant, topic in [("a", "t")] + [("a", "large"), ("b", "large")] * 2:  # a share group keeps its state for "t"
        await getattr(rig.coordinator, f"{kind}_group_heartbeat")(heartbeat(tenant, topic))
        await rig.time.advance(2000)
    rig = rig.restarted()
    rig.limits.members.resize(1)
    send = getattr(rig.coordinator, f"{kind}_group_heartbeat")
    await send(ConsumerHeartbeatRequest("g", "b", -1, tenant="b"))
    await send(heartbeat("a", "large"))
    assert len(rig.coordinator.get_group("g").target_assignments["a"][topic_id]) == 100


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["consumer", "share"])
@pytest.mark.parametrize("partition_count", [100, 5000], ids=["inline", "offloaded"])
async def test_group_that_may_not_grow_still_reassigns_its_partitions(kind, partition_count):
    rig = GroupRig()
    old_id, new_id = rig.add_topic("old", partition_count), rig.add_topic("new", 100)
    send = getattr(rig.coordinator, f"{kind}_group_heartbeat")

    async def rebalance(tenants, *topics):
        for tenant in tenants * 3:
            await send(heartbeat(tenant, *topics))
            await rig.time.advance(2000)
        return {
            topic_id: len(each) for topic_id, each in rig.coordinator.get_group("g").target_assignments["a"].items()
        }

    await rebalance("ab", "old")
    rig.limits.members.resize(1)
    assert await rebalance("ab", "old", "new") == {old_id: partition_count // 2}
    await send(ConsumerHeartbeatRequest("g", "b", -1, tenant="b"))
    assert await rebalance("a", "old", "new") == {old_id: partition_count}
    rig.limits.members.resize(-1)
    assert await rebalance("a", "old", "new") == {old_id: partition_count, new_id: 100}


@pytest.mark.parametrize("kind", ["consumer", "share"])
async def test_rejected_assignment_is_retried_once_per_assignment_interval(kind):
    rig = GroupRig()
    rig.add_topic("large", 500)
    rig.limits.members.resize(30_000)
    for _ in range(3):
        await rig.time.advance(2000)
        before = rig.limits.members.hit_count
        for _ in range(5):
            await getattr(rig.coordinator, f"{kind}_group_heartbeat")(heartbeat("a", "large"))
    assert rig.limits.members.hit_count == before + 1


async def test_failed_join_of_a_group_that_may_not_grow_leaves_no_partition_unassigned():
    rig = GroupRig()
    old_id, new_id = rig.add_topic("old", 5000), rig.add_topic("new", 1000)
    send = rig.coordinator.consumer_group_heartbeat

    async def rebalance(*topics):
        for _ in range(3):
            await send(heartbeat("a", *topics))
            await rig.time.advance(2000)
        return {key: len(each) for key, each in rig.coordinator.get_group("g").target_assignments["a"].items()}

    await rebalance("old")
    rig.limits.members.resize(rig.limits.members.used + 150_000)
    assert await rebalance("old", "new") == {old_id: 5000}
    rig.log.failure = BatchTooLarge()
    with pytest.raises(CoordinatorError):
        await send(heartbeat("b", "old", "new"))
    rig.log.failure = None
    await rig.time.advance(2000)
    rig.limits.members.resize(-1)
    assert await rebalance("old", "new") == {old_id: 5000, new_id: 1000}
