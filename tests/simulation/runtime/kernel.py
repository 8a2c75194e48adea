"""Virtual time, and processes whose threads run one at a time in an order that depends only on the seed.

Each simulated thread is a greenlet. It runs until it blocks, and the kernel then advances the clock to the next event.
A process's event loop is such a thread too, so an event loop that waits for a hung disk stops, as a real one does.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
import os
import random
import sys
from collections.abc import Callable

from greenlet import greenlet

NS_PER_S = 1_000_000_000
CLOCK_READ_NS = 500
"""The time that passes when a thread reads the clock. Time would otherwise stand still while a thread computes."""
MAX_WAKEUP_NS = 50_000


class Violation(AssertionError):
    """The system under test has broken a guarantee."""


class Kernel:
    """The clock and the event queue that all simulated machines share.

    Attributes:
        current: The running thread, or None during the callback of an event.
        slow_step_probability: The probability that the computation before a clock reading took several milliseconds,
            which ends a time slice.
        failures: Once there is one, `run` returns.
    """

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.now_ns = 0
        self.current: Thread | None = None
        self.slow_step_probability = 0.0
        self.failures: list[BaseException] = []
        self.processes: list[Process] = []  # including dead ones, whose finalizers must never run
        self._events: list[tuple[int, int, Callable[..., object], tuple[object, ...]]] = []
        self._sequence = itertools.count()
        self.greenlet = greenlet.getcurrent()

    @property
    def now_s(self) -> float:
        return self.now_ns / NS_PER_S

    def call_at(self, time_ns: int, callback: Callable[..., object], *arguments: object) -> None:
        """Schedule a callback, which must not block. Callbacks for the same time run in the order of these calls."""
        heapq.heappush(self._events, (time_ns, next(self._sequence), callback, arguments))

    def call_later(self, delay_s: float, callback: Callable[..., object], *arguments: object) -> None:
        self.call_at(self.now_ns + math.ceil(delay_s * NS_PER_S), callback, *arguments)

    def read_clock_ns(self) -> int:
        """Return the time for a thread that measures its own computation."""
        is_slow = self.slow_step_probability and self.rng.random() < self.slow_step_probability
        self.now_ns += self.rng.randrange(1_000_000, 4_000_000) if is_slow else CLOCK_READ_NS
        return self.now_ns

    def sleep(self, duration_s: float) -> None:
        """Block the current thread. Switching is expensive, so the thread continues if nothing else is due earlier."""
        end_ns = self.now_ns + math.ceil(duration_s * NS_PER_S)
        if self._events and self._events[0][0] > end_ns:
            self.now_ns = end_ns
        else:
            self.current.block(duration_s)

    def run(self, is_finished: Callable[[], bool]) -> None:
        """Process events until `is_finished` returns true or there is a failure."""
        events = self._events
        while not self.failures and not is_finished():
            if not events:
                raise Violation("every thread is blocked without a timeout")
            time_ns, _, callback, arguments = heapq.heappop(events)
            if time_ns > self.now_ns:
                self.now_ns = time_ns
            callback(*arguments)


class Process:
    """Threads that are paused and killed together.

    Attributes:
        on_exit: Called in order when the process ends, to release its sockets and locks.
        suspended_ns: The time for which its machine was suspended, which its monotonic clock does not count.
    """

    def __init__(self, kernel: Kernel, name: str) -> None:
        self.kernel = kernel
        self.name = name
        self.is_alive = True
        self.is_paused = False
        self.suspended_ns = 0
        self.on_exit: list[Callable[[], object]] = []
        self.threads: dict[int, Thread] = {}  # by id
        self.thread_ids = itertools.count(1)
        self.runnable_threads: list[Thread] = []  # those that were woken during a pause
        kernel.processes.append(self)

    def pause(self) -> None:
        """Stop running threads, like SIGSTOP."""
        self.is_paused = True

    def resume(self) -> None:
        """Continue after `pause`, with the threads in any order."""
        self.is_paused = False
        threads, self.runnable_threads = self.runnable_threads, []
        for thread in threads:
            thread.wake()

    def kill(self) -> None:
        """End the process without running any more of its code, like SIGKILL. Does not return to its own threads."""
        if self.is_alive:
            self.is_alive = False
            for callback in self.on_exit:
                callback()
        current = self.kernel.current
        if current is not None and current.process is self:
            current.block(None)


class Thread:
    """A thread that starts immediately. An exception that ends it fails the simulation."""

    native_id = None

    def __init__(self, process: Process, name: str, function: Callable[[], object]) -> None:
        self.process = process
        self.name = name
        self.id = next(process.thread_ids)
        self._kernel = process.kernel
        self._function = function
        self._greenlet = greenlet(self._run, self._kernel.greenlet)
        self._wait_number = 0  # identifies the current wait, so that the events of earlier ones are ignored
        # The interpreter keeps these for each operating system thread.
        self._running_loop: asyncio.AbstractEventLoop | None = None
        self._generator_hooks: tuple[object, ...] = (None, None)
        process.threads[self.id] = self
        self.wake()

    def is_alive(self) -> bool:
        return not self._greenlet.dead

    def block(self, timeout_s: float | None) -> None:
        """Block this thread until `wake` is called or the timeout expires. It must be the running thread."""
        if timeout_s is not None:
            self._kernel.call_later(timeout_s, self._resume, self._wait_number)
        # Since Python 3.14, the current task belongs to the operating system thread instead of the event loop.
        loop = asyncio._get_running_loop() if sys.version_info >= (3, 14) else None
        task = loop and asyncio.tasks._swap_current_task(loop, None)
        self._kernel.greenlet.switch()
        if task is not None:
            asyncio.tasks._swap_current_task(loop, task)

    def wake(self) -> None:
        """End the current wait after a random scheduling delay."""
        kernel = self._kernel
        kernel.call_at(kernel.now_ns + int(kernel.rng.random() * MAX_WAKEUP_NS), self._resume, self._wait_number)

    def _resume(self, wait_number: int) -> None:
        if wait_number != self._wait_number or not self.process.is_alive:
            return
        if self.process.is_paused:
            self.process.runnable_threads.append(self)
            return
        self._wait_number += 1
        self._kernel.current = self
        asyncio._set_running_loop(self._running_loop)
        sys.set_asyncgen_hooks(*self._generator_hooks)
        self._greenlet.switch()
        self._running_loop, self._generator_hooks = asyncio._get_running_loop(), sys.get_asyncgen_hooks()
        asyncio._set_running_loop(None)
        self._kernel.current = None

    def _run(self) -> None:
        try:
            self._function()
        except BaseException as failure:
            failure.add_note(f"in thread {self.name!r} of {self.process.name}")
            self._kernel.failures.append(failure)
        del self.process.threads[self.id], self._function


class WaitQueue:
    """Threads that wait for a condition."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._threads: list[Thread] = []

    def wait_until(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Block the current thread until the condition is true or the timeout has expired. Return the condition."""
        kernel = self._kernel
        deadline_ns = None if timeout_s is None else kernel.now_ns + math.ceil(timeout_s * NS_PER_S)
        while not condition():
            if deadline_ns is not None and kernel.now_ns >= deadline_ns:
                return False
            thread = kernel.current
            self._threads.append(thread)
            thread.block(None if deadline_ns is None else (deadline_ns - kernel.now_ns) / NS_PER_S)
            self._threads.remove(thread)
        return True

    def notify_all(self) -> None:
        """Make the waiting threads check their conditions again."""
        for thread in self._threads:
            thread.wake()


def build_os_error(code: int, *path: str) -> OSError:
    return OSError(code, os.strerror(code), *path)
