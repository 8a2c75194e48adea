"""A client of Confluent's REST API that does no I/O of its own, caches nothing, and distrusts the responses.

In the broker: `await RegistryClient(partial(registry.request, principal=..., host=...)).resolve_id(7)`.
For blocking callers, see `blocking`.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import quote

from odradek.broker.schemas.formats.model import (
    MAX_DEPENDENCIES,
    MAX_SOURCE_LENGTH,
    InvalidSchema,
    SchemaError,
    SchemaSource,
)
from odradek.broker.schemas.interfaces import RestRequest, RestResponse, T
from odradek.broker.schemas.subjects import get_schema_path
from odradek.protocol.records.schema_id import SchemaId
from odradek.protocol.stored.schema_registry import (
    MAX_ID,
    MAX_VERSION,
    SchemaDefinition,
    SchemaReference,
    SchemaVersion,
    parse_definition,
)

MAX_MESSAGE_CHARS = 4000


class RegistryRequestError(SchemaError):
    """A request failed. `status` is the HTTP status, which is 5xx if the registry is unavailable."""

    def __init__(self, message: str, status: int = 502, error_code: object = None) -> None:
        super().__init__(message)
        self.status = status
        self.error_code = error_code


class RegistryClient:
    """Sends requests through a function. Every method raises RegistryRequestError if a request fails."""

    def __init__(self, send: Callable[[RestRequest], Awaitable[RestResponse]]) -> None:
        self._send = send

    async def call(self, method: str, *path: str | int, query: str = "", body: object = None) -> Any:
        """Return the JSON response to any request. `path` has the segments, without percent-encoding."""
        if any(segment in ("", ".", "..") for segment in path):  # a server would resolve them to another resource
            raise RegistryRequestError("a subject or version cannot be empty, '.' or '..'", 422)
        target = "".join(f"/{quote(str(segment), safe='', errors='surrogatepass')}" for segment in path)
        data = b"" if body is None else json.dumps(body).encode()
        return parse_response(await self._send(RestRequest(method, f"{target}?{query}" if query else target, data)))

    async def list_subjects(self, max_bytes: int | None = None) -> list[str]:
        """Return the subjects. A `SchemaRegistry` sorts them, but another server may not.

        Args:
            max_bytes: A larger response is an error. Parsing it would block the caller's event loop.
        """
        response = await self._send(RestRequest("GET", "/subjects"))
        if max_bytes is not None and len(response.body) > max_bytes:
            raise RegistryRequestError(f"the list of subjects exceeds {max_bytes} bytes; use `odradek schemas list`")
        return [expect(subject, str) for subject in expect(parse_response(response), list)]

    async def list_versions(self, subject: str) -> list[int]:
        """Return the version numbers of a subject in ascending order."""
        versions = await self.call("GET", "subjects", subject, "versions")
        return sorted(expect(version, int) for version in expect(versions, list))

    async def get_version(self, subject: str, version: int | str = "latest", *, deleted: bool = False) -> SchemaVersion:
        """Return a version of a subject. With `deleted`, it may be soft-deleted."""
        found = await self.call("GET", "subjects", subject, "versions", version, query="deleted=true" * deleted)
        return SchemaVersion(subject, get_member(found, "version", int), _parse_id(found), _parse_schema(found))

    async def get_compatibility(self, subject: str) -> str:
        """Return the compatibility level that applies to a subject."""
        config = await self.call("GET", "config", subject, query="defaultToGlobal=true")
        return get_member(config, "compatibilityLevel", str)

    async def register(self, subject: str, schema: SchemaDefinition) -> int:
        """Add a schema to a subject unless the subject has it already, and return the schema id."""
        return _parse_id(await self.call("POST", "subjects", subject, "versions", body=schema.to_json()))

    async def check_compatibility(self, subject: str, schema: SchemaDefinition) -> tuple[bool, list[str]]:
        """Return whether a schema is valid and compatible with a subject, and the registry's reasons if it is not."""
        path = ("compatibility", "subjects", subject, "versions")
        response = await self.call("POST", *path, query="verbose=true", body=schema.to_json())
        return get_member(response, "is_compatible", bool), list(map(str, get_member(response, "messages", list, [])))

    async def resolve_id(self, schema_id: SchemaId) -> SchemaSource:
        """Fetch a schema and its dependencies. See `resolve`."""
        return await self.resolve(_parse_schema(await self.call("GET", *get_schema_path(schema_id))))

    async def resolve(self, schema: SchemaDefinition) -> SchemaSource:
        """Fetch the direct and indirect references of a schema. The first reference with a name defines that name.

        Raises:
            InvalidSchema: The dependencies are too many or too large.
        """
        names: set[str] = set()
        dependencies: list[tuple[str, str]] = []
        size = 0

        async def visit(referrer: SchemaDefinition) -> None:
            nonlocal size
            size += len(referrer.text) + sum(len(each.name) + len(each.subject) for each in referrer.references)
            if size > MAX_SOURCE_LENGTH or len(names) > MAX_DEPENDENCIES:
                raise InvalidSchema("the references of the schema are too many or too large")
            for name, subject, version in referrer.references:
                if name not in names:
                    names.add(name)
                    # Records outlive the deletion of their schema and its references.
                    referenced = (await self.get_version(subject, version, deleted=True)).definition
                    await visit(referenced)
                    dependencies.append((name, referenced.text))

        await visit(schema)
        return SchemaSource(schema.schema_type, schema.text, tuple(dependencies))


def parse_reference(text: str) -> SchemaReference:
    """Parse NAME=SUBJECT:VERSION, or raise ValueError."""
    name, _, target = text.partition("=")
    subject, _, version = target.rpartition(":")
    if not (name and subject and version.isdecimal() and len(version) <= len(str(MAX_VERSION))):
        raise ValueError("expected NAME=SUBJECT:VERSION")
    return SchemaReference(name, subject, int(version))


def parse_response(response: RestResponse) -> Any:
    """Return the JSON body of a successful response, or raise RegistryRequestError."""
    try:
        document = json.loads(response.body)
    except (ValueError, RecursionError):
        document = None
    if response.status != 200:
        error = document if isinstance(document, dict) else {}
        message = error.get("message") or f"the schema registry returned HTTP status {response.status}"
        raise RegistryRequestError(str(message)[:MAX_MESSAGE_CHARS], response.status, error.get("error_code"))
    if document is None:
        raise RegistryRequestError("the response of the schema registry is not JSON")
    return document


def expect(value: object, expected_type: type[T]) -> T:
    """Return a part of a response, or raise RegistryRequestError if it has another type."""
    if not isinstance(value, expected_type):
        raise RegistryRequestError("the response of the schema registry is malformed")
    return value


def get_member(document: object, name: str, expected_type: type[T], default: T | None = None) -> T:
    """Return a member of a JSON object, or raise RegistryRequestError. `default` replaces a missing value."""
    value = expect(document, dict).get(name)
    return expect(default if value is None else value, expected_type)


def _parse_id(document: object) -> int:
    if not 0 <= (schema_id := get_member(document, "id", int)) <= MAX_ID:
        raise RegistryRequestError("the schema registry returned an invalid schema id")
    return schema_id


def _parse_schema(document: object) -> SchemaDefinition:
    entries = get_member(document, "references", list, [])
    if len(entries) > MAX_DEPENDENCIES:
        raise RegistryRequestError(f"the schema has more than {MAX_DEPENDENCIES} references", 422)
    try:
        return parse_definition(expect(document, dict))._replace(contract="")
    except ValueError as error:
        raise RegistryRequestError(f"the response of the schema registry is malformed: {error}") from None
