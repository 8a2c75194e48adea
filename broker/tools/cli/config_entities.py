"""The entities whose configs and quotas `odradek configs` manages."""

from typing import NamedTuple

TOPICS, CLIENTS, USERS, BROKERS, LOGGERS = "topics", "clients", "users", "brokers", "broker-loggers"
IPS, CLIENT_METRICS, GROUPS = "ips", "client-metrics", "groups"
DEFAULT_ENTITY_NAME = ""


class ConfigEntity(NamedTuple):
    """An entity type and name. The name "" selects the default entity, and None selects all entities of the type."""

    type: str
    name: str | None

    @property
    def singular_type(self) -> str:
        """The singular form of the type, as printed by kafka-configs.sh."""
        return self.type.removesuffix("s")
