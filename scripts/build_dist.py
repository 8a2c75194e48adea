"""Build the sdist, a pure wheel and compiled wheels, and test each wheel in a new environment. Run by `make dist`.

The wheels are built from the sdist, so they test it too. A file is copied to dist/ only after it has passed.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = ("broker", "config", "protocol", "storage")


def run(directory: Path, *command: str | Path, **variables: str) -> None:
    """Run a command without the caller's Python, pytest and Odradek settings. Show its output if it fails."""
    inherited = {key: value for key, value in os.environ.items() if not key.startswith(("PYT", "ODRADEK_"))}
    result = subprocess.run(command, cwd=directory, env=inherited | variables, stdout=subprocess.PIPE, text=True)
    if result.returncode:
        print(result.stdout, file=sys.stderr)
    result.check_returncode()


def copy_sources(target: Path) -> Path:
    """Copy the files that a build needs to a new directory, so that no earlier build output affects it."""
    ignore = shutil.ignore_patterns("__pycache__", "_native", "*.egg-info")
    for name in (*PACKAGES, "src"):
        shutil.copytree(ROOT / name, target / name, symlinks=True, ignore=ignore)
    (target / "scripts").mkdir()
    for pattern in ("pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "LICENSE*", "scripts/wheel_checks.py"):
        for path in ROOT.glob(pattern):
            shutil.copy(path, target / path.relative_to(ROOT))
    return target


def create_environment(directory: Path, python: str, *requirements: str | Path) -> Path:
    """Create a virtual environment with only `requirements`, and return its interpreter."""
    run(directory.parent, python, "-m", "venv", directory)  # with its own pip: ours may be too old for this Python
    interpreter = directory / "bin/python"
    options = ("--quiet", "--disable-pip-version-check", "--no-compile", "--prefer-binary")
    run(directory, interpreter, "-m", "pip", "install", *options, *requirements)
    return interpreter


def build(sources: Path, kind: str, python: str | Path = sys.executable, **variables: str) -> Path:
    """Build an "sdist" or a "wheel" with an interpreter that has the build tools, and return its path."""
    run(sources, python, "-c", f"import setuptools.build_meta as backend; backend.build_{kind}('{kind}')", **variables)
    (path,) = (sources / kind).iterdir()
    return path


def build_wheel(sdist: Path, directory: Path, python: str, form: str) -> Path:
    """Build a "pure" or "compiled" wheel from the sdist in a new directory, and return its path."""
    directory.mkdir()
    run(directory, "tar", "-xzf", sdist)
    (sources,) = directory.iterdir()
    if form == "pure":
        return build(sources, "wheel", ODRADEK_PURE="1")
    builder = create_environment(directory / "tools", python, "-r", ROOT / "docker/requirements-build.lock")
    wheel = build(sources, "wheel", builder)
    if wheel.name.endswith("-any.whl"):
        sys.exit(f"{python} cannot compile extensions; install a C compiler and its headers, or run: make dist PURE=1")
    return wheel


def check_wheel(wheel: Path, directory: Path, python: str, form: str) -> Path:
    """Install a wheel without extras in `directory`, run wheel_checks.py, and return the environment's interpreter."""
    pins = directory / "constraints.txt"
    pins.write_text("".join((ROOT / f"requirements/{name}.lock").read_text() for name in ("runtime", "test")))
    interpreter = create_environment(directory / "venv", python, "-c", pins, wheel, "pytest", "kafka-python")
    project = directory / "project"
    project.mkdir()
    shutil.copy(ROOT / "scripts/wheel_checks.py", project / "test_wheel.py")
    options = ("--quiet", f"--basetemp={directory / 'pytest'}")
    run(project, interpreter, "-m", "pytest", *options, EXPECTED_FORM=form, PATH=str(interpreter.parent))
    return interpreter


def find_pythons() -> Iterator[str]:
    """Yield an interpreter for each supported Python version that is on PATH."""
    for version in re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text()):
        python = sys.executable if sys.version.startswith(f"{version}.") else shutil.which(f"python{version}")
        if python and subprocess.run([python, "-V"], capture_output=True).returncode == 0:  # a pyenv shim can fail
            yield python
        else:
            print(f"skipping Python {version}: no working python{version} on PATH")


@contextmanager
def step(description: str) -> Iterator[None]:
    """Print the start and the duration of a step, and exit if one of its commands fails."""
    print(f"==> {description}", flush=True)
    start_s = time.monotonic()
    try:
        yield
    except subprocess.CalledProcessError:
        sys.exit(f"{description} failed")
    print(f"    done in {time.monotonic() - start_s:.0f} s", flush=True)


def resolve_python(name: str) -> str:
    """Return the absolute path of an interpreter on the command line."""
    return os.path.abspath(shutil.which(name) or sys.exit(f"{name} not found"))


def main() -> None:
    """Replace the contents of dist/."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pythons", nargs="*", type=resolve_python, help="by default, all supported versions on PATH")
    parser.add_argument("--pure", action="store_true", help="omit the compiled wheels")
    options = parser.parse_args()
    pythons = [] if options.pure else options.pythons or find_pythons()
    builds = [(sys.executable, "pure"), *((python, "compiled") for python in pythons)]
    output = ROOT / "dist"
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir()
    with tempfile.TemporaryDirectory(prefix="odradek-dist-") as temporary:
        with step("building the sdist"):
            sdist = build(copy_sources(Path(temporary, "sources")), "sdist", ODRADEK_PURE="1")
        for number, (python, form) in enumerate(builds, start=1):
            directory = Path(temporary, str(number))
            with step(f"building wheel {number} of {len(builds)} ({form}, {python})"):
                wheel = build_wheel(sdist, directory, python, form)
            with step(f"testing {wheel.name}"):
                check_wheel(wheel, directory, python, form)
            shutil.copy(wheel, output)
        shutil.copy(sdist, output)
    for path in sorted(output.iterdir()):
        print(f"{path.stat().st_size / 1e6:5.1f} MB  {path.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
