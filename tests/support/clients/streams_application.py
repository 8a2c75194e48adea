"""A streams group that resembles a word count application, for the tests of the tools and the console."""

from __future__ import annotations

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.groups import commit_offsets
from odradek.broker.client.streams_groups import describe_streams_group
from tests.support.clients import cli
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.streams_groups import RawStreamsMember, subtopology, topology
from tests.support.formats import batches

PARTITIONS, RECORDS, COMMITTED = 2, 5, 2
_CONFIGS = "streams.initial.rebalance.delay.ms=0,streams.assignment.interval.ms=0,streams.num.standby.replicas=1"


class StreamsApplication:
    """Subtopology 0 reads `source` and writes `repartition`. Subtopology 1 reads that, and has a `changelog`.

    Args:
        client: Reaches the leaders of the topics and the group's coordinator.
        bootstrap: An address for the tools.
        group: The group id, which is also the prefix of the topics.
        changelog: Replaces the name of the changelog topic.
    """

    def __init__(self, client: RawClient, bootstrap: str, group: str, *, changelog: str = "") -> None:
        self.client, self.bootstrap, self.group = client, bootstrap, group
        self.source, self.repartition = f"{group}-input", f"{group}-words-repartition"
        self.changelog = changelog or f"{group}-counts-changelog"
        self.members: list[RawStreamsMember] = []
        cli.run("configs", "--alter", "--group", group, "--add-config", _CONFIGS, bootstrap=bootstrap)

    def create_source(self) -> None:
        """Create the source topic with RECORDS records in each partition."""
        self.client.create_topic(self.source, PARTITIONS, retention_ms="-1")
        for partition in range(PARTITIONS):
            self.client.append(self.source, batches.from_values(*"x" * RECORDS), partition)

    def join(self, member_count: int = 1) -> None:
        """Add members, each in its own process."""
        subtopologies = (
            subtopology("0", self.source, repartition_sinks=[self.repartition]),
            subtopology("1", repartition_sources=[self.repartition], changelogs=[self.changelog]),
        )
        for number in range(len(self.members), len(self.members) + member_count):
            member = RawStreamsMember(self.client, self.group, f"member-{number}", endpoint=("app", 7000 + number))
            eventually(lambda member=member: not member.join(topology(*subtopologies)).error_code)
            self.members.append(member)

    def heartbeat(self) -> None:
        for member in self.members:
            assert not member.report_owned().error_code

    def stabilize(self) -> None:
        """Send heartbeats until all tasks are assigned, and commit COMMITTED in partition 0 of the source topic."""
        with ClusterClient(self.bootstrap) as admin:

            def is_stable() -> bool:
                self.heartbeat()
                has_all_tasks = sum(len(member.active) for member in self.members) == 2 * PARTITIONS
                return has_all_tasks and describe_streams_group(admin, self.group).state == "Stable"

            eventually(is_stable, timeout_s=30)
            offsets = {TopicPartition(self.source, 0): COMMITTED, TopicPartition(self.repartition, 0): 0}
            member = self.members[0]
            commit_offsets(admin, self.group, offsets, member_id=member.member_id, member_epoch=member.epoch)

    def start(self, member_count: int = 1) -> StreamsApplication:
        """Create the source topic, join and stabilize."""
        self.create_source()
        self.join(member_count)
        self.stabilize()
        return self

    def stop(self) -> None:
        while self.members:
            assert not self.members.pop().leave().error_code
