"""TLS records that a well-behaved client would not send."""

import struct
from pathlib import Path

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand


class RecordEncoder:
    """Encrypts TLS 1.3 records (RFC 8446), because the ssl module cannot send KeyUpdate."""

    def __init__(self, keylog: Path) -> None:
        (line,) = (line for line in keylog.read_text().splitlines() if line.startswith("CLIENT_TRAFFIC_SECRET_0"))
        self.secret, self.sequence = bytes.fromhex(line.split()[2]), 0

    def derive(self, label: bytes, size: int) -> bytes:
        info = struct.pack(">HB", size, 6 + len(label)) + b"tls13 " + label + b"\0"
        return HKDFExpand(SHA384(), size, info).derive(self.secret)

    def record(self, content: bytes, content_type: bytes = b"\x17") -> bytes:
        header = b"\x17\x03\x03" + struct.pack(">H", len(content) + 17)
        nonce = (int.from_bytes(self.derive(b"iv", 12)) ^ self.sequence).to_bytes(12)
        self.sequence += 1
        return header + AESGCM(self.derive(b"key", 32)).encrypt(nonce, content + content_type, header)

    def key_update(self) -> bytes:
        record = self.record(b"\x18\0\0\1\1", b"\x16")
        self.secret, self.sequence = self.derive(b"traffic upd", 48), 0
        return record
