"""Runs the servers that tiered storage and cluster mode need."""

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.bench.harness.report import log
from tests.support.services.postgres import Postgres
from tests.support.services.seaweedfs import SeaweedFS


@contextlib.contextmanager
def run_seaweedfs(directory: Path) -> Iterator[SeaweedFS]:
    log("starting SeaweedFS")
    server = SeaweedFS(directory / "seaweedfs")
    try:
        server.start()
        yield server
    finally:
        server.stop()


@contextlib.contextmanager
def run_postgres(settings: Mapping[str, str] = {}) -> Iterator[Postgres]:
    with contextlib.closing(Postgres(settings)) as server:
        server.start()
        yield server
