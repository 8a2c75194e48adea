"""The imports, the declared dependencies, their pinned versions and the image's lock files agree."""

import re
import runpy
import shlex
import sys
import tomllib
from importlib.metadata import files, requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from scripts.install_requirements import read_lock

from odradek._extras import EXTRAS, describe_missing_extras

ROOT = Path(__file__).resolve().parents[3]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
OPTIONAL = [line for extra in EXTRAS for line in PROJECT["optional-dependencies"][extra] if "odradek[" not in line]
IMAGE_LOCKS = {
    "docker/requirements.lock": [*PROJECT["dependencies"], *OPTIONAL],
    "docker/requirements-build.lock": PYPROJECT["build-system"]["requires"],
}


def read_pins(*paths: str) -> set[tuple[str, str]]:
    text = "".join((ROOT / path).read_text() for path in paths)
    return {(canonicalize_name(name), version) for name, version in re.findall(r"(?m)^([\w.-]+)==([\w.]+)", text)}


def test_image_has_the_tested_versions() -> None:
    assert read_pins(*IMAGE_LOCKS) == read_pins("requirements/runtime.lock", "requirements/build.lock"), (
        "run: make lock"
    )


@pytest.mark.parametrize("path", IMAGE_LOCKS)
def test_image_lock_has_hashes_and_no_urls(path: str) -> None:
    text = (ROOT / path).read_text()
    assert "://" not in text
    for line in text.replace("\\\n", "").splitlines():
        assert re.fullmatch(r"#.*|[\w.-]+==[\w.]+( ; [^-]+)?( +--hash=sha256:\w{64})+", line)


@pytest.mark.parametrize("path", IMAGE_LOCKS)
def test_dependencies_have_lower_bounds_that_the_pins_satisfy(path: str) -> None:
    pins = dict(read_pins(path))
    for requirement in map(Requirement, IMAGE_LOCKS[path]):
        assert {specifier.operator for specifier in requirement.specifier} & {">=", "=="}, requirement
        assert pins[canonicalize_name(requirement.name)] in requirement.specifier, requirement


def find_closure(lines: list[str]) -> set[str]:
    """Return the names of some installed distributions and of all their dependencies."""
    names = set()
    for requirement in map(Requirement, lines):
        if requirement.name == "odradek":
            names.update(*(find_closure(PROJECT["optional-dependencies"][extra]) for extra in requirement.extras))
        elif not requirement.marker or requirement.marker.evaluate({"extra": ""}):
            names |= {canonicalize_name(requirement.name), *find_closure(requires(requirement.name) or [])}
    return names


def test_lock_names_the_extras_of_each_optional_pin() -> None:
    pins, extras = read_lock(ROOT / "requirements/runtime.lock")
    required = {Requirement(pin).name for pin in pins}
    # The editable install needs setuptools. Which extras need typing-extensions depends on the Python version.
    assert required == find_closure(PROJECT["dependencies"]) | {"setuptools", "typing-extensions"}
    assert {extra: {Requirement(pin).name for pin in pins} for extra, pins in extras.items()} == {
        extra: find_closure([f"odradek[{extra}]"]) - required for extra in EXTRAS
    }


def list_modules(requirements: list[str]) -> set[str]:
    """Return the first one and two components of the module names in some installed distributions."""
    paths = [path for line in requirements if "odradek[" not in line for path in files(Requirement(line).name) or ()]
    return {".".join(path.parts[:depth]) for path in paths for depth in (1, 2)}


@pytest.mark.slow
def test_every_import_belongs_to_the_base_install_or_an_extra() -> None:
    allowed = {*sys.stdlib_module_names, "odradek", *list_modules(PROJECT["dependencies"])}.union(*EXTRAS.values())
    allowed |= {"mypy_extensions", "pytest"}  # imported only for type checking, and by pytest's own plugin loader
    statement = re.compile(r"(?m)^ *from ([\w.]+) import |^ *import ([\w.]+)(?:$| as |  #)|_library\(\"([\w.]+)")
    for package in ("broker", "config", "protocol", "storage", "src"):
        for path in (ROOT / package).rglob("*.py"):
            for module in map("".join, statement.findall(path.read_text())):
                assert {".".join(module.split(".")[:depth]) for depth in (1, 2)} & allowed, f"{path} imports {module}"


def test_each_extra_checks_exactly_the_libraries_that_it_installs() -> None:
    declared = PROJECT["optional-dependencies"]
    assert Requirement(*declared["all"]).extras == EXTRAS.keys() == declared.keys() - {"all", "bench", "dev", "fuzz"}
    for extra, modules in EXTRAS.items():
        assert list(modules.values()) == [line for line in declared[extra] if "odradek[" not in line]
        assert all(module in list_modules([line]) for module, line in modules.items()), extra


def test_install_command_cannot_fetch_odradek_from_an_index() -> None:
    message = describe_missing_extras(**dict.fromkeys(EXTRAS, "a feature"))
    assert set(shlex.split(message.partition(" pip install ")[2])) == set(OPTIONAL)


@pytest.mark.parametrize(
    ("installed", "extra"),
    [("PyJWT-2.9.0", "security"), ("pyopenssl-27.0.0", "security"), ("opentelemetry_proto-1.9.1", "telemetry")],
)
def test_unsupported_version_is_rejected(
    installed: str, extra: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / f"{installed}.dist-info").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    require_extras = runpy.run_path(str(ROOT / "src/odradek/_extras.py"))["require_extras"]  # with an empty cache
    require_extras(**dict.fromkeys(EXTRAS.keys() - {extra}, "a feature"))
    with pytest.raises(ImportError, match=extra):
        require_extras(**{extra: "a feature"})
