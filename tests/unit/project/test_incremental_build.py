"""Which edits make a build stale, and which C files a rebuild compiles."""

from __future__ import annotations

import runpy
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from odradek import _compiled
from tests.support.brokers.process import ROOT
from tests.support.runner.prerequisites import require_program

build = SimpleNamespace(**runpy.run_path(str(ROOT / "setup.py")))

DEPENDENCY = '''
"""Documentation."""
from odradek.indirect import Base
LIMIT: Final = 10  # comment
class Row(NamedTuple):
    first: int
    second: str
class Counter(Base):
    def __init__(self) -> None:
        """Start at zero."""
        start = 0
        self.count = start
    def add(self, other: Counter) -> int:
        from odradek import lazy
        self.count += 1
        other.name = None
        return 2
    def rename(self) -> None:
        self.name = "text"
async def fetch() -> Any:
    await sleep(3)
'''
SOURCES = {
    "compiled": "from odradek import direct\ndef run() -> int:\n    return 1\n",
    "direct": DEPENDENCY,
    "indirect": "class Base:\n    size: int\n",
    "lazy": "VALUE = 1\n",
    "unrelated": "VALUE = 1\n",
}


@pytest.fixture
def stamp(tmp_path: Path) -> str:
    """The stamp of a build of `SOURCES` in `tmp_path`."""
    (tmp_path / "odradek").mkdir()
    for name, source in SOURCES.items():
        (tmp_path / f"odradek/{name}.py").write_text(source)
    created = _compiled.create_stamp(*build.read_inputs(tmp_path, ["odradek.compiled"]))
    current = _compiled.revalidate_stamp(created, str(tmp_path))
    assert current is not None
    return current


@pytest.mark.parametrize(
    ("module", "old", "new", "is_stale"),
    [
        pytest.param("compiled", "return 1", "return 20", True, id="compiled function body"),
        pytest.param("direct", "= 10", "= 200", True, id="constant"),
        pytest.param("direct", "    first: int", "    zeroth: int\n    first: int", True, id="tuple layout"),
        pytest.param("direct", "-> int", "-> float", True, id="signature"),
        pytest.param("direct", "start = 0", "start = 0.0", True, id="inferred attribute type"),
        pytest.param("direct", '"text"', 'b"text"', True, id="attribute introduced outside the constructor"),
        pytest.param("direct", "await sleep(3)", "yield 3", True, id="coroutine becomes generator"),
        pytest.param("direct", "return 2", "return (", True, id="syntax error"),
        pytest.param("indirect", "int", "float", True, id="indirect dependency"),
        pytest.param("direct", "sleep(3)", "sleep(40)", False, id="function body"),
        pytest.param("direct", "+= 1", "+= 20", False, id="method that updates an attribute"),
        pytest.param("direct", "Documentation.", "Text.\n", False, id="module docstring"),
        pytest.param("direct", "Start at zero", "Start", False, id="constructor docstring"),
        pytest.param("direct", "# comment", "", False, id="comment"),
        pytest.param("lazy", "1", "20", False, id="module imported in a function body"),
        pytest.param("unrelated", "1", "20", False, id="unrelated module"),
    ],
)
def test_only_edits_that_mypyc_sees_make_a_build_stale(
    tmp_path: Path, stamp: str, module: str, old: str, new: str, is_stale: bool
) -> None:
    assert SOURCES[module].count(old) == 1
    (tmp_path / f"odradek/{module}.py").write_text(SOURCES[module].replace(old, new))
    assert (_compiled.revalidate_stamp(stamp, str(tmp_path)) is None) == is_stale


def test_truncated_stamp_is_stale(tmp_path: Path, stamp: str) -> None:
    assert not any(_compiled.revalidate_stamp(stamp[:size], str(tmp_path)) for size in range(len(stamp)))


def test_unchanged_sources_are_not_read(tmp_path: Path, stamp: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.delattr("builtins.open")
        current = _compiled.revalidate_stamp(stamp, str(tmp_path))
    assert current == stamp


def test_cache_reuses_only_complete_outputs_of_the_same_inputs(tmp_path: Path) -> None:
    compiler = require_program("cc", package="gcc")

    def compile_once(code: str = "int a;", flag: str = "-O1", toolchain: str = "1") -> bool:
        cache = build.BuildCache(tmp_path, toolchain=toolchain)
        output = cache.add([compiler, "-c", flag], code)
        was_cached = output.exists()
        cache.build()
        assert list(tmp_path.iterdir()) == [output]
        return was_cached

    for change in ({"code": "int b;"}, {"flag": "-O2"}, {"toolchain": "2"}):
        assert [compile_once(), compile_once(), compile_once(**change)] == [False, True, False]
    for _ in range(2):
        with pytest.raises(subprocess.CalledProcessError):
            compile_once("not C")
