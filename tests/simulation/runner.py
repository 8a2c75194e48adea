"""Runs each simulation in a forked process, so that it starts from the same state and leaves nothing behind."""

from __future__ import annotations

import faulthandler
import fcntl
import importlib
import logging
import os
import pickle
import pkgutil
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from odradek import _platform
from odradek.protocol.codec import serde
from tests.simulation.runtime.database import SERVER_SETTINGS
from tests.simulation.runtime.timeline import Event
from tests.simulation.simulation import Simulation
from tests.support.services.postgres import Postgres

REAL_TIMEOUT_S = 600.0
"""Ends a simulation that hangs. A large one needs 30 CPU seconds, and may get a tenth of a core in a test run."""
_PRELOADED_PACKAGES = ("background", "cluster", "coordinator", "mirror", "remote", "server")


class Result(NamedTuple):
    """The outcome of a simulation. `failure` is a traceback, or None if it passed.

    `cpu_s` includes PostgreSQL.
    """

    seed: int
    failure: str | None
    digest: str
    node_count: int
    is_cluster: bool
    simulated_s: float
    cpu_s: float
    counts: Counter[str]
    events: list[Event]


class Runner:
    """Runs one simulation at a time, and owns the PostgreSQL server that they use. Close it afterwards."""

    def __init__(self) -> None:
        self._postgres: Postgres | None = None
        self._postgres_cpu_s = 0.0
        _platform.raise_fd_limit()  # the files of killed brokers stay open
        for name in _PRELOADED_PACKAGES:  # each simulation would otherwise import them again
            package = importlib.import_module(f"odradek.broker.{name}")
            for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
                if not module.name.endswith("cloud_backend"):
                    importlib.import_module(module.name)

    def close(self) -> None:
        if self._postgres is not None:
            self._postgres.close()

    def run(
        self,
        seed: int,
        scenario: Callable[[Simulation], Awaitable[None]],
        *,
        name: str = "",
        timeout_s: float = REAL_TIMEOUT_S,
    ) -> Result:
        """Run a scenario, and fail it if it takes more than `timeout_s` of real time.

        Simulations with the same seed and name use the same directory, so they wait for each other.
        """
        while True:
            with _claim_directory(f"{name}{seed}") as directory:
                data = _run_in_child(partial(self._simulate, seed, scenario, directory), timeout_s)
            if not data:
                failure = f"the simulator crashed, or ran for more than {timeout_s:g} s; see the standard error"
                return Result(seed, failure, "", 0, False, 0, 0, Counter(), [])
            result, codecs = pickle.loads(data)
            codecs.load()
            if result is not None:
                return (
                    result._replace(cpu_s=result.cpu_s + self._take_postgres_cpu_s()) if result.is_cluster else result
                )
            self._postgres = Postgres(SERVER_SETTINGS)
            self._postgres.start()
            self._take_postgres_cpu_s()

    def _take_postgres_cpu_s(self) -> float:
        """Return the CPU time of the sessions that have ended since the previous call. It is known only on Linux."""
        if self._postgres is None or not os.path.exists("/proc/self/stat"):
            return 0.0
        pid = (self._postgres.data_directory / "postmaster.pid").read_text().split()[0]
        ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
        previous_s, self._postgres_cpu_s = self._postgres_cpu_s, sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
        return self._postgres_cpu_s - previous_s

    def _simulate(self, seed: int, scenario: Callable[[Simulation], Awaitable[None]], directory: Path) -> Result | None:
        """Return None if the scenario needs PostgreSQL, which has not been started yet."""

        def get_postgres_port() -> int:
            if self._postgres is None:
                raise _PostgresNeeded
            return self._postgres.port

        failure = None
        simulation = Simulation(seed, str(directory), get_postgres_port)
        try:
            simulation.run(scenario)
        except _PostgresNeeded:
            return None
        except BaseException as error:
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            failure = "".join(traceback.format_exception(error, limit=-4, chain=False))
            simulation.timeline.record("simulator", f"failed with {type(error).__name__}", logging.ERROR)
        timeline = simulation.timeline
        return Result(
            seed=seed,
            failure=failure,
            digest=timeline.digest,
            node_count=len(simulation.nodes),
            is_cluster=simulation.is_cluster,
            simulated_s=simulation.now_s,
            cpu_s=time.process_time(),
            counts=timeline.counts,
            events=timeline.events,
        )


class _PostgresNeeded(Exception):
    pass


class _Codecs(NamedTuple):
    """The message codecs that a simulation has built on first use. Later ones inherit them from the runner."""

    client_modules: list[str]
    decoders: list[tuple[type, int]]
    encoders: list[tuple[type, int]]

    @classmethod
    def find(cls) -> _Codecs:
        return cls([name for name in sys.modules if name.startswith("kio.")], [*serde._decoders], [*serde._encoders])

    def load(self) -> None:
        for name in self.client_modules:
            importlib.import_module(name)
        for key in self.decoders - serde._decoders.keys():
            serde.get_decoder(*key)
        for key in self.encoders - serde._encoders.keys():
            serde.get_encoder(*key)


def _run_in_child(simulate: Callable[[], Result | None], timeout_s: float) -> bytes:
    """Return the pickled result and codecs, or nothing if the child has crashed."""
    read_fd, write_fd = os.pipe()
    sys.stdout.flush()  # or the child would repeat the buffered output
    if not (pid := os.fork()):
        try:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            faulthandler.dump_traceback_later(timeout_s, exit=True, file=2)
            data = pickle.dumps((simulate(), _Codecs.find()))
            sys.stdout.flush()  # for `print` calls that were added to investigate a failure
            with open(write_fd, "wb") as pipe:
                pipe.write(data)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    try:
        os.close(write_fd)
        with open(read_fd, "rb") as pipe:
            return pipe.read()
    finally:
        os.kill(pid, signal.SIGKILL)  # it is still running if the runner was interrupted
        os.waitpid(pid, 0)


@contextmanager
def _claim_directory(name: str) -> Iterator[Path]:
    """Lock a directory. Paths appear in requests and logs, so they must be the same in each run of a seed."""
    root = Path("/dev/shm" if os.path.isdir("/dev/shm") else tempfile.gettempdir()).resolve()
    directory = root / f"odradek-simulation-{os.getuid():010d}" / name
    directory.parent.mkdir(mode=0o700, exist_ok=True)
    lock_path = directory.with_suffix(".lock")
    while True:
        with open(lock_path, "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not os.fstat(lock.fileno()).st_nlink:  # the previous owner has deleted it
                continue
            shutil.rmtree(directory, ignore_errors=True)
            try:
                yield directory
            finally:
                shutil.rmtree(directory, ignore_errors=True)
                lock_path.unlink()
            return
