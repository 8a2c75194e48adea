"""A broker with one log directory reports the stalls of its disk, also after they have ended."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable

import pytest

from tests.simulation.checks.liveness import TOPIC, Prober
from tests.simulation.diagnosis.deployment import read_issues
from tests.simulation.runner import Result
from tests.simulation.simulation import Simulation

STALL_S, STALL_COUNT = 20, 3


@pytest.mark.parametrize(
    ("stalled_operation", "path_part", "blocks_event_loop"),
    [
        ("sync", "journal", False),
        ("sync", "__cluster_metadata-0", False),
        ("sync", f"{TOPIC}-0/", False),
        ("mkdir", "/new", True),
    ],
    ids=["journal", "metadata log", "flush", "event loop"],
)
def test_stalls_are_logged_and_listed_for_an_hour(
    simulate: Callable[..., Result], stalled_operation: str, path_part: str, blocks_event_loop: bool
) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({})
        await simulation.start_nodes()
        [node], prober, is_armed = simulation.nodes, Prober(simulation, "prober"), False
        [disk] = node.disks
        await prober.client.create_topic(TOPIC, 1)

        def stall(operation: str, path: str) -> None:
            nonlocal is_armed
            if is_armed and operation == stalled_operation and path_part in path:
                is_armed = False
                simulation.kernel.sleep(STALL_S)

        async def use_disk(number: int) -> None:
            await prober.client.retry(lambda: prober.write(1))
            await prober.client.create_topic(f"new{number}", 1)

        async def list_issues() -> list[tuple[str, str]]:
            issues = await read_issues(node)
            return [(each["level"], each["message"]) for each in issues if disk.path in each["message"]]

        def list_warnings() -> list[str]:
            events = simulation.timeline.events
            return [each.text for each in events if each.level == logging.WARNING and disk.path in each.text]

        await prober.client.retry(lambda: prober.write(1))  # the first record may bypass the journal
        await asyncio.sleep(1)
        disk.on_change.append(stall)
        for number in range(STALL_COUNT):
            is_armed, warning_count = True, len(list_warnings())
            work = asyncio.create_task(use_disk(number))
            await simulation.wait_until(lambda: not is_armed, 180, "the operation begins")  # noqa: B023
            await asyncio.sleep(STALL_S / 2)
            if not blocks_event_loop:
                assert len(list_warnings()) == warning_count + 1
                assert "error" in dict(await list_issues())
            await work
            await asyncio.sleep(STALL_S)
            assert f"blocked_s={STALL_S:.1f}" in list_warnings()[-1]

        await asyncio.sleep(3_000)
        facts = [
            (level, re.findall(r"\d+(?:\.\d)?", text.replace(disk.path, ""))[:3]) for level, text in await list_issues()
        ]
        assert ("warning", [str(STALL_COUNT), f"{STALL_S:.1f}", "50"]) in facts  # the last number is the age in minutes
        await asyncio.sleep(1_200)
        assert not await list_issues()

    simulate(scenario)
