from __future__ import annotations

from typing import Any

import pytest

from odradek.broker.api.admin.configs import DescribeConfigsApi
from odradek.broker.metadata.image import MetadataImage, TopicImage
from odradek.broker.network.route import RequestContext
from odradek.config.keys import TOPIC_KEYS
from odradek.config.resolver import ConfigResolver
from odradek.protocol.messages.describe_configs import DescribeConfigsRequest, DescribeConfigsResource
from odradek.protocol.messages.list_config_resources import ListConfigResourcesRequest
from tests.support.harnesses.partition_host import LISTENER, broker_image
from tests.unit.broker.conftest import SendRequest

TOPIC, BROKER, LOGGER, CLIENT_METRICS, GROUP = 2, 4, 8, 16, 32
IMAGE = MetadataImage(
    "c",
    topics_by_name={"t": TopicImage("t", bytes(16), ())},
    brokers={1: broker_image(1), 2: broker_image(2)._replace(fenced=True)},
    configs={
        (TOPIC, "t"): {"retention.ms": "1000"},
        (GROUP, "g"): {"consumer.session.timeout.ms": "50000"},
        (CLIENT_METRICS, "m"): {"metrics": "a."},
    },
)


@pytest.fixture
def api() -> DescribeConfigsApi:
    resolver = ConfigResolver({})
    return DescribeConfigsApi(lambda: IMAGE, lambda image: resolver, node_id=1)


async def describe(
    send_request: SendRequest, api: DescribeConfigsApi, resource_type: int, name: str, version: int = 4, **options: Any
) -> Any:
    keys = options.pop("keys", None)
    resource = DescribeConfigsResource(resource_type=resource_type, resource_name=name, configuration_keys=keys)
    response = await send_request(api, DescribeConfigsRequest(resources=[resource], **options), version)
    result = response.results[0]
    assert (result.resource_type, result.resource_name) == (resource_type, name)
    return result


@pytest.mark.parametrize("version", [1, 2, 3, 4])
async def test_topic_description_includes_all_keys_and_overrides(
    send_request: SendRequest, api: DescribeConfigsApi, version: int
) -> None:
    result = await describe(send_request, api, TOPIC, "t", version)
    entries = {entry.name: entry for entry in result.configs}
    assert {name for name, row in TOPIC_KEYS.items() if not row.internal} == set(entries)
    assert (entries["retention.ms"].value, entries["retention.ms"].config_source) == ("1000", 1)
    assert entries["cleanup.policy"].config_source == 5
    assert not entries["retention.ms"].read_only
    assert entries["retention.ms"].synonyms == []
    if version >= 3:
        assert entries["retention.ms"].config_type == 5
        assert entries["retention.ms"].documentation is None


async def test_keys_are_filtered_and_unknown_ones_left_out(send_request: SendRequest, api: DescribeConfigsApi) -> None:
    result = await describe(send_request, api, TOPIC, "t", keys=["retention.ms", "cleanup.policy", "no.such"])
    assert sorted(entry.name for entry in result.configs) == ["cleanup.policy", "retention.ms"]
    result = await describe(send_request, api, TOPIC, "t", keys=["no.such"])
    assert (result.error_code, result.configs) == (0, [])


async def test_synonyms_and_documentation_are_returned_on_request(
    send_request: SendRequest, api: DescribeConfigsApi
) -> None:
    result = await describe(
        send_request, api, TOPIC, "t", keys=["retention.ms"], include_synonyms=True, include_documentation=True
    )
    entry = result.configs[0]
    assert (entry.synonyms[0].name, entry.synonyms[0].value, entry.synonyms[0].source) == ("retention.ms", "1000", 1)
    assert entry.documentation


async def test_broker_description_hides_sensitive_values(send_request: SendRequest, api: DescribeConfigsApi) -> None:
    result = await describe(send_request, api, BROKER, "1")
    entries = {entry.name: entry for entry in result.configs}
    assert entries["num.partitions"].read_only
    assert all(entry.value is None for entry in entries.values() if entry.is_sensitive)
    assert any(entry.is_sensitive for entry in entries.values())


async def test_empty_broker_name_returns_only_dynamic_defaults(send_request: SendRequest) -> None:
    resolver = ConfigResolver({}, dynamic_default={"log.retention.ms": "7"})
    api = DescribeConfigsApi(lambda: IMAGE, lambda image: resolver, node_id=1)
    result = await describe(send_request, api, BROKER, "")
    assert [(e.name, e.value, e.config_source) for e in result.configs] == [("log.retention.ms", "7", 3)]


@pytest.mark.parametrize(
    ("resource_type", "name", "code"),
    [
        (TOPIC, "no", 3),
        (TOPIC, "a b", 17),
        (BROKER, "999", 42),
        (BROKER, "x", 42),
        (LOGGER, "", 42),
        (LOGGER, "999", 42),
        (GROUP, "", 42),
        (CLIENT_METRICS, "", 42),
        (99, "x", 42),
    ],
)
async def test_invalid_resources_are_rejected(
    send_request: SendRequest, api: DescribeConfigsApi, resource_type: int, name: str, code: int
) -> None:
    result = await describe(send_request, api, resource_type, name)
    assert (result.error_code, result.configs) == (code, [])
    assert result.error_message


async def test_resources_are_described_one_per_encoding_step(
    api: DescribeConfigsApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []
    monkeypatch.setattr("odradek.broker.api.admin.configs.describe_topic", lambda *_: calls.append(1) or [])
    resources = [
        DescribeConfigsResource(resource_type=TOPIC, resource_name="t", configuration_keys=[key]) for key in "abcdefghi"
    ]
    response = await api.describe_configs(DescribeConfigsRequest(resources=resources), RequestContext(1, LISTENER, ""))
    assert [len(calls) for _ in response.results] == list(range(1, 10))


async def test_wrong_broker_id_message_matches_kafka(send_request: SendRequest, api: DescribeConfigsApi) -> None:
    result = await describe(send_request, api, BROKER, "7")
    assert result.error_message == "Unexpected broker id, expected 1 or empty string, but received 7"


async def test_unknown_group_returns_inherited_values(send_request: SendRequest, api: DescribeConfigsApi) -> None:
    result = await describe(send_request, api, GROUP, "any")
    assert "consumer.session.timeout.ms" in [entry.name for entry in result.configs]
    metrics = await describe(send_request, api, CLIENT_METRICS, "any")
    assert [(entry.name, entry.value, entry.config_source) for entry in metrics.configs] == [
        ("interval.ms", "300000", 5),
        ("match", "", 5),
        ("metrics", "", 5),
    ]
    assert (await describe(send_request, api, LOGGER, "1")).error_code == 0


async def test_resource_errors_are_independent(send_request: SendRequest, api: DescribeConfigsApi) -> None:
    resources = [
        DescribeConfigsResource(resource_type=TOPIC, resource_name=name, configuration_keys=None)
        for name in ("no", "t")
    ]
    response = await send_request(api, DescribeConfigsRequest(resources=resources), 4)
    assert [result.error_code for result in response.results] == [3, 0]


async def test_group_and_subscription_overrides_are_described(
    send_request: SendRequest, api: DescribeConfigsApi
) -> None:
    [entry] = (
        await describe(send_request, api, GROUP, "g", keys=["consumer.session.timeout.ms"], include_synonyms=True)
    ).configs
    assert (entry.value, entry.config_source) == ("50000", 8)
    assert [(item.name, item.value, item.source) for item in entry.synonyms] == [
        (entry.name, "50000", 8),
        (f"group.{entry.name}", "45000", 5),
    ]
    [entry] = (await describe(send_request, api, CLIENT_METRICS, "m", keys=["metrics"])).configs
    assert (entry.value, entry.config_source, entry.config_type) == ("a.", 7, 7)


ALL = [("t", TOPIC), ("1", BROKER), ("1", LOGGER), ("m", CLIENT_METRICS), ("g", GROUP)]


@pytest.mark.parametrize(
    ("resource_types", "code", "listed"),
    [
        ([], 0, ALL),
        ([GROUP, TOPIC], 0, [("g", GROUP), ("t", TOPIC)]),
        ([BROKER, BROKER], 0, [("1", BROKER)]),
        ([TOPIC, 99], 35, []),
        ([0], 35, []),
        ([-1], 35, []),
    ],
)
async def test_resources_are_listed_by_type(
    send_request: SendRequest,
    api: DescribeConfigsApi,
    resource_types: list[int],
    code: int,
    listed: list[tuple[str, int]],
) -> None:
    response = await send_request(api, ListConfigResourcesRequest(resource_types=resource_types), 1)
    assert response.error_code == code
    assert [(item.resource_name, item.resource_type) for item in response.config_resources] == listed


async def test_v0_lists_only_client_metrics_resources(send_request: SendRequest, api: DescribeConfigsApi) -> None:
    response = await send_request(api, ListConfigResourcesRequest(), 0)
    assert [item.resource_name for item in response.config_resources] == ["m"]


async def test_description_includes_the_changes_of_other_brokers(send_request: SendRequest) -> None:
    images = [MetadataImage("c")]

    async def refresh_metadata() -> None:
        images.append(IMAGE)

    api = DescribeConfigsApi(lambda: images[-1], lambda image: ConfigResolver({}), 1, refresh_metadata)
    result = await describe(send_request, api, TOPIC, "t", keys=["retention.ms"])
    assert [entry.value for entry in result.configs] == ["1000"]
