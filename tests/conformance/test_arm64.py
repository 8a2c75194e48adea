"""The README's example passes on emulated arm64, with the pure wheel and the aarch64 wheels of its dependencies."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from scripts.build_dist import build, copy_sources, run

from tests.support.brokers.process import ROOT
from tests.support.runner.prerequisites import require_program, skip_or_fail

PREFIX = ROOT / "build/arm64-python"
SYSTEM_ROOT = Path("/usr/aarch64-linux-gnu")
CONFTEST = """
import platform
from odradek.testing import EmbeddedBroker

assert platform.machine() == "aarch64"
EmbeddedBroker.__init__.__kwdefaults__["start_timeout_s"] = 300  # emulation is slow, and other tests share the CPU
"""


@pytest.mark.external
@pytest.mark.timeout(900)
def test_readme_example(tmp_path: Path) -> None:
    qemu = require_program("qemu-aarch64", package="qemu-user")
    if not (SYSTEM_ROOT / "lib/libstdc++.so.6").exists():
        skip_or_fail("the arm64 system libraries are not installed (Debian: apt-get install libstdc++6-arm64-cross)")
    if not (python := (PREFIX / "bin/python").resolve()).exists():
        skip_or_fail("Python for arm64 is not installed (make arm64-python)")

    wheel, packages = build(copy_sources(tmp_path / "checkout"), "wheel", ODRADEK_PURE="1"), tmp_path / "packages"
    run(
        tmp_path,
        *(sys.executable, "-m", "pip", "install", "--only-binary=:all:", f"--target={packages}"),
        *("--platform=manylinux_2_28_aarch64", "--platform=manylinux2014_aarch64"),
        f"--python-version={python.name.removeprefix('python')}",
        *(f"--constraint={ROOT}/requirements/{name}.lock" for name in ("runtime", "test")),
        *(wheel, "pytest", "kafka-python"),
    )

    # The option -0 makes this script `sys.executable`, so the broker's process is emulated without a binfmt handler.
    launcher = tmp_path / "python"
    emulate = shlex.join(map(str, (qemu, "-cpu", "cortex-a72", "-L", SYSTEM_ROOT, "-0", launcher, python)))
    launcher.write_text(f'#!/bin/sh\nexec {emulate} "$@"\n')
    launcher.chmod(0o755)

    (example,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    (tmp_path / "test_pay.py").write_text(example)
    (tmp_path / "conftest.py").write_text(CONFTEST)
    # Assertion rewriting would compile the plugin's modules again, in the emulator.
    command = [launcher, "-s", "-m", "pytest", "--assert=plain", "test_pay.py"]
    environment = {"PYTHONHOME": str(PREFIX), "PYTHONPATH": str(packages)}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert result.returncode == 0 and "1 passed" in result.stdout, result.stdout + result.stderr
