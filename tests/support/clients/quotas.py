"""Sets and removes client quotas over a raw connection."""

from __future__ import annotations

from collections.abc import Mapping

from tests.support.clients.raw_client import RawClient

Entity = Mapping[str, str | None]
"""Entity names by entity type. None selects the default entity."""


def set_quota(client: RawClient, entity: Entity, **values: float | None) -> None:
    """Set an entity's quotas, removing those whose value is None."""
    response = client.request(
        "alter_client_quotas",
        1,
        entries=[
            {
                "entity": [{"entity_type": kind, "entity_name": name} for kind, name in entity.items()],
                "ops": [{"key": key, "value": value or 0.0, "remove": value is None} for key, value in values.items()],
            }
        ],
    )
    [entry] = response.entries
    assert entry.error_code == 0, entry
