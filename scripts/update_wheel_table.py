"""Resolves the pins for each platform and Python version, and updates the table of wheels: update_wheel_table.py UV"""

import os
import re
import subprocess
import sys
from pathlib import Path

from install_requirements import read_lock

PAGE = Path("docs/reference/platforms.md")
PLATFORMS = {
    "Linux on x86-64": "x86_64-manylinux_2_28",
    "Linux on arm64": "aarch64-manylinux_2_28",
    "macOS on x86-64": "x86_64-apple-darwin",
    "macOS on arm64": "aarch64-apple-darwin",
}


def find_missing_wheels(uv: str, pins: set[str], platform: str, version: str) -> list[str]:
    """Return the pins that have no wheel. Each failed resolution reveals one of them."""
    options = ["--no-deps", "--only-binary=:all:", f"--python-platform={platform}", f"--python-version={version}"]
    result = subprocess.run(
        [uv, "pip", "compile", "-", "--quiet", f"--python={sys.executable}", *options],
        input="\n".join(pins),
        env=os.environ | {"MACOSX_DEPLOYMENT_TARGET": "15.0"},
        capture_output=True,
        text=True,
    )
    if result.returncode == 0:
        return []
    match = re.search(r"([\w-]+)(?:\{.*?\})?==\S+ has no (?:usable )?wheels", result.stderr) or sys.exit(result.stderr)
    (missing,) = (pin for pin in pins if pin.startswith(f"{match[1]}=="))
    return sorted([missing, *find_missing_wheels(uv, pins - {missing}, platform, version)])


def main(uv: str) -> None:
    """Replace the table whose first column is Python."""
    required, extras = read_lock(Path("requirements/runtime.lock"))
    tools = (read_lock(Path(f"requirements/{name}.lock"))[0] for name in ("build", "test"))
    pins = set(required).union(*extras.values(), *tools)

    def describe(pin: str) -> str:
        names = ", ".join(f"`{extra}`" for extra in extras if pin in extras[extra])
        return f"Omits {names}" if names else f"Builds `{pin.partition('==')[0]}`"

    rows = [["Python", *PLATFORMS], ["---"] * (len(PLATFORMS) + 1)]
    for version in re.findall(r"Python :: (3\.\d+)", Path("pyproject.toml").read_text()):
        missing = (find_missing_wheels(uv, pins, platform, version) for platform in PLATFORMS.values())
        rows.append([version, *(". ".join(sorted(set(map(describe, cell)))) or "All wheels" for cell in missing)])
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    PAGE.write_text(re.sub(r"(?m)^\| Python \|.*\n(\|.*\n)*", table, PAGE.read_text()))


if __name__ == "__main__":
    main(*sys.argv[1:])
