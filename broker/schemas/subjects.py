"""The relation between subjects and topics."""

from odradek.protocol.records.schema_id import SchemaId

GUID_PATTERN = "[0-9a-f-]{36}"
SCHEMA_ID_LOOKUP = "/{path}/subjects?onlySubject={subject}"
"""The request target that checks whether a schema id is registered under a topic's subject."""


def get_schema_path(schema_id: SchemaId) -> list[str]:
    """Return the path segments of the resource for an id or a GUID."""
    return ["schemas", "guids" if isinstance(schema_id, str) else "ids", str(schema_id)]


def acl_resource_name(subject: str) -> str:
    """Return the topic resource whose ACLs apply to a subject.

    Kafka has no resource type for subjects. `orders-key` and `orders-value` use the ACLs of `orders`, and any other
    subject uses those of a topic with its own name.
    """
    topic, _, suffix = subject.rpartition("-")
    return topic if topic and suffix in ("key", "value") else subject
