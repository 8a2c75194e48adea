"""Decodes PKCS12 stores in a child process.

The library holds the GIL while it tests the primes of an RSA key, which would block the event loop for about half a
second with 4,096 bits. The password and the key pass only through pipes.
"""

from __future__ import annotations

import pickle
import subprocess
import sys

TIMEOUT_S = 60

DecodedStore = tuple[bytes | None, bytes | None, list[tuple[bytes, bytes | None]]]
"""The first private key and its certificate, and the other certificates with their aliases. All are DER-encoded."""


def decode_pkcs12(data: bytes, password: str | None) -> DecodedStore:
    """Decrypt a store. Blocks until the child process has exited.

    Args:
        password: The password of the store and its key.

    Raises:
        subprocess.SubprocessError: The password is wrong or the store is invalid.
        OSError: The process could not be started.
    """
    command = sys.executable, "-P", __file__
    request = pickle.dumps((data, password))
    result = subprocess.run(command, input=request, capture_output=True, check=True, timeout=TIMEOUT_S)  # noqa: TID251 - TLS is not simulated
    store: DecodedStore = pickle.loads(result.stdout)
    return store


def _decode(data: bytes, password: str | None) -> DecodedStore:
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, pkcs12

    store = pkcs12.load_pkcs12(data, password.encode() if password else None)
    return (
        None if store.key is None else store.key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption()),
        None if store.cert is None else store.cert.certificate.public_bytes(Encoding.DER),
        [(each.certificate.public_bytes(Encoding.DER), each.friendly_name) for each in store.additional_certs],
    )


if __name__ == "__main__":
    pickle.dump(_decode(*pickle.load(sys.stdin.buffer)), sys.stdout.buffer)
