"""Restarts brokers as an init system would, and checks that no code has failed unexpectedly."""

from __future__ import annotations

import asyncio
import errno
import math
import os
from itertools import dropwhile

from tests.simulation.node import Node
from tests.simulation.plugins import Check
from tests.simulation.runtime.kernel import Violation
from tests.simulation.runtime.timeline import Event

RESTART_INTERVAL_S = 1.0
BUG_MARKERS = ("Traceback (most recent call last)", "task failed", "was destroyed but", "was never retrieved")
EXIT_DELAY_S = 25.0
"""The longest time between the cause of an exit and the exit, which is mostly odradek.shutdown.timeout.ms."""


class Supervisor(Check):
    name = "supervisor"
    _checked_count = 0
    _last_fault_s = -math.inf

    async def run(self) -> None:
        while not self.scenario.is_ending or not all(node.is_started for node in self.simulation.nodes):
            await asyncio.sleep(RESTART_INTERVAL_S)
            self._check_logs()
            for node in self.simulation.nodes:
                if not node.is_running and not node.is_held:
                    node.start()

    async def verify(self) -> None:
        self._check_logs()

    def _check_logs(self) -> None:
        events = self.simulation.timeline.events
        if self.scenario.active_faults:
            self._last_fault_s = self.simulation.now_s
        for event in events[self._checked_count :]:
            if event.source in self.simulation.other_node_names:
                continue
            if any(marker in event.text for marker in BUG_MARKERS) and not self._is_fatal_disk_error(event):
                raise Violation(f"{event.source} logged an unexpected failure: {event.text}")
            if event.text.startswith("keeping a journal"):  # no fault damages synced data
                raise Violation(f"{event.source} has rejected its own journal: {event.text}")
            if event.text.startswith("log is damaged"):
                raise Violation(f"{event.source} has lost records that it had flushed: {event.text}")
            if event.text.startswith("process exited status=1"):
                self._check_exit(event)
        self._checked_count = len(events)

    def _is_fatal_disk_error(self, event: Event) -> bool:
        """Return whether a task has failed without a traceback, because of a disk fault that stopped its broker."""
        node = next((node for node in self.simulation.nodes if node.name == event.source), None)
        if node is None or "task failed" not in event.text or "\n" in event.text:
            return False
        if node.is_started and node.changed_s < event.time_s:
            return False
        since_s = event.time_s - EXIT_DELAY_S
        if event.text.endswith(" is closed") and self._has_stalled_shutdown(node, since_s):
            return True
        has_failed = any(disk.last_failure_s >= since_s for disk in node.disks)
        return has_failed and event.text.endswith((os.strerror(errno.EIO), " is closed"))

    def _has_stalled_shutdown(self, node: Node, since_s: float) -> bool:
        """Return whether a broker has given up on a directory whose disk was slow, during a shutdown or restart."""
        logs = dropwhile(
            lambda text: not text.startswith(("stopping reason=SIGTERM", "restarting")), self._list_logs(node, since_s)
        )
        return any(disk.last_delay_s >= since_s for disk in node.disks) and any(
            text.startswith("log directory offline") and text.endswith("is not responding.") for text in logs
        )

    def _list_logs(self, node: Node, since_s: float) -> list[str]:
        events = self.simulation.timeline.events
        return [each.text for each in events if each.source == node.name and each.time_s >= since_s]

    def _check_exit(self, end: Event) -> None:
        """Accept only the causes that the guides to disk failures and to the lifecycle document."""
        node = next(node for node in self.simulation.nodes if node.name == end.source)
        since_s = end.time_s - EXIT_DELAY_S
        recent = self._list_logs(node, since_s)
        if node.disk_fault_count or node.disk_fault_end_s >= since_s or self._has_stalled_shutdown(node, since_s):
            self.count("exit because of a disk fault")
        elif self._last_fault_s >= since_s and any(text.startswith("shutdown timed out") for text in recent):
            self.count("exit because a fault delayed shutdown")
        else:
            raise Violation(f"{node.name} exited without a documented cause: {[*recent[-4:]]}")
