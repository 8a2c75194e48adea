"""The declared dependencies, their pinned versions and the image's lock files agree."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[3]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
IMAGE_LOCKS = {
    "docker/requirements.lock": [*PROJECT["dependencies"], *PROJECT["optional-dependencies"]["schemas"]],
    "docker/requirements-build.lock": PYPROJECT["build-system"]["requires"],
}


def read_pins(*paths: str) -> set[tuple[str, str]]:
    text = "".join((ROOT / path).read_text() for path in paths)
    return {(canonicalize_name(name), version) for name, version in re.findall(r"(?m)^([\w.-]+)==([\w.]+)", text)}


def test_image_has_the_tested_versions() -> None:
    assert read_pins(*IMAGE_LOCKS) == read_pins("requirements.lock", "requirements-build.lock"), "run: make lock"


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
