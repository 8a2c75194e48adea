"""KIP-848 consumer groups produce the same responses and stored records as in Kafka."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from odradek.broker.coordinator.group.consumer.metadata_hash import topic_hash
from odradek.broker.metadata.image import PartitionImage, TopicImage
from odradek.protocol.codec.schema import field_specs
from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.consumer_groups import RawConsumerMember, stored_group_records
from tests.support.clients.groups import RawClassicMember, find_coordinator, subscription
from tests.support.clients.raw_client import RawClient, eventually

pytestmark = pytest.mark.jvm

PROPERTIES = {
    "group.consumer.assignment.interval.ms": "0",
    "group.consumer.min.session.timeout.ms": "500",
    "group.consumer.min.heartbeat.interval.ms": "100",
    "group.consumer.max.size": "4",
    "offsets.topic.num.partitions": "1",
}


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerPair]:
    broker_pair = BrokerPair(tmp_path_factory.mktemp("consumer-groups"), properties=PROPERTIES)
    yield broker_pair
    broker_pair.close()


class GroupRecorder:
    """Collects one broker's responses and records, with topic ids replaced by names."""

    def __init__(self, broker: BrokerProcess, client: RawClient, group: str) -> None:
        self.broker = broker
        self.client = client
        self.group = group
        self.names: dict[bytes, str] = {}
        self.observed: list[Any] = []
        find_coordinator(client, group)

    def create_topic(self, name: str, partitions: int) -> bytes:
        """Create a topic and wait until the group coordinator sees it, which is asynchronous in Kafka."""
        topic_id = self.client.create_topic(name, partitions)
        self.names[topic_id] = name
        probe = RawConsumerMember(self.client, f"{self.group}-probe", "probe")
        eventually(lambda: probe.join(name).error_code == 0 and probe.assigned, what="the coordinator knows the topic")
        probe.leave()
        return topic_id

    def member(self, member_id: str, **options: Any) -> RawConsumerMember:
        return RawConsumerMember(self.client, self.group, member_id, **options)

    def observe(self, response: Any) -> Any:
        """Record a heartbeat response for comparison."""
        assignment = response.assignment
        self.observed.append(
            (
                response.error_code,
                response.error_message,
                response.member_id,
                response.member_epoch,
                response.heartbeat_interval_ms,
                None if assignment is None else self._with_topic_names(assignment.topic_partitions),
            )
        )
        return response

    def _with_topic_names(self, parts: Any) -> Any:
        return sorted((self.names.get(part.topic_id, "?"), sorted(part.partitions)) for part in parts)

    def describe(self, *groups: str, version: int = 1) -> None:
        response = self.client.request(
            "consumer_group_describe", version, group_ids=groups or (self.group,), include_authorized_operations=True
        )
        for group in response.groups:
            members = [
                (
                    *(getattr(member, name) for name in ("member_id", "instance_id", "rack_id", "member_epoch")),
                    *(getattr(member, name) for name in ("client_id", "client_host", "subscribed_topic_regex")),
                    sorted(member.subscribed_topic_names),
                    getattr(member, "member_type", None),
                    self._with_topic_names(member.assignment.topic_partitions),
                    self._with_topic_names(member.target_assignment.topic_partitions),
                )
                for member in group.members
            ]
            self.observed.append(
                (
                    *(group.group_id, group.error_code, group.error_message, group.group_state, group.group_epoch),
                    *(group.assignment_epoch, group.assignor_name, group.authorized_operations),
                    sorted(members),
                )
            )

    def records(self) -> list[Any]:
        """Return the stored records with ids, timestamps and target assignment order normalized."""
        records = [
            (kind, self._normalize(key), None if value is None else self._normalize(value))
            for kind, key, value in stored_group_records(self.broker, self.group)
        ]
        ordered: list[Any] = []
        for kind, same_type in itertools.groupby(records, key=lambda record: record[0]):
            run = list(same_type)
            ordered += sorted(run, key=repr) if kind == "TargetAssignmentMember" else run
        return ordered

    def _normalize(self, value: Any) -> Any:
        if isinstance(value, list):
            items = [self._normalize(item) for item in value]
            return sorted(items, key=repr) if items and isinstance(items[0], dict) else items
        if isinstance(value, bytes):
            return self.names.get(value, value)
        if not hasattr(value, "__slots__"):
            return value
        fields = {name: self._normalize(getattr(value, name)) for name in field_specs(type(value))}
        for name in ("assignment_timestamp", "timestamp", "version", "metadata_hash"):
            if name in fields:
                fields[name] = bool(fields[name])
        return fields


def _comparable(actual: Any, expected: Any) -> Any:
    """Drop our error message where Kafka sends none."""
    if not isinstance(actual, tuple) or len(actual) != len(expected):
        return actual
    return tuple(
        None if kafka_field is None and isinstance(our_field, str) else our_field
        for our_field, kafka_field in zip(actual, expected, strict=True)
    )


@pytest.fixture
def compare(pair: BrokerPair, unique: str) -> Callable[[Callable[[GroupRecorder], Any]], None]:
    def compare(scenario: Callable[[GroupRecorder], Any]) -> None:
        def run(broker: BrokerProcess, client: RawClient) -> Any:
            recorder = GroupRecorder(broker, client, unique)
            returned = scenario(recorder)
            return recorder.observed, recorder.records(), returned

        ours, kafka = pair.run_on_both(run)
        for position, (actual, expected) in enumerate(zip(ours[0], kafka[0], strict=True)):
            assert _comparable(actual, expected) == expected, f"response {position}"
        for position, (actual, expected) in enumerate(zip(ours[1], kafka[1], strict=False)):
            assert actual == expected, f"record {position}"
        if ours[2] is not None:
            for position, (actual, expected) in enumerate(zip(ours[2], kafka[2], strict=True)):
                assert actual == expected, f"returned {position}"
        assert ours[1:] == kafka[1:]

    return compare


def test_single_member_joins_heartbeats_and_leaves(compare: Any, unique: str) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.create_topic(unique, 3)
        first = recorder.member("m1")
        recorder.observe(first.join(unique))
        recorder.describe()
        recorder.observe(first.report_owned())
        recorder.observe(first.heartbeat())
        recorder.observe(first.report_owned(rebalance_timeout_ms=60_000, subscribed_topic_names=[unique]))
        recorder.observe(first.heartbeat(subscribed_topic_names=[unique, "unknown"]))
        recorder.observe(first.report_owned())
        recorder.observe(first.heartbeat(rack_id="r", server_assignor="range"))
        recorder.describe()
        recorder.observe(first.join(unique))
        recorder.observe(first.leave())
        recorder.describe()
        recorder.observe(first.heartbeat())

    compare(scenario)


def test_second_member_receives_revoked_partitions(compare: Any, unique: str) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        topic_id = recorder.create_topic(unique, 4)
        first, second = recorder.member("m1"), recorder.member("m2")
        recorder.observe(first.join(unique, server_assignor="range"))
        recorder.observe(first.report_owned())
        recorder.observe(second.join(unique, server_assignor="range"))
        recorder.describe()
        recorder.observe(first.heartbeat())
        recorder.observe(second.heartbeat())
        recorder.observe(first.report_owned({topic_id: [0, 1, 2, 3]}))
        recorder.describe()
        recorder.observe(first.report_owned({topic_id: [0, 1]}))
        recorder.observe(second.report_owned({}))
        recorder.describe()
        recorder.observe(second.report_owned())
        recorder.observe(first.heartbeat())
        recorder.observe(second.leave())
        recorder.observe(first.heartbeat())
        recorder.observe(first.report_owned())
        recorder.describe()

    compare(scenario)


def test_unexpected_member_epochs(compare: Any, unique: str) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        topic_id = recorder.create_topic(unique, 2)
        first = recorder.member("m1")
        recorder.observe(first.join(unique))
        recorder.observe(first.heartbeat(subscribed_topic_names=[unique, "later"]))
        for epoch, owned in ((7, [0]), (1, [0, 1]), (1, [5]), (0, [0]), (-3, [])):
            first.epoch = epoch
            recorder.observe(first.heartbeat(topic_partitions=[{"topic_id": topic_id, "partitions": owned}]))
        recorder.observe(recorder.member("other", epoch=2).heartbeat())
        recorder.observe(recorder.member("other", epoch=-1).heartbeat())

    compare(scenario)


def test_invalid_heartbeats(compare: Any, unique: str) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.create_topic(unique, 1)
        for version in (0, 1):
            for member_id in ("", " ", "m1"):
                for fields in (
                    {"member_epoch": 1},
                    {"member_epoch": -1},
                    {"member_epoch": -2},
                    {"member_epoch": -2, "instance_id": "i"},
                    {"member_epoch": -3},
                    {"group_id": " "},
                    {"group_id": ""},
                    {"instance_id": ""},
                    {"rack_id": " "},
                    {"member_epoch": 0, "rebalance_timeout_ms": -1},
                    {"member_epoch": 0, "topic_partitions": None},
                    {"member_epoch": 0, "topic_partitions": [{"topic_id": bytes(16), "partitions": [0]}]},
                    {"member_epoch": 0, "subscribed_topic_names": None},
                    {"member_epoch": 0, "server_assignor": "foo"},
                    {"member_epoch": 0, "server_assignor": ""},
                ):
                    if not member_id and version == 0 and fields.get("server_assignor") is None and len(fields) == 1:
                        continue
                    recorder.observe(
                        recorder.member(member_id, version=version).heartbeat(
                            **{
                                "rebalance_timeout_ms": 1000,
                                "subscribed_topic_names": [unique],
                                "topic_partitions": [],
                                **fields,
                            }
                        )
                    )
        recorder.describe("", f"{unique}-unknown")

    compare(scenario)


def test_group_max_size(compare: Any, unique: str) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.create_topic(unique, 1)
        for number in range(5):
            recorder.observe(recorder.member(f"m{number}").join(unique))
        recorder.observe(recorder.member("m0").join(unique))

    compare(scenario)


def test_static_members(compare: Any, unique: str) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.create_topic(unique, 2)
        first, second = recorder.member("m1", instance="a"), recorder.member("m2", instance="b")
        recorder.observe(first.join(unique, server_assignor="range"))
        recorder.observe(first.report_owned())
        recorder.observe(recorder.member("m3", instance="a").join(unique))
        recorder.observe(first.leave(-2))
        recorder.describe()
        replacement = recorder.member("m4", instance="a")
        recorder.observe(replacement.join(unique, server_assignor="range"))
        recorder.observe(replacement.report_owned())
        first.epoch = 1
        recorder.observe(first.heartbeat())
        recorder.observe(second.join(unique, server_assignor="range"))
        recorder.observe(replacement.report_owned({}))
        recorder.observe(second.heartbeat())
        recorder.observe(recorder.member("m9", instance="z", epoch=1).heartbeat())
        recorder.observe(recorder.member("m9", instance="z", epoch=-2).heartbeat())
        recorder.observe(replacement.leave(-1))
        recorder.describe()

    compare(scenario)


def test_regular_expressions(compare: Any, unique: str) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        for name in ("x", "y", "xy"):
            recorder.create_topic(f"{unique}-{name}", 1)
        first = recorder.member("m1")
        for bad in ("(a", "a{2000}", "[z-a]", "a(?=b)"):
            response = first.join(subscribed_topic_regex=bad)
            recorder.observed.append(response.error_code)
        recorder.observe(first.join(subscribed_topic_regex=f"{unique}-x.*"))
        eventually(lambda: first.heartbeat().member_epoch > 0 and first.assigned, what="an assignment", interval_s=0.2)
        recorder.observed.append(sorted(recorder.names[topic_id] for topic_id in first.assigned))
        recorder.observe(first.report_owned())
        recorder.describe()
        recorder.observe(first.heartbeat(subscribed_topic_regex="", subscribed_topic_names=[f"{unique}-y"]))
        recorder.observe(first.report_owned({}))
        recorder.observe(first.heartbeat())
        recorder.describe()

    compare(scenario)


def test_topic_creation_expansion_and_deletion(compare: Any, unique: str) -> None:
    def scenario(recorder: GroupRecorder) -> None:
        recorder.create_topic(f"{unique}-a", 1)
        first = recorder.member("m1")
        recorder.observe(first.join(f"{unique}-a", f"{unique}-b"))
        recorder.observe(first.report_owned())
        recorder.create_topic(f"{unique}-b", 1)
        recorder.observe(_heartbeat_until_epoch(first, 3))
        recorder.observe(first.report_owned())
        recorder.client.request(
            "create_partitions", 3, topics=[{"name": f"{unique}-b", "count": 2, "assignments": None}], timeout_ms=9000
        )
        recorder.observe(_heartbeat_until_epoch(first, 4))
        recorder.observe(first.report_owned())
        recorder.client.delete_topic(f"{unique}-a")
        eventually(lambda: first.heartbeat() and len(first.assigned) == 1, interval_s=0.2)
        recorder.describe()
        recorder.observe(first.report_owned())

    compare(scenario)


def _heartbeat_until_epoch(member: RawConsumerMember, epoch: int) -> Any:
    def reached() -> Any:
        response = member.report_owned()
        return response if response.member_epoch >= epoch else None

    return eventually(reached, what=f"epoch {epoch}", interval_s=0.2)


def test_offset_and_admin_apis(compare: Any, unique: str) -> None:
    def scenario(recorder: GroupRecorder) -> list[Any]:
        topic_id = recorder.create_topic(unique, 2)
        first = recorder.member("m1")
        recorder.observe(first.join(unique))
        recorder.observe(first.report_owned())
        client, group = recorder.client, recorder.group
        observed: list[Any] = []

        def commit(version: int, member_id: str, epoch: int, instance: str | None = None) -> None:
            topic = {"name": unique} if version < 10 else {"topic_id": topic_id}
            part = {"partition_index": 0, "committed_offset": 5, "committed_metadata": "m", "committed_leader_epoch": 0}
            response = client.request(
                "offset_commit",
                version,
                group_id=group,
                generation_id_or_member_epoch=epoch,
                member_id=member_id,
                group_instance_id=instance,
                topics=[{**topic, "partitions": [part]}],
            )
            observed.append(("commit", version, epoch, response.topics[0].partitions[0].error_code))

        def fetch(member_id: str | None, epoch: int) -> None:
            query = {"group_id": group, "member_id": member_id, "member_epoch": epoch}
            topics = [{"name": unique, "partition_indexes": [0, 1]}]
            response = client.request("offset_fetch", 9, groups=[{**query, "topics": topics}], require_stable=True)
            [found] = response.groups
            offsets = [p.committed_offset for t in found.topics for p in t.partitions]
            observed.append(("fetch", member_id, epoch, found.error_code, offsets))

        epoch = first.epoch
        commit(8, "m1", epoch)
        for version in (9, 10):
            for member_id, member_epoch in (("m1", epoch), ("m1", 0), ("m1", 9), ("m2", 1), ("", -1), ("m1", -1)):
                commit(version, member_id, member_epoch)
        for member, member_epoch in ((None, -1), ("m1", epoch), ("m1", 9), ("m1", 0), ("m2", 1), ("", -1)):
            fetch(member, member_epoch)
        recorder.observe(first.heartbeat(subscribed_topic_names=[unique, "more"]))
        commit(9, "m1", epoch)
        commit(9, "m1", epoch - 1)
        for version in (5, 6):
            [described] = client.request("describe_groups", version, groups=[group]).groups
            message = getattr(described, "error_message", None)
            observed.append((described.error_code, message, described.group_state, described.protocol_type))
        for states, types in (([], []), (["stable"], []), (["empty"], []), ([], ["Consumer"]), ([], ["classic"])):
            listed = client.request("list_groups", 5, states_filter=states, types_filter=types).groups
            observed.append([(g.protocol_type, g.group_state, g.group_type) for g in listed if g.group_id == group])
        observed.append([row.error_code for row in client.request("delete_groups", 2, groups_names=[group]).results])
        recorder.observe(first.leave())
        commit(9, "", -1)
        observed.append([row.error_code for row in client.request("delete_groups", 2, groups_names=[group]).results])
        recorder.describe()
        return observed

    compare(scenario)


def test_upgrade_and_downgrade_with_classic_member(compare: Any, unique: str) -> None:
    def scenario(recorder: GroupRecorder) -> list[Any]:
        recorder.create_topic(unique, 2)
        address = (recorder.broker.host, recorder.broker.port)
        observed: list[Any] = []
        with RawClient(address, client_id="old") as connection:
            classic_member = RawClassicMember(connection, recorder.group, protocols=[("range", subscription(unique))])
            classic_member.start_join(9)
            observed.append(classic_member.receive_join(9).error_code)
            assignments = [{"member_id": classic_member.member_id, "assignment": _assignment(unique, 0, 1)}]
            observed.append(_sync(classic_member, assignments))
            consumer_member = recorder.member("new")
            observed.append(consumer_member.join(unique, server_assignor="range").error_code)
            observed.append(_heartbeat(classic_member))
            response = classic_member.try_join(9)
            observed.append((response.error_code, response.generation_id, response.leader, response.protocol_name))
            observed.append(_sync(classic_member, []))
            observed.append(_heartbeat(classic_member))
            # This subscription lists no owned partitions, unlike a cooperative client's, so the member owns none.
            response = classic_member.try_join(9)
            observed.append((response.error_code, response.generation_id, len(response.members)))
            observed.append(_sync(classic_member, []))
            observed.append(_heartbeat(classic_member))
            observed.append(consumer_member.heartbeat().member_epoch)
            observed.append(sorted(consumer_member.assigned.values()))
            listed = recorder.client.request("list_groups", 5, states_filter=[], types_filter=[]).groups
            observed.append([(g.group_state, g.group_type) for g in listed if g.group_id == recorder.group])
            response = classic_member.try_join(9)
            observed.append((response.error_code, response.generation_id))
            observed.append(_sync(classic_member, []))
            observed.append(consumer_member.leave().error_code)
            observed.append(_heartbeat(classic_member))
            listed = recorder.client.request("list_groups", 5, states_filter=[], types_filter=[]).groups
            observed.append([(g.group_state, g.group_type) for g in listed if g.group_id == recorder.group])
            response = classic_member.try_join(9)
            observed.append(
                (
                    response.error_code,
                    response.generation_id,
                    len(response.members),
                    response.leader == classic_member.member_id,
                )
            )
        return observed

    def scenario_without_records(recorder: GroupRecorder) -> list[Any]:
        returned = scenario(recorder)
        recorder.records = lambda: []  # type: ignore[method-assign]
        return returned

    compare(scenario_without_records)


def _assignment(topic: str, *partitions: int) -> bytes:
    name = topic.encode()
    numbers = b"".join(number.to_bytes(4, "big") for number in partitions)
    counted = len(partitions).to_bytes(4, "big") + numbers
    return b"\x00\x00" + (1).to_bytes(4, "big") + len(name).to_bytes(2, "big") + name + counted + b"\xff\xff\xff\xff"


def _sync(member: RawClassicMember, assignments: list[Any]) -> Any:
    response = member.client.request(
        "sync_group",
        5,
        group_id=member.group,
        generation_id=member.generation,
        member_id=member.member_id,
        group_instance_id=None,
        protocol_type="consumer",
        protocol_name="range",
        assignments=assignments,
    )
    return response.error_code, response.protocol_type, response.protocol_name, response.assignment


def _heartbeat(member: RawClassicMember) -> int:
    response = member.client.request(
        "heartbeat",
        4,
        group_id=member.group,
        generation_id=member.generation,
        member_id=member.member_id,
        group_instance_id=None,
    )
    return int(response.error_code)


def test_metadata_hash_matches_kafka(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        recorder = GroupRecorder(broker, client, f"{unique}-hash")
        topic_id = recorder.create_topic(unique, 3)
        recorder.member("m1").join(unique)
        [stored] = [value for kind, _, value in stored_group_records(broker, recorder.group) if kind == "Metadata"]
        partition = PartitionImage(1, 0, 0, (1,), (1,), (bytes(16),))
        from odradek.broker.coordinator.group.consumer.metadata_hash import TopicHashCache
        from odradek.broker.metadata.image import MetadataImage

        topic = TopicImage(unique, topic_id, (partition,) * 3)
        assert topic_hash(topic, {}) != 0
        image = MetadataImage("c", topics_by_name={unique: topic}, topics_by_id={topic_id: topic})
        return stored.metadata_hash == TopicHashCache().group_hash([unique], image)

    assert pair.run_on_both(run) == (True, True)
