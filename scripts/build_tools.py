"""Finds the system's build tools. As a script, it prints the result of `find_versioned_python`."""

import os
import shutil
import sys
import sysconfig

PYTHON_NAME = f"python3.{sys.version_info.minor}"


def find_versioned_python() -> str:
    """Return a path of this interpreter that remains valid when `python3` becomes another version."""
    executable = sys._base_executable  # type: ignore[attr-defined]  # noqa: SLF001 - what the venv module uses
    versioned = os.path.join(os.path.dirname(executable), PYTHON_NAME + sys.abiflags)
    is_same = os.path.exists(versioned) and os.path.samefile(versioned, executable)
    return versioned if is_same else os.path.realpath(executable)


def find_missing_compiler_packages() -> list[str]:
    """Return the Debian names of the missing compiler and headers, without spending time on a trial compilation."""
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()[0]
    missing = [] if shutil.which(compiler) else [compiler if os.environ.get("CC") else "gcc"]
    return missing + ([] if os.path.exists(f"{sysconfig.get_path('include')}/Python.h") else [f"{PYTHON_NAME}-dev"])


if __name__ == "__main__":
    print(find_versioned_python())
