"""Uses the schema registry and the schema processes as the user of an HTTP request."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from odradek.broker.runtime.slicing import TimeSlice
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.broker.schemas.client import RegistryClient, RegistryRequestError
from odradek.broker.schemas.formats.model import SchemaError
from odradek.broker.schemas.interfaces import P, RestRequest, RestResponse, SchemaLimitExceeded, SchemaServices, T
from odradek.broker.web.console.context import PageContext
from odradek.broker.web.server import HttpUser

REGISTRY_TIME_S = 5.0
"""For all registry requests of one page together."""
PROCESS_TIMEOUT_S = 15.0
"""Includes the wait for a free process and its startup."""


class SchemaAccess:
    """The registry and the schema processes for one HTTP request. Failures and timeouts raise SchemaError."""

    def __init__(self, services: SchemaServices, user: HttpUser, registry_time_s: float | None = None) -> None:
        self._services = services
        self._user = user
        self._remaining_s = registry_time_s or REGISTRY_TIME_S
        self._time_slice = TimeSlice()

    @property
    def registry(self) -> RegistryClient:
        """A client to which the user's ACLs apply."""
        return RegistryClient(self._send)

    async def run(self, operation: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function in a schema process."""
        try:
            async with timeout(PROCESS_TIMEOUT_S):
                return await self._services.processor.run(self._user.principal, operation, *args, **kwargs)
        except TimeoutError:
            raise SchemaLimitExceeded("the schema processes are busy") from None

    async def _send(self, request: RestRequest) -> RestResponse:
        user, start_s = self._user, loop_time_s()
        try:
            async with timeout(self._remaining_s):
                await self._time_slice.maybe_yield()  # the built-in registry can respond without yielding
                return await self._services.registry.request(request, principal=user.principal, host=user.host)
        except TimeoutError:
            raise RegistryRequestError("the schema registry did not respond in time", 504) from None
        finally:
            self._remaining_s -= loop_time_s() - start_s


def open_schemas(page: PageContext, registry_time_s: float | None = None) -> SchemaAccess | None:
    """Return the access for a page's user, or None if the broker has no registry."""
    services = page.components.schemas
    return None if services is None else SchemaAccess(services, page.user, registry_time_s)


def is_registry_writable(page: PageContext) -> bool:
    """Return whether the registry is the built-in one. The broker only reads from an external registry."""
    return bool(page.components.config.schema_registry_listener)


async def find_subjects(page: PageContext, timeout_s: float | None = None) -> dict[str, str]:
    """Return the subjects of the page's topic by "key" and "value", without those that could not be looked up."""
    subjects = {}
    if page.user.has_data_access and (access := open_schemas(page)):
        for field in ("key", "value"):
            with suppress(SchemaError, TimeoutError):
                async with timeout(timeout_s):
                    await access.registry.list_versions(subject := f"{page.name}-{field}")
                subjects[field] = subject
    return subjects
