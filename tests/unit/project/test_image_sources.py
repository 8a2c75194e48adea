"""Every checkout builds a working image, under the name that the chart, the examples and the documentation use."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from odradek._version import VERSION
from tests.support.brokers.process import ROOT
from tests.support.runner.prerequisites import require_program


def test_make_tags_the_image_with_the_version() -> None:
    """Testcontainers for Node.js rejects a tag that is not a version number."""
    command = subprocess.check_output(["make", "--dry-run", "image"], cwd=ROOT, text=True)
    assert f"--tag odradek:{VERSION} " in command


@pytest.mark.parametrize(
    "pattern", ["docker/**/compose.yaml", "docker/helm/*/values.yaml", "docs/**/*.md", "examples/*/*.py"]
)
def test_image_tags_equal_the_version(pattern: str) -> None:
    # Some examples use odradek as a user name, followed by a password.
    tag = re.compile(r"\bodradek(?::(?!secret|PASSWORD)|\n +tag: )(\w[\w.-]*)")
    found = [(path, match) for path in ROOT.glob(pattern) for match in tag.findall(path.read_text(encoding="utf-8"))]
    assert found
    assert [(path, match) for path, match in found if match != VERSION] == []


def test_checkout_with_autocrlf_keeps_the_line_endings(tmp_path: Path) -> None:
    """Git for Windows enables the setting by default, and Linux cannot start a script that has CRLF line endings."""
    sources = [path for path in (ROOT / "docker").iterdir() if path.is_file()]
    for path in (*sources, ROOT / ".gitattributes"):
        shutil.copy(path, tmp_path)
    git = [require_program("git", package="git"), "-c", "core.autocrlf=true"]
    for command in ("init", "add .", "checkout-index --all --prefix=checkout/"):
        subprocess.run([*git, *command.split()], cwd=tmp_path, env={}, check=True)
    for path in sources:
        assert (tmp_path / "checkout" / path.name).read_bytes() == path.read_bytes(), path
