"""Cached views of the dynamic broker config."""

from __future__ import annotations

from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig, DynamicConfigCache
from odradek.broker.metadata.image import BROKER_RESOURCE, TOPIC_RESOURCE, MetadataImage
from odradek.config.builders import build_consumer_group_config
from odradek.config.resolver import ConfigResolver
from odradek.config.views import ConsumerGroupConfig, LogConfig

INTERVAL = "group.consumer.assignment.interval.ms"


def image_with(**configs: dict[str, str]) -> MetadataImage:
    return MetadataImage("c", configs={(BROKER_RESOURCE, name): values for name, values in configs.items()})


def test_view_is_rebuilt_only_after_config_change() -> None:
    image = MetadataImage("c")
    built = []

    def build(resolver: ConfigResolver) -> ConsumerGroupConfig:
        built.append(resolver)
        return build_consumer_group_config(resolver)

    view = DynamicConfigCache(DynamicBrokerConfig(ConfigResolver({}), 1), lambda: image, build)
    assert view().defaults.assignment_interval_ms == 1_000
    image = image_with(**{"": {INTERVAL: "5000"}})
    assert [view().defaults.assignment_interval_ms for _ in range(2)] == [5_000, 5_000]
    image = image_with(**{"": {INTERVAL: "5000"}, "1": {INTERVAL: "7000"}})
    assert view().defaults.assignment_interval_ms == 7_000
    image = MetadataImage("c")
    assert view().defaults.assignment_interval_ms == 1_000
    assert len(built) == 4


def test_invalid_stored_topic_configs_fall_back_to_defaults() -> None:
    """Values written by another version must not enable scheduling or remove the delay limit."""
    stored = {"delivery.mode": "sometimes", "delivery.max.delay.ms": "soon", "delivery.schedule.monotonic": "maybe"}
    image = MetadataImage("c", configs={(TOPIC_RESOURCE, "t"): stored})
    assert DynamicBrokerConfig(ConfigResolver({}), 1).log_config("t", image) == LogConfig()


def test_partitions_of_a_topic_share_its_log_config_until_it_changes() -> None:
    configs = {(TOPIC_RESOURCE, "t"): {"retention.ms": "5"}}
    image, config = MetadataImage("c", configs=configs), DynamicBrokerConfig(ConfigResolver({}), 1)
    assert config.log_config("t", image) is config.log_config("t", image)
    image = MetadataImage("c", configs={**configs, (BROKER_RESOURCE, ""): {"log.cleanup.policy": "compact"}})
    assert config.log_config("t", image).is_compact


def test_internal_topics_ignore_tiered_storage() -> None:
    topics = ("__consumer_offsets", "__transaction_state", "__share_group_state", "__remote_log_metadata", "t")
    image = MetadataImage("c", configs={(TOPIC_RESOURCE, name): {"remote.storage.enable": "true"} for name in topics})
    config = DynamicBrokerConfig(ConfigResolver({}), 1)
    assert [name for name in topics if config.log_config(name, image).remote_storage_enable] == ["t"]


def test_tiered_topic_is_not_compacted_after_the_default_cleanup_policy_changes() -> None:
    configs = {
        (BROKER_RESOURCE, ""): {"log.cleanup.policy": "compact"},
        (TOPIC_RESOURCE, "tiered"): {"remote.storage.enable": "true"},
    }
    image, config = MetadataImage("c", configs=configs), DynamicBrokerConfig(ConfigResolver({}), 1)
    assert [config.log_config(name, image).is_compact for name in ("tiered", "local")] == [False, True]
    assert config.log_config("tiered", image).remote_storage_enable


def test_the_memory_caps_the_batch_size_of_a_topic() -> None:
    image = MetadataImage("c", configs={(TOPIC_RESOURCE, "t"): {"max.message.bytes": str(1 << 30)}})
    config = DynamicBrokerConfig(ConfigResolver({}), 1, memory_bytes=512 << 20)
    assert config.log_config("t", image).max_message_bytes == 32 << 20
