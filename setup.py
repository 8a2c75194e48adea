"""Compile the performance-critical modules with mypyc. The rest of the build is declared in pyproject.toml.

Without a working C compiler, or with ODRADEK_PURE=1, the result is a pure Python wheel. Editable installs are never
compiled; `make compile` builds the extensions for a checkout.
"""

from __future__ import annotations

import contextlib
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

from setuptools import Extension, setup
from setuptools.command.build import build
from setuptools.command.build_ext import build_ext

loader = SimpleNamespace(**runpy.run_path("src/odradek/_compiled.py"))
PER_RECORD_SOURCES = ("_scan.c", "_varint.c", "_view.c")
PER_RECORD_UNIT = "per_record.c"
"""The generated files with per-record loops are merged and fully optimised, so that the varint readers are inlined."""
VARINT_READER = re.compile(rb"^(?=\w+ CPyDef_varint_+read_\w+\(.*\{$)", re.MULTILINE)


def can_compile() -> bool:
    """Return whether compilation is enabled and the C compiler can use Python's headers."""
    if loader.is_disabled():
        return False
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")
    command = [*compiler, f"-I{sysconfig.get_path('include')}", "-shared", "-x", "c", "-"]
    try:
        with tempfile.TemporaryDirectory() as directory:
            subprocess.run(command, cwd=directory, input=b"#include <Python.h>\n", capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        print(f"odradek: using pure Python: no working C compiler ({compiler[0]}) or no Python.h", file=sys.stderr)
        return False
    return True


class CleanBuild(build):
    """Starts from an empty build directory; otherwise a wheel would include modules deleted since the last build."""

    def run(self) -> None:
        """Remove the previous output and build."""
        for directory in (self.build_purelib, self.build_platlib):
            shutil.rmtree(directory, ignore_errors=True)
        super().run()


class MypycBuild(build_ext):
    """Builds the extensions into odradek/_native, where `odradek._compiled` finds them."""

    def run(self) -> None:
        """Translate the sources in the build directory to C, compile them and record their hashes."""
        root, temp_dir = Path(self.build_lib).absolute(), Path(self.build_temp).absolute()
        native_dir = root / "odradek" / "_native"
        shutil.rmtree(native_dir, ignore_errors=True)
        if self.editable_mode or not self.extensions:
            self.extensions = []
            return
        from mypyc.build import mypycify

        # Hash the sources before compiling. If one is edited during the build, its hash will not match and the
        # extensions will not be used.
        stamp = loader.compute_stamp(str(root))
        options = [
            "--config-file=",
            "--ignore-missing-imports",
            "--follow-imports=silent",
            f"--cache-dir={temp_dir}/mypy",
        ]
        with contextlib.chdir(root):
            self.extensions = mypycify(
                [*options, *(loader.source_path(module, "") for module in loader.MODULES)],
                group_name="odradek",
                multi_file=True,
                opt_level="1",  # -O2 doubles the build time and executes only 2% fewer instructions
                debug_level="0",
                target_dir=str(temp_dir),
            )
        for extension in self.extensions:
            extension.name = f"odradek._native.{extension.name}"
            extension.extra_compile_args = [*extension.extra_compile_args, "-w", "-fvisibility=hidden"]
            extension.extra_link_args = ["-s"] if sys.platform == "linux" else []
            extension._needs_stub = False  # normally set by finalize_options, which saw only the placeholder
        self.parallel = True
        super().run()
        # Write the source hashes last. Without this file the extensions are not used, so an interrupted build is safe.
        (native_dir / "stamp").write_text(stamp)

    def build_extensions(self) -> None:
        """Compile the C files of each extension in parallel; setuptools only parallelises across extensions."""
        compile_serially = self.compiler.compile
        with ThreadPoolExecutor(os.cpu_count()) as pool:

            def compile_file(source: str, extra_postargs: list[str], **options: object) -> str:
                flags = ["-O3"] if source.endswith(PER_RECORD_UNIT) else []
                return compile_serially([source], extra_postargs=[*extra_postargs, *flags], **options)[0]

            def compile_in_parallel(sources: list[str], **options: object) -> list[str]:
                if per_record := [source for source in sources if source.endswith(PER_RECORD_SOURCES)]:
                    unit = Path(per_record[0]).with_name(PER_RECORD_UNIT)
                    code = b"\n".join(Path(source).read_bytes() for source in per_record)
                    unit.write_bytes(VARINT_READER.sub(b"inline __attribute__((always_inline)) ", code))
                    sources = [str(unit), *(source for source in sources if source not in per_record)]
                largest_first = sorted(sources, key=os.path.getsize, reverse=True)
                return list(pool.map(lambda source: compile_file(source, **options), largest_first))

            self.compiler.compile = compile_in_parallel
            super().build_extensions()


# The empty placeholder extension gives the wheel its platform tag. MypycBuild replaces it with the real extensions, so
# that mypyc does not run when only the package metadata is requested.
setup(
    ext_modules=[Extension(loader.LIBRARY, [])] if can_compile() else [],
    cmdclass={"build": CleanBuild, "build_ext": MypycBuild},
)
