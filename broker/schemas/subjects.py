"""The relation between subjects and topics."""

SCHEMA_ID_LOOKUP = "/schemas/ids/{schema_id}/subjects?onlySubject={subject}"
"""The request target that checks whether a schema id is registered under a topic's subject."""


def acl_resource_name(subject: str) -> str:
    """Return the topic resource whose ACLs apply to a subject.

    Kafka has no resource type for subjects. `orders-key` and `orders-value` use the ACLs of `orders`, and any other
    subject uses those of a topic with its own name.
    """
    topic, _, suffix = subject.rpartition("-")
    return topic if topic and suffix in ("key", "value") else subject
