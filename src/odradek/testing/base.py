"""The base class of `EmbeddedBroker` and `EmbeddedCluster`, with the test helpers, fault injection and clock."""

from __future__ import annotations

import json
import math
import os
import re
import shutil
import subprocess
import sys
import tempfile
import warnings
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from types import TracebackType
from typing import Any, Protocol, Self

from odradek import _platform
from odradek._json import serialize_json
from odradek.testing._awaitable import AsyncView, awaitable, run_in_thread
from odradek.testing._messages import (
    HELPER_CLIENT_ID,
    WAIT_TIMEOUT_S,
    BrokerFailed,
    Command,
    CommandResult,
    Compact,
    ExpireMember,
    SetClock,
    StartRequest,
    StartupInfo,
)
from odradek.testing._process import HOST, ReservedPort, child_environment
from odradek.testing._time import Duration, to_seconds, wall_clock_ms
from odradek.testing.faults import Faults
from odradek.testing.records import ConfigValue, Data, GroupMember, Record, Topic, format_config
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

LOG_TAIL_LINES = 40
LOG_DIR_KEYS = ("log.dirs", "log.dir")
LISTENER_KEYS = ("listeners", "advertised.listeners")
HTTP_LISTENER_KEY = "odradek.http.listener"
REGISTRY_LISTENER_KEY = "odradek.schema.registry.listener"
REGISTRY_URL_KEY = "odradek.schema.registry.url"
EMBEDDED_DEFAULTS = {
    "group.initial.rebalance.delay.ms": "100",
    "odradek.log.journal.enable": "false",
    "odradek.deleted.topic.retention.ms": "0",
}
"""Defaults that differ from those of `odradek serve`: a short delay lets consumers share their first rebalance,
and test data need not survive a power failure or the deletion of its topic."""
STORE_URL_KEY = "odradek.object.store.url"
POSTGRES_URL_KEY = "odradek.cluster.postgres.url"
RETENTION_INTERVAL_KEY = "log.retention.check.interval.ms"
FIRST_RETENTION_DELAY_MS = 300_000
"""After `advance_clock`, new records of clients look old. A periodic check must not delete them during the test."""

_MAX_CLOCK_OFFSET_S = 1_000 * 365 * 86_400
"""Keeps the clock within the range of `datetime`."""


class _Runner(Protocol):
    """Runs the broker in a child process or a thread."""

    @property
    def pid(self) -> int: ...

    @property
    def is_running(self) -> bool: ...

    def start(self, request: StartRequest, timeout_s: float) -> StartupInfo: ...

    def execute(self, command: Command) -> CommandResult: ...

    def stop(self) -> None: ...

    def kill(self) -> None: ...


class Node:
    """One broker, which keeps its config and its log file across restarts."""

    def __init__(self, name: str, runner: _Runner, properties: dict[str, str], log_path: Path) -> None:
        self.name = name
        self.runner = runner
        self.properties = properties
        self.startup_info: StartupInfo | None = None  # None before start and after stop
        self._log_path = log_path

    @property
    def is_running(self) -> bool:
        """Whether the broker has started and has not exited."""
        return self.startup_info is not None and self.runner.is_running

    def read_log(self) -> str:
        """Return the log messages of all runs."""
        return self._log_path.read_text(errors="replace") if self._log_path.exists() else ""

    def read_log_tail(self) -> str:
        """Return the last log messages."""
        return "\n".join(self.read_log().splitlines()[-LOG_TAIL_LINES:])

    def start(self, request: StartRequest, timeout_s: float) -> StartupInfo:
        """Start the broker, or raise BrokerFailed."""
        if self.startup_info is not None:
            raise BrokerFailed(f"{self.name} is already started")
        try:
            self.startup_info = self.runner.start(request, timeout_s)
        except BrokerFailed as failure:
            raise self._with_log_tail("did not start", failure) from failure.__cause__
        return self.startup_info

    def execute(self, command: Command) -> None:
        """Execute a command, or raise ValueError or BrokerFailed."""
        result = self.runner.execute(command)
        if result.error is not None:
            raise ValueError(result.error) if result.is_invalid else self._with_log_tail("failed", result.error)

    def stop(self) -> None:
        """Stop the broker if it was started, and raise BrokerFailed unless it exits cleanly."""
        if self.startup_info is not None:
            self.startup_info = None
            try:
                self.runner.stop()
            except BrokerFailed as failure:
                raise self._with_log_tail("did not shut down cleanly", failure) from failure.__cause__

    def kill(self) -> None:
        """Kill the broker's process, if there is one."""
        self.runner.kill()
        self.startup_info = None

    def _with_log_tail(self, summary: str, cause: object) -> BrokerFailed:
        tail = self.read_log_tail()
        return BrokerFailed(f"{self.name} {summary}: {cause}" + (f"\n--- broker log tail ---\n{tail}" if tail else ""))


class EmbeddedKafka(ABC):
    """The base class of `EmbeddedBroker` and `EmbeddedCluster`, which describe the arguments.

    In a cluster, the HTTP and schema registry URLs are those of the first running broker.

    Attributes:
        faults: Injects errors, delays, disconnects and lost responses.
        is_shared: Whether several tests use this instance, so that `advance_clock` is refused.
    """

    def __init__(
        self,
        config: Mapping[str, ConfigValue] | None,
        *,
        topics: Iterable[str | Topic],
        secure: bool,
        schema_registry: bool | str,
        start_timeout_s: Duration,
    ) -> None:
        if _platform.UNSUPPORTED_REASON:
            raise BrokerFailed(_platform.UNSUPPORTED_REASON)
        if isinstance(topics, str | Mapping):  # iteration would yield characters, or lose the values
            raise TypeError("topics must be a list of names or Topic objects")
        self._config = format_config(config or {})
        self._topics = [Topic(topic) if isinstance(topic, str) else topic for topic in topics]
        self._is_secure = secure
        self._schema_registry = schema_registry
        self._start_timeout_s = to_seconds(start_timeout_s)
        self.faults = Faults(self._execute, self._get_temp_dir)
        self.is_shared = False
        # Set by the first start and cleared by close.
        self._nodes: list[Node] = []
        self._temp_dir: Path | None = None
        self._temp_dir_finalizer: weakref.finalize[Any, Any] | None = None
        self._reserved_ports: list[ReservedPort] = []
        self._credentials: BrokerCredentials | None = None
        self._schema_helper: Any = None
        self._clock_offset_ms = 0
        self._min_producer_id = 0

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
    def aio(self) -> AsyncKafka:
        """The blocking methods as coroutines, as in `await kafka.aio.read("orders")`."""
        return AsyncKafka(self)

    @property
    def is_running(self) -> bool:
        """Whether a broker is running. False also after it has exited unexpectedly."""
        return any(node.is_running for node in self._nodes)

    @property
    def log_text(self) -> str:
        """The log messages since the first start, one broker after the other.

        Empty with `in_process=True`, where the messages go to the application's logging handlers.
        """
        return "".join(node.read_log() for node in self._nodes)

    # --- topics and records ---

    def create_topic(
        self,
        name: str,
        partitions: int | None = None,
        *,
        replication_factor: int | None = None,
        config: Mapping[str, ConfigValue] | None = None,
    ) -> None:
        """Create a topic.

        Args:
            partitions: The partition count. None uses the broker's num.partitions.
            replication_factor: Any value is accepted, and capped at the number of brokers. None uses the default.
            config: Topic configs, such as {"cleanup.policy": "compact"}.

        Raises:
            BrokerFailed: The broker is not running, the topic exists, or an argument is invalid.
        """
        with self._connect() as client:
            client.create_topic(Topic(name, partitions, replication_factor=replication_factor, config=config or {}))
        self._settle()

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
            produced: list[Record] = client.produce(topic, normalized, self.now_ms)
        return produced

    def read(
        self, topic: str, *, at_least: int = 0, timeout_s: Duration = WAIT_TIMEOUT_S, uncommitted: bool = False
    ) -> list[Record]:
        """Return all records of a topic that a consumer can see, ordered by partition and offset.

        Args:
            at_least: Wait until the topic exists and has this many records.
            timeout_s: Maximum time to wait for them.
            uncommitted: Include the records of open and aborted transactions.

        Raises:
            TimeoutError: The topic has fewer records than `at_least`.
            BrokerFailed: The broker is not running, or the topic does not exist and `at_least` is 0.
        """
        with self._connect(timeout_s) as client:
            records: list[Record] = client.read(topic, at_least, to_seconds(timeout_s), uncommitted)
        return records

    def produce_json(self, topic: str, *values: Any, key: Data | Callable[[Any], Data] = None) -> list[Record]:
        """Encode values as JSON, and `produce` them.

        Args:
            *values: Anything that `json.dumps` accepts. None is a tombstone.
            key: The key of all records, or a function that returns the key of a value.
        """
        texts = ((v, None if v is None else serialize_json(v, json.JSONEncoder())) for v in values)
        records = (Record(text, key=key(v) if callable(key) else key) for v, text in texts)
        return self.produce(topic, *records)

    def read_json(self, topic: str, *, at_least: int = 0, timeout_s: Duration = WAIT_TIMEOUT_S) -> list[Any]:
        """Return the parsed values of the records that `read` returns."""
        return [record.json() for record in self.read(topic, at_least=at_least, timeout_s=timeout_s)]

    # --- groups ---

    def committed_offsets(self, group: str) -> dict[tuple[str, int], int]:
        """Return a group's committed offsets by (topic, partition). The result is empty for an unknown group."""
        with self._connect() as client:
            return dict(client.committed_offsets(group))

    def wait_for_stable_group(
        self, group: str, *, members: int | None = None, timeout_s: Duration = WAIT_TIMEOUT_S
    ) -> list[GroupMember]:
        """Wait until a consumer, share or streams group has members and is not rebalancing.

        Args:
            group: The group ID. The group need not exist yet.
            members: The exact number of members to wait for. A group is also stable before its next member joins.

        Returns:
            The members and their assignments, ordered by client ID.

        Raises:
            TimeoutError: The group is not stable. The message has its state and its number of members.
        """
        if members is not None and members < 1:
            raise ValueError("members must be at least 1")
        with self._connect(timeout_s) as client:
            return list(client.wait_for_stable_group(group, members, to_seconds(timeout_s)))

    def wait_for_group(self, group: str, topic: str, *more_topics: str, timeout_s: Duration = WAIT_TIMEOUT_S) -> None:
        """Wait until a consumer group has committed offsets past all records that `read` would return now.

        Args:
            group: The group ID. The group need not exist yet.
            topic: A topic that the group consumes.

        Raises:
            TimeoutError: The group is still behind. The message lists the partitions and offsets.
            BrokerFailed: The broker is not running, or a topic does not exist.
        """
        with self._connect(timeout_s) as client:
            client.wait_for_group(group, (topic, *more_topics), to_seconds(timeout_s))

    def expire_member(self, group: str, member: GroupMember | str | None = None) -> list[GroupMember]:
        """Remove a member from a consumer, share or streams group, as if its session had timed out.

        A client that is still running loses its partitions at its next heartbeat, and joins again.

        Args:
            member: A member, a member ID, or a client ID for all members that have it. None selects all members.

        Returns:
            The removed members, with their last assignments.

        Raises:
            ValueError: The group has no such member. The message lists its members.
        """
        wanted = member.member_id if isinstance(member, GroupMember) else member
        with self._connect() as client:
            _, members = client.describe_group(group)
        if not (selected := [each for each in members if wanted in (None, each.member_id, each.client_id)]):
            choices = ", ".join(f"{each.member_id} (client ID {each.client_id})" for each in members)
            problem = f"has no member {wanted}; its members are {choices}" if members else "has no members"
            raise ValueError(f"group {group} {problem}")
        for each in selected:
            self._execute(ExpireMember(group, each.member_id))
        return selected

    # --- time, retention and compaction ---

    @property
    def now_ms(self) -> int:
        """The broker's wall clock time in epoch milliseconds."""
        return wall_clock_ms() + self._clock_offset_ms

    def advance_clock(self, duration: Duration) -> None:
        """Move the wall clock of all brokers forward. It keeps running, and stays ahead across restarts.

        Before the call returns, due scheduled records are delivered, timed-out transactions are aborted, and expired
        offsets and producers are removed. So are the expired records of topics with strict retention. The record
        locks of share groups also expire. Connections, group sessions and the clocks of clients are not affected.

        Args:
            duration: A timedelta, or a number of seconds.

        Raises:
            ValueError: The duration is negative, or would put the clock more than 1,000 years ahead.
            BrokerFailed: No broker is running, or other tests share it.
        """
        seconds = to_seconds(duration)
        if not 0 <= seconds <= _MAX_CLOCK_OFFSET_S - self._clock_offset_ms / 1000:
            raise ValueError("duration (in seconds) must not be negative or put the clock over 1,000 years ahead")
        if self.is_shared:
            raise BrokerFailed("advance_clock would affect other tests; use the fixture fresh_kafka_broker")
        self._ensure_available()
        self._clock_offset_ms += round(seconds * 1000)
        self._execute(SetClock(self._clock_offset_ms))

    def run_retention(self, topic: str) -> None:
        """Delete all records that retention.ms and retention.bytes allow to delete, as if each batch were a segment.

        Raises:
            BrokerFailed: The topic does not exist, or its cleanup.policy does not include `delete`.
        """
        self._ensure_available()
        with self._connect() as client:
            client.run_retention(topic, self.now_ms)

    def run_compaction(self, topic: str) -> None:
        """Compact a topic, including its active segments and whatever its dirty ratio.

        Open transactions and min.compaction.lag.ms still protect records. The first compaction keeps a tombstone.
        A compaction that runs at least delete.retention.ms later removes it.

        Raises:
            BrokerFailed: The topic does not exist, or its cleanup.policy does not include `compact`.
        """
        self._ensure_available()
        with self._connect() as client:
            client.require_cleanup_policy(topic, "compact")
        self._execute(Compact(topic))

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
            value: JSON data, which may also contain dates, times, decimals, UUIDs, enums and bytes.
            message: The name of a Protobuf message type other than the first.

        Raises:
            BrokerFailed: The schema does not exist, or the value does not match it.
        """
        data: bytes | None = self._get_schema_helper().encode(schema, [value], message)[0]
        return data

    def decode(self, data: bytes | None) -> Any:
        """Reverse `encode`, or raise BrokerFailed."""
        return self._get_schema_helper().decode([Record(data)])[0]

    def produce_values(self, topic: str, *values: object) -> list[Record]:
        """Encode values with the latest version of the subject TOPIC-value, and `produce` them."""
        return self.produce(topic, *self._get_schema_helper().encode(f"{topic}-value", values))

    def read_values(self, topic: str, *, at_least: int = 0, timeout_s: Duration = WAIT_TIMEOUT_S) -> list[Any]:
        """Return the decoded values of the records that `read` returns."""
        records = self.read(topic, at_least=at_least, timeout_s=timeout_s)
        values: list[Any] = self._get_schema_helper().decode(records)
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
            raise BrokerFailed("users and ACLs need secure=True")
        return ClientSettings(address, ADMIN, credentials.admin_password, ADMIN_MECHANISM, credentials.ca_file)

    def add_user(self, name: str) -> ClientSettings:
        """Create a user without any permissions, or give an existing user a new password.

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
            *operations: Operation names, such as "Read" and "Write". The default is "All".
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

    @abstractmethod
    def start(self) -> Self:
        """Start, and wait until requests are accepted."""

    @abstractmethod
    def close(self) -> None:
        """Stop, and delete all temporary data."""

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
        try:
            return await run_in_thread(self.start)
        except BaseException:  # includes a cancellation, after which the broker is running
            await run_in_thread(self.close)
            raise

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await run_in_thread(self.__exit__, exc_type, exc, traceback)

    def __repr__(self) -> str:
        addresses = ",".join(node.startup_info.bootstrap_servers for node in self._nodes if node.startup_info)
        return f"<{type(self).__name__} {addresses or 'not running'}>"

    # --- internals ---

    @property
    def _startup_info(self) -> StartupInfo:
        info = self._list_started()[0].startup_info
        assert info is not None
        return info

    @property
    def _properties(self) -> dict[str, str]:
        return self._nodes[0].properties

    def _list_started(self) -> list[Node]:
        if not (started := [node for node in self._nodes if node.startup_info is not None]):
            raise BrokerFailed("the broker has not been started, or has been stopped")
        return started

    def _get_temp_dir(self) -> Path:
        if self._temp_dir is None:
            raise BrokerFailed("the broker has not been started")
        return self._temp_dir

    def _create_temp_dir(self) -> Path:
        self._temp_dir = Path(tempfile.mkdtemp(prefix="odradek-"))
        self._temp_dir_finalizer = weakref.finalize(self, _remove_temp_dir, self._temp_dir, os.getpid())
        return self._temp_dir

    def _build_properties(
        self, defaults: Mapping[str, str], port: int = 0, *, has_peers: bool = False
    ) -> dict[str, str]:
        """Reserve the ports of one broker, and return its complete config."""
        properties = {**EMBEDDED_DEFAULTS, **defaults}
        if RETENTION_INTERVAL_KEY not in self._config:
            properties.setdefault("log.initial.task.delay.ms", str(FIRST_RETENTION_DELAY_MS))
        if self._is_secure:
            self._credentials = self._credentials or BrokerCredentials(self._get_temp_dir())
            properties.update(self._credentials.broker_properties())
            if has_peers:
                properties.update(self._credentials.peer_properties())
        if not any(name in self._config for name in LISTENER_KEYS):
            protocol = SECURITY_PROTOCOL if self._is_secure else "PLAINTEXT"
            properties["listeners"] = f"{protocol}://{HOST}:{port or self._reserve_port()}"
        elif "listeners" not in self._config:  # the config loader may derive listeners on all interfaces
            properties["listeners"] = re.sub(r"://[^,]*:", f"://{HOST}:", self._config["advertised.listeners"])
        if HTTP_LISTENER_KEY not in self._config:
            properties[HTTP_LISTENER_KEY] = f"{HOST}:{self._reserve_port()}"
        if self._schema_registry is True:
            properties[REGISTRY_LISTENER_KEY] = f"{HOST}:{self._reserve_port()}"
        elif self._schema_registry:
            properties[REGISTRY_URL_KEY] = self._schema_registry
        merged = {**properties, **self._config}
        if self._is_secure and "super.users" in self._config:
            merged["super.users"] += f";{properties['super.users']}"
        return merged

    def _start_node(self, node: Node) -> StartupInfo:
        if not _platform.CAN_REBIND_PORT:  # a reservation would make the broker's own bind fail
            for reserved in self._reserved_ports:
                reserved.close()
        request = StartRequest(
            node.properties,
            str(self._temp_dir),
            self._clock_offset_ms,
            self.faults._list_active(),
            self._min_producer_id,
        )
        return node.start(request, self._start_timeout_s)

    def _warn(self, info: StartupInfo) -> None:
        for warning in info.warnings:
            warnings.warn(warning, stacklevel=3)

    def _execute(self, command: Command) -> None:
        """Execute a command on all started brokers, even if it fails on one of them."""
        with ExitStack() as calls:
            for node in self._list_started():
                calls.callback(node.execute, command)

    def _ensure_available(self) -> None:
        """Make sure that a running broker leads every partition, or raise BrokerFailed."""
        self._list_started()

    def _settle(self) -> None:  # noqa: B027
        """Wait until all brokers have applied the latest metadata. A single broker does that before it responds."""

    def _release(self) -> None:
        """Release the ports and delete the temporary directory, after the brokers have stopped."""
        self._nodes, self._clock_offset_ms = [], 0
        self.faults.clear()
        self._close_schema_helper()
        while self._reserved_ports:
            self._reserved_ports.pop().close()
        if self._temp_dir_finalizer is not None:
            self._temp_dir_finalizer()
        self._temp_dir = self._temp_dir_finalizer = self._credentials = None

    def _connect(self, timeout_s: Duration = math.inf) -> AbstractContextManager[Any]:
        """Return a `HelperClient`. Its first use imports the protocol package, but no server code."""
        security = self.admin.java if self._is_secure else {}
        client: AbstractContextManager[Any] = import_module("odradek.testing._client").connect(
            self.bootstrap_servers, security, to_seconds(timeout_s)
        )
        return client

    def _get_schema_helper(self) -> Any:
        """Return the `SchemaHelper`, which is kept while the broker runs because it has a child process."""
        if not (url := self.schema_registry_url):
            raise BrokerFailed("schemas need schema_registry=True")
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

    def _run_command(self, *arguments: str) -> None:
        """Run an `odradek` command as the administrator, in a child process so that no broker code is loaded here."""
        config_file = write_properties(self._get_temp_dir(), {**self.admin.java, "client.id": HELPER_CLIENT_ID})
        connection = ("--bootstrap-server", self.bootstrap_servers, "--command-config", str(config_file))
        command = [sys.executable, "-P", "-m", "odradek", *arguments, *connection]
        result = subprocess.run(command, env=child_environment(), capture_output=True, text=True, check=False)
        if result.returncode:
            raise BrokerFailed(result.stderr.strip())
        self._settle()  # the user may connect to any broker next

    def _reserve_port(self) -> int:
        self._reserved_ports.append(ReservedPort())
        return self._reserved_ports[-1].number


class AsyncKafka(AsyncView):
    """The type of `EmbeddedKafka.aio`. Each method runs the method of the same name in a thread."""

    create_topic = awaitable(EmbeddedKafka.create_topic)
    produce = awaitable(EmbeddedKafka.produce)
    produce_json = awaitable(EmbeddedKafka.produce_json)
    read = awaitable(EmbeddedKafka.read)
    read_json = awaitable(EmbeddedKafka.read_json)
    wait_for_group = awaitable(EmbeddedKafka.wait_for_group)
    wait_for_stable_group = awaitable(EmbeddedKafka.wait_for_stable_group)
    expire_member = awaitable(EmbeddedKafka.expire_member)
    committed_offsets = awaitable(EmbeddedKafka.committed_offsets)
    advance_clock = awaitable(EmbeddedKafka.advance_clock)
    run_retention = awaitable(EmbeddedKafka.run_retention)
    run_compaction = awaitable(EmbeddedKafka.run_compaction)
    register_schema = awaitable(EmbeddedKafka.register_schema)
    encode = awaitable(EmbeddedKafka.encode)
    decode = awaitable(EmbeddedKafka.decode)
    produce_values = awaitable(EmbeddedKafka.produce_values)
    read_values = awaitable(EmbeddedKafka.read_values)
    add_user = awaitable(EmbeddedKafka.add_user)
    allow = awaitable(EmbeddedKafka.allow)
    close = awaitable(EmbeddedKafka.close)


def _remove_temp_dir(temp_dir: Path, owner_pid: int) -> None:
    """Delete the temporary directory, unless called in a fork of the owning process."""
    if os.getpid() == owner_pid:
        with suppress(OSError):  # at exit, an unclosed in-process broker could otherwise create files meanwhile
            temp_dir = temp_dir.rename(temp_dir.with_suffix(".deleted"))
        shutil.rmtree(temp_dir, ignore_errors=True)
