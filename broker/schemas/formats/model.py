"""The types that all schema formats share. This module imports no schema library."""

from typing import Any, NamedTuple, Protocol, Self

AVRO, PROTOBUF, JSON = SCHEMA_TYPES = ("AVRO", "PROTOBUF", "JSON")
MAX_DEPENDENCIES = 200
MAX_SOURCE_LENGTH = 4 * 1024 * 1024
"""In characters, for a schema and all its dependencies."""
UNKNOWN_FIELDS = "@unknown"
"""The member of a Protobuf message's JSON object that holds, in Base64, the fields that its schema does not define."""


class SchemaError(Exception):
    """A schema or a value cannot be processed. The message is for the user."""


class InvalidSchema(SchemaError):
    """A schema is malformed, or uses a name that none of its dependencies defines."""


class InvalidValue(SchemaError):
    """A payload or a value does not match its schema."""


class SchemaSource(NamedTuple):
    """A schema and everything that is needed to parse it.

    Attributes:
        schema_type: One of SCHEMA_TYPES.
        text: The schema. For Protobuf, this is a .proto file or a FileDescriptorProto in base64.
        dependencies: The (reference name, text) pairs of all direct and indirect references. Each follows its own
            dependencies.
    """

    schema_type: str
    text: str
    dependencies: tuple[tuple[str, str], ...] = ()

    @property
    def length(self) -> int:
        """The number of characters in the schema, its dependencies and their names."""
        return len(self.text) + sum(len(name) + len(text) for name, text in self.dependencies)


class ParsedSchema(Protocol):
    """A valid schema. Its time and memory are unbounded, so use it only in a schema process."""

    @property
    def canonical_text(self) -> str:
        """The text that a registry stores. It is equal for schemas that differ only in formatting."""

    @property
    def normalized_text(self) -> str:
        """Like `canonical_text`, and also independent of any order or spelling that has no meaning."""

    @property
    def lookup_text(self) -> str:
        """Equal for the schemas that Confluent treats as the same version of a subject. It is never stored."""

    def find_incompatibilities(self, writer: Self) -> list[str]:
        """Return the reasons why this schema cannot read all data that was written with `writer`."""

    def decode(self, payload: bytes) -> Any:
        """Convert the bytes after a record's schema id to a JSON value, or raise InvalidValue."""

    def read_message_name(self, payload: bytes) -> str:
        """Return the `message_name` with which a payload was encoded, or raise InvalidValue."""

    def encode(self, value: Any, message_name: str = "") -> bytes:
        """Reverse `decode`, or raise InvalidValue. `message_name` selects a Protobuf message other than the first."""
