"""Tests for the handler table and the mapping from exceptions to error codes."""

from __future__ import annotations

from typing import Any

import pytest

from odradek.broker.api.errors import to_error_code
from odradek.broker.api.routes import ROUTES, build_handler_table
from odradek.broker.coordinator import errors as coordinator_errors
from odradek.broker.network.route import Route
from odradek.broker.partition import errors as partition_errors
from odradek.protocol.api_keys import CONTROLLER_ONLY_APIS, ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import REQUESTS
from odradek.storage import errors as storage_errors
from tests.support.harnesses.partition_host import request_context


async def _handler(request: Any, context: Any) -> None: ...


def test_every_served_version_is_declared() -> None:
    validate_route_versions(ROUTES)


@pytest.mark.parametrize(("first", "last"), [(2, 13), (3, 14), (9, 8)])
def test_version_without_schema_is_detected(first: int, last: int) -> None:
    with pytest.raises(ValueError, match="PRODUCE"):
        validate_route_versions({ApiKey.PRODUCE: Route(ApiKey.PRODUCE, first, last, _handler, ())})


class FetchHandler:
    def fetch(self, request: Any, context: Any) -> None: ...


class ProduceHandler:
    def produce(self, request: Any, context: Any) -> None: ...


def test_no_key_is_served_twice() -> None:
    with pytest.raises(ValueError, match="FETCH"):
        build_handler_table((FetchHandler(), FetchHandler()))


def test_table_is_bound_and_sorted_by_key() -> None:
    fetch, produce = FetchHandler(), ProduceHandler()
    handlers = [(key, route.handler) for key, route in build_handler_table((fetch, produce)).items()]
    assert handlers == [(ApiKey.PRODUCE, produce.produce), (ApiKey.FETCH, fetch.fetch)]
    assert list(ROUTES) == sorted(ROUTES)


def test_controller_only_apis_are_not_advertised() -> None:
    assert not CONTROLLER_ONLY_APIS & ROUTES.keys()


def test_only_produce_advertises_rejected_versions() -> None:
    differing = [key for key, route in ROUTES.items() if route.reject_below_version >= 0]
    assert differing == [ApiKey.PRODUCE]
    produce = ROUTES[ApiKey.PRODUCE]
    assert [produce.supports(version) for version in (0, 2, 3, 13, 14)] == [False, False, True, True, False]


def test_explicit_error_code_is_preserved() -> None:
    assert (
        ErrorCode.for_exception(coordinator_errors.WriteFailed(ErrorCode.NOT_COORDINATOR)) is ErrorCode.NOT_COORDINATOR
    )
    assert (
        ErrorCode.for_exception(coordinator_errors.TransactionVerificationFailed(ErrorCode.INVALID_TXN_STATE))
        is ErrorCode.INVALID_TXN_STATE
    )


def test_subclass_inherits_error_code() -> None:
    class Special(storage_errors.StorageFailure):
        pass

    assert ErrorCode.for_exception(Special("x")) is ErrorCode.KAFKA_STORAGE_ERROR


def test_unmapped_exception_is_logged_as_unknown_server_error(caplog: pytest.LogCaptureFixture) -> None:
    assert to_error_code(RuntimeError("surprise"), request_context(ApiKey.FETCH, 12)) is ErrorCode.UNKNOWN_SERVER_ERROR
    assert "surprise" in caplog.text
    caplog.clear()
    assert (
        to_error_code(partition_errors.UnknownPartition(), request_context(ApiKey.FETCH, 12)).name
        == "UNKNOWN_TOPIC_OR_PARTITION"
    )
    assert not caplog.text


def validate_route_versions(table: dict[ApiKey, Route]) -> None:
    """Raise ValueError if an accepted version has no message schema."""
    for key, route in table.items():
        request = REQUESTS[key]
        min_version = route.min_accepted_version
        if not request.MIN_VERSION <= min_version <= route.max_version <= request.MAX_VERSION:
            raise ValueError(f"{key.name} {min_version}-{route.max_version} is not declared")
