"""Log directory and reassignment APIs return a result for every entry of an arbitrary request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from odradek.broker.api.admin.log_dirs import AlterLogDirsApi, DescribeLogDirsApi
from odradek.broker.api.routes import build_handler_table
from odradek.broker.metadata.controller.reassignments import Reassignment, list_reassignments, plan_reassignments
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.partition.errors import PartitionOffline
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.messages import RESPONSES
from odradek.protocol.messages.alter_replica_log_dirs import AlterReplicaLogDirsRequest
from odradek.protocol.messages.describe_log_dirs import DescribeLogDirsRequest
from odradek.storage.types import TopicPartition
from tests.support.harnesses.partition_host import PartitionHost, request_context

Strategy = Callable[..., st.SearchStrategy[Any]]
FEW_EXAMPLES = settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture])


@pytest.fixture
def hosted(tmp_path: Path) -> Iterator[PartitionHost]:
    hosted = PartitionHost(tmp_path / "a", tmp_path / "b")
    hosted.create("t", 3)
    yield hosted
    hosted.executors.close()
    hosted.logs.close(clean=False)


def call_handler(handler: Any, request: Any, version: int) -> Any:
    """Call a handler and round-trip its response through the codec."""
    [route] = build_handler_table([handler]).values()
    response = asyncio.run(route.handler(request, request_context(request.API_KEY, version)))
    return decode(RESPONSES[request.API_KEY], version, encode_bytes(response, version))


def biased_atoms(atoms: dict[str, st.SearchStrategy[Any]]) -> dict[str, st.SearchStrategy[Any]]:
    """Bias the strategies so that existing and unknown partitions are about equally likely."""
    small_ints = st.one_of(st.sampled_from([0, 1, 2, 3, -1]), atoms["int32"])
    return atoms | {
        "string": st.one_of(st.sampled_from(["t", "", "a/b", "n" * 249]), atoms["string"]),
        "int32": small_ints,
    }


@pytest.mark.parametrize("version", range(1, 6))
def test_describe_log_dirs_lists_each_directory_once(
    hosted: PartitionHost, messages: Strategy, atoms: dict[str, Any], version: int
) -> None:
    handler = DescribeLogDirsApi(hosted.logs, hosted.executors)
    dirs_by_partition = {
        tp: log_dir.path for tp in hosted.logs.logs if (log_dir := hosted.logs.dir_for_partition(tp)) is not None
    }

    @given(messages(DescribeLogDirsRequest, version, biased_atoms(atoms)))
    @FEW_EXAMPLES
    def check(request: DescribeLogDirsRequest) -> None:
        results = call_handler(handler, request, version).results
        assert [result.log_dir for result in results] == [log_dir.path for log_dir in hosted.logs.dirs]
        described = [
            (TopicPartition(topic.name, entry.partition_index), result.log_dir)
            for result in results
            for topic in result.topics
            for entry in topic.partitions
        ]
        requested = (
            dirs_by_partition
            if request.topics is None
            else {TopicPartition(topic.topic, partition) for topic in request.topics for partition in topic.partitions}
        )
        assert sorted(described) == sorted((tp, path) for tp, path in dirs_by_partition.items() if tp in requested)
        assert all(topic.partitions for result in results for topic in result.topics)

    check()


@pytest.mark.parametrize("version", [1, 2])
def test_alter_replica_log_dirs_uses_last_path_and_returns_one_result_per_partition(
    messages: Strategy, atoms: dict[str, Any], version: int
) -> None:
    altered: dict[TopicPartition, str] = {}

    async def alter(tp: TopicPartition, path: str) -> None:
        assert tp not in altered
        altered[tp] = path
        if tp.partition < 0:
            raise PartitionOffline(str(tp))

    @given(messages(AlterReplicaLogDirsRequest, version, biased_atoms(atoms)))
    @FEW_EXAMPLES
    def check(request: AlterReplicaLogDirsRequest) -> None:
        altered.clear()
        results = call_handler(AlterLogDirsApi(alter), request, version).results
        last_paths = {
            TopicPartition(topic.name, partition): entry.path
            for entry in request.dirs
            for topic in entry.topics
            for partition in topic.partitions
        }
        assert altered == last_paths
        error_codes = [
            (TopicPartition(topic.topic_name, entry.partition_index), entry.error_code)
            for topic in results
            for entry in topic.partitions
        ]
        assert sorted(error_codes) == sorted((tp, 56 if tp.partition < 0 else 0) for tp in last_paths)

    check()


BROKERS = st.lists(st.sampled_from([1, 2, 3, -1, 1]), max_size=4).map(tuple)
TARGETS = st.builds(Reassignment, st.sampled_from(["t", "none", ""]), st.integers(-2, 4), st.one_of(st.none(), BROKERS))


@given(st.lists(TARGETS, max_size=8), st.booleans())
@FEW_EXAMPLES
def test_reassignment_on_single_node_writes_no_records(
    hosted: PartitionHost, targets: list[Reassignment], may_change_factor: bool
) -> None:
    plan = plan_reassignments(hosted.image(), targets, allow_replication_factor_change=may_change_factor)
    assert plan.records == []
    for target, error in zip(targets, plan.result, strict=True):
        is_same = (target.topic, target.replicas) == ("t", (1,)) and 0 <= target.partition < 3
        assert (error is None) is is_same
        assert error is None or isinstance(error, MetadataError)
    requested = [(target.topic, [target.partition]) for target in targets]
    assert list(list_reassignments(hosted.image(), requested)) == []
