"""Ordering and error handling of startup and shutdown steps."""

from __future__ import annotations

import pytest

from odradek.broker.runtime.lifecycle import Lifecycle, LifecycleStep


class StepRecorder:
    """Lifecycle steps that record their calls."""

    def __init__(self, *names: str, failing_action: str = "") -> None:
        self.log: list[str] = []
        self.phases: list[str] = []
        self._failing_action = failing_action
        self.lifecycle = Lifecycle(tuple(self._step(name) for name in names))

    def _step(self, name: str) -> LifecycleStep:
        async def start() -> None:
            await self._record(f"start {name}")

        async def stop() -> None:
            await self._record(f"stop {name}")

        return LifecycleStep(name, start, stop)

    async def _record(self, action: str) -> None:
        self.log.append(action)
        self.phases.append(self.lifecycle.current_phase)
        if action == self._failing_action:
            raise OSError(action)


async def test_steps_start_in_order_and_stop_in_reverse() -> None:
    recorder = StepRecorder("a", "b")
    assert recorder.lifecycle.current_phase == "not started"
    await recorder.lifecycle.start()
    assert recorder.lifecycle.current_phase == "running"
    assert await recorder.lifecycle.stop()
    assert recorder.lifecycle.current_phase == "stopped"
    assert recorder.log == ["start a", "start b", "stop b", "stop a"]
    assert recorder.phases == ["a", "b", "stopping b", "stopping a"]


async def test_failed_startup_stops_completed_steps_and_names_the_step() -> None:
    recorder = StepRecorder("a", "b", "c", failing_action="start b")
    with pytest.raises(OSError, match="start b") as raised:
        await recorder.lifecycle.start()
    assert recorder.log == ["start a", "start b", "stop a"]
    assert raised.value.__notes__ == ["in startup step 'b'"]


async def test_failed_shutdown_step_is_logged_and_others_still_run(caplog: pytest.LogCaptureFixture) -> None:
    recorder = StepRecorder("a", "b", "c", failing_action="stop b")
    await recorder.lifecycle.start()
    assert not await recorder.lifecycle.stop()
    assert recorder.log[3:] == ["stop c", "stop b", "stop a"]
    assert "shutdown step failed step=b" in caplog.text


async def test_stopping_twice_stops_once() -> None:
    recorder = StepRecorder("a")
    await recorder.lifecycle.start()
    await recorder.lifecycle.stop()
    assert await recorder.lifecycle.stop()
    assert recorder.log == ["start a", "stop a"]
