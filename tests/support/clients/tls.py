"""Raw clients and broker properties for TLS listeners."""

from pathlib import Path

from odradek.broker.security.tls import create_client_context
from odradek.testing.certificates import CertificateAuthority, Identity
from tests.support.clients.raw_client import RawClient

PROVIDERS = {"config.providers": "file,dir,env"} | {
    f"config.providers.{alias}.class": f"org.apache.kafka.common.config.provider.{name}ConfigProvider"
    for alias, name in (("file", "File"), ("dir", "Directory"), ("env", "EnvVar"))
}


def store_properties(directory: Path, authority: CertificateAuthority) -> dict[str, str]:
    """Write a broker's PEM keystore and truststore, and return their properties."""
    return {
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": str(authority.issue_server().write_keystore(directory / "keystore.pem")),
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": str(authority.write_certificate(directory / "truststore.pem")),
    }


def connect_tls(
    port: int, authority: CertificateAuthority, identity: Identity | None = None, version: str = "TLSv1.3"
) -> RawClient:
    """Connect to a loopback port, trusting `authority` and presenting `identity`."""
    config = {
        "ssl.protocol": version,
        "ssl.truststore.type": "PEM",
        "ssl.truststore.certificates": authority.certificate_pem,
        "ssl.keystore.type": "PEM",
        "ssl.keystore.key": identity and identity.key_pem(),
        "ssl.keystore.certificate.chain": identity and identity.certificate_pem,
    }
    client = RawClient(("127.0.0.1", port))
    client.socket = create_client_context(config).wrap_socket(client.socket, server_hostname="localhost")
    return client
