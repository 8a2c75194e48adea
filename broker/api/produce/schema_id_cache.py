"""A cache of the schema ids that are registered under each subject.

Only registered ids are cached, so a new id is accepted immediately. An id that is in use is refreshed in the
background. A cached id stays valid for as long as the registry responds to no lookup at all.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
from collections import OrderedDict
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.parse import quote

from odradek.broker.api.produce.schema_validation import MAX_WAIT_S
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from odradek.broker.schemas.errors import RegistryErrorCode
from odradek.broker.schemas.interfaces import RestRequest, SchemaRegistry
from odradek.broker.schemas.subjects import SCHEMA_ID_LOOKUP, get_schema_path
from odradek.protocol.records.schema_id import SchemaId
from odradek.storage.env.log_rate_limiter import LogRateLimiter

logger = logging.getLogger(__name__)

REFRESH_AFTER_S: Final = 15
MAX_AGE_S: Final = 30
UNAVAILABLE_AFTER_S: Final = 1
LOOKUP_TIMEOUT_S: Final = 10
LOG_INTERVAL_S: Final = 10
MAX_CACHED_IDS = 20_000
MAX_LOOKUPS: Final = 256
"""The pending lookups of one principal. Principals do not share lookups, because the response depends on ACLs."""
MAX_LOOKUPS_IN_FLIGHT: Final = 8
"""Further lookups wait before their timeout starts, so that a flood of lookups is not mistaken for an outage."""

_Key = tuple[str, SchemaId]
"""A subject and a schema id."""


class _Lookup(NamedTuple):
    task: asyncio.Task[bool | None]
    deadline_s: float
    """No request waits past this time, so retries do not block their connection again while the registry is silent."""


class SchemaIdCache:
    """The schema ids that are known to be registered. Implements `SchemaIdVerifier`."""

    def __init__(self, registry: SchemaRegistry, tasks: TaskOwner) -> None:
        self._registry = registry
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._checked_s: OrderedDict[_Key, float] = OrderedDict()  # least recently checked first
        self._lookups: dict[str, dict[_Key, _Lookup]] = {}  # by principal
        self._slots = FairSemaphore(MAX_LOOKUPS_IN_FLIGHT)
        self._silent_since_s = math.inf  # since this time, lookups have only been waiting or failing
        self._failure_log = LogRateLimiter(LOG_INTERVAL_S)

    def is_cached(self, subject: str, schema_id: SchemaId, context: RequestContext) -> bool:
        """See `SchemaIdVerifier`."""
        key = subject, schema_id
        age_s = self._loop.time() - self._checked_s.get(key, -math.inf)
        if REFRESH_AFTER_S <= age_s < MAX_AGE_S:
            self._get_or_start_lookup(key, context)
        return age_s < MAX_AGE_S

    async def is_registered(
        self, subject: str, schema_id: SchemaId, context: RequestContext, deadline_s: float
    ) -> bool | None:
        """See `SchemaIdVerifier`."""
        key = subject, schema_id
        was_running = key in self._lookups.get(context.principal, {})
        result = await self._wait_for_lookup(key, context, deadline_s)
        if result is False and was_running:  # that lookup may be older than the registration
            result = await self._wait_for_lookup(key, context, deadline_s)
        if result is None and key in self._checked_s:
            is_unavailable = self._loop.time() - self._silent_since_s >= UNAVAILABLE_AFTER_S
            if is_unavailable or self.is_cached(subject, schema_id, context):
                return True
        return result

    async def _wait_for_lookup(self, key: _Key, context: RequestContext, deadline_s: float) -> bool | None:
        lookup = self._get_or_start_lookup(key, context)
        if lookup is None:
            return None
        await asyncio.wait([lookup.task], timeout=max(0, min(deadline_s, lookup.deadline_s) - self._loop.time()))
        return lookup.task.result() if lookup.task.done() and not lookup.task.cancelled() else None

    def _get_or_start_lookup(self, key: _Key, context: RequestContext) -> _Lookup | None:
        lookups = self._lookups.setdefault(context.principal, {})
        if key not in lookups and len(lookups) < MAX_LOOKUPS:
            refresh = self._refresh(key, context.principal, context.client_host)
            lookups[key] = _Lookup(self._tasks.spawn("schema id", refresh), self._loop.time() + MAX_WAIT_S)
        return lookups.get(key)

    async def _refresh(self, key: _Key, principal: str, host: str) -> bool | None:
        await self._slots.acquire(principal)
        (subject, schema_id), start_s = key, self._loop.time()
        self._silent_since_s = min(self._silent_since_s, start_s)
        try:
            is_registered = subject in await self._fetch_subjects(subject, schema_id, principal, host)
        except Exception as error:  # the top level of a task
            if self._failure_log.allow(self._loop.time()):
                logger.warning("schema id lookup failed subject=%s id=%s reason=%.200r", subject, schema_id, error)
            if key in self._checked_s and self._silent_since_s <= start_s:
                self._checked_s[key] = start_s
            return None
        finally:
            self._slots.release(principal)
            del self._lookups[principal][key]
            if not self._lookups[principal]:
                del self._lookups[principal]
        self._silent_since_s = self._loop.time() if self._lookups else math.inf
        self._checked_s.pop(key, None)
        if is_registered:
            self._checked_s[key] = start_s
            if len(self._checked_s) > MAX_CACHED_IDS:
                self._checked_s.popitem(last=False)
        return is_registered

    async def _fetch_subjects(self, subject: str, schema_id: SchemaId, principal: str, host: str) -> list[str]:
        path = "/".join(get_schema_path(schema_id))
        request = RestRequest("GET", SCHEMA_ID_LOOKUP.format(path=path, subject=quote(subject)))
        async with timeout(LOOKUP_TIMEOUT_S):
            response = await self._registry.request(request, principal=principal, host=host)
        match response.status, json.loads(response.body):
            case HTTPStatus.OK, list(subjects):
                return subjects
            case HTTPStatus.NOT_FOUND, {"error_code": RegistryErrorCode.SCHEMA_NOT_FOUND}:  # a proxy can also send 404
                return []
        raise ValueError(f"unexpected response with status {response.status}")
