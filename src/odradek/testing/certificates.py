"""A certificate authority for tests. It issues server and client certificates and writes them as PEM files.

Example:
    authority = CertificateAuthority()
    ca_file = authority.write_certificate(directory / "ca.pem")
    keystore = authority.issue_server().write_keystore(directory / "server.pem")
    alice = authority.issue_client("CN=alice")
"""

from odradek._certificates import LOOPBACK_NAMES, CertificateAuthority, Identity

__all__ = ["LOOPBACK_NAMES", "CertificateAuthority", "Identity"]
