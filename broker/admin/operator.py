"""The user who runs an operation on users or ACLs, and what is known about the broker's security settings."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

from odradek.broker.admin.client import AdminClient
from odradek.broker.admin.errors import note_outcome
from odradek.broker.client.errors import ResponseError, format_error_code
from odradek.broker.client.requests import BROKER_RESOURCE, DEFAULT_CONFIG_SOURCE, build_describe_configs
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.metadata import MetadataRequest

if TYPE_CHECKING:
    from odradek.broker.security.authorizer import StandardAuthorizer


class Operator(NamedTuple):
    """The user who runs an operation.

    Attributes:
        principal: Empty if it is unknown, as for a login with a certificate or a token.
        mechanism: The SASL mechanism of the client's connections, if any.
        host: The address that the broker sees, if it is known.
        authorizer: The broker's authorizer, which only the console can provide.
    """

    client: AdminClient
    principal: str = ""
    mechanism: str = ""
    host: str = ""
    authorizer: StandardAuthorizer | None = None


async def is_broker_config_set(operator: Operator, key: str) -> bool:
    """Return whether a broker sets a config. This also works if it hides the value. Raises ClientError."""
    node_id = min(broker.node_id for broker in (await operator.client.request(MetadataRequest(topics=[]))).brokers)
    request = build_describe_configs(BROKER_RESOURCE, [str(node_id)], keys=[key])
    results = (await operator.client.request(request, node_id=node_id)).results
    raise_for_results(results)
    return any(config.config_source != DEFAULT_CONFIG_SOURCE for result in results for config in result.configs)


def raise_for_results(results: Iterable[Any], *, is_change: bool = False) -> None:
    """Raise ResponseError for the first error. Kafka's message for a denial dumps the request, so it is replaced."""
    for result in results:
        if code := result.error_code:
            is_denied = code == ErrorCode.CLUSTER_AUTHORIZATION_FAILED
            message = format_error_code(code) if is_denied or not result.error_message else result.error_message
            raise ResponseError(code, note_outcome(code, message) if is_change else message)
