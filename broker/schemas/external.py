"""Read access to the registry at odradek.schema.registry.url.

Requests carry the broker's credentials, so this module applies the user's ACLs. It forwards only the resources and
parameters whose permissions it knows.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import OrderedDict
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
from odradek.broker.schemas.formats.model import MAX_DEPENDENCIES
from odradek.broker.schemas.interfaces import RestRequest, RestResponse
from odradek.broker.schemas.subjects import GUID_PATTERN, acl_resource_name
from odradek.broker.security.acl import TOPIC_DESCRIBE
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.protocol.stored.schema_registry import encode_json, has_too_many_values
from odradek.storage.env.log_rate_limiter import LogRateLimiter

logger = logging.getLogger(__name__)

TIMEOUT_S = 5.0
MAX_THREADS = 8
MAX_RESPONSE_BYTES = 2 * 1024 * 1024
MAX_SUBJECT_LENGTH = 1024
MAX_KNOWN_REFERENCES = 20 * MAX_DEPENDENCIES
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
        # By principal, subject and version, the subject whose ACLs also give access to this reference.
        self._roots: OrderedDict[tuple[str, str, str], str] = OrderedDict()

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
            case ["schemas", "guids", guid, *_] if re.fullmatch(GUID_PATTERN, guid):
                response = await self._get([*segments[:3], "ids"], [])
                for each in expect(parse_response(response), list) if response.status == 200 else ():
                    if get_member(each, "context", str) == ".":
                        by_id = ["schemas", "ids", str(get_member(each, "id", int)), *map(quote, segments[3:])]
                        return await self._execute(f"{'/'.join(by_id)}?{query}", principal, host)
                not_found = error_response(Code.SCHEMA_NOT_FOUND, f"Schema {guid} not found")
                return not_found if response.status == 200 else response
            case ["schemas", "ids", schema_id] if schema_id.isdecimal():
                if self._authorizer is None:
                    return await self._get(segments, [])
                if versions := await self._list_versions(may_read, schema_id, ["deleted"]):
                    return self._allow_references(await self._get(segments, []), principal, versions[0]["subject"])
                return error_response(Code.SCHEMA_NOT_FOUND, f"Schema {schema_id} not found")
            case ["schemas", "ids", schema_id, "subjects" | "versions" as resource] if schema_id.isdecimal():
                if versions := await self._list_versions(may_read, schema_id, flags):
                    names = list(dict.fromkeys(version["subject"] for version in versions))
                    return _json_response(names if resource == "subjects" else versions)
                return error_response(Code.SCHEMA_NOT_FOUND, f"Schema {schema_id} not found")
            case ["config", name] | ["subjects", name, "versions"] | ["subjects", name, "versions", _]:
                is_version, root = len(segments) == 4, name
                if is_version and not may_read(name):
                    root = self._roots.get((principal, name, segments[3]), name)
                if not may_read(root, is_audited=True):
                    return error_response(Code.ACCESS_DENIED, f"{principal} may not read the subject '{name}'.")
                if all(version.isalnum() for version in segments[3:]):
                    response = await self._get(segments, flags)
                    return self._allow_references(response, principal, root) if is_version else response
        return error_response(404, "The broker does not read this resource from an external schema registry.")

    def _allow_references(self, response: RestResponse, principal: str, root: str) -> RestResponse:
        """Remember the references in a response. Searching for a version's referrers could take many requests."""
        if self._authorizer is not None and response.status == 200 and b'"references"' in response.body:
            for each in get_member(parse_response(response), "references", list, [])[:MAX_DEPENDENCIES]:
                if _is_safe_subject(subject := get_member(each, "subject", str)):
                    key = principal, subject, str(get_member(each, "version", int))
                    self._roots[key] = root
                    self._roots.move_to_end(key)
            while len(self._roots) > MAX_KNOWN_REFERENCES:
                self._roots.popitem(last=False)
        return response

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
        if not _is_safe_subject(subject):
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


def _is_safe_subject(subject: str) -> bool:
    """The registry or its proxy could take a context prefix or a relative path for the name of another subject."""
    if len(subject) > MAX_SUBJECT_LENGTH or subject.startswith(":") or subject != subject.strip():
        return False
    return {"", ".", ".."}.isdisjoint(subject.split("/"))


def _json_response(document: object) -> RestResponse:
    return RestResponse(200, encode_json(document))
