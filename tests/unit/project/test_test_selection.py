"""The `full` and `sampled` markers, which keep CI within its time budget."""

from __future__ import annotations

import pytest

from tests import suites
from tests.support.brokers.process import ROOT
from tests.support.runner import sweeps

SUITE = """
import pytest

def test_cheap(): ...

@pytest.mark.full
def test_expensive(): ...

@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("number", [0, pytest.param(1, marks=pytest.mark.full), 2, 3])
def test_sweep(number): ...
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_full_size", "seed", "name", "expected"),
    [
        (False, 1, "", "cheap sweep[2]"),
        (False, 2, "", "cheap sweep[0] sweep[3]"),
        (True, 1, "", "cheap expensive sweep[0] sweep[1] sweep[2] sweep[3]"),
        (False, 1, "::test_expensive", "expensive"),
        (False, 1, "::test_sweep[1]", "sweep[1]"),
    ],
)
def test_selected_tests(tmp_path, monkeypatch, is_full_size, seed, name, expected):
    monkeypatch.setattr(sweeps, "IS_FULL_SIZE", is_full_size)
    monkeypatch.setattr(sweeps, "SEED", seed)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n  full\n  sampled\n")
    (tmp_path / "suite.py").write_text(SUITE)
    selected = []

    class Plugin:
        def pytest_collection_modifyitems(self, config, items):
            sweeps.deselect_expensive_tests(config, items)
            selected.extend(item.name.removeprefix("test_") for item in items)

    options = ["--collect-only", "--import-mode=importlib", "--disable-plugin-autoload", "-p", "no:faulthandler", "-s"]
    assert pytest.main([*options, f"{tmp_path}/suite.py{name}"], plugins=[Plugin()]) == pytest.ExitCode.OK
    assert selected == expected.split()


def test_quick_suite_names_existing_paths():
    assert [path for path in suites.QUICK_PATHS if not (ROOT / path).exists()] == []
