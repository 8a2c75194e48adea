"""Commands resolve config providers, in broker configs and in client properties."""

from pathlib import Path

import pytest

from odradek._properties import format_properties
from odradek.broker.tools.cli import main
from tests.support.clients.tls import PROVIDERS


@pytest.mark.parametrize(
    "command",
    [
        "config",
        "storage info --config",
        "topics --list --command-config",
        "produce --topic t --command-config",
        "consume --topic t --command-config",
    ],
)
def test_the_value_comes_from_the_provider(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    monkeypatch.setenv("TIMEOUT", "not-a-number")
    path = tmp_path / "properties"
    path.write_bytes(format_properties(PROVIDERS | {"request.timeout.ms": "${env:TIMEOUT}"}))
    assert main([*command.split(), str(path)]) != 0
    assert "not-a-number" in capsys.readouterr().err
