"""Requires that the schema ids of produced records are registered under their topic's subjects."""

from __future__ import annotations

from typing import Final, Protocol

from odradek.broker.network.route import RequestContext
from odradek.broker.partition.errors import NotEnoughReplicas
from odradek.protocol.records.scan import SchemaIds
from odradek.protocol.records.schema_id import SchemaId
from odradek.storage.errors import InvalidSchemaId

MAX_WAIT_S: Final = 2.0
"""How long one request waits for the registry. The later requests of its connection wait too."""


class SchemaIdVerifier(Protocol):
    """Looks up schema ids in a registry, on behalf of a producer."""

    def is_cached(self, subject: str, schema_id: SchemaId, context: RequestContext) -> bool:
        """Return whether the id was recently found to be registered under the subject."""

    async def is_registered(
        self, subject: str, schema_id: SchemaId, context: RequestContext, deadline_s: float
    ) -> bool | None:
        """Query the registry. Return None if the result is unknown at `deadline_s` on the event loop's clock."""


def are_ids_cached(
    verifier: SchemaIdVerifier | None, topic: str, fields: list[SchemaIds], context: RequestContext
) -> bool:
    """Return whether a batch can be accepted without `verify_ids`."""
    for ids in fields:
        for schema_id in ids.first_indexes:
            if verifier is None or not verifier.is_cached(f"{topic}-{ids.field}", schema_id, context):
                return False
    return True


async def verify_ids(
    verifier: SchemaIdVerifier | None, topic: str, fields: list[SchemaIds], context: RequestContext, deadline_s: float
) -> InvalidSchemaId | NotEnoughReplicas | None:
    """Return the error for a batch, if any. All clients retry NOT_ENOUGH_REPLICAS without refreshing metadata."""
    for ids in fields:
        subject = f"{topic}-{ids.field}"
        for schema_id, index in ids.first_indexes.items():
            if verifier is None:
                return InvalidSchemaId(index, "The topic validates schemas, but the broker has no schema registry")
            if verifier.is_cached(subject, schema_id, context):
                continue
            is_registered = await verifier.is_registered(subject, schema_id, context, deadline_s)
            if is_registered is None:
                return NotEnoughReplicas(f"Cannot check schema id {schema_id}: the schema registry is unavailable.")
            if not is_registered:
                return InvalidSchemaId(index, f"Schema id {schema_id} is not registered under the subject {subject}")
    return None
