"""The compiled modules propagate exceptions when warnings are errors. Python 3.12 adds the warning."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from odradek import _compiled

pytestmark = pytest.mark.skipif(not _compiled.is_compiled(), reason="needs the compiled modules")

PROGRAM = """
import asyncio
from odradek import _compiled

assert _compiled.is_compiled()
from odradek.broker.runtime.tasks import TaskOwner

async def cancel_compiled_coroutine():
    owner = TaskOwner("test")
    owner.spawn("blocked", asyncio.Event().wait())
    task = owner.spawn("join", owner.join("blocked"))
    await asyncio.sleep(0)
    await owner.close()
    assert task.cancelled()

def test_cancellation():
    asyncio.run(cancel_compiled_coroutine())

if __name__ == "__main__":
    test_cancellation()
"""


@pytest.mark.parametrize("runner", [(), ("-m", "pytest", "-p", "no:asyncio")], ids=["script", "pytest"])
def test_compiled_coroutine_can_be_cancelled(tmp_path: Path, runner: tuple[str, ...]) -> None:
    (tmp_path / "test_program.py").write_text(PROGRAM)
    subprocess.run([sys.executable, *runner, "-W", "error", "test_program.py"], cwd=tmp_path, check=True, timeout=120)
