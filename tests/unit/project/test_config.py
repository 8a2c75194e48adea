"""The generated config reference and the version constant are up to date."""

from __future__ import annotations

import tomllib
from pathlib import Path

from odradek._version import VERSION
from odradek.config.docs import render_reference

ROOT = Path(__file__).resolve().parents[3]


def test_config_reference_is_current():
    reference = ROOT / "docs" / "reference"
    assert (reference / "config.md").read_text() == render_reference(), "run: make docs"
    assert (reference / "config-no-effect.md").read_text() == render_reference(implemented=False), "run: make docs"


def test_version_matches_pyproject():
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"] == VERSION
