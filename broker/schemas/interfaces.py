"""The interfaces through which a broker uses a schema registry and processes schemas."""

from collections.abc import Callable
from typing import NamedTuple, ParamSpec, Protocol, TypeVar

from odradek.broker.schemas.formats.model import SchemaError

P = ParamSpec("P")
T = TypeVar("T")

CONTENT_TYPE = "application/vnd.schemaregistry.v1+json"


class RestRequest(NamedTuple):
    """A request of Confluent's REST API. `target` is the percent-encoded path and query."""

    method: str
    target: str
    body: bytes = b""


class RestResponse(NamedTuple):
    """An HTTP status and a JSON body. The body of an error has the members `error_code` and `message`."""

    status: int
    body: bytes


class SchemaRegistry(Protocol):
    """The built-in registry, or an external one."""

    async def request(self, request: RestRequest, *, principal: str, host: str) -> RestResponse:
        """Execute a request for a user within a bounded time. An unavailable registry causes a status of 5xx."""


class SchemaLimitExceeded(SchemaError):
    """An operation exceeded its time or memory limit, or crashed its process."""


class SchemaProcessUnavailable(SchemaError):
    """A schema process cannot be started, or the libraries of the `schemas` extra are not installed."""


class SchemaProcessor(Protocol):
    """Runs the functions of `operations` in child processes, which tenants use in turn."""

    async def run(self, tenant: str, operation: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Return the result of an operation, or raise SchemaError. The call may be cancelled."""

    async def close(self) -> None:
        """End the processes."""


class SchemaServices(NamedTuple):
    """A broker's built-in or external registry, and the process pool that parses its schemas."""

    registry: SchemaRegistry
    processor: SchemaProcessor
