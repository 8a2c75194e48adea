"""A directory moves from Apache Kafka to Odradek and back while a Streams application and a share consumer run."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerProcess, BrokerSwitcher, KafkaProcess
from tests.support.clients.counting_streams import (
    JOIN_TOPIC_SUFFIXES,
    PARTITIONS,
    SOURCE,
    TIMEOUT_S,
    Application,
    assert_exact,
    feed_joins,
    wait_until_processed,
)
from tests.support.clients.groups import find_coordinator
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.share_queue import set_group_configs
from tests.support.clients.streams_groups import (
    IMMEDIATE_ASSIGNMENT,
    RawStreamsMember,
    describe_streams_group,
    key_values,
    owned_tasks,
    reconcile,
    subtopology,
    to_tasks,
    topology,
)
from tests.support.formats import batches
from tests.support.services import java

pytestmark = [pytest.mark.full, pytest.mark.jvm, pytest.mark.timeout(900)]

PROPERTIES = {
    **IMMEDIATE_ASSIGNMENT,
    "offsets.topic.num.partitions": "2",
    "transaction.state.log.num.partitions": "2",
    "share.coordinator.state.topic.num.partitions": "2",
    "group.streams.num.standby.replicas": "1",
    # The raw members send no heartbeats while the test waits for the applications.
    "group.streams.session.timeout.ms": "900000",
    "group.streams.max.session.timeout.ms": "900000",
    "group.streams.heartbeat.interval.ms": "500",
    "group.streams.min.heartbeat.interval.ms": "500",
    "group.share.record.lock.duration.ms": "60000",
    "group.share.session.timeout.ms": "60000",
    "group.share.heartbeat.interval.ms": "500",
    "group.share.min.heartbeat.interval.ms": "500",
}
BROKER_TYPES = (KafkaProcess, BrokerProcess, KafkaProcess)
APP, JOBS, RAW = "app", "jobs", "raw"
JOBS_PER_BROKER = 5


class InterruptedRebalance:
    """A group that each broker leaves to the next one in the middle of a revocation, with a static member away."""

    def __init__(self, client: RawClient) -> None:
        client.create_topic(RAW, 12)
        find_coordinator(client, RAW)
        self._topology = topology(subtopology("0", RAW, changelogs=["raw-changelog"], is_copartitioned=True), epoch=3)
        self._members = [self._join(client, "static", instance="instance")]
        reconcile(*self._members)

    def _join(self, client: RawClient, member_id: str, instance: str | None = None) -> RawStreamsMember:
        member = RawStreamsMember(client, RAW, member_id, instance, endpoint=(member_id, 80))
        assert member.join(self._topology, rack_id="rack", client_tags=key_values({"zone": "a"})).error_code == 0
        return member

    def interrupt(self, client: RawClient) -> None:
        self._members[0].client = client
        self._members.append(self._join(client, f"member-{len(self._members)}"))
        reconcile(*self._members)
        static, revoking = self._members[0], self._members[-1]
        self._members.append(self._join(client, f"member-{len(self._members)}"))
        self._owned, self._epoch = owned_tasks(revoking.active, revoking.standby), revoking.epoch
        assert revoking.heartbeat().error_code == static.leave(-2).error_code == 0
        assert revoking.epoch == self._epoch, "the member has nothing to revoke"
        self._description = self._describe(client)

    def resume(self, client: RawClient) -> None:
        find_coordinator(client, RAW)
        assert self._describe(client) == self._description
        for member in self._members:
            member.client = client
        assert self._members[-2].heartbeat(**self._owned).member_epoch == self._epoch, "the revocation was forgotten"
        self._members[0] = self._join(client, "static", instance="instance")
        reconcile(*self._members)
        assert sum(len(member.active) for member in self._members) == 12
        assert self._describe(client)[0] == self._description[0], "the new broker rebalanced the group"

    @staticmethod
    def _describe(client: RawClient) -> tuple[object, ...]:
        group = describe_streams_group(client, RAW)
        members = {member.member_id: vars(member) for member in group.members}
        for member in members.values():
            for name in ("assignment", "target_assignment"):
                member[name] = to_tasks(member[name].active_tasks), to_tasks(member[name].standby_tasks)
        return group.group_epoch, group.assignment_epoch, group.group_state, group.topology.epoch, members


def are_jobs_done(client: RawClient) -> bool:
    wanted = [{"group_id": JOBS, "topics": [{"topic_name": JOBS, "partitions": [0]}]}]
    [group] = client.request("describe_share_group_offsets", 1, groups=wanted).groups
    assert group.error_code == 0, group
    return bool(group.topics[0].partitions[0].lag == 0)


def test_applications_continue_across_broker_switches(switch_broker: BrokerSwitcher, tmp_path: Path) -> None:
    broker = switch_broker(BROKER_TYPES[0])
    with broker.connect() as client:
        for suffix in JOIN_TOPIC_SUFFIXES:
            client.create_topic(f"{APP}-{suffix}", PARTITIONS)
        client.create_topic(JOBS)
        rebalance = InterruptedRebalance(client)
    set_group_configs(broker, JOBS, auto_offset_reset="earliest")
    wait_for = partial(wait_until_processed, broker.connect, APP)  # all brokers have the same port
    jobs = [f"job-{number}" for number in range(JOBS_PER_BROKER * len(BROKER_TYPES))]
    member_ids = set()

    with ExitStack() as running:
        settings = ("group.protocol=streams", "joins=true", "transaction.timeout.ms=60000")
        running.enter_context(Application(tmp_path / "streams", broker, APP, *settings))
        command = java.program_command(SOURCE.with_name("ShareWorker.java"), broker.bootstrap, JOBS, str(len(jobs)))
        worker = running.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        running.callback(worker.kill)
        with feed_joins(broker.bootstrap, APP) as feeder:
            for number, broker_type in enumerate(BROKER_TYPES):
                if number:
                    assert broker.stop() in (0, 143)
                    broker = switch_broker(broker_type)
                with broker.connect() as client:
                    if number:
                        rebalance.resume(client)
                    client.wait_for_topic(JOBS, 1)
                    client.append(JOBS, batches.from_values(*jobs[number :: len(BROKER_TYPES)]))
                    eventually(partial(are_jobs_done, client), timeout_s=TIMEOUT_S, interval_s=0.2)
                    wait_for(feeder.count + 50)
                    member_ids |= {member.member_id for member in describe_streams_group(client, APP).members}
                    if number + 1 < len(BROKER_TYPES):
                        rebalance.interrupt(client)
        assert_exact(wait_for(feeder.count), feeder.count)
        assert sorted(worker.communicate(timeout=TIMEOUT_S)[0].splitlines()) == sorted(f"{job} 1" for job in jobs)
    assert len(member_ids) == 1, "the application had to replace its member"
