"""The Environment: everything that a broker takes from outside its process (docs/design/simulation.md)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from odradek._platform import memory_limit_bytes
from odradek.broker.background.cleaner.child import CleanerProcess, CleanerWorker
from odradek.broker.network.transport import SYSTEM_SOCKETS, Sockets
from odradek.broker.runtime.executors import Executors, Pool, RunInExecutor
from odradek.storage.env.clock import Clock, Rng, SystemClock, SystemRng, boot_time_s
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.env.threads import SYSTEM_THREADS, Threads

if TYPE_CHECKING:
    from odradek.broker.remote.backend import Backend
    from odradek.broker.schemas.interfaces import SchemaProcessor


class Environment:
    """The operating system and the real services. The simulator has a subclass that replaces every member.

    Only `server` uses this class. It gives each component the members that the component needs.

    The event loop on which a broker is created completes its environment. The loop provides timers, name resolution and
    outgoing connections, including those to PostgreSQL, so the simulator runs the real database driver.

    Attributes:
        lease_clock_s: Returns monotonic seconds that include the time for which the machine was suspended.
        memory_bytes: The container's limit or the machine's memory.
        create_file_system: Takes the arguments of `PosixFileSystem`.
    """

    def __init__(self) -> None:
        self.clock: Clock = SystemClock()
        self.lease_clock_s: Callable[[], float] = boot_time_s
        self.memory_bytes = memory_limit_bytes()
        self.rng: Rng = SystemRng()
        self.threads: Threads = SYSTEM_THREADS
        self.create_file_system: Callable[..., PosixFileSystem] = PosixFileSystem
        self.sockets: Sockets = SYSTEM_SOCKETS

    async def start_cleaner(self, run_in_executor: RunInExecutor) -> CleanerWorker:
        """Start a child process that compacts logs. See `CleanerProcess.start`."""
        return await CleanerProcess.start(run_in_executor)

    def create_schema_processor(self, executors: Executors) -> SchemaProcessor:
        """Return the pool of child processes that handle schemas. Close it before the executors."""
        from odradek.broker.schemas.pool import SchemaProcessPool  # a broker without a registry does not import it

        return SchemaProcessPool(partial(executors.run, Pool.DEDICATED))

    def open_store_backend(self, url: str) -> Backend:
        """Return the client of the object store at a valid odradek.object.store.url."""
        from odradek.broker.remote.store import open_backend  # a broker without a store does not import it

        return open_backend(url)
