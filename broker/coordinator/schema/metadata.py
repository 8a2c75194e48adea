"""The metadata of a schema, which is part of its identity. The registry stores it for clients."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from odradek.protocol.stored.schema_registry import SchemaDefinition, get_member

VERSION_PROPERTY = "confluent:version"
METADATA_CONFIGS = ("defaultMetadata", "overrideMetadata")


class Metadata(NamedTuple):
    """Tags by field path, properties, and the names of the sensitive properties. The lists are sorted sets."""

    tags: dict[str, list[str]]
    properties: dict[str, str]
    sensitive: list[str]

    def to_json(self) -> dict[str, Any]:
        """Return the members that are not empty."""
        return {name: value for name, value in self._asdict().items() if value}

    def merge(self, other: Metadata) -> Metadata:
        """Return the union, in which `other` has precedence."""
        sensitive = sorted({*self.sensitive, *other.sensitive})
        return Metadata(self.tags | other.tags, self.properties | other.properties, sensitive)

    def with_version(self, number: int) -> Metadata:
        """Return a copy in which VERSION_PROPERTY is set."""
        return self._replace(properties=self.properties | {VERSION_PROPERTY: str(number)})


def parse_metadata(parent: dict[str, Any], name: str = "metadata") -> Metadata:
    """Parse a member of a request, which may be missing, or raise ValueError."""
    members = get_member(parent, name, dict, {})
    tags = get_member(members, "tags", dict, {})
    return Metadata(
        tags={path: _parse_set(tags, path) for path in tags},
        properties={key: _parse_text(value) for key, value in get_member(members, "properties", dict, {}).items()},
        sensitive=_parse_set(members, "sensitive"),
    )


def read_metadata(stored: SchemaDefinition | dict[str, Any], name: str = "metadata") -> Metadata:
    """Return the metadata of a schema or config. Malformed metadata from another writer counts as empty."""
    try:
        return parse_metadata(stored if isinstance(stored, dict) else stored.decode_contract(), name)
    except ValueError:
        return Metadata({}, {}, [])


def _parse_set(parent: dict[str, Any], name: str) -> list[str]:
    return sorted(set(map(_parse_text, get_member(parent, name, list, []))))


def _parse_text(value: object) -> str:
    if not isinstance(value, str | int | float):
        raise ValueError("tags and properties must be strings")
    return value if isinstance(value, str) else json.dumps(value)
