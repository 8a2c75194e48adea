"""The files with which a SCRAM user connects from Java, librdkafka and the command-line tools."""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from odradek._files import write_file
from odradek._properties import format_properties
from odradek.broker.client.config import URL_PROPERTY
from odradek.broker.security.jaas import SCRAM_LOGIN_MODULE, quote_option

DEFAULT_MECHANISM = "SCRAM-SHA-512"

_TRANSACTION_WORKAROUND = """\
# Without these two settings, a transaction usually hangs after a broker restart (librdkafka issue 5511).
# Remove the first one if your librdkafka is too old to know it.
metadata.recovery.strategy=none
connections.max.idle.ms=2000
"""


def generate_password() -> str:
    """Return a password with 192 random bits that needs no escaping."""
    return secrets.token_hex(24)


class ClientPaths(NamedTuple):
    """The paths of a user's client files."""

    java: Path
    librdkafka: Path
    ca: Path

    @classmethod
    def of(cls, directory: Path, user: str) -> ClientPaths:
        """Return the paths for a user whose name contains no slash."""
        return cls(*(directory / f"{user}.{suffix}" for suffix in ("properties", "librdkafka.conf", "ca.pem")))


@dataclass(frozen=True, kw_only=True)
class ClientFiles:
    """The settings of one user.

    Attributes:
        ca_pem: The certificates to trust. If it is empty, clients use the authorities of their system.
        url: The broker's HTTP server, which only an administrator needs.
    """

    user: str
    password: str = field(repr=False)
    bootstrap_servers: str
    security_protocol: str = "SASL_SSL"
    mechanism: str = DEFAULT_MECHANISM
    ca_pem: str = ""
    url: str = ""
    is_producer: bool = False
    is_transactional: bool = False

    def format_java(self) -> str:
        """Return a Java properties file. It refers to no other file, so it can be copied anywhere."""
        login = f"username={quote_option(self.user)} password={quote_option(self.password)}"
        properties = self._get_common_properties() | {"sasl.jaas.config": f"{SCRAM_LOGIN_MODULE} required {login};"}
        if self.ca_pem:
            properties |= {"ssl.truststore.type": "PEM", "ssl.truststore.certificates": self.ca_pem.replace("\n", " ")}
        if self.url:
            properties[URL_PROPERTY] = self.url
        return format_properties(properties).decode()

    def write(self, paths: ClientPaths) -> list[Path]:
        """Create or replace the files, and return their paths. Only their owner can read those with the password."""
        written = [_write(paths.java, self.format_java())]
        properties = self._get_common_properties() | {"sasl.username": self.user, "sasl.password": self.password}
        if self.is_producer:
            properties["enable.idempotence"] = "true"
        text = "".join(f"{name}={value}\n" for name, value in properties.items())  # this format has no escapes
        if self.ca_pem:
            text += f"# This path is relative to the client's working directory.\nssl.ca.location={paths.ca.name}\n"
        written.append(_write(paths.librdkafka, text + (_TRANSACTION_WORKAROUND if self.is_transactional else "")))
        return [*written, _write(paths.ca, self.ca_pem, 0o644)] if self.ca_pem else written

    def replaces(self, properties: Mapping[str, str]) -> bool:
        """Return whether existing Java properties are for the same user and one of the same brokers."""
        addresses = set(properties.get("bootstrap.servers", "").split(",")) & set(self.bootstrap_servers.split(","))
        return bool(addresses) and f"username={quote_option(self.user)}" in properties.get("sasl.jaas.config", "")

    def _get_common_properties(self) -> dict[str, str]:
        return {
            "bootstrap.servers": self.bootstrap_servers,
            "security.protocol": self.security_protocol,
            "sasl.mechanism": self.mechanism,
        }


def _write(path: Path, text: str, mode: int = 0o600) -> Path:
    """Write a file. Under `sudo`, it gets another owner only if no other user could have arranged that."""
    directory, owner = path.parent.stat(), None
    if directory.st_uid == 0 and not directory.st_mode & 0o022:
        owner = path.lstat() if path.exists() else None  # the backup service must still read admin.properties
    elif str(directory.st_uid) == os.environ.get("SUDO_UID"):
        owner = directory
    return write_file(path, text, mode, owner=owner)
