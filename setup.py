"""Compile the performance-critical modules with mypyc. The rest of the build is declared in pyproject.toml.

Without a working C compiler, or with ODRADEK_PURE=1, the result is a pure Python wheel. Editable installs are never
compiled; `make compile` builds the extensions for a checkout. See docs/design/adr/0012-mypyc-compilation.md.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import os
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.util import resolve_name
from pathlib import Path
from types import SimpleNamespace

from setuptools import Extension, setup
from setuptools.command.build import build
from setuptools.command.build_ext import build_ext

loader = SimpleNamespace(**runpy.run_path(str(Path(__file__).parent / "src/odradek/_compiled.py")))
GENERATOR_MODULES = tuple(f"odradek.protocol.codec.{name}" for name in ("native", "compiler", "primitives", "schema"))
"""They generate code for the build, so the stamp covers their whole source although they are not compiled."""
PER_RECORD_SOURCES = ("codec___reader.c", "_scan.c", "_varint.c", "_view.c")
"""The generated files with per-record loops. They form one translation unit, which inlines the varint readers."""
PER_RECORD_PRELUDE = """
#include "__native_internal_odradek.h"
#define ALWAYS_INLINE(function) extern inline __attribute__((always_inline)) __typeof__(function) function
ALWAYS_INLINE(CPyDef_varint___read_varint);
ALWAYS_INLINE(CPyDef_varint___read_varlong);
ALWAYS_INLINE(CPyDef_varint___read_byte);
"""


def can_compile() -> bool:
    """Return whether compilation is enabled and the C compiler can use Python's headers."""
    if loader.is_disabled() or sys.platform == "win32":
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
        """Translate the sources in the build directory to C and compile them, unless the extensions are up to date."""
        root, temp_dir = Path(self.build_lib).absolute(), Path(self.build_temp).absolute()
        native_dir = root / "odradek" / "_native"
        stamp_path = native_dir / "stamp"
        if refresh_stamp(stamp_path, root):
            return
        # 1. Remove the stamp first. Without it the extensions are not used, so an interrupted build is safe.
        stamp_path.unlink(missing_ok=True)
        shutil.rmtree(native_dir, ignore_errors=True)
        if self.editable_mode or not self.extensions:
            self.extensions = []
            return
        # 2. Compile a copy of exactly what is hashed, so that an edit during the build makes the stamp stale.
        report(f"translating {len(loader.MODULES)} modules to C with mypyc (ODRADEK_PURE=1 skips compilation)")
        sources, interfaces = read_inputs(root, loader.MODULES + GENERATOR_MODULES)
        self.extensions = translate(sources | interfaces, root, temp_dir / "generated")
        super().run()
        # 3. Write the stamp last.
        stamp_path.write_text(loader.create_stamp(sources, interfaces))
        if root.samefile("src"):  # change times would not survive installation from a wheel
            refresh_stamp(stamp_path, root)

    def build_extensions(self) -> None:
        """Compile the C files that are not in the cache, in parallel, and link the extensions."""
        from mypy.version import __version__ as mypy_version

        library, *shims = self.extensions
        generated_dir = Path(self.build_temp).absolute() / "generated"
        headers = "".join(path.read_text(encoding="utf-8") for path in sorted(generated_dir.glob("*.h")))
        files = {path: Path(path).read_text(encoding="utf-8") for path in library.sources}
        per_record = [files.pop(path) for path in library.sources if path.endswith(PER_RECORD_SOURCES)]

        includes = [f"-I{path}" for path in (generated_dir, *library.include_dirs, *self.compiler.include_dirs)]
        compile_c = [*self.compiler.compiler_so, *includes, *library.extra_compile_args, "-w", "-fvisibility=hidden"]
        if sys.platform == "linux":
            compile_c.append("-fno-plt")  # most generated statements call the interpreter's C API
        link = [*self.compiler.linker_so, *(["-s"] if sys.platform == "linux" else [])]
        compiler_version = subprocess.check_output([*self.compiler.compiler_so, "--version"], text=True)
        toolchain = sys.version + mypy_version + compiler_version + hashlib.sha256(headers.encode()).hexdigest()
        cache = BuildCache(generated_dir.with_name("cache"), toolchain=toolchain)

        objects = [
            cache.add([*compile_c, "-c", "-O3"], "\n".join([PER_RECORD_PRELUDE, *per_record])),
            *(cache.add([*compile_c, "-c"], code) for code in sorted(files.values(), key=len, reverse=True)),
        ]
        # A shim is a single file, so one command compiles and links it.
        link_shim = [*link, *includes, "-fPIC", "-DNDEBUG", "-O1"]
        if sys.platform == "linux":
            link_shim.append("-Wl,-z,noseparate-code")  # saves two resident pages per module
        outputs = {shim.name: cache.add(link_shim, Path(shim.sources[0]).read_text()) for shim in shims}
        cache.build()

        for name, output in outputs.items():
            os.makedirs(os.path.dirname(self.get_ext_fullpath(name)), exist_ok=True)
            shutil.copy(output, self.get_ext_fullpath(name))
        subprocess.run([*link, *objects, "-o", self.get_ext_fullpath(library.name)], check=True)


def read_inputs(root: Path, modules: Iterable[str]) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Read the compiled modules and everything that they import, directly or through another module's interface.

    Returns:
        The source of each of these files, and the interface of each uncompiled one, by path relative to `root`.
    """
    sources: dict[str, bytes] = {}
    interfaces: dict[str, bytes] = {}
    compiled = set(modules)
    pending = ["odradek._compiled", *sorted(compiled)]  # a change of MODULES also makes the build stale
    while pending:
        module = pending.pop()
        base = module.replace(".", "/")
        path = next((path for path in (f"{base}/__init__.py", f"{base}.py") if (root / path).is_file()), None)
        if path is None or path in sources:
            continue
        sources[path] = (root / path).read_bytes()
        if module not in compiled:
            interfaces[path] = loader.extract_interface(sources[path])
        pending += find_imports(interfaces.get(path, sources[path]), package=os.path.dirname(path).replace("/", "."))
    return sources, interfaces


def find_imports(source: bytes, *, package: str) -> Iterator[str]:
    """Yield the full name of everything that a module imports, whether or not it is a module."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = resolve_name("." * node.level + (node.module or ""), package)
            yield module
            yield from (f"{module}.{alias.name}" for alias in node.names)


def generate_messages(root: Path, source_dir: Path) -> None:
    """Rewrite the compiled message declarations in `source_dir`, with the generator in the package under `root`."""
    modules = [name for name in loader.MODULES if b"\n@message" in Path(loader.source_path(name, root)).read_bytes()]
    command = [sys.executable, "-B", "-m", "odradek.protocol.codec.native", source_dir, *modules]
    subprocess.run(command, cwd=root, env=os.environ | {loader.PURE_ENV_VAR: "1", "PYTHONSAFEPATH": ""}, check=True)


def translate(inputs: dict[str, bytes], root: Path, directory: Path) -> list[Extension]:
    """Run mypyc on `inputs` in a new directory. Return the shared library, followed by the shim of each module."""
    from mypyc.build import mypycify

    shutil.rmtree(directory, ignore_errors=True)
    source_dir = directory / "python"
    for path, content in inputs.items():
        (source_dir / path).parent.mkdir(parents=True, exist_ok=True)
        (source_dir / path).write_bytes(content)
        for package in Path(path).parents[:-1]:
            (source_dir / package / "__init__.py").touch()
    generate_messages(root, source_dir)
    options = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent", f"--cache-dir={os.devnull}"]
    with contextlib.chdir(source_dir):
        extensions = mypycify(
            [*options, *(loader.source_path(module, "") for module in loader.MODULES)],
            group_name="odradek",
            multi_file=True,
            opt_level="1",  # -O2 doubles the build time and executes only 2% fewer instructions
            debug_level="0",
            target_dir=str(directory),
        )
    for extension in extensions:
        extension.name = f"odradek._native.{extension.name}"
        extension._needs_stub = False  # normally set by finalize_options, which saw only the placeholder
    return extensions


class BuildCache:
    """The C compiler's outputs, each named after a hash of its inputs, so that an interrupted build can resume."""

    def __init__(self, directory: Path, *, toolchain: str) -> None:
        """Open the cache. `toolchain` identifies the compiler and the headers that the sources include."""
        self._directory = directory
        self._toolchain = toolchain
        self._jobs: dict[Path, tuple[list[str], str]] = {}

    def add(self, command: list[str], code: str) -> Path:
        """Return the path at which `build` will provide the output of a compiler command for `code`."""
        key = hashlib.sha256(repr((self._toolchain, command, code)).encode()).hexdigest()
        output = self._directory / f"{key}.o"
        self._jobs[output] = command, code
        return output

    def build(self) -> None:
        """Create the missing outputs in the order in which they were added, and delete those that are not needed."""
        self._directory.mkdir(parents=True, exist_ok=True)
        missing = [output for output in self._jobs if not output.exists()]
        report(f"compiling {len(missing)} of {len(self._jobs)} C files")
        total_size, done_size = sum(len(self._jobs[output][1]) for output in missing), 0
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            for size in pool.map(self._compile, missing):
                done_size += size
                if len(missing) > 10 and 10 * done_size // total_size > 10 * (done_size - size) // total_size:
                    report(f"compiled {100 * done_size // total_size}%")
        for path in set(self._directory.iterdir()) - self._jobs.keys():
            path.unlink()

    def _compile(self, output: Path) -> int:
        command, code = self._jobs[output]
        partial = output.with_suffix(f".{os.getpid()}")
        subprocess.run([*command, "-x", "c", "-", "-o", partial], input=code.encode(), check=True)
        partial.replace(output)
        return len(code)


def refresh_stamp(path: Path, root: Path) -> bool:
    """Return whether the build is up to date. If it is, update its stamp so that startup need not read any source."""
    stamp = path.exists() and loader.revalidate_stamp(path.read_text(errors="replace"), root)
    if stamp:
        path.with_suffix(".new").write_text(stamp)
        path.with_suffix(".new").replace(path)
    return bool(stamp)


def report(message: str) -> None:
    """Print a progress message, even with `--quiet`."""
    print(f"odradek: {message}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    # The empty placeholder extension gives the wheel its platform tag. MypycBuild replaces it with the real extensions,
    # so that mypyc does not run when only the package metadata is requested.
    setup(
        ext_modules=[Extension(loader.LIBRARY, [])] if can_compile() else [],
        cmdclass={"build": CleanBuild, "build_ext": MypycBuild},
    )
