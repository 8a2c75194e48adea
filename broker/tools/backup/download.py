"""Downloads a backup from a broker's HTTP server, and verifies it while it is streamed."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, BinaryIO, cast

from odradek import _platform
from odradek.broker.background.backup.archive import CHUNK_BYTES, ArchiveReader
from odradek.broker.background.backup.errors import BackupError
from odradek.broker.client.config import ClientConfig
from odradek.broker.security.http_client import HttpClient, HttpClientError
from odradek.broker.tools.backup.destination import Destination, is_regular_file
from odradek.broker.tools.inventory import Progress

TIMEOUT_S = 120.0
MAX_ERROR_BYTES = 4096
MAX_UNSYNCED_BYTES = 8 * 1024 * 1024
CLIENT_FILE_HINT = "pass the client properties of a super user with --command-config"


class BackupClient:
    """The client of `odradek.broker.web.backup`.

    Args:
        url: The address of the HTTP server, with any path prefix.
        config: Provides the TLS settings and the login.
    """

    def __init__(self, url: str, config: ClientConfig) -> None:
        self._url = url
        self._config = config
        self._client = HttpClient(
            timeout_s=TIMEOUT_S, max_response_bytes=MAX_ERROR_BYTES, ssl_context=config.ssl_context, uses_proxy=False
        )

    def download(self, destination: Destination, output: BinaryIO, progress: Progress) -> ArchiveReader:
        """Verify a new backup while copying it to `output`. Raises BackupError, or OSError for a failed write."""
        has_begun = False
        try:
            with self._client.open("POST", f"{self._url}/backup", headers=self._get_headers()) as response:
                source = io.BufferedReader(_Tee(response.read_into, output), CHUNK_BYTES)
                if response.status != 200:
                    raise BackupError(f"{self._url}: {_describe_error(response.status, response.read_into)}")
                has_begun = True
                reader = ArchiveReader(cast(BinaryIO, source))
                destination.prepare(output, reader)
                verify_archive(reader, progress, "backing up")
                return reader
        except HttpClientError as error:
            if has_begun:
                raise BackupError(f"the backup is incomplete: {self._fetch_failure() or error}") from None
            hint = "check that the broker is running, and that --url is its odradek.http.listener"
            if self._url.startswith("https:") and self._config.ssl_context is None:
                hint = CLIENT_FILE_HINT
            raise BackupError(f"cannot connect to {self._url}: {error}; {hint}") from None

    def report(self, result: Mapping[str, object]) -> bool:
        """Report how a backup has ended, and return whether the broker has recorded that."""
        try:
            url, body = f"{self._url}/backup/result", json.dumps(result).encode()
            return self._client.send("POST", url, headers=self._get_headers(), body=body).status == 200
        except HttpClientError:
            return False

    def _fetch_failure(self) -> str:
        with suppress(HttpClientError):
            response = self._client.send("GET", f"{self._url}/backup/result", headers=self._get_headers())
            if response.status == 200:
                return response.body.decode(errors="replace").strip()
        return ""

    def _get_headers(self) -> dict[str, str]:
        headers = {"Sec-Fetch-Site": "same-origin"}  # a web page cannot forge it, so the server requires it of a POST
        if self._config.sasl is not None:
            headers["Authorization"] = self._config.sasl.get_http_authorization()
        return headers


def _describe_error(status: int, read_into: Callable[[Any], int]) -> str:
    body = bytearray(MAX_ERROR_BYTES)
    reason = body[: read_into(body)].decode(errors="replace").strip()
    if status == 404:
        return "this server does not offer backups"
    hint = f"; {CLIENT_FILE_HINT}" if status == 401 or reason.startswith("use https") else ""
    return (reason or f"HTTP status {status}") + hint


class _Tee(io.RawIOBase):
    def __init__(self, read_into: Callable[[Any], int], output: BinaryIO) -> None:
        self._read_into = read_into
        self._output = output
        self._is_file = is_regular_file(output)
        self._unsynced_bytes = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count = self._read_into(buffer)
        self._output.write(memoryview(buffer)[:count])
        if self._is_file:
            # The broker may use the same disk. A large writeback would delay its syncs, and the archive would displace
            # its cached records. Eviction also starts the writeback of the new pages, so that a sync has little to do.
            _platform.evict_pages(self._output.fileno(), 0, 0)
            self._unsynced_bytes += count
            if self._unsynced_bytes >= MAX_UNSYNCED_BYTES:
                self._unsynced_bytes = 0
                _platform.fdatasync(self._output.fileno())
        return count


def verify_archive(reader: ArchiveReader, progress: Progress, label: str) -> None:
    """Read the rest of an archive, or raise BackupError."""
    with progress(label, reader.log_bytes) as counter:
        for _, member in reader.read_logs():
            for piece in member.content:
                counter.advance(len(piece) if member.name.endswith(".log") else 0)
