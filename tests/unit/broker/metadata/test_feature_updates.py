"""UpdateFeatures validation and the effect of `metadata.version` on the log."""

from __future__ import annotations

from dataclasses import replace

import pytest

from odradek.broker.metadata.controller.features import FeatureUpdate, UpgradeType, plan_update_features
from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.controller.topics import NewTopic
from odradek.broker.metadata.errors import ControllerClosed, InvalidUpdateVersion
from odradek.broker.metadata.features import ELR_VERSION, SUPPORTED_FEATURES, bootstrap_records
from odradek.broker.metadata.image import FeatureRange, MetadataImage
from odradek.broker.metadata.log import MetadataLog, format_metadata_dir, read_quorum_state, voters_record
from odradek.broker.metadata.replay import replay_metadata
from odradek.protocol.stored.cluster import FeatureLevelRecord
from odradek.storage.env.clock import SystemClock
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.errors import DiskFull, StorageFailure
from tests.support.harnesses.partition_host import broker_image
from tests.unit.broker.conftest import Node

UP, SAFE, UNSAFE = UpgradeType
BROKER = broker_image(1)._replace(features=SUPPORTED_FEATURES)
IMAGE = MetadataImage("c", brokers={1: BROKER}, features={"metadata.version": 29}, kraft_version=1)


def image_at_level(level: int) -> MetadataImage:
    return replace(IMAGE, features={"metadata.version": level})


def update_error(image: MetadataImage, *updates: tuple[str, int, int]) -> str:
    with pytest.raises(InvalidUpdateVersion) as raised:
        plan_update_features(image, [FeatureUpdate(*item) for item in updates], node_id=1)
    prefix = "The update failed for all features since the following feature had an error: "
    assert str(raised.value).startswith(prefix)
    return str(raised.value).removeprefix(prefix)


def records(image: MetadataImage, *updates: tuple[str, int, int]) -> list[object]:
    return plan_update_features(image, [FeatureUpdate(*item) for item in updates], node_id=1).records


@pytest.mark.parametrize(
    ("update", "reason"),
    [
        (("x", 1, UP), "Invalid update version 1 for feature x. Local controller 1 does not support this feature."),
        (("x", 0, SAFE), "Invalid update version 0 for feature x. Feature x not found."),
        (("metadata.version", 34, UP), "Local controller 1 only supports versions 7-33"),
        (("metadata.version", 6, UNSAFE), "Local controller 1 only supports versions 7-33"),
        (("metadata.version", -1, UP), "A feature version cannot be less than 0."),
        (("metadata.version", 29, 0), "The controller does not support the given upgrade type."),
        (("metadata.version", 29, 4), "The controller does not support the given upgrade type."),
        (("metadata.version", 28, UP), "Can't downgrade the version of this feature without"),
        (("metadata.version", 22, SAFE), "Refusing to perform the requested downgrade"),
        (("metadata.version", 22, UNSAFE), "Unsafe metadata downgrade is not supported"),
        (("kraft.version", 0, SAFE), "Can't downgrade the version of this feature."),
    ],
)
def test_invalid_update_is_rejected(update: tuple[str, int, int], reason: str) -> None:
    assert reason in update_error(IMAGE, update)


def test_downgrade_to_higher_level_is_rejected() -> None:
    assert "Can't downgrade to a newer version." in update_error(image_at_level(28), ("metadata.version", 29, SAFE))


def test_all_registered_brokers_must_support_level() -> None:
    other = broker_image(2)._replace(features=(FeatureRange("metadata.version", 7, 20),))
    image = replace(image_at_level(20), brokers={1: BROKER, 2: other})
    assert "Broker 2 only supports versions 7-20" in update_error(image, ("metadata.version", 21, UP))
    assert records(replace(image_at_level(19), brokers={1: BROKER, 2: other}), ("metadata.version", 20, UP))


@pytest.mark.parametrize("level", range(23, 29))
def test_downgrade_without_format_change_is_allowed(level: int) -> None:
    assert records(IMAGE, ("metadata.version", level, SAFE)) == [
        FeatureLevelRecord(name="metadata.version", feature_level=level)
    ]


@pytest.mark.parametrize("level", [30, 32, 33])
def test_downgrade_across_a_format_change_is_rejected(level: int) -> None:
    assert records(IMAGE, ("metadata.version", level, UP))
    assert "Refusing to perform" in update_error(image_at_level(level), ("metadata.version", level - 1, SAFE))


def test_eligible_leader_replicas_depend_on_metadata_version() -> None:
    assert "depends on metadata.version level 23" in update_error(image_at_level(22), (ELR_VERSION, 1, UP))
    assert len(records(image_at_level(22), (ELR_VERSION, 1, UP), ("metadata.version", 23, UP))) == 2


def test_unchanged_level_writes_no_record() -> None:
    assert records(IMAGE, ("metadata.version", 29, UP), ("kraft.version", 1, UP)) == []
    assert records(IMAGE) == []


def test_last_update_wins_and_any_error_fails_request() -> None:
    assert len(records(IMAGE, ("metadata.version", 27, SAFE), ("metadata.version", 28, SAFE))) == 1
    assert "feature x" in update_error(IMAGE, ("metadata.version", 28, SAFE), ("x", 1, UP))


async def test_changed_metadata_version_survives_restart(node: Node) -> None:
    path = str(node.log_path)
    format_metadata_dir(PosixFileSystem(), SystemClock(), str(node.directory), path, node.voter, bootstrap_records(29))
    controller = await node.start()
    await controller.execute(
        lambda image: plan_update_features(image, [FeatureUpdate("metadata.version", 23, SAFE)], 1)
    )
    assert controller.image.features["metadata.version"] == 23
    await controller.create_topics([NewTopic("t", 1, 1)])
    await controller.close()
    controller = await node.start()
    assert controller.image.features["metadata.version"] == 23
    assert controller.image.topics_by_name["t"].partitions[0].directories
    await controller.execute(lambda image: plan_update_features(image, [FeatureUpdate("metadata.version", 29, UP)], 1))
    assert controller.image.features["metadata.version"] == 29
    await controller.close()


@pytest.mark.parametrize("restarts", [False, True])
async def test_kraft_version_upgrade_can_be_repeated_after_a_failure_between_its_batches(
    node: Node, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    def fail(*_: object) -> None:
        raise StorageFailure("cannot append") from DiskFull()

    def plan(image: MetadataImage) -> ControllerResult[None]:
        return plan_update_features(image, [FeatureUpdate("kraft.version", 1, UP)], 1)

    node.log_path.mkdir()  # without a voter set, the quorum is static
    controller = await node.start()
    with monkeypatch.context() as patch, pytest.raises(ControllerClosed, match="temporarily"):
        patch.setattr(MetadataLog, "append", fail)
        await controller.execute(plan)
    assert controller.image.kraft_version == 0
    if restarts:
        await controller.close()
        controller = await node.start()
    await controller.execute(plan)
    assert controller.image.kraft_version == 1
    await controller.close()

    fs, path = PosixFileSystem(), str(node.log_path)
    assert replay_metadata(fs, path, "c").quorum_records == (1, voters_record(node.voter))
    await (await node.start()).close()
    assert read_quorum_state(fs, path) == (1, 2 + restarts, ())
