"""Decides which acknowledged writes a power failure may lose, following docs/how-to/durability.md.

With a journal, the responses to acks=1, plain offset commits and share acknowledgements precede their sync.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.simulation.scenario import Scenario

MAX_SYNC_DELAY_S = 0.1
MAX_SYNC_COUNT = 10
"""A write that bypasses the journal may wait for the previous flush, and each flush syncs several files."""
RETRY_DELAY_S = 5.0
"""The time that a broker has to resume its syncs after a fault has delayed them."""
POLL_INTERVAL_S = 0.02


class UnsyncedWrite:
    """A write that has just been acknowledged or read, and that did not wait for the journal.

    Args:
        sent_s: When the request was sent. A response can arrive after the power has failed.
        on_loss: Called as soon as the write may have been lost.

    Attributes:
        is_durable: Whether it must survive from now on.
        may_be_lost: Whether the power failed before it had to be durable.
    """

    def __init__(self, scenario: Scenario, sent_s: float, on_loss: Callable[[], None] = lambda: None) -> None:
        self._scenario, self._simulation, self._on_loss = scenario, scenario.simulation, on_loss
        self._node = node = scenario.simulation.nodes[0]
        self.is_durable, self.may_be_lost = not scenario.acknowledges_before_sync, False
        if self.is_durable:
            return
        if node.power_failure_s >= sent_s:
            self._lose()
            return
        sync_s = MAX_SYNC_COUNT * 2 * max(disk.latency_s for disk in node.disks)
        self._window_s = MAX_SYNC_DELAY_S + sync_s + 2 * self._simulation.max_work_delay_s
        self._deadline_s = self._simulation.now_s + self._window_s
        node.on_power_failure.append(self._lose)
        self._poll()

    def _lose(self) -> None:
        self.may_be_lost = True
        self._on_loss()

    def _poll(self) -> None:
        if self.may_be_lost:
            return
        now_s, node = self._simulation.now_s, self._node
        if not node.is_started or node.has_met_disk_error or now_s < self._scenario.last_sync_fault_s + RETRY_DELAY_S:
            self._deadline_s = now_s + self._window_s  # a killed process leaves the write in the page cache
        if now_s < self._deadline_s:
            asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._poll)
        else:
            self.is_durable = True
            node.on_power_failure.remove(self._lose)

    async def wait(self) -> bool:
        """Wait until the outcome is known, and return whether the write is durable."""
        while not self.is_durable and not self.may_be_lost:  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        return self.is_durable
