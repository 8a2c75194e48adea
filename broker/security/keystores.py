"""Loading of keystores and truststores in PEM, PKCS12 and JKS format, from Kafka's ssl.* settings.

The functions read files, so they must not run on the event loop. Their libraries are imported on first use.
"""

from __future__ import annotations

import base64
import os
import re
import stat
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from odradek._extras import require_extras
from odradek._files import MAX_DOCUMENT_BYTES, read_bytes, read_text

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
    from cryptography.x509 import Certificate

_JKS_MAGIC_NUMBERS = (b"\xfe\xed\xfe\xed", b"\xce\xce\xce\xce")  # JKS and JCEKS
_PEM_BLOCK = re.compile(r"-+BEGIN\s([A-Z0-9\s]+)-+([^-].*?)-+END\s[A-Z0-9\s]+-{1,5}", re.DOTALL)

# Some public root certificates, as in the JVM's cacerts, have the serial number 0. The user cannot change that.
warnings.filterwarnings("ignore", "Parsed a serial number", module=__name__)


class InvalidSslConfig(Exception):
    """The ssl.* settings or their stores cannot be used. The message is one line and contains no secret."""


@dataclass(frozen=True)
class KeyEntry:
    """A private key and its certificate chain, which starts with the key's own certificate."""

    key: PrivateKeyTypes = field(repr=False)
    chain: list[Certificate]


def load_keystore(config: Mapping[str, Any]) -> list[KeyEntry]:
    """Load the keys that the ssl.keystore.* settings and ssl.key.password specify.

    Args:
        config: Settings by key, without a listener prefix. Missing keys have Kafka's defaults.

    Returns:
        At least one entry, or an empty list if no keystore is configured.

    Raises:
        InvalidSslConfig: The settings conflict, or the store cannot be read or has no key.
    """
    store = _Store(config, "ssl.keystore", ("key", "certificate.chain"))
    key_password = config.get("ssl.key.password") or None
    if not store.is_configured:
        return []
    with store.loading():
        if store.type == "PEM":
            key_text, chain_text = store.inline or [store.read_pem()] * 2
            return [KeyEntry(_parse_pem_key(key_text, key_password), _parse_pem_certificates(chain_text))]
        data = store.read()
        if store.password is None:
            raise InvalidSslConfig("ssl.keystore.password is not set")
        entries = _parse_binary_store(data, store.password, key_password or store.password)[0]
        if not entries:
            raise InvalidSslConfig("it contains no private key")
        return entries


def load_truststore(config: Mapping[str, Any]) -> list[Certificate]:
    """Load the certificates that the ssl.truststore.* settings specify.

    Args:
        config: Settings by key, without a listener prefix. Missing keys have Kafka's defaults.

    Returns:
        At least one certificate, or an empty list if no truststore is configured.

    Raises:
        InvalidSslConfig: The settings conflict, or the store cannot be read or has no certificate.
    """
    store = _Store(config, "ssl.truststore", ("certificates",))
    if not store.is_configured:
        return []
    with store.loading():
        if store.type == "PEM":
            return _parse_pem_certificates(store.inline[0] if store.inline else store.read_pem())
        certificates = _parse_binary_store(store.read(), store.password, None)[1]
        if not certificates:
            raise InvalidSslConfig("it contains no certificate")
        return certificates


class _Store:
    """The validated settings of a keystore or truststore."""

    def __init__(self, config: Mapping[str, Any], prefix: str, inline_suffixes: tuple[str, ...]) -> None:
        self._prefix = prefix
        self.type: str = (config.get(f"{prefix}.type") or "JKS").upper()
        self.location: str | None = config.get(f"{prefix}.location") or None
        self.password: str | None = config.get(f"{prefix}.password")
        inline_keys = [f"{prefix}.{suffix}" for suffix in inline_suffixes]
        self.inline: list[str] = [config[key] for key in inline_keys if config.get(key)]
        self.is_configured = bool(self.inline or self.location)
        inline_names = " and ".join(inline_keys)
        self._description = inline_names if self.inline else f"{prefix}.location={self.location}"
        if self.inline and (self.type != "PEM" or self.location or len(self.inline) < len(inline_keys)):
            raise InvalidSslConfig(f"inline PEM text needs {inline_names}, {prefix}.type=PEM and no {prefix}.location")
        if self.password and (self.type == "PEM" or not self.is_configured):
            raise InvalidSslConfig(f"{prefix}.password needs a JKS or PKCS12 file in {prefix}.location")
        if self.is_configured and self.type not in ("PEM", "PKCS12", "JKS", "JCEKS"):
            raise InvalidSslConfig(f"{prefix}.type={self.type} is not supported; use PEM, PKCS12 or JKS")

    def _check_location(self) -> str:
        if not stat.S_ISREG(os.stat(self.location or "").st_mode):  # opening a pipe could block forever  # noqa: TID251 - TLS is not simulated
            raise InvalidSslConfig("it is not a regular file")
        return self.location or ""

    def read_pem(self) -> str:
        return read_text(self._check_location(), max_bytes=MAX_DOCUMENT_BYTES, allow_latin1=True)

    def read(self) -> bytes:
        data = read_bytes(self._check_location(), max_bytes=MAX_DOCUMENT_BYTES)
        if data.isascii() and b"-----BEGIN" in data:
            raise InvalidSslConfig(f"it is a PEM file; set {self._prefix}.type=PEM")
        return data

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Convert any failure to InvalidSslConfig, dropping parser messages because they may quote the store."""
        try:
            require_extras(security="TLS")
            yield
        except Exception as error:
            reason = f"wrong password, or not in {self.type} format"
            if isinstance(error, InvalidSslConfig | ImportError):
                reason = str(error)
            elif isinstance(error, OSError):
                reason = error.strerror or reason
            raise InvalidSslConfig(f"cannot load {self._description}: {reason}") from None


def _find_pem_blocks(text: str, label: str) -> list[re.Match[str]]:
    """Find PEM blocks with any whitespace, because continuation lines in a properties file lose their line breaks."""
    return [block for block in _PEM_BLOCK.finditer(text) if " ".join(block[1].split()).endswith(label)]


def _parse_pem_certificates(text: str) -> list[Certificate]:
    from cryptography.x509 import load_der_x509_certificate

    blocks = _find_pem_blocks(text, "CERTIFICATE")
    if not blocks:
        raise InvalidSslConfig("it contains no PEM certificate")
    return [load_der_x509_certificate(base64.b64decode(block[2])) for block in blocks]


def _parse_pem_key(text: str, password: str | None) -> PrivateKeyTypes:
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    blocks = _find_pem_blocks(text, "PRIVATE KEY")
    if len(blocks) != 1:
        raise InvalidSslConfig(f"it must contain one PEM private key, not {len(blocks)}")
    (block,) = blocks
    if "ENCRYPTED" not in block[1] and "Proc-Type:" not in block[2]:
        return _parse_der_key(base64.b64decode(block[2]), None)
    if password is None:
        raise InvalidSslConfig("the key is encrypted, but ssl.key.password is not set")
    if "Proc-Type:" in block[2]:  # OpenSSL's traditional format
        return load_pem_private_key(block[0].encode(), password.encode(), unsafe_skip_rsa_key_validation=True)
    return _parse_der_key(base64.b64decode(block[2]), password.encode())


def _parse_der_key(data: bytes, password: bytes | None) -> PrivateKeyTypes:
    from cryptography.hazmat.primitives.serialization import load_der_private_key

    # The key is the operator's own and is only passed on to OpenSSL. Testing its primes would hold the GIL.
    return load_der_private_key(data, password, unsafe_skip_rsa_key_validation=True)


def _parse_binary_store(
    data: bytes, password: str | None, key_password: str | None
) -> tuple[list[KeyEntry], list[Certificate]]:
    """Return a store's key entries and trusted certificates. As in Java, the content decides between the formats.

    Java also trusts the first certificate of each key entry, but not the rest of its chain.
    """
    if data.startswith(_JKS_MAGIC_NUMBERS):
        return _parse_jks(data, password, key_password)
    return _parse_pkcs12(data, password)


def _parse_jks(data: bytes, password: str | None, key_password: str | None) -> tuple[list[KeyEntry], list[Certificate]]:
    import jks
    from cryptography.x509 import load_der_x509_certificate

    store = jks.KeyStore.loads(data, password, try_decrypt_keys=False)
    entries = []
    trusted = [load_der_x509_certificate(entry.cert) for entry in store.certs.values()]
    for entry in store.private_keys.values():
        chain = [load_der_x509_certificate(encoded) for _, encoded in entry.cert_chain]
        trusted.append(chain[0])
        if key_password is not None:
            entries.append(KeyEntry(_parse_der_key(_decrypt_jks_key(entry, key_password), None), chain))
    return entries, trusted


def _decrypt_jks_key(entry: Any, password: str) -> bytes:
    """Return a key as PKCS #8. `entry.decrypt` needs the algorithm's parameters, which Java 25 omits from JKS files."""
    from jks.sun_crypto import jks_pkey_decrypt
    from pyasn1.codec.der.decoder import decode

    if entry.store_type == "jks":
        key_info, _ = decode(entry._encrypted)  # noqa: SLF001
        return bytes(jks_pkey_decrypt(bytes(key_info[1]), password))
    entry.decrypt(password)
    return bytes(entry.pkey_pkcs8)


def _parse_pkcs12(data: bytes, password: str | None) -> tuple[list[KeyEntry], list[Certificate]]:
    from cryptography.x509 import load_der_x509_certificate

    from odradek.broker.security.pkcs12 import decode_pkcs12

    key, certificate, encoded = decode_pkcs12(data, password)
    aliases = [(load_der_x509_certificate(each), alias) for each, alias in encoded]
    others = [each for each, _ in aliases]
    if key is None or certificate is None:
        return [], others
    chain = [load_der_x509_certificate(certificate)]
    while issuers := [each for each in others if each.subject == chain[-1].issuer and each not in chain]:
        chain.append(issuers[0])
    # The library does not expose Java's trust attribute, so use the alias. A certificate that is only part of the chain
    # has none, or its distinguished name.
    trusted = [each for each, alias in aliases if b"=" not in (alias or b"=")]
    return [KeyEntry(_parse_der_key(key, None), chain)], [chain[0], *trusted]
