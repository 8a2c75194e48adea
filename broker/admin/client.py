"""The connection that operations use. They are coroutines, so that the console can run them on the event loop."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any, Protocol, TypeVar

from odradek.broker.client.client import ClusterClient

T = TypeVar("T")
GetResults = Callable[[Any], Iterable[Any]]
"""Returns the parts of a response that have an error code."""


class AdminClient(Protocol):
    """Sends Kafka requests as the user who runs an operation. A `node_id` of None stands for any broker."""

    async def request(self, message: Any, *, node_id: int | None = None, version: int | None = None) -> Any:
        """Send a request that changes nothing, and return the response, which may contain error codes."""

    async def send_change(
        self,
        action: str,
        message: Any,
        get_results: GetResults,
        *,
        details: Mapping[str, str],
        node_id: int | None = None,
    ) -> Any:
        """Send a request that changes the cluster, and return the response, which may contain error codes.

        Args:
            action: The name of the change in the console's log and metrics.
            details: Fields for that log. They must not contain secrets or record contents.
        """


class BlockingAdminClient:
    """The `AdminClient` of the command line. It never suspends, so `run_blocking` needs no event loop."""

    def __init__(self, cluster: ClusterClient) -> None:
        self.cluster = cluster

    async def request(self, message: Any, *, node_id: int | None = None, version: int | None = None) -> Any:
        """See `AdminClient`."""
        return self.cluster.request(message, broker=node_id, max_version=version)

    async def send_change(
        self,
        action: str,
        message: Any,
        get_results: GetResults,
        *,
        details: Mapping[str, str],
        node_id: int | None = None,
    ) -> Any:
        """See `AdminClient`. The request is repeated while all of its errors are retriable."""
        return self.cluster.request_with_retries(
            message,
            broker=node_id,
            get_error_codes=lambda response: [each.error_code for each in get_results(response)],
        )


def run_blocking(operation: Coroutine[Any, Any, T]) -> T:
    """Run an operation that uses a BlockingAdminClient, and return its result."""
    try:
        operation.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("an operation may await only its client")
