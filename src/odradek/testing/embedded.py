"""An embedded broker for applications and tests.

Use `with EmbeddedBroker() as broker:` and connect to `broker.bootstrap_servers`. By default the broker runs in a child
process with a temporary data directory. Broker code is imported only at startup, so importing this module is cheap.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import warnings
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from types import TracebackType
from typing import Any, Protocol, Self, TypeVar

from odradek import _platform
from odradek.testing._messages import WAIT_TIMEOUT_S, BrokerFailed, FaultCommand, FaultStatus, StartupInfo
from odradek.testing._process import HOST, ProcessRunner, ReservedPort, child_environment
from odradek.testing.faults import Fault, Faults
from odradek.testing.records import ConfigValue, Data, Record, Topic, format_config
from odradek.testing.security import (
    ADMIN,
    ADMIN_MECHANISM,
    SECURITY_PROTOCOL,
    USER_MECHANISM,
    BrokerCredentials,
    ClientSettings,
    generate_password,
    write_properties,
)

__all__ = ["BrokerFailed", "ClientSettings", "EmbeddedBroker", "Fault", "Faults", "Record", "Topic"]

T = TypeVar("T")

LOG_TAIL_LINES = 40
START_TIMEOUT_S = 30.0
LOG_DIR_KEYS = ("log.dirs", "log.dir")
LISTENER_KEYS = ("listeners", "advertised.listeners")
HTTP_LISTENER_KEY = "odradek.http.listener"
REGISTRY_LISTENER_KEY = "odradek.schema.registry.listener"
REGISTRY_URL_KEY = "odradek.schema.registry.url"
EMBEDDED_DEFAULTS = {"group.initial.rebalance.delay.ms": "100"}
"""Defaults that differ from those of `odradek serve`: a short delay lets consumers share their first rebalance."""
CREATE_TOPICS_KEY = "odradek.create.topics"
STORE_URL_KEY = "odradek.object.store.url"
TIERED_DEFAULTS = {
    "remote.log.storage.system.enable": "true",
    "remote.log.manager.task.interval.ms": "100",
    "log.initial.task.delay.ms": "0",
    "log.retention.check.interval.ms": "100",
}


class _Runner(Protocol):
    """Runs the broker in a child process or a thread."""

    @property
    def pid(self) -> int: ...

    @property
    def is_running(self) -> bool: ...

    def start(self, properties: Mapping[str, str], timeout_s: float) -> StartupInfo: ...

    def execute(self, command: FaultCommand) -> FaultStatus: ...

    def stop(self) -> None: ...

    def kill(self) -> None: ...


class EmbeddedBroker:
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
        start_timeout_s: Maximum time to wait for startup, in seconds.

    Attributes:
        faults: Injects errors, delays, disconnects and lost responses.

    Raises:
        ValueError: data_dir is combined with log.dirs or log.dir, or a kept log directory with a temporary store, or a
            topic name is invalid.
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
        start_timeout_s: float = START_TIMEOUT_S,
    ) -> None:
        self._config = format_config(config or {})
        if isinstance(topics, str | Mapping):  # iteration would yield characters, or lose the values
            raise TypeError("topics must be a list of names or Topic objects")
        if declared := [_format_topic(topic) for topic in topics]:
            self._config[CREATE_TOPICS_KEY] = " ".join([self._config.get(CREATE_TOPICS_KEY, ""), *declared])
        self.faults = Faults(self._execute_fault_command)
        if data_dir is not None and any(name in self._config for name in LOG_DIR_KEYS):
            raise ValueError("data_dir and log.dirs are mutually exclusive")
        keeps_data = data_dir is not None or any(name in self._config for name in LOG_DIR_KEYS)
        if tiered and keeps_data and STORE_URL_KEY not in self._config:
            raise ValueError(f"with data_dir or log.dirs, tiered=True needs {STORE_URL_KEY}")
        self._requested_data_dir = Path(data_dir).absolute() if data_dir is not None else None
        self._requested_port = port
        self._is_secure = secure
        self._is_tiered = tiered
        self._schema_registry = schema_registry
        self._in_process = in_process
        self._start_timeout_s = start_timeout_s
        # Set by the first start and cleared by close.
        self._temp_dir: Path | None = None
        self._temp_dir_finalizer: weakref.finalize[Any, Any] | None = None
        self._reserved_ports: list[ReservedPort] = []
        self._properties: dict[str, str] = {}
        self._credentials: BrokerCredentials | None = None
        self._schema_helper: Any = None
        self._runner: _Runner
        self._startup_info_or_none: StartupInfo | None = None  # None before start and after stop

    # --- properties ---

    @property
    def bootstrap_servers(self) -> str:
        """The bootstrap address for clients: "127.0.0.1:<port>".

        Raises:
            BrokerFailed: The broker has not been started, or has been stopped.
        """
        return self._startup_info.bootstrap_servers

    @property
    def http_url(self) -> str:
        """The base URL of /metrics, /readyz and the console, or "" if HTTP is disabled.

        Raises:
            BrokerFailed: The broker has not been started, or has been stopped.
        """
        port = self._startup_info.http_port
        return "" if port is None else f"http://{HOST}:{port}"

    @property
    def schema_registry_url(self) -> str:
        """The base URL of the built-in or external schema registry, or "" if there is none.

        Raises:
            BrokerFailed: The broker has not been started, or has been stopped.
        """
        if (port := self._startup_info.schema_registry_port) is None:
            return self._properties.get(REGISTRY_URL_KEY, "")
        uses_tls = self._properties.get("odradek.http.ssl.enable", "").lower() == "true"
        return f"{'https' if uses_tls else 'http'}://{HOST}:{port}"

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
        return (self._startup_info and self._runner.pid) or os.getpid()

    @property
    def is_running(self) -> bool:
        """Whether the broker is running. False also after it has exited unexpectedly."""
        return self._startup_info_or_none is not None and self._runner.is_running

    @property
    def log_text(self) -> str:
        """The broker's log messages since the first start.

        Empty with `in_process=True`, where the messages go to the application's logging handlers.
        """
        if self._temp_dir is None:
            return ""
        path = self._temp_dir / "broker.log"
        return path.read_text(errors="replace") if path.exists() else ""

    # --- topics and records ---

    def create_topic(
        self, name: str, partitions: int | None = None, *, config: Mapping[str, ConfigValue] | None = None
    ) -> None:
        """Create a topic.

        Args:
            name: The topic name.
            partitions: The partition count. None uses the broker's num.partitions.
            config: Topic configs, such as {"cleanup.policy": "compact"}.

        Raises:
            BrokerFailed: The broker is not running, the topic exists, or an argument is invalid.
        """
        with self._connect() as client:
            client.create_topic(Topic(name, partitions, config=config or {}))

    def produce(self, topic: str, *records: Record | Data) -> list[Record]:
        """Append records and wait until they are acknowledged.

        Args:
            topic: The topic, which is created if it is missing and auto.create.topics.enable is true.
            *records: Values, or `Record` objects for keys, headers, partitions and timestamps.

        Returns:
            The records in the order given, with their partitions, offsets and timestamps.

        Raises:
            BrokerFailed: The broker is not running or rejected a record. Other records may have been appended.
        """
        normalized = [record if isinstance(record, Record) else Record(record) for record in records]
        with self._connect() as client:
            produced: list[Record] = client.produce(topic, normalized)
        return produced

    def read(
        self, topic: str, *, at_least: int = 0, timeout_s: float = WAIT_TIMEOUT_S, uncommitted: bool = False
    ) -> list[Record]:
        """Return all records of a topic that a consumer can see, ordered by partition and offset.

        Args:
            topic: The topic.
            at_least: Wait until the topic exists and has this many records.
            timeout_s: Maximum time to wait for them.
            uncommitted: Include the records of open and aborted transactions.

        Raises:
            TimeoutError: The topic has fewer records than `at_least`.
            BrokerFailed: The broker is not running, or the topic does not exist and `at_least` is 0.
        """
        with self._connect() as client:
            records: list[Record] = client.read(topic, at_least, timeout_s, uncommitted)
        return records

    def wait_for_group(self, group: str, topic: str, *more_topics: str, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        """Wait until a consumer group has committed offsets past all records that `read` would return now.

        Args:
            group: The group ID. The group need not exist yet.
            topic: A topic that the group consumes.
            *more_topics: Further topics.
            timeout_s: Maximum time to wait.

        Raises:
            TimeoutError: The group is still behind. The message lists the partitions and offsets.
            BrokerFailed: The broker is not running, or a topic does not exist.
        """
        with self._connect() as client:
            client.wait_for_group(group, (topic, *more_topics), timeout_s)

    # --- schemas ---

    def register_schema(
        self,
        subject: str,
        schema: str | dict[str, Any],
        schema_type: str = "AVRO",
        *,
        references: Mapping[str, str] | None = None,
    ) -> int:
        """Add a schema to a subject, and return the schema id.

        Args:
            subject: Usually the topic name followed by "-value" or "-key".
            schema: The text of the schema, or its parsed JSON.
            schema_type: "AVRO", "PROTOBUF" or "JSON".
            references: For each referenced type name or file, the subject whose latest version defines it.

        Raises:
            BrokerFailed: There is no registry, or the schema is invalid or incompatible.
        """
        schema_id: int = self._get_schema_helper().register(subject, schema, schema_type, references or {})
        return schema_id

    def encode(self, schema: str | int, value: object, *, message: str = "") -> bytes | None:
        """Convert a JSON value to a key or value in Confluent's wire format. None stays None.

        Args:
            schema: A schema id, or a subject for its latest version.
            value: Anything that `json.dumps` accepts.
            message: The name of a Protobuf message type other than the first.

        Raises:
            BrokerFailed: The schema does not exist, or the value does not match it.
        """
        data: bytes | None = self._get_schema_helper().encode(schema, [value], message)[0]
        return data

    def decode(self, data: bytes | None) -> Any:
        """Reverse `encode`, or raise BrokerFailed."""
        return self._get_schema_helper().decode([data])[0]

    def produce_values(self, topic: str, *values: object) -> list[Record]:
        """Encode values with the latest version of the subject TOPIC-value, and `produce` them."""
        return self.produce(topic, *self._get_schema_helper().encode(f"{topic}-value", values))

    def read_values(self, topic: str, *, at_least: int = 0, timeout_s: float = WAIT_TIMEOUT_S) -> list[Any]:
        """Return the decoded values of the records that `read` returns."""
        records = self.read(topic, at_least=at_least, timeout_s=timeout_s)
        values: list[Any] = self._get_schema_helper().decode([record.value for record in records])
        return values

    # --- users and ACLs ---

    @property
    def admin(self) -> ClientSettings:
        """The client settings of the super user "admin".

        Raises:
            BrokerFailed: The broker is not running or was created without `secure=True`.
        """
        address, credentials = self.bootstrap_servers, self._credentials
        if credentials is None:
            raise BrokerFailed("users and ACLs need EmbeddedBroker(secure=True)")
        return ClientSettings(address, ADMIN, credentials.admin_password, ADMIN_MECHANISM, credentials.ca_file)

    def add_user(self, name: str) -> ClientSettings:
        """Create a user without any permissions, or give an existing user a new password.

        Args:
            name: The user name.

        Returns:
            The user's client settings.

        Raises:
            BrokerFailed: The broker is not running, is not secure or rejected the name.
        """
        user = replace(self.admin, username=name, password=generate_password(), sasl_mechanism=USER_MECHANISM)
        credential_file = write_properties(user.ca_file.parent, {USER_MECHANISM: f"password={user.password}"})
        self._run_command("configs", "--alter", f"--user={name}", f"--add-config-file={credential_file}")
        return user

    def allow(
        self,
        user: str,
        *operations: str,
        topic: str | None = None,
        group: str | None = None,
        transactional_id: str | None = None,
        cluster: bool = False,
    ) -> None:
        """Add ACLs that allow a user some operations on each of the given resources. The name "*" matches all.

        Args:
            user: The user name.
            *operations: Operation names, such as "Read" and "Write". The default is "All".
            topic: A topic name.
            group: A group ID.
            transactional_id: A transactional ID.
            cluster: Whether the operations apply to the cluster resource.

        Raises:
            BrokerFailed: The broker is not running or not secure, or an operation does not apply to a resource.
        """
        resources = {"topic": topic, "group": group, "transactional-id": transactional_id}
        self._run_command(
            *("acls", "--add", f"--allow-principal=User:{user}"),
            *(f"--operation={operation}" for operation in operations),
            *(f"--{option}={name}" for option, name in resources.items() if name is not None),
            *(["--cluster"] if cluster else []),
        )

    # --- lifecycle ---

    def start(self) -> Self:
        """Start the broker and wait until it accepts requests.

        Returns:
            This broker.

        Raises:
            BrokerFailed: Startup failed or timed out, or the broker is already started.
        """
        if self._startup_info_or_none is not None:
            raise BrokerFailed("the broker is already started")
        self._ensure_initialized()
        try:
            self._startup_info_or_none = self._runner.start(self._properties, self._start_timeout_s)
        except BrokerFailed as failure:
            raise self._with_log_tail("did not start", failure) from failure.__cause__
        for warning in self._startup_info_or_none.warnings:
            warnings.warn(warning, stacklevel=2)
        return self

    def stop(self) -> None:
        """Shut down gracefully, as on SIGTERM, and keep the data for the next `start`.

        Raises:
            BrokerFailed: The broker did not shut down cleanly.
        """
        if self._startup_info_or_none is None:
            return
        self.faults.clear()
        self._close_schema_helper()
        self._startup_info_or_none = None
        try:
            self._runner.stop()
        except BrokerFailed as failure:
            raise self._with_log_tail("did not shut down cleanly", failure) from failure.__cause__

    def kill(self) -> None:
        """Simulate a crash with SIGKILL. The next `start` runs log recovery.

        Raises:
            BrokerFailed: The broker runs in-process.
        """
        if self._startup_info_or_none is not None:
            self.faults.clear()
            self._runner.kill()
            self._close_schema_helper()
            self._startup_info_or_none = None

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
            for port in self._reserved_ports:
                port.close()
            self._reserved_ports.clear()
            if self._temp_dir_finalizer is not None:
                self._temp_dir_finalizer()
            self._temp_dir = self._temp_dir_finalizer = self._credentials = None

    def __enter__(self) -> Self:
        try:
            return self.start()
        except BaseException:
            self.close()
            raise

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            self.close()
        except BrokerFailed as close_error:
            if exc is None:
                raise
            exc.add_note(str(close_error))  # do not mask the application's exception

    async def __aenter__(self) -> Self:
        """Start the broker without blocking the caller's event loop."""
        return await _run_in_thread(self.__enter__)

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await _run_in_thread(partial(self.__exit__, exc_type, exc, traceback))

    def __repr__(self) -> str:
        state = (
            self._startup_info_or_none.bootstrap_servers if self._startup_info_or_none is not None else "not running"
        )
        return f"<EmbeddedBroker {state}>"

    # --- internals ---

    @property
    def _startup_info(self) -> StartupInfo:
        if self._startup_info_or_none is None:
            raise BrokerFailed("the broker has not been started")
        return self._startup_info_or_none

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
        self._temp_dir = Path(tempfile.mkdtemp(prefix="odradek-"))
        self._temp_dir_finalizer = weakref.finalize(self, _remove_temp_dir, self._temp_dir, os.getpid())
        properties = dict(EMBEDDED_DEFAULTS)
        if self._is_secure:
            self._credentials = BrokerCredentials(self._temp_dir)
            properties.update(self._credentials.broker_properties())
        if self._is_tiered:
            (store := self._temp_dir / "store").mkdir()
            properties.update({**TIERED_DEFAULTS, STORE_URL_KEY: store.as_uri()})
        if not any(name in self._config for name in LOG_DIR_KEYS):
            properties["log.dirs"] = str(self._requested_data_dir or self._temp_dir / "data")
        if not any(name in self._config for name in LISTENER_KEYS):
            protocol = SECURITY_PROTOCOL if self._is_secure else "PLAINTEXT"
            properties["listeners"] = f"{protocol}://{HOST}:{self._requested_port or self._reserve_port()}"
        elif "listeners" not in self._config:  # the config loader would derive listeners on all interfaces
            properties["listeners"] = re.sub(r"://[^,]*:", f"://{HOST}:", self._config["advertised.listeners"])
        if HTTP_LISTENER_KEY not in self._config:
            properties[HTTP_LISTENER_KEY] = f"{HOST}:{self._reserve_port()}"
        if self._schema_registry is True:
            properties[REGISTRY_LISTENER_KEY] = f"{HOST}:{self._reserve_port()}"
        elif self._schema_registry:
            properties[REGISTRY_URL_KEY] = self._schema_registry
        if not _platform.CAN_REBIND_PORT:  # a reservation would make the broker's own bind fail
            for port in self._reserved_ports:
                port.close()
        self._properties = {**properties, **self._config}
        if self._is_secure and "super.users" in self._config:
            self._properties["super.users"] += f";{properties['super.users']}"
        self._runner = (
            import_module("odradek.testing._in_process").ThreadRunner()
            if self._in_process
            else ProcessRunner(self._temp_dir, self._temp_dir / "broker.log")
        )

    def _connect(self) -> AbstractContextManager[Any]:
        """Return a `HelperClient`. Its first use imports the protocol package, but no server code."""
        security = self.admin.java if self._is_secure else {}
        client: AbstractContextManager[Any] = import_module("odradek.testing._client").connect(
            self.bootstrap_servers, security
        )
        return client

    def _get_schema_helper(self) -> Any:
        """Return the `SchemaHelper`, which is kept while the broker runs because it has a child process."""
        if not (url := self.schema_registry_url):
            raise BrokerFailed("schemas need EmbeddedBroker(schema_registry=True)")
        if self._schema_helper is None:
            user_info = self._properties.get("odradek.schema.registry.basic.auth.user.info", "")
            ca_file = self._properties.get("odradek.schema.registry.ssl.ca.location", "")
            if self._is_secure and not self._properties.get(REGISTRY_URL_KEY):
                user_info, ca_file = f"{ADMIN}:{self.admin.password}", str(self.admin.ca_file)
            self._schema_helper = import_module("odradek.testing._schemas").SchemaHelper(url, user_info, ca_file)
        return self._schema_helper

    def _close_schema_helper(self) -> None:
        if self._schema_helper is not None:
            self._schema_helper.close()
            self._schema_helper = None

    def _execute_fault_command(self, command: FaultCommand) -> FaultStatus:
        if self._startup_info_or_none is None:
            raise BrokerFailed("the broker has not been started")
        return self._runner.execute(command)

    def _run_command(self, *arguments: str) -> None:
        """Run an `odradek` command as the administrator, in a child process so that no broker code is loaded here."""
        connection = ("--bootstrap-server", self.bootstrap_servers, "--command-config", str(self.admin.properties_file))
        command = [sys.executable, "-P", "-m", "odradek", *arguments, *connection]
        result = subprocess.run(command, env=child_environment(), capture_output=True, text=True, check=False)
        if result.returncode:
            raise BrokerFailed(result.stderr.strip())

    def _reserve_port(self) -> int:
        self._reserved_ports.append(ReservedPort())
        return self._reserved_ports[-1].number

    def _with_log_tail(self, summary: str, failure: BrokerFailed) -> BrokerFailed:
        """Build an error from a summary, its cause and the last lines of the broker log."""
        tail = "\n".join(self.log_text.splitlines()[-LOG_TAIL_LINES:])
        return BrokerFailed(f"the broker {summary}: {failure}" + (f"\n--- broker log tail ---\n{tail}" if tail else ""))


async def _run_in_thread(call: Callable[[], T]) -> T:
    """Run a blocking call in a thread. Imports asyncio lazily, as synchronous users do not need it."""
    result: T = await import_module("asyncio").to_thread(call)
    return result


def _format_topic(topic: str | Topic) -> str:
    """Format an entry of odradek.create.topics, or raise ValueError if the name would be misread there."""
    if isinstance(topic, str):
        topic = Topic(topic)
    if not re.fullmatch(r"[\w.-]+", topic.name):
        raise ValueError(f"invalid topic name {topic.name!r}")
    partitions = "" if topic.partitions is None else f":{topic.partitions}"
    return topic.name + partitions + "".join(f":{key}=[{text}]" for key, text in format_config(topic.config).items())


def _remove_temp_dir(temp_dir: Path, owner_pid: int) -> None:
    """Delete the temporary directory, unless called in a fork of the owning process."""
    if os.getpid() == owner_pid:
        with suppress(OSError):  # at exit, an unclosed in-process broker could otherwise create files meanwhile
            temp_dir = temp_dir.rename(temp_dir.with_suffix(".deleted"))
        shutil.rmtree(temp_dir, ignore_errors=True)
