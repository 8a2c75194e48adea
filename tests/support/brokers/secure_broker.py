"""A broker with every kind of secure listener and enforced ACLs, and the Java properties to log in to it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from odradek.broker.security.jaas import OAUTHBEARER_LOGIN_MODULE, PLAIN_LOGIN_MODULE, SCRAM_LOGIN_MODULE
from odradek.testing.certificates import CertificateAuthority
from odradek.testing.security import write_properties
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import cli
from tests.support.runner.ports import free_port
from tests.support.services.tokens import TokenIssuer

SCRAM_MECHANISMS = ("SCRAM-SHA-256", "SCRAM-SHA-512")
PASSWORD_MECHANISMS = ("PLAIN", *SCRAM_MECHANISMS)
SASL_MECHANISMS = (*PASSWORD_MECHANISMS, "OAUTHBEARER")
MUTUAL_TLS = "mTLS"
SPECIAL_USERS = ("a,b", "a=b", "=2C", "üser")
PASSWORDS = {
    "admin": "admin-secret",
    "alice": "alice-secret",
    "nobody": "nobody-secret",
    **dict.fromkeys(SPECIAL_USERS, "p,=@ ä :"),
}
"""Every user has this password for PLAIN and SCRAM. Only admin, a super user, has any permissions at first."""
SESSION_LIFETIME_MS = 1500
"""The lifetime of SASL sessions on the REAUTH listener. Clients re-authenticate at most once per second."""
LISTENERS = {
    "PLAINTEXT": "PLAINTEXT",
    "SSL": "SSL",
    "SASL_PLAINTEXT": "SASL_PLAINTEXT",
    "SASL_SSL": "SASL_SSL",
    "REAUTH": "SASL_SSL",
}
OAUTH_PACKAGE = "org.apache.kafka.common.security.oauthbearer"


class Login(NamedTuple):
    """How a client connects. The secret is a password, a token or, for mutual TLS, the path of a PEM keystore."""

    bootstrap: str
    ca_file: Path
    mechanism: str
    user: str
    secret: str

    def java_properties(self) -> dict[str, str]:
        """Return the Java client's properties. A token is written to the file that `token_url` names."""
        properties = {"ssl.truststore.type": "PEM", "ssl.truststore.location": str(self.ca_file)}
        if self.mechanism == MUTUAL_TLS:
            keystore = {"ssl.keystore.type": "PEM", "ssl.keystore.location": self.secret}
            return {**properties, "security.protocol": "SSL", **keystore}
        properties |= {"security.protocol": "SASL_SSL", "sasl.mechanism": self.mechanism}
        if self.mechanism != "OAUTHBEARER":
            module = PLAIN_LOGIN_MODULE if self.mechanism == "PLAIN" else SCRAM_LOGIN_MODULE
            credentials = f'username="{self.user}" password="{self.secret}"'
            return {**properties, "sasl.jaas.config": f"{module} required {credentials};"}
        self.token_file.write_text(self.secret)
        return {
            **properties,
            # Java clients with equal JAAS configs share a login, and so its token.
            "sasl.jaas.config": f'{OAUTHBEARER_LOGIN_MODULE} required unused="{self.secret[-16:]}";',
            "sasl.login.callback.handler.class": f"{OAUTH_PACKAGE}.OAuthBearerLoginCallbackHandler",
            "sasl.oauthbearer.token.endpoint.url": self.token_file.as_uri(),
        }

    @property
    def token_file(self) -> Path:
        return self.ca_file.with_name("token")

    def cli_options(self, overrides: Mapping[str, str] = {}) -> tuple[str, ...]:
        """Return the connection options of a command-line tool."""
        path = write_properties(self.ca_file.parent, {**self.java_properties(), **overrides})
        return "--bootstrap-server", self.bootstrap, "--command-config", str(path)


class SecureBroker(BrokerProcess):
    """Has the LISTENERS, with all SASL mechanisms and required client certificates, and the users in PASSWORDS."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.authority = CertificateAuthority()
        self.ca_file = self.authority.write_certificate(directory / "ca.pem")
        self.ports = {name: self.port if name == "PLAINTEXT" else free_port() for name in LISTENERS}
        self._issuer = TokenIssuer()
        server = self.authority.issue_server("CN=broker", hosts=[self.host])
        self.properties |= {
            "listeners": ",".join(f"{name}://{self.host}:{port}" for name, port in self.ports.items()),
            "listener.security.protocol.map": ",".join(f"{name}:{protocol}" for name, protocol in LISTENERS.items()),
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": str(server.write_keystore(directory / "server.pem")),
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": str(self.ca_file),
            "listener.name.ssl.ssl.client.auth": "required",
            "ssl.principal.mapping.rules": "RULE:^CN=(.*)$/$1/",
            "sasl.enabled.mechanisms": ",".join(SASL_MECHANISMS),
            "listener.name.sasl_plaintext.sasl.enabled.mechanisms": "PLAIN",
            **self._issuer.publish(directory / "jwks.json"),
            "listener.name.reauth.connections.max.reauth.ms": str(SESSION_LIFETIME_MS),
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:admin",
            "odradek.http.metrics.access": "open",
            "offsets.topic.num.partitions": "1",
            "group.consumer.assignment.interval.ms": "0",
        }
        users = " ".join(f'"user_{name}"="{password}"' for name, password in PASSWORDS.items())
        plain = f"{PLAIN_LOGIN_MODULE} required {users};".encode("unicode_escape").decode().replace("\\x", "\\u00")
        self.properties["listener.name.sasl_plaintext.plain.sasl.jaas.config"] = plain
        for prefix in ("listener.name.sasl_ssl", "listener.name.reauth"):
            self.properties |= {
                f"{prefix}.plain.sasl.jaas.config": plain,
                f"{prefix}.scram-sha-256.sasl.jaas.config": f"{SCRAM_LOGIN_MODULE} required;",
                f"{prefix}.scram-sha-512.sasl.jaas.config": f"{SCRAM_LOGIN_MODULE} required;",
                f"{prefix}.oauthbearer.sasl.jaas.config": f"{OAUTHBEARER_LOGIN_MODULE} required;",
                f"{prefix}.oauthbearer.sasl.server.callback.handler.class": (
                    f"{OAUTH_PACKAGE}.OAuthBearerValidatorCallbackHandler"
                ),
            }

    def create_scram_users(self) -> None:
        """Store the SCRAM credentials of all users in the running broker."""
        for name, password in PASSWORDS.items():
            for mechanism in SCRAM_MECHANISMS:  # a request may alter each user only once
                credential = f"{mechanism}=[password={password}]"
                self.run_as_admin("configs", "--alter", f"--user={name}", "--add-config", credential)

    def run_as_admin(self, *arguments: str) -> str:
        """Run an `odradek` command that must succeed."""
        return cli.run(*arguments, *self.login("PLAIN", "admin").cli_options())

    def count_events(self, event: str, result: str) -> float:
        """Return the number of "logins" or "reauthentications" that ended in "success" or "failure"."""
        pattern = rf'^odradek_security_{event}_total{{.*result="{result}".*}} (\S+)$'
        metrics = "".join(node.http_get("/metrics") for node in self.nodes)
        return sum(map(float, re.findall(pattern, metrics, re.MULTILINE)))

    def address(self, listener: str) -> str:
        """Return a listener's host:port."""
        return f"{self.host}:{self.ports[listener]}"

    def login(self, mechanism: str, user: str, *, listener: str | None = None, is_valid: bool = True) -> Login:
        """Return a user's login. An invalid one has a wrong password, or a token or certificate from another signer."""
        if mechanism == MUTUAL_TLS:
            identity = (self.authority if is_valid else CertificateAuthority()).issue_client(f"CN={user}")
            secret = str(identity.write_keystore(self.directory / f"{identity.certificate.serial_number}.pem"))
        elif mechanism == "OAUTHBEARER":
            secret = (self._issuer if is_valid else TokenIssuer()).sign(user)
        else:
            secret = PASSWORDS[user] if is_valid else "wrong-secret"
        address = self.address(listener or ("SSL" if mechanism == MUTUAL_TLS else "SASL_SSL"))
        return Login(address, self.ca_file, mechanism, user, secret)
