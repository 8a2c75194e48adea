"""Installs a lock file into this interpreter's environment: install_requirements.py FILE [PIP_OPTION...]

A pin whose comment names extras is optional, so a failure to install it is only a warning. Such packages are never
built from source, which can take many minutes and need other toolchains.
"""

import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

LOG_PATH = Path("build/install.log")


def read_lock(path: Path) -> tuple[list[str], dict[str, list[str]]]:
    """Return the required pins, and the pins of each extra."""
    required, extras = [], defaultdict(list)
    for pin, comment in re.findall(r"(?m)^(\w[^#\n]*)#?(.*)", path.read_text()):
        if not comment:
            required.append(pin.strip())
        for extra in comment.split():
            extras[extra].append(pin.strip())
    return required, extras


def install(*arguments: str) -> str | None:
    """Run pip. If it fails, log and return its output."""
    # Most modules of the dependencies are never imported, so their bytecode is created on demand.
    command = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--no-deps", "--no-compile"]
    result = subprocess.run([*command, "--no-input", *arguments], stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    if result.returncode == 0:
        return None
    LOG_PATH.parent.mkdir(exist_ok=True)
    with LOG_PATH.open("ab") as log:
        log.write(result.stdout)
    return result.stdout.decode(errors="replace")


def describe_failure(output: str) -> str:
    """Return the cause of pip's failure, and the remedy."""
    sources = sorted(set(re.findall(r"([\w-]+)-\d[\w.]*\.tar\.gz", output)))
    if sources and "subprocess-exited-with-error" in output:
        return (
            f"Python 3.{sys.version_info.minor} has no wheel of {', '.join(sources)}, and the build failed\n"
            "Install a C compiler and Python's headers (Debian: build-essential and python3-dev), or select a version\n"
            "that has all wheels (docs/reference/platforms.md) with: make clean run PYTHON=/path/to/python3"
        )
    errors = re.findall(r"(?m)^ERROR: (.*)", output) or ["pip failed"]
    return f"{errors[-1]}\nCheck that pip can reach its package index and that the disk has space, and try again."


def main(path: str, *options: str) -> None:
    """Install everything at once. If that fails, install the required pins and each extra separately."""
    required, extras = read_lock(Path(path))
    optional = sorted(set().union(*extras.values()))
    options += tuple(f"--only-binary={pin.partition('==')[0]}" for pin in optional)
    if optional and install(*options, *required, *optional) is None:
        return
    if (output := install(*options, *required)) is not None:
        sys.exit(f"odradek: cannot install {path} (see {LOG_PATH}): {describe_failure(output)}")
    for extra, pins in extras.items():
        if install(*options, *pins) is not None:
            advice = f"see {LOG_PATH}; `make clean run` tries again"
            print(f"odradek: cannot install the {extra} extra; continuing without it ({advice})", file=sys.stderr)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except KeyboardInterrupt:
        sys.exit(130)
