"""The user who runs an operation on users or ACLs, and what is known about the broker's security settings."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

from odradek.broker.admin.client import AdminClient
from odradek.broker.client.errors import raise_for_error
from odradek.broker.client.requests import BROKER_RESOURCE, build_describe_configs
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.metadata import MetadataRequest

if TYPE_CHECKING:
    from odradek.broker.security.authorizer import StandardAuthorizer

_DEFAULT_CONFIG_SOURCE = 5


async def _call(function: Callable[[], Any]) -> Any:
    return function()


class Operator(NamedTuple):
    """The user who runs an operation.

    Attributes:
        principal: Empty if it is unknown, as for a login with a certificate or a token.
        mechanism: The SASL mechanism of the client's connections, if any.
        host: The address that the broker sees, if it is known.
        authorizer: The broker's authorizer, which only the console can provide.
        compute: Runs a long computation. The console passes its executor.
    """

    client: AdminClient
    principal: str = ""
    mechanism: str = ""
    host: str = ""
    authorizer: StandardAuthorizer | None = None
    compute: Callable[[Callable[[], Any]], Awaitable[Any]] = _call


async def is_broker_config_set(operator: Operator, key: str) -> bool:
    """Return whether a broker sets a config. This also works if it hides the value. Raises ClientError."""
    node_id = min(broker.node_id for broker in (await operator.client.request(MetadataRequest(topics=[]))).brokers)
    request = build_describe_configs(BROKER_RESOURCE, [str(node_id)], keys=[key])
    results = (await operator.client.request(request, node_id=node_id)).results
    raise_for_results(results)
    return any(config.config_source != _DEFAULT_CONFIG_SOURCE for result in results for config in result.configs)


def raise_for_results(results: Iterable[Any]) -> None:
    """Raise ResponseError for the first error. Kafka's message for a denial dumps the request, so it is replaced."""
    for result in results:
        is_denied = result.error_code == ErrorCode.CLUSTER_AUTHORIZATION_FAILED
        raise_for_error(result.error_code, None if is_denied else result.error_message)
