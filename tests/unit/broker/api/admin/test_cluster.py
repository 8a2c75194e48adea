"""DescribeQuorum, UpdateFeatures and UnregisterBroker over a real controller."""

from __future__ import annotations

import pytest

from odradek.broker.api.admin.cluster import ClusterAdminApi
from odradek.broker.metadata.controller.base import Controller
from odradek.protocol.messages.describe_quorum import DescribeQuorumRequest, RequestPartitionData, RequestTopicData
from odradek.protocol.messages.unregister_broker import UnregisterBrokerRequest
from odradek.protocol.messages.update_features import FeatureUpdateKey, UpdateFeaturesRequest
from tests.unit.broker.conftest import DIRECTORY_ID, NODE_ID, SendRequest

NOW_MS = 1_700_000_000_000


@pytest.fixture
def api(controller: Controller) -> ClusterAdminApi:
    return ClusterAdminApi(controller, lambda: NOW_MS)


def quorum_request(*partitions: tuple[str, list[int]]) -> DescribeQuorumRequest:
    return DescribeQuorumRequest(
        topics=[
            RequestTopicData(
                topic_name=name, partitions=[RequestPartitionData(partition_index=number) for number in numbers]
            )
            for name, numbers in partitions
        ]
    )


@pytest.mark.parametrize("version", [0, 1, 2])
async def test_quorum_has_single_voter(
    send_request: SendRequest, api: ClusterAdminApi, controller: Controller, version: int
) -> None:
    response = await send_request(api, quorum_request(("__cluster_metadata", [0])), version)
    [topic] = response.topics
    [partition] = topic.partitions
    end = controller.image.end_offset
    assert (response.error_code, partition.error_code, partition.leader_id, partition.observers) == (0, 0, NODE_ID, [])
    assert (partition.leader_epoch, partition.high_watermark) == (controller.epoch, end)
    [voter] = partition.current_voters
    assert (voter.replica_id, voter.log_end_offset) == (NODE_ID, end)
    if version >= 1:
        assert voter.last_fetch_timestamp == voter.last_caught_up_timestamp == NOW_MS
    if version >= 2:
        assert voter.replica_directory_id == DIRECTORY_ID
        [node] = response.nodes
        assert (node.node_id, [item.name for item in node.listeners]) == (NODE_ID, ["CONTROLLER"])


@pytest.mark.parametrize(
    "partitions",
    [
        [("__cluster_metadata", [1])],
        [("t", [0])],
        [("__cluster_metadata", [0, 1])],
        [("__cluster_metadata", [0]), ("t", [0])],
        [("__cluster_metadata", [0]), ("t", [])],
    ],
)
async def test_describe_quorum_rejects_other_partitions(
    send_request: SendRequest, api: ClusterAdminApi, partitions: list[tuple[str, list[int]]]
) -> None:
    response = await send_request(api, quorum_request(*partitions), 2)
    assert (response.error_code, response.nodes) == (0, [])
    reported = [(topic.topic_name, [item.partition_index for item in topic.partitions]) for topic in response.topics]
    assert reported == partitions
    assert {item.error_code for topic in response.topics for item in topic.partitions} == {3}


def update(name: str, level: int, upgrade_type: int = 1, *, allow_downgrade: bool = False) -> FeatureUpdateKey:
    return FeatureUpdateKey(
        feature=name, max_version_level=level, upgrade_type=upgrade_type, allow_downgrade=allow_downgrade
    )


@pytest.mark.parametrize("version", [0, 1, 2])
async def test_feature_updates_are_atomic(
    send_request: SendRequest, api: ClusterAdminApi, controller: Controller, version: int
) -> None:
    request = UpdateFeaturesRequest(
        feature_updates=[update("share.version", 1, 2, allow_downgrade=True), update("x", 1)]
    )
    response = await send_request(api, request, version)
    assert response.error_code == 95 and response.results == []
    assert "feature x" in response.error_message
    assert controller.image.features["share.version"] == 2
    response = await send_request(api, UpdateFeaturesRequest(feature_updates=request.feature_updates[:1]), version)
    assert (response.error_code, response.error_message) == (0, None)
    if version < 2:
        assert [(item.feature, item.error_code) for item in response.results] == [("share.version", 0)]
    assert controller.image.features["share.version"] == 1


async def test_v0_downgrade_requires_allow_downgrade(send_request: SendRequest, api: ClusterAdminApi) -> None:
    response = await send_request(api, UpdateFeaturesRequest(feature_updates=[update("share.version", 1)]), 0)
    assert response.error_code == 95


async def test_validate_only_changes_nothing(
    send_request: SendRequest, api: ClusterAdminApi, controller: Controller
) -> None:
    request = UpdateFeaturesRequest(feature_updates=[update("share.version", 1, 2)], validate_only=True)
    assert (await send_request(api, request, 2)).error_code == 0
    assert controller.image.features["share.version"] == 2


async def test_unknown_or_local_broker_cannot_be_unregistered(send_request: SendRequest, api: ClusterAdminApi) -> None:
    response = await send_request(api, UnregisterBrokerRequest(broker_id=77), 0)
    assert (response.error_code, response.error_message) == (102, "Broker ID 77 is not currently registered")
    response = await send_request(api, UnregisterBrokerRequest(broker_id=NODE_ID), 0)
    assert response.error_code == 42 and response.error_message
