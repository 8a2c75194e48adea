"""The server side of TLS, for all listeners (docs/design/adr/0024-tls.md).

It uses pyOpenSSL, because the ssl module cannot name the trusted authorities in a certificate request. Java and Go
clients select their certificate by these names.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from cryptography.hazmat.bindings.openssl.binding import Binding
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import (
    Certificate,
    DuplicateExtension,
    ExtensionNotFound,
    InvalidVersion,
    KeyUsage,
    UnsupportedGeneralNameType,
)
from OpenSSL import SSL, crypto

from odradek import _platform
from odradek.broker.security.keystores import InvalidSslConfig, KeyEntry
from odradek.broker.security.principal import read_subject
from odradek.broker.security.tls import TlsSettings, load_settings

logger = logging.getLogger(__name__)

MAX_AUTHORITY_NAME_BYTES = 31 * 1024
"""Java clients reject a handshake message above 32 KiB."""
MAX_PLAINTEXT_BYTES = 16 * 1024
"""The size limit of a record's content."""

_lib: Any = Binding().lib
_from_buffer = Binding.ffi.from_buffer

_VERIFY_MODES = {
    "none": SSL.VERIFY_NONE,
    "requested": SSL.VERIFY_PEER,
    "required": SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT,
}
_VERIFY_MESSAGES = {
    code: " ".join("certificate" if word == "cert" else word for word in name.lower().split("_")[1:])
    for name, code in vars(SSL.X509VerificationCodes).items()
    if name.startswith("ERR_")
}


class ServerContext(SSL.Context):
    """An OpenSSL context that remembers its settings and certificates."""

    def __init__(self, settings: TlsSettings) -> None:
        super().__init__(SSL.TLS_SERVER_METHOD)
        self.settings = settings
        self.certificates = [certificate for entry in settings.keys for certificate in entry.chain]


class TlsSession(SSL.Connection):
    """The server side of one connection, over memory buffers. Only one thread at a time may use it.

    `decrypt` and `encrypt` call the bindings as the inherited methods do, but without allocating and copying a buffer
    for each record, which would cost 40 % more CPU time.
    """

    def __init__(self, context: ServerContext) -> None:
        super().__init__(context)
        self.set_accept_state()

    def continue_handshake(self, data: bytes | memoryview) -> bool:
        """Process input from the client, and return whether the handshake is complete.

        Raises:
            ssl.SSLError: The handshake has failed. It is an SSLCertVerificationError for an untrusted certificate.
        """
        try:
            if data:
                self.bio_write(data)
            self.do_handshake()
        except SSL.WantReadError:
            return False
        except SSL.Error as error:
            raise _convert_error(error, self.get_app_data()) from None
        if (certificate := self.get_peer_certificate()) is not None and not _allows_signatures(certificate):
            raise _create_verify_error("the key usage does not allow signatures")
        return True

    def decrypt(self, record: memoryview, target: memoryview) -> int:
        """Decrypt a record into `target`, and return the number of bytes written.

        Args:
            record: A complete record, or nothing if the rest of the previous one is `pending`.
            target: Must not be empty.

        Raises:
            SSL.WantReadError: The record has no application data.
            SSL.Error: The record is invalid or ends the connection.
        """
        if record and _lib.BIO_write(self._into_ssl, _from_buffer(record), len(record)) != len(record):
            raise MemoryError
        count: int = _lib.SSL_read(self._ssl, _from_buffer(target, require_writable=True), len(target))
        if count <= 0:
            self._raise_ssl_error(self._ssl, count)
        return count

    def encrypt(self, data: memoryview, target: memoryview) -> int:
        """Encrypt `data` into `target`, and return the number of bytes written.

        Raises:
            ssl.SSLError: The connection has failed, or `target` is not larger than the ciphertext.
        """
        source, destination = _from_buffer(data), _from_buffer(target, require_writable=True)
        size, capacity, filled = len(source), len(destination), 0
        for start in range(0, size, MAX_PLAINTEXT_BYTES):  # OpenSSL's output buffer never shrinks
            count = min(size - start, MAX_PLAINTEXT_BYTES)
            if _lib.SSL_write(self._ssl, source + start, count) != count:
                break
            count = _lib.BIO_read(self._from_ssl, destination + filled, capacity - filled)
            if not 0 < count < capacity - filled:
                break
            filled += count
        else:
            return filled
        _lib.ERR_clear_error()
        raise ssl.SSLError(ssl.SSL_ERROR_SSL, "cannot encrypt a record")

    def read_output(self) -> bytes:
        """Remove and return all ciphertext that is waiting to be sent."""
        output = b""
        with suppress(SSL.WantReadError):
            while True:
                output += self.bio_read(MAX_PLAINTEXT_BYTES)
        return output

    def get_client_certificate(self) -> bytes | None:
        """Return the client's verified certificate in DER format, if it has sent one."""
        certificate = self.get_peer_certificate()
        return None if certificate is None else crypto.dump_certificate(crypto.FILETYPE_ASN1, certificate)


def _convert_error(error: Exception, verify_message: str | None = None) -> ssl.SSLError:
    """Return the ssl module's equivalent of a pyOpenSSL error, which callers can handle as an OSError."""
    match error.args:
        case [[(_, _, reason), *_]] if reason:
            pass
        case _:
            reason = "connection closed"
    if reason != "certificate verify failed":
        return ssl.SSLError(ssl.SSL_ERROR_SSL, reason)
    return _create_verify_error(verify_message or reason)


def _create_verify_error(message: str) -> ssl.SSLCertVerificationError:
    error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, message)
    error.verify_message = message
    return error


def _allows_signatures(certificate: crypto.X509) -> bool:
    """Check the key usage as Java does. OpenSSL also accepts a certificate that is only for key agreement."""
    try:
        return certificate.to_cryptography().extensions.get_extension_for_class(KeyUsage).value.digital_signature
    except (ExtensionNotFound, DuplicateExtension, InvalidVersion, UnsupportedGeneralNameType, ValueError):
        return True  # this parser is stricter than Java's and OpenSSL's, so OpenSSL's check must suffice


def create_server_context(config: Mapping[str, Any]) -> ServerContext:
    """Create the context of a TLS server. It refuses renegotiation and resumes no sessions. Blocks on disk.

    Args:
        config: The ssl.* settings. A keystore is required, and ssl.client.auth requires a truststore.

    Raises:
        InvalidSslConfig: A setting cannot be honoured, or a store cannot be loaded.
    """
    settings = load_settings(config)
    client_auth = (config.get("ssl.client.auth") or "none").lower()
    if client_auth not in _VERIFY_MODES:
        raise InvalidSslConfig("ssl.client.auth must be required, requested or none")
    if not settings.keys:
        raise InvalidSslConfig("TLS needs ssl.keystore.location, or ssl.keystore.key and its certificate chain")
    if client_auth != "none" and not settings.trusted_certificates:
        # Java would fall back to its own list of public authorities, so that their customers could log in.
        raise InvalidSslConfig(f"ssl.client.auth={client_auth} needs ssl.truststore.location or .certificates")
    context = ServerContext(settings)
    context.set_options(
        SSL.OP_NO_RENEGOTIATION | SSL.OP_NO_TICKET | SSL.OP_NO_COMPRESSION | SSL.OP_CIPHER_SERVER_PREFERENCE
    )
    context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
    context.set_mode(SSL.MODE_RELEASE_BUFFERS)
    context.clear_mode(_lib.SSL_MODE_ENABLE_PARTIAL_WRITE)  # a client can negotiate smaller records than we write
    context.set_min_proto_version(min(settings.versions))
    context.set_max_proto_version(max(settings.versions))
    try:
        context.set_cipher_list(settings.tls12_ciphers.encode())
        context.set_tls13_ciphersuites(":".join(settings.tls13_suites).encode())
        for entry in reversed(settings.keys):  # OpenSSL keeps the last key of each algorithm
            _use_key(context, entry)
        _trust(context, settings.trusted_certificates)
        if client_auth != "none":
            _request_certificates(context, _VERIFY_MODES[client_auth])
    except (SSL.Error, crypto.Error) as error:
        raise InvalidSslConfig(f"cannot use the keystore or truststore: {_convert_error(error).strerror}") from None
    except (OSError, TypeError, ValueError) as error:  # such as an unsupported type of key, or a malformed name
        raise InvalidSslConfig(f"cannot use the keystore or truststore: {error}") from None
    return context


def _use_key(context: SSL.Context, entry: KeyEntry) -> None:
    # Only a file gives each key its own chain.
    with _platform.memory_file(b"".join(each.public_bytes(Encoding.PEM) for each in entry.chain)) as path:
        context.use_certificate_chain_file(path)
    try:
        context.use_privatekey(entry.key)  # type: ignore[arg-type]
        context.check_privatekey()
    except SSL.Error:
        raise InvalidSslConfig("the keystore's key does not match its certificate, or is an RSASSA-PSS key") from None


def _trust(context: SSL.Context, certificates: list[Certificate]) -> None:
    store = context.get_cert_store()
    assert store is not None
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)  # Java trusts any certificate in a truststore, not only roots
    for certificate in certificates:
        store.add_cert(crypto.X509.from_cryptography(certificate))


def _request_certificates(context: ServerContext, verify_mode: int) -> None:
    try:
        context.set_verify(verify_mode, _record_verify_error)
    except MemoryError:  # a callback needs executable memory, which a sandbox may deny
        context.set_verify(verify_mode)
    authorities = {
        read_subject(each.public_bytes(Encoding.DER)): each for each in context.settings.trusted_certificates
    }
    if sum(2 + len(name) for name in authorities) > MAX_AUTHORITY_NAME_BYTES:
        logger.warning("too many authorities to name in certificate requests count=%d", len(authorities))
        return
    for certificate in authorities.values():
        context.add_client_ca(certificate)


def _record_verify_error(session: SSL.Connection, _certificate: object, code: int, _depth: int, is_valid: int) -> bool:
    """Keep the reason for a rejection, for the audit log. OpenSSL's decision is never changed."""
    if not is_valid:
        session.set_app_data(_VERIFY_MESSAGES.get(code))
    return bool(is_valid)
