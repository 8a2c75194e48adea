"""Streams groups (KIP-1071) produce the same responses and stored records as in Kafka.

Kafka's choice among equally good assignments depends on hash order. Scenarios with several members therefore compare
the number of tasks instead of their ids, and check stickiness and standby placement on each broker.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from odradek.broker.metadata.image import GROUP_RESOURCE
from odradek.protocol.codec.schema import field_specs
from odradek.protocol.errors import ErrorCode
from tests.support.brokers.pair import BrokerPair, differences
from tests.support.brokers.process import BrokerProcess, KafkaProcess
from tests.support.clients.admin import SET, describe_configs, incremental_alter_configs
from tests.support.clients.consumer_groups import RawConsumerMember, stored_group_records
from tests.support.clients.groups import RawClassicMember, find_coordinator
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.streams_groups import (
    ASSIGNMENT_DELAYED,
    MISSING_INTERNAL_TOPICS,
    Fields,
    RawStreamsMember,
    describe_streams_group,
    internal_topic,
    key_values,
    owned_tasks,
    reconcile,
    subtopology,
    topology,
)
from tests.support.clients.transactional_producer import RawProducer
from tests.support.clients.wire import Struct

pytestmark = pytest.mark.jvm

VERSIONS = (0, 1)


class GroupRecorder:
    """Runs a scenario on one broker and collects what it observes.

    Attributes:
        compares_task_ids: If false, only the number of tasks in each list is recorded.
    """

    def __init__(self, broker: BrokerProcess, client: RawClient, group: str) -> None:
        self.broker = broker
        self.client = client
        self.group = group
        self.compares_task_ids = True
        self.observed: list[tuple[str, Any]] = []
        self._markers = itertools.count()
        find_coordinator(client, group)

    def topic(self, name: str) -> str:
        return f"{self.group}-{name}"

    def create_topics(self, **partition_counts: int) -> list[str]:
        """Create topics that the coordinator knows on return, and return their full names."""
        for name, count in partition_counts.items():
            self.client.create_topic(self.topic(name), count)
        self.wait_for_coordinator()
        return [self.topic(name) for name in partition_counts]

    def create_simple_topology(self, task_count: int) -> Fields:
        return topology(subtopology("0", *self.create_topics(source=task_count)))

    def wait_for_coordinator(self) -> None:
        """Wait until the coordinator has seen all earlier metadata changes, which is asynchronous in Kafka."""
        marker = self.topic(f"marker{next(self._markers)}")
        self.client.create_topic(marker)
        probe = RawConsumerMember(self.client, marker, "probe")
        eventually(lambda: probe.join(marker).error_code == 0 and (probe.assigned or not probe.leave()))
        probe.leave()

    def configure(self, **configs: object) -> None:
        """Set `streams.*` group configs, with dots written as `_`."""
        changes = [(f"streams.{key.replace('_', '.')}", SET, str(value)) for key, value in configs.items()]
        result = incremental_alter_configs(self.client, self.group, changes, resource_type=GROUP_RESOURCE)
        assert result.error_code == 0, result
        self.wait_for_coordinator()

    def member(self, member_id: str, **options: Any) -> RawStreamsMember:
        return RawStreamsMember(self.client, self.group, member_id, **options)

    def observe(self, value: Any, label: str = "") -> Any:
        """Record a response or any other value for comparison, and return it."""
        self.observed.append((label, self._normalize(value)))
        return value

    def observe_outdated_report(self, member: RawStreamsMember, **fields: Any) -> None:
        """Report other tasks than the assigned ones. Unlike Kafka, Odradek then repeats the assignment."""
        before = member.active, member.standby
        response = member.heartbeat(**fields)
        assert (member.active, member.standby) == before
        response.active_tasks = response.standby_tasks = response.warmup_tasks = None
        self.observe(response)

    def request(self, api: str, version: int, **values: Any) -> Struct:
        return self.observe(self.client.request(api, version, **values), f"{api} v{version}")

    def describe(self, *groups: str, version: int = 1) -> None:
        options = {"include_topology_description": True} if version >= 1 else {}
        group_ids = groups or [self.group]
        self.request(
            "streams_group_describe", version, group_ids=group_ids, include_authorized_operations=True, **options
        )

    def list_group(self, **filters: list[str]) -> None:
        listed = self.client.request("list_groups", 5, **filters).groups
        self.observe([row for row in listed if row.group_id == self.group], f"list_groups {filters}")

    def commit(self, member_id: str, epoch: int, topic: str, *partitions: int, version: int = 9) -> None:
        rows = [{"partition_index": partition, "committed_offset": 5} for partition in partitions]
        member = {"group_id": self.group, "member_id": member_id, "generation_id_or_member_epoch": epoch}
        response = self.client.request("offset_commit", version, **member, topics=[{"name": topic, "partitions": rows}])
        self.observe(response, f"offset_commit v{version} of {member_id!r} in epoch {epoch}")

    def fetch_offsets(self, member_id: str | None = None, epoch: int = -1) -> None:
        query = {"group_id": self.group, "member_id": member_id, "member_epoch": epoch, "topics": None}
        self.request("offset_fetch", 9, groups=[query])

    def wait_for_member_count(self, count: int, keep_alive: Callable[[], object] = lambda: None) -> None:
        def has_count() -> bool:
            keep_alive()
            return len(describe_streams_group(self.client, self.group).members) == count

        eventually(has_count, interval_s=0.05, what=f"{count} members")

    def observe_records(self) -> None:
        """Record the group's stored records, without their timestamps and the hashes of topic ids."""

        def to_struct(value: Any, name: str = "") -> Any:
            if isinstance(value, list):
                return list(map(to_struct, value))
            if hasattr(value, "__slots__"):
                return Struct(**{key: to_struct(getattr(value, key), key) for key in field_specs(type(value))})
            return bool(value) if name in ("assignment_timestamp", "metadata_hash") else value

        records = stored_group_records(self.broker, self.group)
        self.observe(tuple(kind for kind, _, _ in records), "record types")
        for kind, same_type in itertools.groupby(records, key=lambda record: record[0]):
            self.observe([Struct(key=to_struct(key), value=to_struct(value)) for _, key, value in same_type], kind)

    def _normalize(self, value: Any) -> Any:
        """Convert structs to dicts, and sort lists, whose order Kafka often takes from a hash table."""
        if isinstance(value, list):
            return sorted(map(self._normalize, value), key=repr)
        if not isinstance(value, Struct):
            return value
        fields = {name: self._normalize(item) for name, item in vars(value).items()}
        if fields.get("status_code") == MISSING_INTERNAL_TOPICS:
            fields["status_detail"] = sorted(re.split(r"[,;]? ", fields["status_detail"]))
        if not self.compares_task_ids:
            for name in fields:
                if name.startswith(("active_", "standby_")) and fields[name] is not None:
                    fields[name] = sum(len(row["partitions"]) for row in fields[name])
        return fields


def _comparable(actual: Any, expected: Any) -> Any:
    """Drop our error message where Kafka sends none."""
    if isinstance(actual, list) and isinstance(expected, list) and len(actual) == len(expected):
        return list(map(_comparable, actual, expected))
    if not isinstance(actual, dict) or not isinstance(expected, dict):
        return actual
    fields = {name: _comparable(value, expected.get(name)) for name, value in actual.items()}
    if fields.get("error_code") and expected.get("error_message", "") is None:
        fields["error_message"] = None
    return fields


Compare = Callable[..., None]


@pytest.fixture
def compare(pair: BrokerPair, unique: str) -> Compare:
    def compare(scenario: Callable[[GroupRecorder], None], *, compares_records: bool = True) -> None:
        def run(broker: BrokerProcess, client: RawClient) -> list[tuple[str, Any]]:
            recorder = GroupRecorder(broker, client, unique)
            scenario(recorder)
            if compares_records:
                recorder.observe_records()
            return recorder.observed

        ours, kafka = pair.run_on_both(run)
        different = [
            f"{position} {label}: {differences(_comparable(actual, expected), expected)}"
            for position, ((label, actual), (_, expected)) in enumerate(zip(ours, kafka, strict=False))
            if _comparable(actual, expected) != expected
        ]
        assert not different, "as (Odradek, Kafka):\n" + "\n".join(different)
        assert len(ours) == len(kafka)

    return compare


# --- validation -------------------------------------------------------------------------------------------------------


def _join_variants() -> Iterator[tuple[str, Fields]]:
    """Yield changes to a valid first heartbeat."""
    for name in ("group_id", "member_id", "instance_id", "rack_id", "process_id"):
        for value in ("", " "):
            yield f"{name}={value!r}", {name: value}
    for name in ("topology", "process_id", "client_tags", "active_tasks", "standby_tasks", "warmup_tasks"):
        yield f"null {name}", {name: None}
    for role in ("active", "standby", "warmup"):
        yield f"owns {role} tasks", owned_tasks(**{role: [("0", 0)]})
    for timeout_ms in (-2, -1, 0):
        yield f"rebalance timeout {timeout_ms}", {"rebalance_timeout_ms": timeout_ms}
    for epoch in (-3, -2, -1, 1):
        yield f"epoch {epoch} with a topology", {"member_epoch": epoch}
        yield f"epoch {epoch}", {"member_epoch": epoch, "topology": None}
    yield "epoch -2 of a static member", {"member_epoch": -2, "topology": None, "instance_id": "i"}
    yield "unchanged", {}
    yield "static member with a rack", {"instance_id": "i", "rack_id": "r"}
    yield "endpoint", {"user_endpoint": {"host": "h", "port": 65535}}
    yield "empty endpoint", {"user_endpoint": {"host": "", "port": 0}}
    yield "endpoint epoch", {"endpoint_information_epoch": -1}
    yield "client tags", {"client_tags": key_values({"zone": "a", "": ""})}
    yield "task offsets", {"task_offsets": [{"subtopology_id": "0", "partition": 1, "offset": 7}]}
    yield "shutdown", {"shutdown_application": True}


def _topologies(two: str, other_two: str, three: str, prefix: str) -> Iterator[tuple[str, list[Fields]]]:
    """Yield valid and invalid topologies over source topics with two and three partitions."""
    first, second = f"{prefix}-first", f"{prefix}-second"
    writer = subtopology("w", two, repartition_sinks=[first, second])

    def reader(*sources: str, topics: list[Any], is_copartitioned: bool = True) -> Fields:
        return subtopology("r", *sources, repartition_sources=topics, is_copartitioned=is_copartitioned)

    yield "no subtopologies", []
    yield "empty subtopology id", [subtopology("", two)]
    yield "no source topics", [subtopology("0")]
    yield "two subtopologies", [subtopology("0", two), subtopology("1", three)]
    yield "sources of different sizes", [subtopology("0", two, three)]
    yield "repeated source topic", [subtopology("0", two, two)]
    yield "regular expression", [subtopology("0", two, source_topic_regex=["a.*"])]
    for count in (1, 3, 5):
        yield f"{count} missing source topics", [subtopology("0", two, *(f"{prefix}-{n}" for n in range(count)))]
    yield "missing source topic and changelog", [subtopology("0", first, changelogs=[second])]
    for name in ("__consumer_offsets", "__transaction_state", "__share_group_state", "a b", "", "..", "x" * 250):
        yield f"source topic {name:.20}", [subtopology("0", name)]
    for name in ("__consumer_offsets", "a/b"):
        for role in ("changelogs", "repartition_sources", "repartition_sinks"):
            yield f"{role} {name}", [subtopology("0", two, **{role: [name]})]
    yield "internal and invalid topics", [subtopology("0", "a b", "__transaction_state", "__consumer_offsets")]
    yield "two invalid topics", [subtopology("0", "c d", two, "a b", "c d")]
    for count in (-1, 2):
        yield f"changelog with {count} partitions", [subtopology("0", two, changelogs=[internal_topic(first, count)])]
    yield "source topic as changelog", [subtopology("0", two, changelogs=[two])]
    yield "existing changelog", [subtopology("0", two, changelogs=[other_two])]
    yield "existing changelog of another size", [subtopology("0", two, changelogs=[three])]
    yield "copartitioned sources", [subtopology("0", two, other_two, is_copartitioned=True)]
    yield "sources that are not copartitioned", [subtopology("0", two, three, is_copartitioned=True)]
    yield "empty copartition group", [subtopology("0", two, copartition_groups=[{}])]
    yield "sink without a reader", [writer]
    yield "repartition topic without a writer", [reader(topics=[first])]
    yield "loop", [subtopology("0", repartition_sources=[first], repartition_sinks=[first])]
    for name, size in ((other_two, "the same"), (three, "another")):
        existing = [subtopology("w", two, repartition_sinks=[name]), reader(topics=[name], is_copartitioned=False)]
        yield f"existing repartition topic of {size} size", existing
    yield "fixed repartition topic and source", [writer, reader(three, topics=[internal_topic(first, 4)])]
    yield "two fixed repartition topics", [writer, reader(topics=[internal_topic(first, 1), internal_topic(second, 4)])]
    yield "missing changelog", [subtopology("0", two, changelogs=[f"{prefix}-changelog"])]
    yield "missing repartition topics", [writer, reader(topics=[first, second])]  # last, because it creates them


def test_valid_and_invalid_first_heartbeats(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        sources = recorder.create_topics(two=2, other=2, three=3)
        valid, error_codes = topology(subtopology("0", sources[0])), []
        for version in VERSIONS:
            topologies = _topologies(*sources, recorder.topic(f"v{version}"))
            cases = [*_join_variants(), *((label, {"topology": topology(*parts)}) for label, parts in topologies)]
            for label, fields in cases:
                group = f"{recorder.group} v{version} {label}"
                member = RawStreamsMember(recorder.client, group, "m1", version=version)
                error_codes.append(recorder.observe(member.join(valid, **fields), group).error_code)
                described = recorder.observe(describe_streams_group(recorder.client, group, version), group)
                assert described.error_code == (ErrorCode.GROUP_ID_NOT_FOUND if error_codes[-1] else 0), group
        assert len(error_codes) >= 150 and 50 <= error_codes.count(0) <= len(error_codes) - 50

    compare(scenario)


def test_malformed_joins_change_nothing(compare: Compare) -> None:
    """Kafka rejects these with UNKNOWN_SERVER_ERROR. Odradek must blame the request."""

    def scenario(recorder: GroupRecorder) -> None:
        [source] = recorder.create_topics(source=2)
        changelog = recorder.topic("changelog")
        repeated_config = internal_topic(changelog) | {"topic_configs": key_values({"retention.ms": "1"}) * 2}
        topologies = [
            [subtopology("0", source)] * 2,
            [subtopology("0", source, changelogs=[changelog] * 2)],
            [subtopology("0", source, changelogs=[repeated_config])],
            *(
                [subtopology("0", source, copartition_groups=[{field: [index]}])]
                for field in ("source_topics", "repartition_source_topics")
                for index in (-1, 1)
            ),
        ]
        cases = [{"topology": topology(*parts)} for parts in topologies]
        for fields in (*cases, {"client_tags": key_values({"zone": "a"}) * 2}):
            error = recorder.member("m1").join(topology(subtopology("0", source)), **fields).error_code
            if isinstance(recorder.broker, KafkaProcess):
                assert error == ErrorCode.UNKNOWN_SERVER_ERROR, fields
            else:
                assert error in (ErrorCode.STREAMS_INVALID_TOPOLOGY, ErrorCode.INVALID_REQUEST), fields
            recorder.describe()
        assert changelog not in recorder.client.topic_names()

    compare(scenario)


@pytest.mark.parametrize("version", VERSIONS)
def test_invalid_heartbeats_do_not_change_a_group(compare: Compare, version: int) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        simple, member = recorder.create_simple_topology(2), recorder.member("m1", version=version)
        member.join(simple)
        before = describe_streams_group(recorder.client, recorder.group)
        for fields in (
            *(owned_tasks(**{role: [("0", 2)]}) for role in ("active", "standby", "warmup")),
            *(owned_tasks([task]) | {"rack_id": "new"} for task in (("0", -1), ("unknown", 0))),
            *({f"{role}_tasks": []} for role in ("active", "standby", "warmup")),
            *({"member_epoch": epoch} for epoch in (1, 99, -2, -3)),
            *({"member_id": "stranger", "member_epoch": epoch} for epoch in (member.epoch, -1)),
            *({"instance_id": "stranger", "member_epoch": epoch} for epoch in (member.epoch, -1, -2)),
            *({name: [{"subtopology_id": "0"}] * 2} for name in ("task_offsets", "task_end_offsets")),
            {"topology": simple},
            {"member_epoch": 99, "shutdown_application": True},
            member.build_join(topology(subtopology("other", recorder.topic("source")))),
            member.build_join(topology(subtopology("0", "a b")), member_id="m2"),
            member.build_join(topology(subtopology("0")), member_id="m2"),
        ):
            assert recorder.observe(member.heartbeat(**fields), str(fields)).error_code
        assert describe_streams_group(recorder.client, recorder.group) == before
        recorder.observe(member.heartbeat())

    compare(scenario)


def test_describe_and_topology_descriptions_without_a_plugin(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.member("m1").join(recorder.create_simple_topology(1))
        node = {"name": "source", "node_type": 1, "source_topics": [recorder.topic("source")]}
        description = {"subtopologies": [{"subtopology_id": "0", "nodes": [node]}]}
        valid = {"group_id": recorder.group, "member_id": "m1", "topology_description": description}
        for fields in ({}, {"group_id": ""}, {"group_id": "unknown"}, {"member_id": ""}, {"topology_epoch": 1}):
            recorder.request("streams_group_topology_description_update", 0, **valid | fields)
        for version in VERSIONS:
            recorder.describe(recorder.group, "", " ", "unknown", version=version)
            recorder.describe(recorder.group, recorder.group, version=version)
            for group_ids in ([], [recorder.group]):
                recorder.request("streams_group_describe", version, group_ids=group_ids)

    compare(scenario)


# --- topics -----------------------------------------------------------------------------------------------------------


def test_source_topic_creation_expansion_and_deletion(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        [left], right, member = recorder.create_topics(left=2), recorder.topic("right"), recorder.member("m1")

        def observe_change() -> None:
            recorder.wait_for_coordinator()
            recorder.observe(member.heartbeat())
            recorder.describe()
            recorder.observe(member.report_owned())
            recorder.list_group()

        recorder.observe(member.join(topology(subtopology("0", left, right, is_copartitioned=True))))
        observe_change()
        recorder.client.create_topic(right, 2)
        observe_change()
        for topic in (left, right):
            grown = [{"name": topic, "count": 3, "assignments": None}]
            recorder.request("create_partitions", 3, topics=grown, timeout_ms=15_000)
            observe_change()
        assert len(member.active) == 3
        recorder.client.delete_topic(left)
        observe_change()
        assert not member.active

    compare(scenario)


def test_internal_topics_are_created_with_their_sizes_and_configs(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        stream, table = recorder.create_topics(stream=2, table=3)
        joined, fixed, changelog = names = [recorder.topic(name) for name in ("joined", "fixed", "changelog")]
        parts = (
            subtopology("0", stream, repartition_sinks=[joined]),
            subtopology(
                "1",
                table,
                repartition_sources=[internal_topic(joined, retention_ms="-1", segment_bytes="52428800")],
                repartition_sinks=[fixed],
                changelogs=[internal_topic(changelog, 0, 1, cleanup_policy="compact")],
                is_copartitioned=True,
            ),
            subtopology("2", repartition_sources=[internal_topic(fixed, 4, -1)]),
        )
        member = recorder.member("m1", endpoint=("host", 1))
        recorder.observe(member.join(topology(*parts)))
        for name, count in zip(names, (3, 4, 3), strict=True):
            recorder.client.wait_for_topic(name, count)
            keys = ("cleanup.policy", "retention.ms", "segment.bytes")
            recorder.observe(describe_configs(recorder.client, name, *keys))
        recorder.wait_for_coordinator()
        recorder.observe(member.heartbeat())
        recorder.describe()
        assert len(member.active) == 2 + 3 + 4

        recorder.client.delete_topic(changelog)
        recorder.wait_for_coordinator()
        recorder.observe(member.report_owned())
        recorder.client.wait_for_topic(changelog, 3)
        recorder.wait_for_coordinator()
        recorder.observe(member.report_owned())
        recorder.describe()

    compare(scenario)


@pytest.mark.parametrize(
    "options", [{"replication_factor": 3}, {"no_such_config": "1"}], ids=lambda row: next(iter(row))
)
def test_status_reports_why_an_internal_topic_cannot_be_created(compare: Compare, options: Fields) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        [source], member = recorder.create_topics(source=1), recorder.member("m1")
        changelog = internal_topic(recorder.topic("changelog"), **options)
        member.join(topology(subtopology("0", source, changelogs=[changelog])))
        eventually(lambda: member.heartbeat() and "failed" in member.status[MISSING_INTERNAL_TOPICS])
        recorder.observe(member.heartbeat())
        recorder.describe()

    compare(scenario)


def test_topology_epochs(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.compares_task_ids = False
        original, changed = (subtopology("0", topic) for topic in recorder.create_topics(original=2, changed=2))
        first, second = recorder.member("m1"), recorder.member("m2")
        recorder.observe(first.join(topology(original, epoch=5)))
        for part, epoch in ((changed, 5), (changed, 6), (original, 6), (original, 9), (changed, 4)):
            recorder.observe(second.join(topology(part, epoch=epoch)), f"topology epoch {epoch}")
        recorder.observe(second.heartbeat())
        recorder.describe()
        recorder.observe(second.join(topology(original, epoch=5)))
        recorder.observe(first.leave())
        recorder.observe(second.leave())
        recorder.observe(first.join(topology(changed, epoch=6)))
        recorder.describe()

    compare(scenario)


# --- membership and assignment ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", VERSIONS)
def test_single_member_joins_changes_its_metadata_and_leaves(compare: Compare, version: int) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        simple, member = recorder.create_simple_topology(3), recorder.member("m1", version=version)
        recorder.observe(member.join(simple))
        recorder.describe(version=version)
        for fields in (
            {},
            {"rack_id": "r"},
            {"rack_id": "r"},
            {"rebalance_timeout_ms": 50_000},
            {"process_id": "another"},
            {"client_tags": key_values({"zone": "a", "cluster": "b"})},
            {"client_tags": key_values({"cluster": "b", "zone": "a"})},
            {"user_endpoint": {"host": "h", "port": 1}},
        ):
            recorder.observe(member.report_owned(**fields), str(fields))
            recorder.observe(member.heartbeat())
        recorder.describe(version=version)
        recorder.observe(member.join(simple))
        recorder.describe(version=version)
        recorder.observe(member.leave())
        recorder.describe(version=version)
        recorder.observe(member.heartbeat(member_epoch=2))
        recorder.observe(member.join(simple))

    compare(scenario)


def test_second_member_receives_revoked_tasks(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.compares_task_ids = False
        simple, first, second = recorder.create_simple_topology(4), recorder.member("m1"), recorder.member("m2")
        recorder.observe(first.join(simple))
        everything = owned_tasks(first.active)
        recorder.observe(second.join(simple))
        for step in (
            first.heartbeat,
            second.heartbeat,
            lambda: recorder.observe_outdated_report(first, **everything),
            first.report_owned,
            second.heartbeat,
            second.report_owned,
            second.leave,
            first.heartbeat,
        ):
            recorder.describe()
            recorder.observe(step())
        recorder.describe()

    compare(scenario)


def test_previous_member_epoch_is_accepted_only_with_assigned_tasks(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.compares_task_ids = False
        simple, first = recorder.create_simple_topology(2), recorder.member("m1")
        first.join(simple)
        previous, everything = first.epoch, owned_tasks(first.active)
        recorder.member("m2").join(simple)
        first.heartbeat()
        recorder.observe(first.report_owned())
        for fields in ({}, everything, owned_tasks(standby=first.active), owned_tasks(first.active), owned_tasks()):
            recorder.observe_outdated_report(first, member_epoch=previous, **fields)
        recorder.observe(first.report_owned(member_epoch=previous - 1))
        recorder.observe(first.join(simple))
        recorder.describe()

    compare(scenario)


def test_standby_task_is_promoted_when_a_member_leaves(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.compares_task_ids = False
        source, changelog = recorder.create_topics(source=2, changelog=2)
        stateful = topology(subtopology("0", source, changelogs=[changelog]))
        recorder.configure(num_standby_replicas=1)
        first, second = recorder.member("m1"), recorder.member("m2")
        recorder.observe(first.join(stateful))
        recorder.observe(second.join(stateful))
        for member in (first, second) * 3:
            recorder.observe(member.report_owned())
            recorder.describe()
        assert (first.active, first.standby) == (second.standby, second.active)
        recorder.observe(second.leave())
        for _ in range(3):
            recorder.observe(first.report_owned())
        assert (len(first.active), first.standby) == (2, set())

    compare(scenario)


@pytest.mark.parametrize(
    ("standby_count", "processes"), [(0, "abcd"), (1, "abcd"), (2, "abcd"), (1, "abab"), (2, "aaaa")]
)
def test_assignments_are_balanced_and_sticky(compare: Compare, standby_count: int, processes: str) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        stateful, changelog, stateless = recorder.create_topics(stateful=12, changelog=12, stateless=12)
        parts = topology(subtopology("0", stateful, changelogs=[changelog]), subtopology("1", stateless))
        recorder.configure(num_standby_replicas=standby_count)
        members: list[RawStreamsMember] = []

        def rebalance() -> None:
            before = [member.active for member in members]
            reconcile(*members)
            recorder.observe([len(member.active) for member in members], "active tasks")
            recorder.observe(sum(len(member.standby) for member in members), "standby tasks")
            moved = sum(len(tasks - member.active) for tasks, member in zip(before, members, strict=True))
            recorder.observe(moved, "moved tasks")
            copies = [(member.process_id, task) for member in members for task in (*member.active, *member.standby)]
            assert len(copies) == len(set(copies)), "a process has two copies of a task"
            assert all(name == "0" for member in members for name, _ in member.standby)

        for number, process_id in enumerate(processes):
            members.append(recorder.member(f"m{number}", process_id=process_id))
            members[-1].join(parts)
            rebalance()
        members.pop(0).leave()
        rebalance()

    compare(scenario, compares_records=False)


def test_group_max_size(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.compares_task_ids = False
        simple, static = recorder.create_simple_topology(1), recorder.member("m0", instance="a")
        static.join(simple)
        for number in (1, 2, 3, 4, 1):
            recorder.observe(recorder.member(f"m{number}").join(simple))
        recorder.observe(recorder.member("m5", instance="b").join(simple))
        static.leave(-2)
        recorder.observe(recorder.member("m6", instance="a").join(simple))

    compare(scenario)


def test_static_members(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        simple = recorder.create_simple_topology(2)
        first, second, third = (
            recorder.member(f"m{number}", instance="a", process_id=process_id, endpoint=("host", number))
            for number, process_id in enumerate("ppq")
        )
        recorder.observe(first.join(simple))
        recorder.observe(second.join(simple))
        recorder.observe(first.join(simple))
        recorder.observe(first.report_owned(rebalance_timeout_ms=50_000))
        recorder.observe(first.report_owned(rack_id="r"))
        epoch = first.epoch
        recorder.observe(first.leave(-2))
        recorder.describe()
        recorder.observe(first.heartbeat(member_epoch=epoch))
        recorder.observe(second.join(simple))
        recorder.describe()
        recorder.commit(second.member_id, 1, recorder.topic("source"), 0)
        for member_epoch in (epoch, -1, -2):
            recorder.observe(first.heartbeat(member_epoch=member_epoch))
        recorder.observe(second.leave(-2))
        recorder.observe(third.join(simple))
        recorder.describe()
        recorder.observe(third.leave())
        recorder.describe()

    compare(scenario)


@pytest.mark.parametrize("is_static", [False, True])
def test_session_timeout(compare: Compare, is_static: bool) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        simple = recorder.create_simple_topology(2)
        # The static member must leave before its session expires.
        recorder.configure(heartbeat_interval_ms=100, session_timeout_ms=3000 if is_static else 500)
        member = recorder.member("m1", instance="a" if is_static else None)
        recorder.observe(member.join(simple))
        epoch = member.epoch
        if is_static:
            member.leave(-2)
        recorder.wait_for_member_count(0)
        recorder.describe()
        recorder.observe(member.heartbeat(member_epoch=epoch))
        recorder.configure(session_timeout_ms=60_000)  # a second expiration would add records
        recorder.observe(member.join(simple))

    compare(scenario)


def test_member_that_does_not_revoke_in_time_is_fenced(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        simple, slow, second = recorder.create_simple_topology(2), recorder.member("m1"), recorder.member("m2")
        slow.join(simple, rebalance_timeout_ms=200)
        second.join(simple)
        recorder.compares_task_ids = False
        recorder.wait_for_member_count(1, slow.heartbeat)
        recorder.observe(slow.report_owned())
        recorder.observe(second.heartbeat())
        recorder.describe()

    compare(scenario)


def test_initial_rebalance_delay(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.compares_task_ids = False
        simple, members = recorder.create_simple_topology(4), [recorder.member("m1"), recorder.member("m2")]
        recorder.configure(initial_rebalance_delay_ms=4000)
        for member in members:
            recorder.observe(member.join(simple))
            recorder.observe(member.heartbeat())
            assert ASSIGNMENT_DELAYED in member.status
        recorder.describe()
        eventually(lambda: describe_streams_group(recorder.client, recorder.group).group_state != "Assigning")
        recorder.describe()
        for member in members:
            recorder.observe(member.heartbeat())
            assert len(member.active) == 2
        for member in members:
            member.leave()
        recorder.observe(members[0].join(simple), "the delay applies again to an empty group")

    compare(scenario)


def test_assignment_interval(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.compares_task_ids = False
        simple, first, second = recorder.create_simple_topology(2), recorder.member("m1"), recorder.member("m2")
        recorder.configure(assignment_interval_ms=15_000)
        recorder.observe(first.join(simple))
        recorder.observe(second.join(simple))
        recorder.observe(first.heartbeat())
        assert ASSIGNMENT_DELAYED in first.status
        recorder.describe()
        recorder.configure(assignment_interval_ms=0)
        recorder.observe(first.heartbeat())
        recorder.describe()

    compare(scenario)


@pytest.mark.parametrize("is_leaving", [False, True])
def test_shutdown_request_lasts_until_the_group_is_empty(compare: Compare, is_leaving: bool) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.compares_task_ids = False
        simple = recorder.create_simple_topology(1)
        first, second, third = (recorder.member(f"m{number}") for number in range(3))
        first.join(simple)
        second.join(simple)
        recorder.observe((second.leave if is_leaving else second.heartbeat)(shutdown_application=True))
        recorder.observe(first.heartbeat(shutdown_application=True))
        recorder.observe(third.join(simple))
        for member in (first, second, third):
            recorder.observe(member.leave())
        recorder.observe(first.join(simple))

    compare(scenario)


def test_interactive_query_endpoints(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        left, right, changelog = recorder.create_topics(left=2, right=2, changelog=2)
        stateful = topology(subtopology("0", left, right, changelogs=[changelog]))
        recorder.configure(num_standby_replicas=1)
        first, second = (recorder.member(f"m{number}", endpoint=("host", number)) for number in (1, 2))
        recorder.observe(first.join(stateful))
        for _ in range(2):
            recorder.observe(first.report_owned())
        recorder.compares_task_ids = False
        recorder.observe(second.join(stateful))
        for member in (first, second) * 4:
            recorder.observe(member.report_owned())

        endpoints = recorder.observe(first.heartbeat(endpoint_information_epoch=-1)).partitions_by_user_endpoint
        assert len(endpoints) == 2
        for row in endpoints:
            owner = first if row.user_endpoint.port == 1 else second
            for topics, tasks in ((row.active_partitions, owner.active), (row.standby_partitions, owner.standby)):
                [(_, partition)] = tasks
                assert {topic.topic: topic.partitions for topic in topics} == {left: [partition], right: [partition]}

        recorder.observe(second.heartbeat(user_endpoint={"host": "moved", "port": 2}))
        recorder.observe(first.heartbeat())
        recorder.observe(second.leave())
        for _ in range(3):
            recorder.observe(first.report_owned())
        first.endpoint = None
        recorder.observe(first.join(stateful))

    compare(scenario)


def test_task_offsets(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        simple, member = recorder.create_simple_topology(2), recorder.member("m1")

        def offsets(*values: int, name: str = "0") -> list[Fields]:
            return [{"subtopology_id": name, "partition": n, "offset": value} for n, value in enumerate(values)]

        member.join(simple)
        for fields in (
            {"task_offsets": offsets(1, 2), "task_end_offsets": offsets(3, 4)},
            {},
            {"task_offsets": offsets(5)},
            {"task_end_offsets": []},
            {"task_offsets": offsets(-1, 2**63 - 1)},
        ):
            recorder.observe(member.heartbeat(**fields), str(fields))
            recorder.describe()
        member.leave()
        member.join(simple)
        recorder.describe()

    compare(scenario)


def test_tasks_go_to_the_members_that_have_their_state(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        [changelog], members = recorder.create_topics(changelog=4), [recorder.member("m1"), recorder.member("m2")]
        stateful = topology(subtopology("0", recorder.topic("source"), changelogs=[changelog]))
        for member, offsets in zip(members, ({0: 1, 1: 9, 2: 9}, {0: 9, 1: 1, 3: 9}), strict=True):
            rows = [{"subtopology_id": "0", "partition": key, "offset": value} for key, value in offsets.items()]
            member.join(stateful)
            recorder.observe(member.heartbeat(task_offsets=rows))
        recorder.create_topics(source=4)
        reconcile(*members)
        assert [member.active for member in members] == [{("0", 1), ("0", 2)}, {("0", 0), ("0", 3)}]

    compare(scenario)


def test_static_member_that_returns_with_its_member_id_keeps_its_tasks(pair: BrokerPair, unique: str) -> None:
    """Kafka 4.4.0 gives it no tasks until the next rebalance."""
    if isinstance(pair.ours, KafkaProcess):
        pytest.skip("Kafka loses the assignment")
    with pair.ours.connect() as client:
        recorder = GroupRecorder(pair.ours, client, unique)
        simple, member = recorder.create_simple_topology(2), recorder.member("m1", instance="a")
        assert [response.error_code for response in (member.join(simple), member.leave(-2), member.join(simple))] == [
            0
        ] * 3
        assert len(member.active) == 2


def test_required_client_tags(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        simple, member = recorder.create_simple_topology(1), recorder.member("m1")
        member.join(simple)
        recorder.configure(rack_aware_assignment_tags="zone, cluster")
        for tags in ({}, {"cluster": "a"}, {"zone": "a", "cluster": "b", "other": "c"}):
            for member.version in VERSIONS:
                recorder.observe(member.heartbeat(client_tags=key_values(tags)), f"v{member.version} {tags}")

    compare(scenario)


def test_group_configs(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        simple, member = recorder.create_simple_topology(1), recorder.member("m1")
        member.join(simple)
        values = {  # the last value of each is valid
            "session.timeout.ms": ("x", "499", "60001", "5000", "50000"),
            "heartbeat.interval.ms": ("99", "15001", "7000"),
            "num.standby.replicas": ("-1", "3", "2"),
            "num.warmup.replicas": ("-1", "21", "1"),
            "initial.rebalance.delay.ms": ("-1", "1"),
            "assignment.interval.ms": ("-1", "15001", "0"),
            "task.offset.interval.ms": ("14999", "20000"),
            "acceptable.recovery.lag": ("-1", str(2**40)),
            "rack.aware.assignment.tags": ("a,a", "a,,b", ""),
            "assignor.name": ("unknown", "", "sticky"),
        }
        keys = [f"streams.{name}" for name in values]
        recorder.observe(describe_configs(recorder.client, recorder.group, *keys, resource_type=GROUP_RESOURCE))
        for key, candidates in zip(keys, values.values(), strict=True):
            for value in candidates:
                changes = [(key, SET, value)]
                result = incremental_alter_configs(
                    recorder.client, recorder.group, changes, resource_type=GROUP_RESOURCE
                )
                recorder.observe(result.error_code, f"{key}={value}")
            assert result.error_code == 0, result
        recorder.wait_for_coordinator()
        recorder.observe(describe_configs(recorder.client, recorder.group, *keys, resource_type=GROUP_RESOURCE))
        for member.version in VERSIONS:
            recorder.observe(member.heartbeat())
        recorder.describe()

    compare(scenario)


# --- offsets and other group APIs -------------------------------------------------------------------------------------


def test_offset_commits_check_the_epoch_of_each_task(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        source, unrelated = recorder.create_topics(source=1, unrelated=1)
        member, producer = recorder.member("m1"), RawProducer(recorder.client, recorder.group).init()
        member.join(topology(subtopology("0", source)))
        first_epoch = member.epoch
        recorder.client.request("create_partitions", 3, topics=[{"name": source, "count": 2}], timeout_ms=15_000)
        recorder.wait_for_coordinator()
        member.report_owned()
        assert (member.epoch, len(member.active)) == (first_epoch + 1, 2)
        assert producer.add_group(recorder.group) == 0
        senders = [("m1", epoch) for epoch in (-1, first_epoch - 1, first_epoch, member.epoch, member.epoch + 1)]
        for member_id, epoch in (*senders, ("stranger", member.epoch), ("", -1)):
            recorder.commit(member_id, epoch, source, 0, version=8)
            for topic, partitions in ((source, [0]), (source, [1]), (source, [0, 1]), (unrelated, [0])):
                recorder.commit(member_id, epoch, topic, *partitions)
                offsets = [(topic, partition, 9) for partition in partitions]
                errors = producer.commit_offsets(recorder.group, offsets, member_id=member_id, generation_id=epoch)
                recorder.observe(errors, f"txn_offset_commit of {member_id!r} in epoch {epoch}: {offsets}")
            recorder.fetch_offsets(member_id, epoch)
        assert producer.finish(commit=False) == 0
        recorder.fetch_offsets()

    compare(scenario)


def test_member_commits_for_a_task_until_it_has_revoked_it(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        simple, member = recorder.create_simple_topology(2), recorder.member("m1")
        member.join(simple)
        recorder.compares_task_ids = False
        old_epoch, before = member.epoch, member.active
        member.report_owned(rack_id="r")
        recorder.member("m2").join(simple)
        for _ in range(2):  # the first heartbeat starts the revocation, and the second one completes it
            member.report_owned()
            for label, [(_, partition)] in (("kept", member.active), ("revoked", before - member.active)):
                recorder.commit("m1", old_epoch, recorder.topic("source"), partition)
                [topic] = recorder.observed.pop()[1]["topics"]
                recorder.observe(topic["partitions"][0]["error_code"], label)

    compare(scenario)


def test_admin_apis(compare: Compare) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        source, repartition, changelog, _ = names = recorder.create_topics(source=1, moved=1, changelog=1, other=1)
        parts = topology(
            subtopology("0", source, repartition_sinks=[repartition]),
            subtopology("1", repartition_sources=[repartition], changelogs=[changelog]),
        )
        group, member = recorder.group, recorder.member("m1")
        member.join(parts)
        for topic in names:
            recorder.commit("m1", member.epoch, topic, 0)
        for version in (5, 6):
            recorder.request("describe_groups", version, groups=[group])
        for api in ("consumer_group_describe", "share_group_describe"):
            recorder.request(api, 1, group_ids=[group])
        for _ in ("stable", "empty"):
            for state in ("stable", "Empty", "NotReady"):
                recorder.list_group(states_filter=[state])
            for group_type in ("Streams", "consumer"):
                recorder.list_group(types_filter=[group_type])
            rows = [{"name": topic, "partitions": [{"partition_index": 0}]} for topic in names]
            recorder.request("offset_delete", 0, group_id=group, topics=rows)
            recorder.fetch_offsets()
            recorder.commit("", -1, source, 0)
            recorder.request("delete_groups", 2, groups_names=[group])
            recorder.observe(member.leave())
        recorder.describe()
        recorder.fetch_offsets()
        assert set(names) <= recorder.client.topic_names()
        recorder.observe(member.join(topology(subtopology("new", source))))

    compare(scenario)


class OtherMember:
    """A member of a classic, consumer or share group."""

    def __init__(self, recorder: GroupRecorder, group_type: str) -> None:
        self._recorder = recorder
        self._group_type = group_type
        self._classic = RawClassicMember(recorder.client, recorder.group)

    def join(self) -> int:
        if self._group_type == "classic":
            self._classic.member_id = ""
            return int(self._classic.try_join(3).error_code or self._classic.try_sync().error_code)
        return self._heartbeat(member_epoch=0, subscribed_topic_names=["unknown"])

    def leave(self) -> int:
        return self._classic.leave() if self._group_type == "classic" else self._heartbeat(member_epoch=-1)

    def _heartbeat(self, **fields: Any) -> int:
        if self._group_type == "consumer":
            fields |= {"rebalance_timeout_ms": 60_000, "topic_partitions": []}
        api = f"{self._group_type}_group_heartbeat"
        return int(
            self._recorder.request(api, 1, group_id=self._recorder.group, member_id="other", **fields).error_code
        )


@pytest.mark.parametrize("group_type", ["classic", "consumer", "share"])
def test_streams_member_joins_a_group_of_another_type(compare: Compare, group_type: str) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        simple, member = recorder.create_simple_topology(1), recorder.member("m1")
        other = OtherMember(recorder, group_type)
        assert other.join() == 0
        for _ in ("with a member", "empty"):
            recorder.commit("", -1, recorder.topic("source"), 0)
            recorder.observe(member.heartbeat(member_epoch=1))
            recorder.observe(member.leave())
            recorder.observe(member.join(topology(subtopology("0"))), "an invalid topology converts nothing")
            recorder.list_group()
            recorder.observe(member.join(simple))
            recorder.describe()
            recorder.list_group()
            recorder.fetch_offsets()
            recorder.observe(other.leave())

    compare(scenario, compares_records=group_type != "consumer")  # see test_consumer_groups.py


@pytest.mark.parametrize("group_type", ["classic", "consumer", "share"])
def test_member_of_another_type_joins_a_streams_group(compare: Compare, group_type: str) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        simple, member = recorder.create_simple_topology(1), recorder.member("m1")
        other = OtherMember(recorder, group_type)
        recorder.commit("", -1, recorder.topic("source"), 0)
        recorder.observe(member.join(simple), "converts a group that has only offsets")
        classic = RawClassicMember(recorder.client, recorder.group, member_id="m1", generation=member.epoch)
        recorder.observe((classic.heartbeat(), classic.try_sync().error_code, classic.leave()))
        for _ in ("with a member", "empty"):
            recorder.observe(other.join())
            recorder.describe()
            recorder.list_group()
            recorder.fetch_offsets()
            recorder.observe(member.leave())

    compare(scenario)
