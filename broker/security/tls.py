"""Kafka's ssl.* settings, and the TLS contexts of clients. See `tls_server` for those of listeners.

Settings are passed as a mapping without listener prefixes. Values are parsed or as written in a properties file, and
missing keys have Kafka's defaults. Creating a context reads files, so it must not run on the event loop.
"""

from __future__ import annotations

import re
import secrets
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from odradek import _platform
from odradek.broker.security.errors import describe_error
from odradek.broker.security.keystores import InvalidSslConfig, KeyEntry, load_keystore, load_truststore

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

# Settings that select Java code, and the values (in lower case) that select what this module does anyway.
_JAVA_SETTINGS: dict[str, tuple[str, ...]] = {
    "security.providers": (),
    "ssl.engine.factory.class": (
        "org.apache.kafka.common.security.ssl.defaultsslenginefactory",
        "org.apache.kafka.common.security.ssl.commonnameloggingsslenginefactory",
    ),
    "ssl.provider": ("sunjsse",),
    "ssl.keymanager.algorithm": ("sunx509", "newsunx509", "pkix"),
    "ssl.trustmanager.algorithm": ("pkix", "sunpkix", "x509", "x.509", "sunx509"),
    "ssl.secure.random.implementation": ("sha1prng", "drbg", "nativeprng", "nativeprngnonblocking"),
    "ssl.protocol": ("tls", "tlsv1.2", "tlsv1.3"),
    "ssl.endpoint.identification.algorithm": ("https",),
}

_VERSIONS = {"TLSv1.2": ssl.TLSVersion.TLSv1_2, "TLSv1.3": ssl.TLSVersion.TLSv1_3}
_TLS13_SUITES = ("TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256", "TLS_AES_128_GCM_SHA256")  # OpenSSL's order
_TLS12_SUITE = re.compile(
    r"TLS_(ECDHE_ECDSA|ECDHE_RSA|DHE_RSA|RSA)_WITH_"
    r"(AES_128_GCM_SHA256|AES_256_GCM_SHA384|AES_(?:128|256)_(?:CBC_SHA(?:256|384)?|CCM)|CHACHA20_POLY1305_SHA256)"
)
_DEFAULT_TLS12_CIPHERS = "ECDHE+AES128+AESGCM:ECDHE+AESGCM:ECDHE+CHACHA20:ECDHE+AES+SHA256:ECDHE+AES+SHA384"


@dataclass(frozen=True)
class TlsSettings:
    """The loaded stores and the enabled algorithms.

    Attributes:
        keys: The entries of the keystore.
        trusted_certificates: The certificates of the truststore.
        versions: The enabled versions that have a cipher suite; at least one.
        tls12_ciphers: An OpenSSL cipher list.
        tls13_suites: The names of the TLS 1.3 suites, in order of preference.
    """

    keys: list[KeyEntry]
    trusted_certificates: list[Certificate]
    versions: frozenset[ssl.TLSVersion]
    tls12_ciphers: str
    tls13_suites: tuple[str, ...]


class _CipherCheck:
    """Enforces ssl.cipher.suites for TLS 1.3 after the handshake, because the ssl module cannot restrict its suites."""

    def do_handshake(self: Any, *args: Any) -> None:
        super().do_handshake(*args)  # type: ignore[misc]
        suite, version, _ = self.cipher()
        if version == "TLSv1.3" and suite not in self.context.tls13_suites:
            raise ssl.SSLError(ssl.SSL_ERROR_SSL, f"the negotiated suite {suite} is not in ssl.cipher.suites")


class _CheckedSocket(_CipherCheck, ssl.SSLSocket):
    pass


class _CheckedObject(_CipherCheck, ssl.SSLObject):
    pass


class TlsContext(ssl.SSLContext):
    """A client context whose TLS 1.3 handshakes must end with one of `tls13_suites`."""

    sslsocket_class = _CheckedSocket
    sslobject_class = _CheckedObject
    tls13_suites: tuple[str, ...]


def load_settings(config: Mapping[str, Any]) -> TlsSettings:
    """Check the ssl.* settings and load their stores. Obsolete or unknown versions and suites stay disabled.

    Raises:
        InvalidSslConfig: A setting cannot be honoured, or a store cannot be loaded.
    """
    for key, supported in _JAVA_SETTINGS.items():
        if (value := config.get(key)) and value.lower() not in supported:
            raise InvalidSslConfig(f"{key}={value} is not supported")
    versions = set(_get_list(config, "ssl.enabled.protocols") or _VERSIONS) & set(_VERSIONS)
    if not versions:
        raise InvalidSslConfig("ssl.enabled.protocols must include TLSv1.2 or TLSv1.3")
    suites = _get_list(config, "ssl.cipher.suites")
    tls12_ciphers = ":".join(filter(None, map(_to_openssl_name, suites)))
    tls13_suites = tuple(suite for suite in suites or _TLS13_SUITES if suite in _TLS13_SUITES)
    if suites and not tls12_ciphers:
        versions.discard("TLSv1.2")
    if not tls13_suites:
        versions.discard("TLSv1.3")
    if not versions:
        raise InvalidSslConfig("ssl.cipher.suites has no supported suite for the versions in ssl.enabled.protocols")
    return TlsSettings(
        keys=load_keystore(config),
        trusted_certificates=load_truststore(config),
        versions=frozenset(_VERSIONS[name] for name in versions),
        tls12_ciphers=f"{tls12_ciphers or _DEFAULT_TLS12_CIPHERS}:@SECLEVEL=2",
        tls13_suites=tls13_suites,
    )


def create_client_context(config: Mapping[str, Any], settings: TlsSettings | None = None) -> TlsContext:
    """Create the context of a TLS client.

    Args:
        config: The ssl.* settings. Without a truststore, the system's authorities are trusted. An empty
            ssl.endpoint.identification.algorithm disables the host name check.
        settings: The result of `load_settings`, if the stores have already been loaded.

    Raises:
        InvalidSslConfig: A setting cannot be honoured, or a store cannot be loaded.
    """
    settings = settings or load_settings(config)
    versions = settings.versions
    # A server that selects OpenSSL's first suite would fail the check of TLS 1.3 suites, so prefer TLS 1.2.
    if config.get("ssl.protocol") == "TLSv1.2" or (len(versions) > 1 and _TLS13_SUITES[0] not in settings.tls13_suites):
        versions -= {ssl.TLSVersion.TLSv1_3}
    if not versions:
        raise InvalidSslConfig("ssl.enabled.protocols and ssl.cipher.suites must agree with ssl.protocol")
    context = TlsContext(ssl.PROTOCOL_TLS_CLIENT)
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # Java trusts any certificate in a truststore, not only roots
    context.minimum_version, context.maximum_version = min(versions), max(versions)
    context.tls13_suites = settings.tls13_suites
    context.check_hostname = config.get("ssl.endpoint.identification.algorithm") != ""
    try:
        context.set_ciphers(settings.tls12_ciphers)
        for entry in reversed(settings.keys):  # OpenSSL keeps the last key of each algorithm
            _use_key(context, entry)
        for certificate in settings.trusted_certificates:
            from cryptography.hazmat.primitives.serialization import Encoding

            context.load_verify_locations(cadata=certificate.public_bytes(Encoding.DER))
    except OSError as error:
        raise InvalidSslConfig(f"cannot use the keystore or truststore: {describe_error(error)}") from None
    if not settings.trusted_certificates:
        context.load_default_certs()
    return context


def _get_list(config: Mapping[str, Any], key: str) -> list[str]:
    value = config.get(key) or ()
    return value.replace(",", " ").split() if isinstance(value, str) else list(value)


def _to_openssl_name(suite: str) -> str | None:
    """Translate the IANA name of a TLS 1.2 cipher suite, or return None for any other name."""
    match = _TLS12_SUITE.fullmatch(suite)
    if match is None:
        return None
    key_exchange = "" if match[1] == "RSA" else f"{match[1]}_"
    cipher = match[2].replace("AES_", "AES").replace("_CBC", "").replace("POLY1305_SHA256", "POLY1305")
    return (key_exchange + cipher).replace("_", "-")


def _use_key(context: ssl.SSLContext, entry: KeyEntry) -> None:
    """Pass a key to the ssl module, which accepts only a path. The file is encrypted with a single-use password."""
    from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

    password = secrets.token_hex(32).encode()
    key = entry.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password))
    with _platform.memory_file(key + b"".join(each.public_bytes(Encoding.PEM) for each in entry.chain)) as path:
        context.load_cert_chain(path, password=password)
