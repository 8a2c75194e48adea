"""The generated certificates, users and client settings of a secure embedded broker."""

from __future__ import annotations

import os
import secrets
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from odradek._properties import format_properties
from odradek.testing.certificates import CertificateAuthority

SECURITY_PROTOCOL = "SASL_SSL"
ADMIN = "admin"
ADMIN_MECHANISM = "PLAIN"
"""The administrator is defined in the broker config, so that it exists before any SCRAM credential does."""
USER_MECHANISM = "SCRAM-SHA-256"
LOGIN_MODULES = {
    ADMIN_MECHANISM: "org.apache.kafka.common.security.plain.PlainLoginModule",
    USER_MECHANISM: "org.apache.kafka.common.security.scram.ScramLoginModule",
}


@dataclass(frozen=True)
class ClientSettings:
    """Everything that a client needs to connect to a secure broker as one user.

    Attributes:
        bootstrap_servers: The broker's address.
        username: The SASL user name. The principal in ACLs is "User:" followed by this name.
        password: The generated password.
        sasl_mechanism: The mechanism that this user must log in with.
        ca_file: PEM file with the certificate that clients must trust.
    """

    bootstrap_servers: str
    username: str
    password: str = field(repr=False)
    sasl_mechanism: str
    ca_file: Path

    @property
    def kafka_python(self) -> dict[str, Any]:
        """Keyword arguments for kafka-python's producer, consumer and admin client."""
        return {**self._python_arguments(), "ssl_cafile": str(self.ca_file)}

    @property
    def aiokafka(self) -> dict[str, Any]:
        """Keyword arguments for aiokafka's producer, consumer and admin client."""
        import ssl

        return {**self._python_arguments(), "ssl_context": ssl.create_default_context(cafile=self.ca_file)}

    @property
    def confluent_kafka(self) -> dict[str, Any]:
        """The configuration for confluent-kafka and other clients that are based on librdkafka."""
        return {
            **self._common_properties(),
            "sasl.username": self.username,
            "sasl.password": self.password,
            "ssl.ca.location": str(self.ca_file),
        }

    @property
    def java(self) -> dict[str, str]:
        """The properties for the Java client."""
        credentials = f"username={_quote(self.username)} password={_quote(self.password)}"
        return {
            **self._common_properties(),
            "sasl.jaas.config": f"{LOGIN_MODULES[self.sasl_mechanism]} required {credentials};",
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": str(self.ca_file),
        }

    @cached_property
    def properties_file(self) -> Path:
        """A file with the Java properties, for `--command-config`. It is deleted when the broker is closed."""
        return write_properties(self.ca_file.parent, self.java)

    def _python_arguments(self) -> dict[str, str]:
        return {
            "bootstrap_servers": self.bootstrap_servers,
            "security_protocol": SECURITY_PROTOCOL,
            "sasl_mechanism": self.sasl_mechanism,
            "sasl_plain_username": self.username,
            "sasl_plain_password": self.password,
        }

    def _common_properties(self) -> dict[str, str]:
        return {
            "bootstrap.servers": self.bootstrap_servers,
            "security.protocol": SECURITY_PROTOCOL,
            "sasl.mechanism": self.sasl_mechanism,
        }


class BrokerCredentials:
    """A new certificate and administrator password for one broker or cluster.

    Args:
        directory: Where to write the CA certificate. Private keys are not written.
    """

    def __init__(self, directory: Path) -> None:
        authority = CertificateAuthority()
        self._identity = authority.issue_server()
        self.ca_file = authority.write_certificate(directory / "ca.pem")
        self.admin_password = generate_password()

    def broker_properties(self) -> dict[str, str]:
        """Return the configs that enable TLS, SASL and ACLs for a listener named SASL_SSL."""
        password = _quote(self.admin_password)
        return {
            "ssl.keystore.type": "PEM",
            "ssl.keystore.key": self._identity.key_pem(),
            "ssl.keystore.certificate.chain": self._identity.certificate_pem,
            "sasl.enabled.mechanisms": ",".join(LOGIN_MODULES),
            "listener.name.sasl_ssl.plain.sasl.jaas.config": (
                f"{LOGIN_MODULES[ADMIN_MECHANISM]} required user_{ADMIN}={password};"
            ),
            "listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config": f"{LOGIN_MODULES[USER_MECHANISM]} required;",
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": f"User:{ADMIN}",
        }

    def peer_properties(self) -> dict[str, str]:
        """Return the further configs with which brokers log in to each other as the administrator."""
        password = _quote(self.admin_password)
        return {
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": str(self.ca_file),
            "inter.broker.listener.name": SECURITY_PROTOCOL,
            "sasl.mechanism.inter.broker.protocol": ADMIN_MECHANISM,
            "listener.name.sasl_ssl.plain.sasl.jaas.config": (
                f"{LOGIN_MODULES[ADMIN_MECHANISM]} required username={ADMIN} password={password} "
                f"user_{ADMIN}={password};"
            ),
        }


def generate_password() -> str:
    """Return a random password that needs no escaping."""
    return secrets.token_hex(16)


def write_properties(directory: Path, properties: Mapping[str, str]) -> Path:
    """Write a new Java properties file that only its owner can read, and return its path."""
    descriptor, path = tempfile.mkstemp(".properties", "client-", directory)
    with os.fdopen(descriptor, "wb") as file:
        file.write(format_properties(properties))
    return Path(path)


def _quote(text: str) -> str:
    """Quote a JAAS option value."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
