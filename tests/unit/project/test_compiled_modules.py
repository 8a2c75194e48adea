"""The list of compiled modules, mypyc's restrictions on them, and the choice between extensions and sources."""

from __future__ import annotations

import ast
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from odradek import _compiled
from odradek._compiled import MODULES, PURE_ENV_VAR, source_path
from tests.support.brokers.process import ROOT, BrokerProcess
from tests.support.runner.prerequisites import is_ci

pytestmark = pytest.mark.slow

PRINT_BUILD_TYPE_AND_SUFFIXES = """
from importlib import import_module
from odradek import _compiled
suffixes = {import_module(module).__file__.rpartition(".")[2] for module in _compiled.MODULES}
print(_compiled.build_type(), *suffixes)
"""


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """A directory with a copy of the compiled package."""
    if not _compiled.is_compiled():
        pytest.skip(_compiled.describe_build())
    shutil.copytree(Path(_compiled.ROOT, "odradek"), tmp_path / "odradek")
    return tmp_path


def run(site: Path, code: str = PRINT_BUILD_TYPE_AND_SUFFIXES, *, pure: str = "") -> str:
    environment = {**os.environ, "PYTHONPATH": str(site), PURE_ENV_VAR: pure}
    return subprocess.check_output([sys.executable, "-P", "-c", code], env=environment, text=True).strip()


def test_listed_modules_exist_and_are_sorted_and_unique() -> None:
    assert [module for module in MODULES if not os.path.exists(source_path(module))] == []
    assert list(MODULES) == sorted(set(MODULES))


@pytest.mark.parametrize("module", MODULES)
def test_no_function_binds_two_exception_types_to_one_name(module: str) -> None:
    """mypyc gives the name the first type and raises TypeError when the second one is caught."""
    for function in ast.walk(ast.parse(Path(source_path(module)).read_text())):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            caught: dict[str, str] = {}
            for node in ast.walk(function):
                if isinstance(node, ast.ExceptHandler) and node.name and node.type:
                    error_type = ast.unparse(node.type)
                    assert caught.setdefault(node.name, error_type) == error_type, f"{function.name}: {node.name}"


def test_slice_bounds_have_no_side_effects() -> None:
    """mypyc evaluates them twice if the sliced type is, for example, memoryview."""
    for module in MODULES:
        slices = [
            node for node in ast.walk(ast.parse(Path(source_path(module)).read_text())) if type(node) is ast.Slice
        ]
        for node in (node for each in slices for node in ast.walk(each)):
            is_pure = type(node) is ast.Call and ast.unparse(node.func) in ("bisect_right", "int", "len", "max", "min")
            assert is_pure or not isinstance(node, ast.Call | ast.Await | ast.NamedExpr), f"{module}:{node.lineno}"


def test_only_compiled_modules_subclass_compiled_classes() -> None:
    """Otherwise only the compiled build fails, and only when it creates an instance."""
    nodes = {
        path.resolve(): [node for node in ast.parse(path.read_text()).body if isinstance(node, ast.ClassDef)]
        for package in ("broker", "config", "protocol", "storage", "src/odradek/testing")
        for path in (ROOT / package).rglob("*.py")
    }
    compiled = [
        node for module in MODULES for node in nodes.pop(Path(source_path(module, str(ROOT / "src"))).resolve())
    ]
    closed = {
        node.name
        for node in compiled
        if not any("allow_interpreted_subclasses=True" in ast.unparse(entry) for entry in node.decorator_list)
        and "Protocol" not in map(ast.unparse, node.bases)
    }
    subclasses = [node for classes in nodes.values() for node in classes if closed & set(map(ast.unparse, node.bases))]
    assert [node.name for node in subclasses] == []


@pytest.mark.parametrize(("pure", "expected"), [("", "compiled so"), ("0", "compiled so"), ("1", "pure py")])
def test_extensions_are_used_unless_disabled(site: Path, pure: str, expected: str) -> None:
    assert run(site, pure=pure) == expected


@pytest.mark.parametrize("module", [MODULES[0], MODULES[-1]])
def test_editing_or_deleting_one_source_disables_all_extensions(site: Path, module: str) -> None:
    source = Path(source_path(module, str(site)))
    source.write_text(source.read_text() + "\nEDITED = True\n")
    assert run(site) == "pure py"
    source.unlink()
    assert run(site, "from odradek import _compiled; print(_compiled.build_type())") == "pure"


def test_extensions_for_another_python_version_are_ignored(site: Path) -> None:
    stamp = site / "odradek/_native/stamp"
    stamp.write_text(stamp.read_text().replace(_compiled.EXTENSION_SUFFIX, ".cpython-39.so"))
    assert run(site) == "pure py"


@pytest.mark.parametrize("name", ["stamp", _compiled.LIBRARY + _compiled.EXTENSION_SUFFIX])
def test_corrupt_or_incomplete_build_is_ignored(site: Path, name: str) -> None:
    path = site / "odradek/_native" / name
    path.write_bytes(b"\xff\xfe")
    assert run(site) == "pure py"
    path.unlink()
    assert run(site) == "pure py"


def test_broker_logs_build_type_at_startup(shared_broker: BrokerProcess, is_reference: bool) -> None:
    if is_reference:
        pytest.skip("not applicable to Apache Kafka")
    (line,) = [line for line in shared_broker.log_text().splitlines() if "Kafka Server started" in line]
    assert f" form={_compiled.build_type()} " in line


@pytest.mark.skipif(not is_ci(), reason="only CI requires a compiler")
def test_ci_runs_an_up_to_date_build() -> None:
    assert _compiled.is_compiled() or _compiled.is_disabled(), _compiled.describe_build()
