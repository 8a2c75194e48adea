"""A single broker or a cluster, with or without ACLs, whose console a test opens."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from odradek.broker.security.acl import Permission
from odradek.broker.security.jaas import PLAIN_LOGIN_MODULE
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.http_client import basic
from tests.support.clients.raw_client import eventually
from tests.support.clients.routing_client import RoutingClient
from tests.support.runner.ports import free_port

USER = "alice"
"""The restricted user. She has only the permissions that `Deployment.allow` has granted."""
PASSWORD = "secret"
_PREFIXED, _ALLOW, _ANY = 4, 3, 1


def secure(broker: BrokerProcess) -> None:
    """Add ACLs and the users admin and alice. Clients of the PLAINTEXT listener, such as tests, are super users."""
    broker.properties["listeners"] += f",SASL_PLAINTEXT://{broker.host}:{free_port()}"
    broker.properties |= {
        "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
        "listener.name.sasl_plaintext.plain.sasl.jaas.config": (
            f'{PLAIN_LOGIN_MODULE} required user_admin="{PASSWORD}" user_{USER}="{PASSWORD}";'
        ),
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:admin;User:ANONYMOUS",
        "odradek.http.metrics.access": "open",
    }


@dataclass
class Deployment:
    """Running brokers that all console tests share. Each test must use its own topic and group names."""

    nodes: Sequence[BrokerProcess]
    is_secured: bool

    @property
    def url(self) -> str:
        """The base URL of the first broker's console."""
        return f"http://{self.nodes[0].host}:{self.nodes[0].http_port}"

    @property
    def bootstrap(self) -> str:
        """The address for Kafka clients, which need no login and may do everything."""
        return self.nodes[0].bootstrap

    def connect(self) -> RoutingClient:
        """Return a client that may do everything."""
        return RoutingClient((self.nodes[0].host, self.nodes[0].port))

    def leader_of(self, topic: str, partition: int = 0) -> BrokerProcess:
        """Return the node that leads a partition."""
        with self.connect() as client:
            return self.nodes[client.find_leader(topic, partition).node_id - 1]

    def login_headers(self, user: str = USER) -> dict[str, str]:
        """Return the HTTP headers that log in as alice or admin, if a login is needed."""
        return {"Authorization": basic(user, PASSWORD)} if self.is_secured else {}

    def allow(self, prefix: str, *permissions: Permission) -> None:
        """Grant alice permissions on the topics or groups whose names start with `prefix`, if there are ACLs."""
        if not self.is_secured:
            return
        creations = [
            {
                "resource_type": permission.resource_type,
                "resource_name": prefix,
                "resource_pattern_type": _PREFIXED,
                "principal": f"User:{USER}",
                "host": "*",
                "operation": permission.operation,
                "permission_type": _ALLOW,
            }
            for permission in permissions
        ]
        with self.connect() as client:
            assert not any(
                result.error_code for result in client.request("create_acls", 3, creations=creations).results
            )
        eventually(lambda: len({self._count_acls(node) for node in self.nodes}) == 1)

    @staticmethod
    def _count_acls(node: BrokerProcess) -> int:
        with node.connect() as client:
            response = client.request(
                "describe_acls",
                3,
                resource_type_filter=_ANY,
                resource_name_filter=None,
                pattern_type_filter=_ANY,
                principal_filter=None,
                host_filter=None,
                operation=_ANY,
                permission_type=_ANY,
            )
        return sum(len(resource.acls) for resource in response.resources)
