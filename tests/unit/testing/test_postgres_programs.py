"""Finding PostgreSQL's server programs."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.testing import BrokerFailed, EmbeddedCluster, postgres


def install(directory: Path, *programs: str) -> Path:
    directory.mkdir(exist_ok=True)
    for program in programs:
        (directory / program).touch(0o755)
    return directory


def test_search_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("PATH", str(install(tmp_path / "path", "initdb")))  # a package without the server
    monkeypatch.setattr(postgres, "PROGRAM_DIRECTORIES", [f"{tmp_path}/postgresql@*"])
    with pytest.raises(BrokerFailed, match=r"\A.*install postgresql.*\Z"):
        EmbeddedCluster().start()
    for name in ("postgresql@9.6", "postgresql@17", "path"):
        assert install(tmp_path / name, "initdb", "postgres") == postgres.find_programs()
