"""Regex subscriptions, assignments and coordinator lookups under ACLs."""

from __future__ import annotations

import pytest

from odradek.broker.coordinator.group.consumer.regex_resolver import REFRESH_MIN_INTERVAL_MS
from odradek.broker.metadata.image import MetadataDelta
from odradek.broker.metadata.topic_names import CONSUMER_OFFSETS
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.consumer_group_describe import ConsumerGroupDescribeRequest
from odradek.protocol.messages.find_coordinator import FindCoordinatorRequest
from tests.support.runner.waiting import settle
from tests.support.sim.consumer_members import SimConsumer
from tests.support.sim.groups import GroupRig
from tests.unit.broker.coordinator.group.consumer.test_manager import make_rig
from tests.unit.broker.security.test_authorizer import create_authorizer, parse_acls

DENY_U = "deny describe u User:*"


@pytest.fixture
async def rig() -> GroupRig:
    """A coordinator whose groups and topics are open until an ACL applies to them."""
    rig = make_rig()
    rig.add_topic(CONSUMER_OFFSETS, rig.partition_count)
    rig.authorizer, _ = create_authorizer("", allow_everyone=True)
    set_acls(rig, "")
    return rig


def set_acls(rig: GroupRig, rules: str) -> None:
    assert rig.authorizer is not None
    rig.authorizer.update(parse_acls(rules))
    rig.end_offset += 1
    rig.coordinator.on_metadata_update(MetadataDelta(changed_acl_ids=(b"id",)), rig.image())


async def reconcile(member: SimConsumer) -> set[str]:
    """Send heartbeats until any due regex resolution has taken effect, and return the assigned topics."""
    await member.rig.time.advance(REFRESH_MIN_INTERVAL_MS + 1)
    for _ in range(5):
        assert not (await member.step()).error_code
        await settle()
    return {name for name, topic in member.rig.topics.items() if topic.topic_id in member.owned}


async def test_regex_matches_only_describable_topics_and_follows_acl_changes(rig: GroupRig) -> None:
    member = SimConsumer(rig, "m", topics=None, regex="[tu]")
    for rules, expected in ((DENY_U, {"t"}), ("", {"t", "u"}), (DENY_U, {"t"})):
        set_acls(rig, rules)
        assert await reconcile(member) == expected


async def test_group_is_hidden_once_an_assigned_topic_is(rig: GroupRig) -> None:
    assert await reconcile(SimConsumer(rig, "m", topics=("t", "u"))) == {"t", "u"}
    request = ConsumerGroupDescribeRequest(group_ids=["g", "g"])
    assert [len(group.members) for group in (await rig.call(request, 1)).groups] == [1, 1]
    set_acls(rig, DENY_U)
    results = [(group.error_code, group.members) for group in (await rig.call(request, 1)).groups]
    assert results == [(ErrorCode.TOPIC_AUTHORIZATION_FAILED, [])] * 2


@pytest.mark.parametrize("version", [3, 6])
async def test_denied_coordinator_lookup_creates_no_internal_topic(version: int) -> None:
    rig = GroupRig(is_started=False)
    rig.authorizer, _ = create_authorizer("")
    fields = {"key": "g"} if version < 4 else {"coordinator_keys": ["g"]}
    response = await rig.call(FindCoordinatorRequest(**fields), version)
    assert (response.coordinators or [response])[0].error_code == ErrorCode.GROUP_AUTHORIZATION_FAILED
    assert rig.created == []
