"""Admin operations for mirrors, which only Odradek brokers support."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.errors import ConnectionClosedError, ResponseError, raise_for_error, single_result
from odradek.protocol.messages.alter_mirror import (
    AlterMirrorRequest,
    AlterMirrorResponse,
    MirrorConfigEntry,
    MirrorOperation,
)
from odradek.protocol.messages.describe_mirrors import DescribeMirrorsRequest, MirrorDescription


class AlterMirrorError(ResponseError):
    """The broker rejected a change. `response` has the findings of the preflight check."""

    def __init__(self, response: AlterMirrorResponse) -> None:
        super().__init__(response.error_code, response.error_message)
        self.response = response


def alter_mirror(
    client: ClusterClient,
    name: str,
    operation: MirrorOperation,
    *,
    topics: str | None = None,
    configs: Mapping[str, str | None] | None = None,
    validate_only: bool = False,
) -> AlterMirrorResponse:
    """Create, change or delete a mirror. A promotion continues after this function returns.

    Args:
        topics: A regular expression for the topics that the operation applies to. None selects the whole mirror.
        configs: For CREATE and ALTER: `mirror.*` settings and the source's client properties. None deletes a setting.

    Raises:
        AlterMirrorError: The broker rejected the change.
    """
    entries = [MirrorConfigEntry(name=key, value=value) for key, value in (configs or {}).items()]
    request = AlterMirrorRequest(
        name=name, operation=int(operation), topics=topics, configs=entries, validate_only=validate_only
    )
    response: AlterMirrorResponse = _request(client, request)
    if response.error_code:
        raise AlterMirrorError(response)
    return response


def describe_mirrors(client: ClusterClient, name: str | None = None) -> list[MirrorDescription]:
    """Return the named mirror, or all mirrors for None. Raises ResponseError."""
    response = _request(client, DescribeMirrorsRequest(name=name))
    raise_for_error(response.error_code, response.error_message)
    return list(response.mirrors)


def describe_mirror(client: ClusterClient, name: str) -> MirrorDescription:
    """Return one mirror, or raise ResponseError."""
    return single_result(describe_mirrors(client, name))


def _request(client: ClusterClient, request: Any) -> Any:
    """Send a request. The APIs are not advertised, so a broker that lacks them can only close the connection."""
    client.fetch_metadata([])  # a listener that requires SASL also closes the connection, and needs another message
    try:
        return client.request(request)
    except ConnectionClosedError as error:
        raise ConnectionClosedError(
            "The broker closed the connection, so it is shutting down or does not support mirrors. "
            "Connect to the destination, which must be Odradek."
        ) from error
