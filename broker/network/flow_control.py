"""Pauses and resumes a connection."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from odradek.broker.network.run_queue import RunQueue
from odradek.broker.network.transport import Transport

MAX_IGNORED_POLLS: Final = 8
"""During a short wait for a turn, ignoring a readable socket is cheaper than unregistering it."""


class FlowControl:
    """The callbacks that a connection waits for: input, its turn, and the end of a throttle. Each may be None."""

    def __init__(self, transport: Transport, loop: asyncio.AbstractEventLoop, run_queue: RunQueue) -> None:
        self._transport = transport
        self._loop = loop
        self._run_queue = run_queue
        self.reader: Callable[[], None] | None = None
        self.turn: Callable[[], None] | None = None
        self.unmute_timer: asyncio.TimerHandle | None = None
        self._ignored_polls = 0

    def set_reader(self, reader: Callable[[], None] | None) -> None:
        """Start polling the socket, or stop if `reader` is None."""
        if reader is not self.reader:
            self.reader = reader
            self._transport.set_reader(reader)

    def ignore_poll(self) -> None:
        """Leave input in the socket, because the connection is waiting for its turn."""
        self._ignored_polls += 1
        if self._ignored_polls > MAX_IGNORED_POLLS:
            self.set_reader(None)

    def wait_for_turn(self, callback: Callable[[], None], tenant: str, kind: str = "") -> None:
        """Join the run queue, unless a turn is already scheduled. See `RunQueue.add`."""
        if self.turn is None:
            self.turn = callback
            self._run_queue.add(self._take_turn, tenant, kind)

    def wait_for_next_iteration(self, callback: Callable[[], None]) -> None:
        """Like `wait_for_turn`, but bypass the run queue."""
        if self.turn is None:
            self.turn = callback
            self._loop.call_soon(self._take_turn)

    def _take_turn(self) -> None:
        callback, self.turn, self._ignored_polls = self.turn, None, 0
        if callback is not None:
            callback()

    def mute(self, throttle_ms: int, on_unmuted: Callable[[], None]) -> None:
        """Start a throttle time, or extend that of another pipelined request."""
        delay_s = throttle_ms / 1000
        if self.unmute_timer is not None:
            delay_s = max(delay_s, self.unmute_timer.when() - self._loop.time())
            self.unmute_timer.cancel()
        self.unmute_timer = self._loop.call_later(delay_s, self._unmute, on_unmuted)

    def _unmute(self, on_unmuted: Callable[[], None]) -> None:
        self.unmute_timer = None
        on_unmuted()

    def close(self) -> None:
        """Drop the callbacks and close the transport."""
        if self.unmute_timer is not None:
            self.unmute_timer.cancel()
        self.reader = self.turn = self.unmute_timer = None
        self._loop.remove_writer(self._transport.socket)
        self._transport.close()
