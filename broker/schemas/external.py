"""Read access to the registry at odradek.schema.registry.url.

Requests carry the broker's credentials, so this module applies the user's ACLs. It forwards only the resources and
parameters whose permissions it knows.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Any
from urllib.parse import parse_qsl, quote, unquote

from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.threads import run_in_daemon_thread
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.broker.schemas.client import RegistryRequestError, expect, get_member, parse_response
from odradek.broker.schemas.errors import RegistryErrorCode as Code
from odradek.broker.schemas.errors import error_response
from odradek.broker.schemas.interfaces import RestRequest, RestResponse
from odradek.broker.schemas.subjects import acl_resource_name
from odradek.broker.security.acl import TOPIC_DESCRIBE
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.protocol.stored.schema_registry import encode_json, has_too_many_values
from odradek.storage.env.log_rate_limiter import LogRateLimiter

logger = logging.getLogger(__name__)

TIMEOUT_S = 5.0
MAX_THREADS = 8
MAX_RESPONSE_BYTES = 2 * 1024 * 1024
MAX_SUBJECT_LENGTH = 1024
_FORWARDED_FLAGS = ("deleted", "defaultToGlobal")


class ExternalRegistry:
    """A SchemaRegistry whose requests run in threads of their own, so that a silent registry delays nothing else.

    Args:
        send: See `HttpTransport.send`.
        timeout_s: Includes the wait for a thread.
    """

    def __init__(
        self,
        send: Callable[[RestRequest], RestResponse],
        *,
        authorizer: StandardAuthorizer | None,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        self._send = send
        self._authorizer = authorizer
        self._slots = asyncio.Semaphore(MAX_THREADS)  # the callers bound the waiting requests
        self._timeout_s = timeout_s
        self._failure_log = LogRateLimiter(30.0)

    async def request(self, request: RestRequest, *, principal: str, host: str) -> RestResponse:
        """See `SchemaRegistry`."""
        if request.method != "GET":
            return error_response(405, "The broker only reads from an external schema registry.")
        try:
            async with timeout(self._timeout_s):
                return await self._execute(request.target, principal, host)
        except RegistryRequestError as error:
            reason = str(error)
        except TimeoutError:
            reason = f"the schema registry did not respond within {self._timeout_s:g} s"
        if self._failure_log.allow(loop_time_s(), "request"):
            logger.warning("external schema registry request failed reason=%.300r", reason)
        return error_response(503, reason)

    async def _execute(self, target: str, principal: str, host: str) -> RestResponse:
        path, _, query = target.partition("?")
        segments = [unquote(segment) for segment in path.strip("/").split("/")]
        flags = [name for name, value in parse_qsl(query) if name in _FORWARDED_FLAGS and value == "true"]
        may_read = partial(self._may_read, principal, host)
        match segments:
            case ["subjects"]:
                subjects = sliced(expect(parse_response(await self._get(segments, flags)), list))
                names = [subject async for subject in subjects if may_read(expect(subject, str))]
                return _json_response(sorted(names))
            case ["schemas", "ids", schema_id] if schema_id.isdecimal():
                if self._authorizer is None or await self._list_versions(may_read, schema_id, ["deleted"]):
                    return await self._get(segments, [])
                return error_response(Code.SCHEMA_NOT_FOUND, f"Schema {schema_id} not found")
            case ["schemas", "ids", schema_id, "subjects" | "versions" as resource] if schema_id.isdecimal():
                if versions := await self._list_versions(may_read, schema_id, flags):
                    names = list(dict.fromkeys(version["subject"] for version in versions))
                    return _json_response(names if resource == "subjects" else versions)
                return error_response(Code.SCHEMA_NOT_FOUND, f"Schema {schema_id} not found")
            case ["config", name] | ["subjects", name, "versions"] | ["subjects", name, "versions", _]:
                if not may_read(name, is_audited=True):
                    return error_response(Code.ACCESS_DENIED, f"{principal} may not read the subject '{name}'.")
                if all(version.isalnum() for version in segments[3:]):
                    return await self._get(segments, flags)
        return error_response(404, "The broker does not read this resource from an external schema registry.")

    async def _list_versions(
        self, may_read: Callable[[str], bool], schema_id: str, flags: list[str]
    ) -> list[dict[str, Any]]:
        """Return the readable subject versions that have a schema."""
        try:
            versions = expect(parse_response(await self._get(["schemas", "ids", schema_id, "versions"], flags)), list)
        except RegistryRequestError as error:
            if error.error_code == Code.SCHEMA_NOT_FOUND:  # a proxy can also send the status 404
                return []
            raise
        return [version async for version in sliced(versions) if may_read(get_member(version, "subject", str))]

    def _may_read(self, principal: str, host: str, subject: str, *, is_audited: bool = False) -> bool:
        if len(subject) > MAX_SUBJECT_LENGTH:
            return False
        # The registry or its proxy could take a context prefix or a relative path for the name of another subject.
        if subject.startswith(":") or subject != subject.strip() or {"", ".", ".."} & set(subject.split("/")):
            return False
        return self._authorizer is None or self._authorizer.authorize(
            principal, host, TOPIC_DESCRIBE, acl_resource_name(subject), -1 if is_audited else None
        )

    async def _get(self, segments: list[str], flags: list[str]) -> RestResponse:
        path = "".join(f"/{quote(segment, safe='')}" for segment in segments)
        query = "&".join(f"{name}=true" for name in flags)
        request = RestRequest("GET", f"{path}?{query}" if query else path)

        def release(finished: asyncio.Future[RestResponse]) -> None:
            self._slots.release()
            finished.exception()  # a caller that has timed out does not retrieve it

        await self._slots.acquire()
        try:
            result = run_in_daemon_thread("schema-registry", partial(self._send_and_check, request))
        except RuntimeError as error:
            self._slots.release()
            raise RegistryRequestError(f"cannot start a thread: {error}") from None
        # Name resolution cannot be interrupted, so the slot is held until the thread ends, even after a cancellation.
        result.add_done_callback(release)
        await asyncio.wait([result])
        return result.result()

    def _send_and_check(self, request: RestRequest) -> RestResponse:
        """Runs in a thread. The event loop parses the response, so its cost must be bounded."""
        response = self._send(request)
        if len(response.body) > MAX_RESPONSE_BYTES or has_too_many_values(response.body):
            raise RegistryRequestError("the response of the schema registry is too large")
        if response.status not in (200, 404, 422):  # for example, 401 is about the broker's login, not the user's
            raise RegistryRequestError(f"the schema registry returned HTTP status {response.status} to the broker")
        return response


def _json_response(document: object) -> RestResponse:
    return RestResponse(200, encode_json(document))
