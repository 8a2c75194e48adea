"""Registers, deletes and reads schemas through all brokers, while `_schemas` is compacted."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from logging import DEBUG
from typing import Any, NamedTuple

from odradek.broker.schemas.interfaces import RestRequest, RestResponse
from odradek.protocol.errors import ErrorCode
from tests.simulation.client import LEADER_ERRORS, Client, Retriable, check_error
from tests.simulation.node import Node
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.simulation.simulation import CLIENTS_HOST
from tests.simulation.workloads.records import read_log

TOPIC = "_schemas"
WRITER_COUNT = 2
TIMEOUTS_S = (2.0, 20.0)
"""A client may retry while the registry still executes its request."""
CLEANING_TIMEOUT_S = 150
DEFAULTS = {"int": 0, "string": "", "boolean": False}
"""By Avro type. None of these types can be promoted to another."""


class Schema(NamedTuple):
    """An Avro record with one optional field. Two schemas are incompatible if they differ only in its type."""

    field: str
    type: str

    def to_body(self) -> dict[str, str]:
        field = {"name": self.field, "type": self.type, "default": DEFAULTS[self.type]}
        return {"schema": json.dumps({"type": "record", "name": "Value", "fields": [field]})}

    @classmethod
    def from_body(cls, body: dict[str, Any]) -> Schema:
        [field] = json.loads(body["schema"])["fields"]
        return cls(field["name"], field["type"])


class State(IntEnum):
    LIVE = 0
    SOFT_DELETED = 1
    PERMANENTLY_DELETED = 2


@dataclass
class Version:
    """A version that a client has seen. Its state is at least `confirmed`, and at most `requested`."""

    subject: str
    number: int
    id: int
    confirmed: State = State.LIVE
    requested: State = State.LIVE

    @property
    def path(self) -> str:
        return f"/subjects/{self.subject}/versions/{self.number}"


async def send(node: Node, request: RestRequest, timeout_s: float) -> RestResponse:
    """Execute a request in a task of the registry's HTTP server, or raise Retriable. HTTP itself is not simulated."""
    loop, responses = asyncio.get_running_loop(), asyncio.Queue[RestResponse]()

    async def serve() -> None:
        response = await node.broker.schemas.registry.request(request, principal="User:ANONYMOUS", host=CLIENTS_HOST)
        loop.call_soon_threadsafe(responses.put_nowait, response)

    def accept() -> None:
        if node.is_started:
            node.broker._registry._server._tasks.spawn("request", serve())

    if node.is_started:
        node.loop.call_soon_threadsafe(accept, context=node.context)
        with suppress(TimeoutError):
            return await asyncio.wait_for(responses.get(), timeout_s)
    raise Retriable(f"no response from {node.name}")


class SchemaRegistryWorkload(Workload):
    """A subject receives all its registrations before its first deletion, so no version number may be reused."""

    name = "schema-registry"
    needs_durability = False

    def is_applicable(self) -> bool:
        """Run only if selected by name, because `verify` restarts the brokers."""
        return self.name in self.scenario.options.workloads

    def draw_properties(self) -> dict[str, object]:
        return {"odradek.schema.registry.listener": "127.0.0.1:8081", "log.cleaner.backoff.ms": 2_000}

    async def set_up(self) -> None:
        self._client = Client(self.simulation, self.name)
        self._subjects = (f"subject_{number}" for number in itertools.count())
        self._schemas: dict[int, Schema] = {}  # by id
        self._versions: dict[tuple[str, int], Version] = {}
        self._retried_requests: set[str] = set()

    async def run(self) -> None:
        writers = (self._write() for _ in range(WRITER_COUNT))
        await asyncio.gather(self._configure_topic(), *writers, *map(self._read, self.simulation.nodes))
        await self._erase_highest_id()

    async def verify(self) -> None:
        """Check the current state, and then the state that is loaded from the compacted log."""
        await self._check_all_versions()
        for node in self.simulation.nodes:
            node.terminate()
        for node in self.simulation.nodes:
            await node.wait_for_exit()
        await self.simulation.start_nodes()
        await self._check_all_versions()
        await self._register(next(self._subjects), Schema("after_restart", "int"))

    # --- requests ---

    async def _attempt(
        self, line: str, body: object = None, *, expected: Collection[int] = (), node: Node | None = None
    ) -> Any:
        """Return the JSON body of a success, or None for an expected error code."""
        node = node or self.rng.choice(self.simulation.nodes)
        request = RestRequest(*line.split(), json.dumps(body).encode() if body else b"")
        response = await send(node, request, self.rng.choice(TIMEOUTS_S))
        event, result = f"{line} on {node.name}: {response.body.decode()}", json.loads(response.body)
        self.simulation.timeline.record(self.name, event, DEBUG)
        if response.status >= 500 and "Another registry" not in result["message"]:
            raise Retriable(line)
        if response.status != 200 and result["error_code"] not in expected:
            raise Violation(f"unexpected error for {event}")
        if request.method != "GET":
            for callback in self.simulation.on_response:
                callback(node.id, f"registry {request.method}")
        return result if response.status == 200 else None

    async def _request(self, line: str, body: object = None, *, expected: Collection[int] = ()) -> Any:
        """Like `_attempt`, with retries."""
        try:
            return await self._attempt(line, body, expected=expected)
        except Retriable:
            self._retried_requests.add(line)
        return await self._client.retry(partial(self._attempt, line, body, expected=expected))

    # --- writes ---

    async def _configure_topic(self) -> None:
        """Enable frequent compaction, once the first registrations have created the topic."""
        configs = {
            "delete.retention.ms": self.rng.choice((5_000, 86_400_000)),
            "min.cleanable.dirty.ratio": 0.01,
            "segment.ms": self.rng.choice((2_000, 6_000)),
        }
        entries = [{"name": key, "config_operation": 0, "value": str(value)} for key, value in configs.items()]

        async def attempt() -> None:
            resource = {"resource_type": 2, "resource_name": TOPIC, "configs": entries}
            connection = await self._client.any_broker()
            [row] = (await connection.request("incremental_alter_configs", 1, resources=[resource])).responses
            check_error(row.error_code, {*LEADER_ERRORS, ErrorCode.NOT_CONTROLLER}, f"configuring {TOPIC}")

        await self._client.retry(attempt)

    async def _write(self) -> None:
        rng = self.rng
        while not self.scenario.is_ending:
            subject = next(self._subjects)
            for index in range(rng.randint(1, 3)):
                field = f"{rng.choice((subject, subject, 'shared'))}_{index}"
                schemas = [Schema(field, each) for each in rng.choices(list(DEFAULTS), k=rng.randint(1, 3))]
                if not any(await asyncio.gather(*(self._register(subject, each) for each in schemas))):
                    raise Violation(f"{subject} has rejected all of {schemas}")
                await self.think(2)
            # A failed registration can take effect at any later time, and would then undo a deletion.
            if f"POST /subjects/{subject}/versions" not in self._retried_requests and rng.random() < 0.7:
                path, versions = f"/subjects/{subject}", [v for v in self._versions.values() if v.subject == subject]
                if rng.random() < 0.5:
                    versions = [rng.choice(versions)]
                    path = versions[0].path
                await self._delete(path, versions, State.SOFT_DELETED)
                await self.think(0.5)
                if rng.random() < 0.7:
                    await self._delete(path, versions, State.PERMANENTLY_DELETED)

    async def _register(self, subject: str, schema: Schema) -> Version | None:
        """Return None if the schema is rejected as incompatible."""
        result = await self._request(f"POST /subjects/{subject}/versions", schema.to_body(), expected=[409])
        self.count(f"{self.name}: {'registered' if result else 'incompatible'}")
        if result is None:
            return None
        self._observe_id(result["id"], schema)
        version = self._observe_version(await self._request(f"POST /subjects/{subject}", schema.to_body()))
        if version.id != result["id"]:
            raise Violation(f"{version} was registered with the id {result['id']}")
        return version

    async def _delete(self, path: str, versions: list[Version], state: State) -> None:
        is_permanent = state == State.PERMANENTLY_DELETED
        line = f"DELETE {path}?permanent={is_permanent}"
        for version in versions:
            version.requested = state
        result = await self._request(line, expected=(40401, 40402) if is_permanent else (40404, 40406))
        if result is None and line not in self._retried_requests:
            raise Violation(f"the first {line} has found nothing to delete")
        for version in versions:
            version.confirmed = state
        self.count(f"{self.name}: {state.name.lower()}")

    async def _erase_highest_id(self) -> None:
        """Delete the latest schema, and keep the log rolling until compaction has removed its records."""
        for subject in self._subjects:
            version = await self._register(subject, Schema(f"{subject}_erased", "int"))
            if f"POST /subjects/{subject}/versions" not in self._retried_requests:
                break
        for state in (State.SOFT_DELETED, State.PERMANENTLY_DELETED):
            await self._delete(version.path, [version], state)
        deadline_s = self.simulation.now_s + CLEANING_TIMEOUT_S
        while await self._is_in_log(f"{subject}_erased".encode()):
            if self.simulation.now_s > deadline_s:
                raise Violation(f"compaction has not removed {version}")
            await self._request("PUT /config", {"compatibility": "BACKWARD"})
            await asyncio.sleep(3)

    async def _is_in_log(self, text: bytes) -> bool:
        records = await read_log(self._client, (TOPIC, 0), is_committed=False)
        return any(text in (record.value or b"") for record in records)

    # --- checks ---

    async def _read(self, node: Node) -> None:
        """Prefer the latest versions, which a deposed leader lacks. Also read versions before they are acknowledged."""
        while not self.scenario.is_ending:
            await self.think(1)
            if versions := list(self._versions.values())[self.rng.choice((0, -1, -5)) :]:
                with suppress(Retriable):
                    await self._check_version(version := self.rng.choice(versions), node)
                    line = f"GET /schemas?subjectPrefix={version.subject}"
                    for body in await self._attempt(line, node=node):
                        self._observe_version(body)

    async def _check_all_versions(self) -> None:
        for body in await self._request("GET /schemas?deleted=true"):
            self._observe_version(body)
        for version in self._versions.values():
            await self._client.retry(partial(self._check_version, version))

    async def _check_version(self, version: Version, node: Node | None = None) -> None:
        get = partial(self._attempt, expected=(40401, 40402, 40403), node=node)
        for query, hidden_state in (("", State.SOFT_DELETED), ("?deleted=true", State.PERMANENTLY_DELETED)):
            is_hidden = version.confirmed >= hidden_state
            if body := await get(f"GET {version.path}{query}"):
                self._observe_version(body)
                if is_hidden:
                    raise Violation(f"a deleted version has returned: {version}")
            elif version.requested < hidden_state:
                raise Violation(f"a version is lost: {version}")
        if body := await get(f"GET /schemas/ids/{version.id}"):
            self._observe_id(version.id, Schema.from_body(body))
        elif version.requested < State.PERMANENTLY_DELETED:
            raise Violation(f"an id is lost: {version}")

    def _observe_id(self, schema_id: int, schema: Schema) -> None:
        if (known := self._schemas.setdefault(schema_id, schema)) != schema:
            raise Violation(f"the id {schema_id} names both {known} and {schema}")

    def _observe_version(self, body: dict[str, Any]) -> Version:
        subject, number, schema = body["subject"], body["version"], Schema.from_body(body)
        self._observe_id(body["id"], schema)
        version = self._versions.setdefault((subject, number), Version(subject, number, body["id"]))
        if version.id != body["id"]:
            raise Violation(f"{version} has changed to the id {body['id']}")
        for other in (self._versions.get((subject, number + step)) for step in (-1, 1)):
            if other and self._schemas[other.id].field == schema.field:
                raise Violation(f"successive versions are equal or incompatible: {version} and {other}")
        return version
