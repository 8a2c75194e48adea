from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from odradek.broker.api.admin.configs import AlterConfigsApi, DescribeConfigsApi
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.topics import NewTopic
from odradek.broker.metadata.dynamic_config import DynamicBrokerConfig
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.config.definition import AlterConfigOpType
from odradek.config.resolver import ConfigResolver
from odradek.config.views import AuthorizerConfig
from odradek.protocol.messages import alter_configs, incremental_alter_configs
from odradek.protocol.messages.alter_configs import AlterConfigsRequest
from odradek.protocol.messages.describe_configs import DescribeConfigsRequest, DescribeConfigsResource
from odradek.protocol.messages.incremental_alter_configs import IncrementalAlterConfigsRequest
from tests.unit.broker.conftest import NODE_ID, Node, SendRequest

TOPIC, BROKER, LOGGER, CLIENT_METRICS, GROUP = 2, 4, 8, 16, 32
SET, DELETE, APPEND, SUBTRACT = AlterConfigOpType


@pytest.fixture
async def controller(node: Node) -> AsyncIterator[Controller]:
    controller = await node.start()
    await controller.create_topics([NewTopic("t", 1, 1), NewTopic("u", 1, 1)])
    yield controller
    await controller.close()


@pytest.fixture
def api(controller: Controller) -> AlterConfigsApi:
    return AlterConfigsApi(controller, NODE_ID)


def incremental_resource(resource_type: int, name: str, *changes: tuple[str, str | None, int]) -> Any:
    rows = [
        incremental_alter_configs.AlterableConfig(name=key, value=value, config_operation=operation)
        for key, value, operation in changes
    ]
    return incremental_alter_configs.AlterConfigsResource(resource_type=resource_type, resource_name=name, configs=rows)


def legacy_resource(resource_type: int, name: str, *values: tuple[str, str | None]) -> Any:
    rows = [alter_configs.AlterableConfig(name=key, value=value) for key, value in values]
    return alter_configs.AlterConfigsResource(resource_type=resource_type, resource_name=name, configs=rows)


def resource_results(response: Any) -> list[tuple[int, str, int, str | None]]:
    return [(row.resource_type, row.resource_name, row.error_code, row.error_message) for row in response.responses]


@pytest.mark.parametrize("version", [0, 1])
async def test_incremental_alter_returns_result_per_resource(
    send_request: SendRequest, api: AlterConfigsApi, controller: Controller, version: int
) -> None:
    request = IncrementalAlterConfigsRequest(
        resources=[
            incremental_resource(TOPIC, "t", ("retention.ms", "abc", SET)),
            incremental_resource(TOPIC, "u", ("retention.ms", "7", SET), ("cleanup.policy", "compact", APPEND)),
            incremental_resource(BROKER, "1", ("log.retention.hours", "1", SET)),
            incremental_resource(TOPIC, "no"),
        ]
    )
    assert resource_results(await send_request(api, request, version)) == [
        (2, "t", 40, "Invalid value abc for configuration retention.ms: Not a number of type LONG"),
        (2, "u", 0, None),
        (4, "1", 42, "Cannot update these configs dynamically: [log.retention.hours]"),
        (2, "no", 3, "The topic 'no' does not exist."),
    ]
    assert controller.image.configs == {(TOPIC, "u"): {"retention.ms": "7", "cleanup.policy": "delete,compact"}}


@pytest.mark.parametrize("version", [0, 1, 2])
async def test_all_values_are_replaced(
    send_request: SendRequest, api: AlterConfigsApi, controller: Controller, version: int
) -> None:
    first = legacy_resource(TOPIC, "t", ("compression.type", "gzip"), ("flush.ms", "100"))
    await send_request(api, AlterConfigsRequest(resources=[first]), version)
    request = AlterConfigsRequest(
        resources=[
            legacy_resource(TOPIC, "t", ("compression.type", "gzip")),
            legacy_resource(TOPIC, "u", ("flush.ms", None)),
            legacy_resource(LOGGER, "1"),
            legacy_resource(99, "x"),
        ]
    )
    assert resource_results(await send_request(api, request, version)) == [
        (2, "t", 0, None),
        (2, "u", 42, "Null value not supported for : flush.ms"),
        (8, "1", 42, "Unknown resource type 8"),
        (99, "x", 42, "Unknown resource type 99"),
    ]
    assert controller.image.configs == {(TOPIC, "t"): {"compression.type": "gzip"}}


async def test_validate_only_changes_nothing(
    send_request: SendRequest, api: AlterConfigsApi, controller: Controller
) -> None:
    good, bad = (
        incremental_resource(TOPIC, "t", ("flush.ms", "1", SET)),
        incremental_resource(TOPIC, "u", ("flush.ms", "x", SET)),
    )
    response = await send_request(api, IncrementalAlterConfigsRequest(resources=[good, bad], validate_only=True), 1)
    assert [row.error_code for row in response.responses] == [0, 40]
    request = AlterConfigsRequest(
        resources=[legacy_resource(BROKER, "", ("log.retention.ms", "1"))], validate_only=True
    )
    assert [row.error_code for row in (await send_request(api, request, 2)).responses] == [0]
    assert controller.image.configs == {}


async def test_results_keep_request_order_with_errors(send_request: SendRequest, api: AlterConfigsApi) -> None:
    resources = [
        incremental_resource(GROUP, "g", ("consumer.session.timeout.ms", "1", SET)),
        incremental_resource(TOPIC, "t", ("flush.ms", "1", SET)),
        incremental_resource(CLIENT_METRICS, "m"),
        incremental_resource(TOPIC, "u", ("flush.ms", "x", SET)),
    ]
    response = await send_request(api, IncrementalAlterConfigsRequest(resources=resources), 1)
    assert [(row.resource_name, row.error_code) for row in response.responses] == [
        ("g", 40),
        ("t", 0),
        ("m", 0),
        ("u", 40),
    ]


LOGGER_NAME = "tests.some.module"
UNKNOWN_LOGGER = "tests.no.module"
SUPPORTED_LEVELS = "DEBUG, ERROR, FATAL, INFO, TRACE, WARN"


@pytest.fixture
def some_logger() -> Iterator[logging.Logger]:
    """Provide a logger that only these tests use."""
    logger = logging.getLogger(LOGGER_NAME)
    yield logger
    logger.setLevel(logging.NOTSET)


@pytest.mark.parametrize(
    ("name", "change", "code", "message"),
    [
        ("1", (UNKNOWN_LOGGER, "DEBUG", SET), 40, f"Logger {UNKNOWN_LOGGER} does not exist!"),
        ("1", (UNKNOWN_LOGGER, None, DELETE), 40, f"Logger {UNKNOWN_LOGGER} does not exist!"),
        ("1", ("kafka.server", "DEBUG", APPEND), 42, "APPEND operation is not allowed for the BROKER_LOGGER resource"),
        ("1", (LOGGER_NAME, "DEBUG", 9), 42, "Unknown operation type 9 is not allowed for the BROKER_LOGGER resource"),
        *(
            (
                "1",
                (LOGGER_NAME, level, SET),
                40,
                f"Cannot set the log level of {LOGGER_NAME} to {level} as it is not a "
                f"supported log level. Valid log levels are {SUPPORTED_LEVELS}",
            )
            for level in ("debug", "LOUD", None)
        ),
        ("1", ("root", None, DELETE), 42, "Removing the log level of the root logger is not allowed"),
        ("", ("kafka.server", "DEBUG", SET), 42, "Node id must be an integer, but it is: "),
        ("7", ("kafka.server", "DEBUG", SET), 42, "Unexpected node id. Expected 1, but received 7"),
    ],
)
async def test_invalid_logger_changes_are_rejected(
    send_request: SendRequest,
    api: AlterConfigsApi,
    some_logger: logging.Logger,
    name: str,
    change: tuple[str, str | None, int],
    code: int,
    message: str,
) -> None:
    request = IncrementalAlterConfigsRequest(
        resources=[incremental_resource(LOGGER, name, (LOGGER_NAME, "DEBUG", SET), change)]
    )
    assert resource_results(await send_request(api, request, 1)) == [(LOGGER, name, code, message)]
    assert some_logger.level == logging.NOTSET, "logger changes must be atomic"


async def test_log_levels_are_set_described_and_reset(
    send_request: SendRequest, api: AlterConfigsApi, controller: Controller, some_logger: logging.Logger
) -> None:
    describe_api = DescribeConfigsApi(
        lambda: controller.image, DynamicBrokerConfig(ConfigResolver({}), NODE_ID).resolver, NODE_ID
    )

    async def describe_levels() -> dict[str, tuple[str | None, int, bool]]:
        resource = DescribeConfigsResource(resource_type=LOGGER, resource_name=str(NODE_ID), configuration_keys=None)
        [result] = (await send_request(describe_api, DescribeConfigsRequest(resources=[resource]), 4)).results
        return {row.name: (row.value, row.config_source, row.read_only) for row in result.configs}

    async def change(*changes: tuple[str, str | None, int], validate_only: bool = False) -> None:
        request = IncrementalAlterConfigsRequest(
            resources=[incremental_resource(LOGGER, str(NODE_ID), *changes)], validate_only=validate_only
        )
        assert resource_results(await send_request(api, request, 1)) == [(LOGGER, str(NODE_ID), 0, None)]

    before = await describe_levels()
    await change((LOGGER_NAME, "DEBUG", SET), validate_only=True)
    assert await describe_levels() == before and before[LOGGER_NAME] == before["root"]
    await change(("tests.some", "ERROR", SET))
    assert (await describe_levels())[LOGGER_NAME] == ("ERROR", 6, False), "a logger has the level of its package"
    await change((LOGGER_NAME, "TRACE", SET))
    assert some_logger.level == 5 and (await describe_levels())[LOGGER_NAME] == ("TRACE", 6, False)
    await change((LOGGER_NAME, None, DELETE), ("tests.some", None, DELETE))
    assert await describe_levels() == before
    await change(("root", "FATAL", SET))
    try:
        assert (await describe_levels())["root"][0] == (await describe_levels())[LOGGER_NAME][0] == "FATAL"
    finally:
        await change(("root", before["root"][0], SET))


async def test_exceeding_record_limit_fails_every_resource(
    send_request: SendRequest, api: AlterConfigsApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("odradek.broker.metadata.controller.configs.MAX_RECORDS_PER_OPERATION", 1)
    resources = [incremental_resource(TOPIC, name, ("flush.ms", "1", SET)) for name in ("t", "u")]
    response = await send_request(api, IncrementalAlterConfigsRequest(resources=resources), 1)
    assert [row.error_code for row in response.responses] == [44, 44]


async def test_change_is_visible_immediately_after_response(
    send_request: SendRequest, api: AlterConfigsApi, controller: Controller
) -> None:
    dynamic_config = DynamicBrokerConfig(ConfigResolver({}), NODE_ID)
    describe_api = DescribeConfigsApi(lambda: controller.image, dynamic_config.resolver, NODE_ID)

    async def describe(resource_type: int, name: str, key: str) -> list[tuple[str | None, int, list[tuple[str, int]]]]:
        resource = DescribeConfigsResource(resource_type=resource_type, resource_name=name, configuration_keys=[key])
        response = await send_request(
            describe_api, DescribeConfigsRequest(resources=[resource], include_synonyms=True), 4
        )
        return [
            (row.value, row.config_source, [(item.value, item.source) for item in row.synonyms])
            for row in response.results[0].configs
        ]

    async def alter(resource_type: int, name: str, *change: Any) -> None:
        response = await send_request(
            api, IncrementalAlterConfigsRequest(resources=[incremental_resource(resource_type, name, change)]), 1
        )
        assert resource_results(response) == [(resource_type, name, 0, None)]

    await alter(BROKER, "", "message.max.bytes", "3000", SET)
    assert await describe(TOPIC, "t", "max.message.bytes") == [("3000", 3, [("3000", 3), ("1048588", 5)])]
    await alter(BROKER, "1", "message.max.bytes", "2000", SET)
    assert await describe(TOPIC, "t", "max.message.bytes") == [("2000", 2, [("2000", 2), ("3000", 3), ("1048588", 5)])]
    await alter(TOPIC, "t", "max.message.bytes", "1000", SET)
    assert (await describe(TOPIC, "t", "max.message.bytes"))[0][:2] == ("1000", 1)
    assert await describe(BROKER, "", "message.max.bytes") == [("3000", 3, [("3000", 3)])]
    await alter(BROKER, "1", "my.own.key", "x", SET)
    assert await describe(BROKER, "1", "my.own.key") == [(None, 2, [(None, 2)])]
    await alter(TOPIC, "t", "max.message.bytes", None, DELETE)
    assert (await describe(TOPIC, "t", "max.message.bytes"))[0][:2] == ("2000", 2)


async def test_malformed_change_takes_precedence_over_denial(send_request: SendRequest, controller: Controller) -> None:
    api = AlterConfigsApi(controller, NODE_ID)
    deny_all = StandardAuthorizer(AuthorizerConfig(frozenset(), False), AuditLog(lambda: 0))
    changes = [("key", "1", SET)]
    resources = [incremental_resource(TOPIC, "t", *changes), incremental_resource(TOPIC, "u", *changes, changes[0])]
    response = await send_request(api, IncrementalAlterConfigsRequest(resources=resources), 1, authorizer=deny_all)
    assert [row.error_code for row in response.responses] == [29, 42]
