"""An embedded broker for applications and tests.

Use `with EmbeddedBroker() as broker:` and connect to `broker.bootstrap_servers`. By default the broker runs in a child
process with a temporary data directory. Broker code is imported only at startup, so importing this module is cheap.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Self

from odradek.testing._awaitable import awaitable
from odradek.testing._cleanup import CleanupGuard
from odradek.testing._process import ProcessRunner
from odradek.testing._time import Duration
from odradek.testing.base import LOG_DIR_KEYS, STORE_URL_KEY, AsyncKafka, EmbeddedKafka, Node
from odradek.testing.records import ConfigValue, Topic, format_config

START_TIMEOUT_S = 30.0
CREATE_TOPICS_KEY = "odradek.create.topics"
TIERED_DEFAULTS = {
    "remote.log.storage.system.enable": "true",
    "remote.log.manager.task.interval.ms": "100",
    "log.initial.task.delay.ms": "0",
    "log.retention.check.interval.ms": "100",
}


class EmbeddedBroker(EmbeddedKafka):
    """A broker on the loopback interface. Use it as a context manager, or call `start` and `close`.

    Args:
        config: Kafka broker configs. Properties files and KAFKA_* environment variables are ignored.
        topics: Topic names or `Topic` objects. Each startup creates those that do not exist.
        data_dir: Log directory, which may contain existing data and is kept after `close`. None uses a temporary
            directory.
        port: Listener port. 0 picks a free port, which stays the same across restarts. Ignored if `config` sets
            listeners, which is used as given, or advertised.listeners, whose ports are then bound on loopback.
        secure: Require TLS and SASL, with a generated certificate, and enforce ACLs. Connect with the settings from
            `admin` or `add_user`. If `config` sets listeners, the first one must be named SASL_SSL.
        tiered: Enable tiered storage on a temporary `file://` store, with retention checks every 100 ms. To keep the
            data after `close`, also set odradek.object.store.url in `config`.
        schema_registry: True starts the built-in registry at `schema_registry_url`. A URL selects an external one.
        in_process: Run in a thread of this process instead of a child process.

    Raises:
        ValueError: data_dir is combined with log.dirs or log.dir, or a kept log directory with a temporary store, or a
            topic name is invalid.
        BrokerFailed: The platform is Windows.
    """

    def __init__(
        self,
        config: Mapping[str, ConfigValue] | None = None,
        *,
        topics: Iterable[str | Topic] = (),
        data_dir: str | os.PathLike[str] | None = None,
        port: int = 0,
        secure: bool = False,
        tiered: bool = False,
        schema_registry: bool | str = False,
        in_process: bool = False,
        start_timeout_s: Duration = START_TIMEOUT_S,
    ) -> None:
        super().__init__(
            config, topics=topics, secure=secure, schema_registry=schema_registry, start_timeout_s=start_timeout_s
        )
        if declared := [_format_topic(topic) for topic in self._topics]:
            self._config[CREATE_TOPICS_KEY] = " ".join([self._config.get(CREATE_TOPICS_KEY, ""), *declared])
        if data_dir is not None and any(name in self._config for name in LOG_DIR_KEYS):
            raise ValueError("data_dir and log.dirs are mutually exclusive")
        keeps_data = data_dir is not None or any(name in self._config for name in LOG_DIR_KEYS)
        if tiered and keeps_data and STORE_URL_KEY not in self._config:
            raise ValueError(f"with data_dir or log.dirs, tiered=True needs {STORE_URL_KEY}")
        self._requested_data_dir = Path(data_dir).absolute() if data_dir is not None else None
        self._requested_port = port
        self._is_tiered = tiered
        self._in_process = in_process
        self._guard: CleanupGuard | None = None

    @property
    def aio(self) -> AsyncBroker:
        """The blocking methods as coroutines, as in `await broker.aio.read("orders")`."""
        return AsyncBroker(self)

    @property
    def data_dir(self) -> Path:
        """The first log directory."""
        self._ensure_initialized()
        name = next(name for name in LOG_DIR_KEYS if name in self._properties)
        return Path(self._properties[name].split(",")[0])

    @property
    def pid(self) -> int:
        """The id of the process that runs the broker.

        Raises:
            BrokerFailed: The broker has not been started, or has been stopped.
        """
        return self._list_started()[0].runner.pid or os.getpid()

    # --- lifecycle ---

    def start(self) -> Self:
        """Start the broker and wait until it accepts requests.

        Returns:
            This broker.

        Raises:
            BrokerFailed: Startup failed or timed out, or the broker is already started.
        """
        self._ensure_initialized()
        self._warn(self._start_node(self._nodes[0]))
        return self

    def stop(self) -> None:
        """Shut down gracefully, as on SIGTERM, and keep the data for the next `start`.

        Raises:
            BrokerFailed: The broker did not shut down cleanly.
        """
        self.faults.clear()
        self._close_schema_helper()
        for node in self._nodes:
            node.stop()

    def kill(self) -> None:
        """Simulate a crash with SIGKILL. The next `start` runs log recovery.

        Raises:
            BrokerFailed: The broker runs in-process.
        """
        for node in self._nodes:
            if node.startup_info is not None:
                node.kill()
        self.faults.clear()  # afterwards, so that the crash loses the delayed requests
        self._close_schema_helper()

    def restart(self) -> None:
        """Stop the broker if it is running, then start it with the same data and port.

        Raises:
            BrokerFailed: Shutdown or startup failed.
        """
        self.stop()
        self.start()

    def close(self) -> None:
        """Stop the broker, release its ports and delete its temporary directory.

        Raises:
            BrokerFailed: The broker did not shut down cleanly.
        """
        try:
            self.stop()
        finally:
            self._release()
            if self._guard is not None:
                self._guard.cancel()

    # --- internals ---

    def _ensure_initialized(self) -> None:
        """Call `_initialize` unless it has run since the last `close`.

        If it fails, release the directory and ports, so that `start` can be retried.
        """
        if self._temp_dir is None:
            try:
                self._initialize()
            except BaseException:
                self.close()
                raise

    def _initialize(self) -> None:
        """Create the temporary directory, reserve the ports, and build the broker config and the runner."""
        directory, properties = self._create_temp_dir(), {}
        with suppress(FileNotFoundError):  # a minimal container has no shell
            self._guard = CleanupGuard(signal.SIGKILL, directory)
        if self._is_tiered:
            (store := directory / "store").mkdir()
            properties.update({**TIERED_DEFAULTS, STORE_URL_KEY: store.as_uri()})
        if not any(name in self._config for name in LOG_DIR_KEYS):
            properties["log.dirs"] = str(self._requested_data_dir or directory / "data")
        log_path = directory / "broker.log"
        runner = (
            import_module("odradek.testing._in_process").ThreadRunner() if self._in_process else ProcessRunner(log_path)
        )
        self._nodes = [Node("the broker", runner, self._build_properties(properties, self._requested_port), log_path)]


class AsyncBroker(AsyncKafka):
    """The type of `EmbeddedBroker.aio`."""

    start = awaitable(EmbeddedBroker.start)
    stop = awaitable(EmbeddedBroker.stop)
    kill = awaitable(EmbeddedBroker.kill)
    restart = awaitable(EmbeddedBroker.restart)


def _format_topic(topic: Topic) -> str:
    """Format an entry of odradek.create.topics, or raise ValueError if the name would be misread there."""
    if not re.fullmatch(r"[\w.-]+", topic.name):
        raise ValueError(f"invalid topic name {topic.name!r}")
    counts = "".join(f":{'' if count is None else count}" for count in (topic.partitions, topic.replication_factor))
    configs = "".join(f":{key}=[{text}]" for key, text in format_config(topic.config).items())
    return topic.name + counts.replace(":-1", ":").rstrip(":") + configs
