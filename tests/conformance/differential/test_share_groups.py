"""Share group membership, admin requests and tools produce the same responses and stored records as in Kafka."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest

from odradek.protocol.codec.schema import field_specs
from odradek.protocol.stored.coordinator import decode_coordinator_record, group_record_types
from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import cli, tool_host
from tests.support.clients.groups import RawClassicMember, find_coordinator
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.share_queue import join_share_group
from tests.support.clients.share_state import call_state_api
from tests.support.clients.wire import Struct
from tests.support.formats import batches
from tests.support.formats.segment_files import stored_batches

pytestmark = [pytest.mark.jvm, pytest.mark.single_node("compares the files of one broker")]

PROPERTIES = {
    "group.share.assignment.interval.ms": "0",
    "group.share.max.size": "2",
    "share.coordinator.state.topic.num.partitions": "1",
}
TOOL_COMMANDS = """
--reset-offsets --group tool --topic tool --to-latest --dry-run
--reset-offsets --group tool --topic tool:0 --to-earliest --execute
--reset-offsets --group tool --topic tool --to-datetime 2001-01-01T00:00:00.000 --execute
--reset-offsets --group tool --all-topics --to-earliest --execute
--reset-offsets --group tool --all-topics --to-current --export --dry-run
--describe --group tool
--describe --group tool --verbose
--describe --group tool --state --verbose
--describe --group tool --members
--describe --group busy --members
--describe --group busy --members --verbose
--describe --group busy --state
--describe --group busy --offsets
--list --state stable
--delete-offsets --group tool --topic tool
--describe --group tool
--delete --group tool
"""


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerPair]:
    broker_pair = BrokerPair(tmp_path_factory.mktemp("share-groups"), properties=PROPERTIES)
    yield broker_pair
    broker_pair.close()


class Script:
    """Sends requests and collects the responses, without error messages and with names instead of topic ids."""

    def __init__(self, broker: BrokerProcess, client: RawClient, group: str, topics: dict[str, int]) -> None:
        self.broker, self.client, self.group = broker, client, group
        # The records have old timestamps, so retention could otherwise delete them between two compared steps.
        self.names = {client.create_topic(name, count, retention_ms="-1"): name for name, count in topics.items()}
        self.observed: dict[str, Any] = {}
        for name in topics:
            client.append(name, batches.from_values(*"abcde"))
        find_coordinator(client, group)
        for name in topics:  # In Kafka, the coordinators learn of a topic asynchronously.
            probe = {"group_id": "probe", "topics": starts(name, {0: 0})}
            eventually(lambda probe=probe: self._is_altered(client.request("alter_share_group_offsets", 0, **probe)))

    @staticmethod
    def _is_altered(response: Struct) -> bool:
        return not response.error_code and not response.responses[0].partitions[0].error_code

    def send(self, api: str, version: int, **values: Any) -> Struct:
        response = self.client.request(api, version, **values)
        self.observed[f"{len(self.observed)} {api} {values}"] = self.normalize(response)
        return response

    def heartbeat(self, member: str, epoch: int, names: list[str] | None = None, **values: Any) -> int:
        values = {"group_id": self.group, "member_id": member, "subscribed_topic_names": names} | values
        return int(self.send("share_group_heartbeat", 1, member_epoch=epoch, **values).member_epoch)

    def describe(self, *groups: str) -> None:
        for group in groups or (self.group,):
            self.send("share_group_describe", 1, group_ids=[group], include_authorized_operations=True)
            for version in (0, 1):
                self.send("describe_share_group_offsets", version, groups=[{"group_id": group, "topics": None}])

    def wait_for_state(self, partition_count: int) -> None:
        def count() -> int:
            groups = [{"group_id": self.group, "topics": None}]
            [group] = self.client.request("describe_share_group_offsets", 1, groups=groups).groups
            return sum(len(topic.partitions) for topic in group.topics)

        eventually(lambda: count() == partition_count)

    def add_records(self) -> dict[str, Any]:
        """Add the last record of each of the group's keys to the observations, and return those."""
        for batch in stored_batches(self.broker.data_directory, "__consumer_offsets"):
            for record in batch.records():
                key, value, _ = decode_coordinator_record(record, group_record_types())
                if getattr(key, "group_id", None) == self.group:
                    self.observed[repr(key)] = self.normalize(value)
        return self.observed

    def normalize(self, value: Any, name: str = "") -> Any:
        if isinstance(value, list):
            return sorted(map(self.normalize, value), key=repr)
        if isinstance(value, bytes):
            return self.names.get(value, value)
        if isinstance(value, Struct) or hasattr(value, "__slots__"):
            fields = vars(value) if isinstance(value, Struct) else field_specs(type(value))
            ignored = ("error_message", "seen_tags", "throttle_time_ms")
            return {each: self.normalize(getattr(value, each), each) for each in fields if each not in ignored}
        return bool(value) if name in ("metadata_hash", "assignment_timestamp") else value


def starts(topic: str, offsets: dict[int, int]) -> list[dict[str, Any]]:
    partitions = [{"partition_index": index, "start_offset": offset} for index, offset in offsets.items()]
    return [{"topic_name": topic, "partitions": partitions}]


def test_membership(pair: BrokerPair) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        script = Script(broker, client, "members", {"one": 1, "two": 2})
        commit(client, "classic", "one", 1)
        for member, epoch, names in (("", 0, ["one"]), (" ", 0, ["one"]), ("x" * 37, 0, ["one"]), ("a", 0, None)):
            script.heartbeat(member, epoch, names)
        for epoch in (0, 1, -1, -2):
            script.heartbeat("a", epoch, [])
            for group in ("", "classic"):
                script.heartbeat("a", epoch, ["one"], group_id=group)
        script.heartbeat("a", 0, ["one"], rack_id="")
        first = script.heartbeat("a", 0, ["one", "missing"], rack_id="rack")
        script.wait_for_state(1)
        a = script.heartbeat("a", first)
        for epoch in (a, first, first - 1, a + 1):
            script.heartbeat("a", epoch)
        script.heartbeat("a", a, ["missing", "one"])
        script.heartbeat("b", 5)
        script.heartbeat("b", -1)
        b = script.heartbeat("b", 0, ["one"])
        script.heartbeat("c", 0, ["one"])
        script.describe()
        live = dict(script.add_records())
        b = script.heartbeat("b", b, ["two"])
        script.wait_for_state(3)
        script.heartbeat("b", b)
        script.heartbeat("a", script.heartbeat("a", 0, ["one"]), [])
        script.describe("members", "classic", "missing", "")
        script.send("list_groups", 5, states_filter=["stable"], types_filter=["share"])
        for version in (5, 6):
            script.send("describe_groups", version, groups=["members"])
        script.send("consumer_group_describe", 1, group_ids=["members"])
        script.send("delete_groups", 2, groups_names=["members"])
        script.send("alter_share_group_offsets", 0, group_id="members", topics=starts("one", {0: 0}))
        script.send("delete_share_group_offsets", 0, group_id="members", topics=[{"topic_name": "one"}])
        offsets = [{"name": "one", "partitions": [{"partition_index": 0, "committed_offset": 1}]}]
        script.send("offset_fetch", 7, group_id="members", topics=[{"name": "one", "partition_indexes": [0]}])
        script.send("offset_commit", 9, group_id="members", generation_id_or_member_epoch=-1, topics=offsets)
        script.send(
            "offset_delete", 0, group_id="members", topics=[{"name": "one", "partitions": [{"partition_index": 0}]}]
        )
        script.observed["classic join"] = RawClassicMember(client, "members").try_join().error_code
        script.heartbeat("a", -1)
        script.heartbeat("b", -1)
        script.describe()
        script.send("delete_groups", 2, groups_names=["members"])
        script.describe()
        return live, script.add_records()

    assert len(pair.assert_same(run)[1]) > 60


def test_offsets(pair: BrokerPair) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        script = Script(broker, client, "offsets", {"left": 2, "right": 1})
        commit(client, "classic", "left", 1)
        # A partition that does not exist would delay Kafka's response by half a minute.
        wanted = [{"topic_name": "left", "partitions": [0, 1]}, {"topic_name": "missing", "partitions": [0]}]
        for group in ("", "classic", "offsets"):
            for topics in ([], starts("missing", {0: 1}), starts("left", {0: 2, 7: 2}) + starts("right", {0: 9})):
                script.send("delete_share_group_offsets", 0, group_id=group, topics=[{"topic_name": "missing"}])
                script.send("alter_share_group_offsets", 0, group_id=group, topics=topics)
            for selected in ([], wanted) if group else ():
                script.send("describe_share_group_offsets", 1, groups=[{"group_id": group, "topics": selected}])
        script.wait_for_state(2)
        script.describe()
        for offset in (4, 0, -1):
            script.send("alter_share_group_offsets", 0, group_id="offsets", topics=starts("left", {0: offset}))
            script.describe()
        for names in ([], ["left", "missing"], ["left"]):
            script.send("delete_share_group_offsets", 0, group_id="offsets", topics=[{"topic_name": n} for n in names])
            script.describe()
        return script.add_records()

    assert len(pair.assert_same(run)) > 40


def test_an_added_partition_starts_at_offset_zero(pair: BrokerPair, unique: str) -> None:
    def run(broker: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique)
        join_share_group(client, unique, unique)
        client.request(
            "create_partitions", 3, topics=[{"name": unique, "count": 2, "assignments": None}], timeout_ms=30_000
        )
        topic_id = client.wait_for_topic(unique, 2)

        def is_initialized() -> bool:
            join_share_group(client, unique, unique)
            return bool(call_state_api(client, "summary", unique, topic_id, 1).state_epoch)

        eventually(is_initialized)
        leave = {"group_id": unique, "member_id": "joiner", "member_epoch": -1, "subscribed_topic_names": None}
        assert client.request("share_group_heartbeat", 1, **leave).error_code == 0  # other tests list stable groups
        return [call_state_api(client, "summary", unique, topic_id, index).start_offset for index in range(2)]

    assert pair.assert_same(run) == [-1, 0]


def test_tools(pair: BrokerPair) -> None:
    def run_java(broker: BrokerProcess, line: str) -> str:
        return tool_host.run("kafka-share-groups", "--bootstrap-server", broker.bootstrap, *shlex.split(line))

    def run_ours(broker: BrokerProcess, line: str) -> str:
        return cli.run("share-groups", *shlex.split(line), bootstrap=broker.bootstrap)

    def run(broker: BrokerProcess, client: RawClient) -> Any:
        script = Script(broker, client, "busy", {"tool": 1})
        epoch = script.heartbeat("member", 0, ["tool"])
        script.wait_for_state(1)
        epoch = script.heartbeat("member", epoch)
        outputs = []
        for run_tool in (run_java, run_ours):
            script.heartbeat("member", epoch)
            texts = {f"{n} {line}": run_tool(broker, line) for n, line in enumerate(TOOL_COMMANDS.strip().splitlines())}
            outputs.append({line: re.sub(r":\d+  \(", ":port (", text).split() for line, text in texts.items()})
        assert outputs[0] == outputs[1]
        return outputs[0]

    pair.assert_same(run)
