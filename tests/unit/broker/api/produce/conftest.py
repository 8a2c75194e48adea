"""Fixtures for tests of the Produce path from socket to log."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from odradek.broker.runtime.threads import current_threads
from tests.support.harnesses.gated_io import GatedExecutors
from tests.support.harnesses.partition_host import PartitionHost
from tests.support.harnesses.produce_pipeline import ProducePeer, ProduceServer


@pytest.fixture
async def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ProduceServer]:
    """A server whose disk I/O is blocked until the test releases it. It has a topic "plain" that needs none."""
    server = ProduceServer(PartitionHost(tmp_path, executors=GatedExecutors()))
    monkeypatch.setattr(current_threads.get(), "monotonic_ns", server.monotonic_ns)  # the clock of time slices
    server.host.create("plain")
    yield server
    await server.close()
    server.executors.open()
    await server.host.disk.close()
    server.executors.close()
    server.host.logs.close(clean=False)


@pytest.fixture
async def peer(server: ProduceServer) -> ProducePeer:
    return server.connect()
