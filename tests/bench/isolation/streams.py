"""The isolation benchmark's largest valid streams groups. Generated requests would fail validation before any work."""

from functools import partial

from odradek.broker.coordinator.group.streams.topology import MAX_INPUT_PARTITIONS, MAX_TOPOLOGY_ENTRIES
from tests.bench.isolation.requests import start_coordinators
from tests.bench.isolation.run import Run
from tests.support.clients.raw_client import eventually
from tests.support.clients.streams_groups import (
    IMMEDIATE_ASSIGNMENT,
    Fields,
    RawStreamsMember,
    describe_streams_group,
    reconcile,
    subtopology,
    topology,
)

PROPERTIES = {
    **IMMEDIATE_ASSIGNMENT,
    "group.streams.num.standby.replicas": "2",
    "group.streams.session.timeout.ms": "600000",
    "group.streams.max.session.timeout.ms": "600000",
}
PARTITION_COUNT = 1000
MAX_SUBTOPOLOGIES = MAX_TOPOLOGY_ENTRIES // 7
"""A subtopology counts as five entries, and each of these has two topics."""


def largest_groups(run: Run) -> None:
    """Run the life cycle of groups at the limits on tasks and on the size of a topology."""
    start_coordinators(run)
    with run.connect() as client:
        for name, partition_count in (("wide", PARTITION_COUNT), ("narrow", MAX_INPUT_PARTITIONS // MAX_SUBTOPOLOGIES)):
            client.create_topic(name, partition_count)
    for topic, count in (("wide", MAX_INPUT_PARTITIONS // PARTITION_COUNT), ("narrow", MAX_SUBTOPOLOGIES)):
        parts = [subtopology(str(number), topic, changelogs=[topic]) for number in range(count)]
        _run_group(run, f"{count} {topic} subtopologies", topology(*parts))
    chain = [
        subtopology(str(number), repartition_sources=[f"r{number}"], repartition_sinks=[f"r{number + 1}"])
        for number in range(1, MAX_SUBTOPOLOGIES)
    ]
    first = subtopology("0", "probe", repartition_sinks=["r1"])
    _run_group(run, f"a chain of {len(chain)} new repartition topics", topology(first, *chain))


def _run_group(run: Run, label: str, parts: Fields) -> None:
    with run.connect() as client:
        members = [RawStreamsMember(client, label, f"m{number}", endpoint=("host", number)) for number in range(3)]

        def join(member: RawStreamsMember) -> None:
            response = member.join(parts)
            assert response.error_code == 0, response

        def report_offsets() -> None:
            offsets = [{"subtopology_id": key, "partition": number, "offset": 1} for key, number in members[0].active]
            assert members[0].report_owned(task_offsets=offsets, task_end_offsets=offsets).error_code == 0

        steps = {
            "first join": partial(join, members[0]),
            "first assignment": partial(eventually, lambda: members[0].heartbeat() and members[0].active),
            "task offsets": report_offsets,
            "two more joins": lambda: list(map(join, members[1:])),
            "reconciliation": partial(reconcile, *members),
            "describe": partial(describe_streams_group, client, label),
            "leaves": lambda: [member.leave() for member in members],
            "deletion": partial(client.request, "delete_groups", 2, groups_names=[label]),
        }
        for name, step in steps.items():
            with run.measure(f"streams group with {label}: {name}"):
                step()
