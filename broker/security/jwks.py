"""The identity provider's public keys: a JSON Web Key Set (RFC 7517) from a file or an HTTP endpoint.

The set is reloaded periodically, and when a token names an unknown key. If that fails, the previous keys stay in use.
"""

from __future__ import annotations

import asyncio
import json
import logging
import urllib.request
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import jwt
from jwt.utils import base64url_decode, base64url_encode

from odradek._files import read_text
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.threads import run_in_daemon_thread
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.broker.security.http_client import HttpClient, HttpClientError

logger = logging.getLogger(__name__)

MAX_JWKS_BYTES = 1024 * 1024
MAX_KEYS = 1000
LOAD_TIMEOUT_S = 5.0
"""The limit for connecting to one address, for reading the response, and for a login's wait."""
RELOAD_TIMEOUT_S = 30.0
"""The limit for a whole reload, which may have to skip several silent addresses."""

_KEY_PARSERS = {"RSA": "RS256", "EC": "ES256", "OKP": "EdDSA"}
"""For each accepted key type, an algorithm with which PyJWT parses all keys of that type."""
_COORDINATE_BYTES = {"P-256": 32, "P-384": 48, "P-521": 66}


class JwksError(Exception):
    """The key set cannot be loaded."""


class VerificationKey(NamedTuple):
    """A public key with its `kid`, `kty` and `alg` parameters, and the thumbprints of its certificate."""

    key_id: str | None
    key_type: str
    algorithm: str | None
    public_key: Any
    thumbprints: Mapping[str, str] = {}

    def matches(self, header: Mapping[str, Any]) -> bool:
        """Return whether a token's header allows this key. A header that names no key allows all keys."""
        return header.get("kid") in (None, self.key_id) and all(
            header.get(name) in (None, thumbprint) for name, thumbprint in self.thumbprints.items()
        )


def _read_url(url: str) -> bytes:
    if urlsplit(url).scheme == "file":
        return read_text(urllib.request.url2pathname(urlsplit(url).path), max_bytes=MAX_JWKS_BYTES).encode()
    response = HttpClient(timeout_s=LOAD_TIMEOUT_S, max_response_bytes=MAX_JWKS_BYTES).download(url)
    if response.status // 100 != 2:
        raise JwksError(f"HTTP status {response.status}")
    return response.body


def load_keys(url: str) -> list[VerificationKey]:
    """Read the public signature keys of a key set, and ignore its other keys. Blocks on the disk or the network.

    Args:
        url: A file, http or https URL.

    Raises:
        JwksError: The URL cannot be read or does not hold a key set.
    """
    try:
        document = json.loads(_read_url(url))
    except (OSError, HttpClientError) as failure:
        raise JwksError(str(failure)) from None
    except (ValueError, RecursionError) as failure:  # the message may quote a URL with a secret
        raise JwksError(f"invalid URL or response: {type(failure).__name__}") from None
    entries = document.get("keys") if isinstance(document, dict) else None
    if not isinstance(entries, list) or len(entries) > MAX_KEYS:
        raise JwksError(f"expected a JSON object with a list of up to {MAX_KEYS} keys")
    keys = []
    for entry in entries:
        with suppress(jwt.PyJWTError, ValueError, TypeError, KeyError):
            if isinstance(entry, dict) and _is_public_signature_key(entry):
                keys.append(_parse_key(entry))
    return keys


def _is_public_signature_key(entry: Mapping[str, Any]) -> bool:
    operations = entry.get("key_ops")
    return "d" not in entry and entry.get("use") in (None, "sig") and (operations is None or "verify" in operations)


def _parse_key(entry: dict[str, Any]) -> VerificationKey:
    """Parse a key. Like Kafka, tolerate coordinates with missing or extra leading zeros, and a key type as `alg`."""
    key_type, algorithm = entry["kty"], entry.get("alg")
    if key_type == "EC":
        for name in ("x", "y"):
            coordinate = base64url_decode(entry[name]).lstrip(b"\0")
            entry[name] = base64url_encode(coordinate.rjust(_COORDINATE_BYTES[entry["crv"]], b"\0")).decode()
    return VerificationKey(
        key_id=entry.get("kid"),
        key_type=key_type,
        algorithm=None if algorithm == key_type else algorithm,
        public_key=jwt.PyJWK(entry, _KEY_PARSERS[key_type]).key,
        thumbprints={name: entry[name] for name in ("x5t", "x5t#S256") if entry.get(name)},
    )


class JwksCache:
    """Keeps a key set up to date while `run` is running.

    Args:
        url: A file, http or https URL. A file is first read by the constructor.
        refresh_ms: Interval between reloads.
        retry_backoff_ms: Delay after a failed reload. It doubles with each further failure.
        retry_backoff_max_ms: Limit on that delay, and the minimum interval between reloads for unknown keys.

    Attributes:
        failure_count: Number of failed reloads.

    Raises:
        JwksError: The URL names a file that cannot be loaded.
    """

    def __init__(
        self, url: str, *, listener: str, refresh_ms: int, retry_backoff_ms: int, retry_backoff_max_ms: int
    ) -> None:
        self.failure_count = 0
        self._url = url
        self._listener = listener
        self._refresh_s = refresh_ms / 1000
        max_backoff_s = max(retry_backoff_max_ms, 1) / 1000
        self._backoff = Backoff(min(max(retry_backoff_ms, 1) / 1000, max_backoff_s), max_backoff_s)
        self._keys = load_keys(url) if urlsplit(url).scheme == "file" else []
        self._is_requested = asyncio.Event()
        self._is_idle = asyncio.Event()  # clear while a reload is requested or running
        self._next_request_s = 0.0

    async def find(self, header: Mapping[str, Any]) -> list[VerificationKey]:
        """Return the keys that match a token's header. If there is none, reload if the rate limit permits."""
        if not self._select(header):
            now_s = loop_time_s()
            if self._is_idle.is_set() and now_s >= self._next_request_s:
                self._next_request_s = now_s + self._backoff.max_s
                self._is_idle.clear()
                self._is_requested.set()
            with suppress(TimeoutError):
                async with timeout(LOAD_TIMEOUT_S):
                    await self._is_idle.wait()
        return self._select(header)

    def _select(self, header: Mapping[str, Any]) -> list[VerificationKey]:
        return [key for key in self._keys if key.matches(header)]

    async def run(self) -> None:
        """Reload the keys until cancelled."""
        while True:
            self._is_idle.clear()
            self._is_requested.clear()
            try:
                async with timeout(RELOAD_TIMEOUT_S):
                    self._keys = await run_in_daemon_thread("jwks", self._load)
            except (JwksError, TimeoutError) as failure:
                self.failure_count += 1
                if not self._backoff.failure_count:
                    reason = str(failure) or "timed out"
                    logger.warning("cannot load JWKS, retrying listener=%s reason=%s", self._listener, reason)
                delay_s = self._backoff.next_delay_s()
            else:
                level = logging.INFO if self._backoff.failure_count else logging.DEBUG
                logger.log(level, "loaded JWKS listener=%s keys=%d", self._listener, len(self._keys))
                self._backoff.reset()
                delay_s = self._refresh_s
            self._is_idle.set()
            with suppress(TimeoutError):
                async with timeout(delay_s):
                    await self._is_requested.wait()

    def _load(self) -> list[VerificationKey]:
        try:
            return load_keys(self._url)
        except Exception as failure:  # logged by `run`
            raise failure if isinstance(failure, JwksError) else JwksError(type(failure).__name__) from None
