"""Administrators who each change their own topic and ACLs through any broker, while they write to that topic.

Each administrator sends several requests for its topic within milliseconds, on separate connections.
A request without a definite response may take effect at any later time, so its outcome stays possible from then on.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import LEADER_ERRORS, Client, Retriable, check_error
from tests.simulation.plugins import Workload
from tests.simulation.runtime.kernel import Violation
from tests.support.clients.admin import SET, TOPIC
from tests.support.clients.wire import Struct
from tests.support.formats import batches

T = TypeVar("T")
Operation = Callable[[Client], Awaitable[None]]

CONFIGS = ("delete.retention.ms", "max.message.bytes", "segment.ms")
MAX_PARTITIONS = 3
MAX_CONCURRENT_OPERATIONS = 5
CONVERGENCE_TIMEOUT_S = 60
ADMIN_ERRORS = {
    *LEADER_ERRORS,
    ErrorCode.NOT_CONTROLLER,
    ErrorCode.INCONSISTENT_TOPIC_ID,
    ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE,
}
NEVER_ABANDONED_APIS = ("delete_topics", "create_acls", "delete_acls")
ANY, LITERAL, READ, ALLOW = 1, 3, 3, 3


class AdministrationWorkload(Workload):
    name = "administration"

    def draw_properties(self) -> dict[str, object]:
        self.has_authorizer = self.rng.random() < 0.5
        authorizer = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
        return {"authorizer.class.name": authorizer, "super.users": "User:ANONYMOUS"} if self.has_authorizer else {}

    async def run(self) -> None:
        self._admins = [Administrator(self, f"managed-{number}") for number in range(2)]
        await asyncio.gather(*(admin.run() for admin in self._admins))

    async def verify(self) -> None:
        for admin in self._admins:
            await admin.client.retry(admin.check_metadata, timeout_s=CONVERGENCE_TIMEOUT_S)
            await admin.check_records()


class _Abandoned(Exception):
    """An attempt has failed while the topic was being deleted, so it is not retried. It may still take effect."""


class Administrator:
    """The clients that use one topic name, and their model of it. Each method uses the client that it is given."""

    def __init__(self, workload: AdministrationWorkload, topic: str) -> None:
        self._clients = [
            Client(workload.simulation, f"admin {number} of {topic}") for number in range(MAX_CONCURRENT_OPERATIONS)
        ]
        self.client = self._clients[0]
        self._workload, self._topic, self._rng = workload, topic, self.client.rng
        self._nodes, self._is_cluster = workload.simulation.nodes, workload.simulation.is_cluster
        self._numbers = itertools.count(100_000)
        self._deleted_ids: list[bytes] = []
        self._is_deleting = self._is_creation_uncertain = False
        self._uncertain_configs: set[str] = set()
        self._uncertain_principals: set[str] = set()
        self._uncertain_start_offsets = [0] * MAX_PARTITIONS
        self._principals: list[str] = []

    async def run(self) -> None:
        await self._create()
        changes = [self._grow, *(partial(self._reconfigure, key) for key in CONFIGS)]
        changes += [self._change_acl] if self._workload.has_authorizer else []
        process = self._nodes[0].process
        while not self._workload.scenario.is_ending:
            index = self._rng.randrange(self._partition_count)  # all operations of a round use the same partition
            methods = [self._delete_records, self._check_partition, *[self._produce] * 5]
            methods += [self._reassign] if self._is_cluster else [self._move] * 3
            on_partition = [partial(method, index) for method in methods]
            candidates = self._rng.choice((changes, on_partition, changes + on_partition))
            operations = self._rng.sample(candidates, self._rng.randint(2, MAX_CONCURRENT_OPERATIONS - 1))
            await self._run_concurrently(operations + [self._delete] * (self._rng.random() < 0.1))
            await self._workload.think(1.2)
            if not self._is_cluster and not (process is self._nodes[0].process and process.is_alive):
                await self.client.retry(self.check_metadata)  # before the next change overwrites a lost one
                process = self._nodes[0].process

    async def _run_concurrently(self, operations: list[Operation]) -> None:
        async def run(operation: Operation, client: Client) -> None:
            await asyncio.sleep(spread_s * self._rng.random())
            with suppress(_Abandoned):
                await operation(client)

        spread_s = self._rng.choice((0.001, 0.004, 0.02))
        if self._delete in operations:
            await self.check_records()
        await asyncio.gather(*map(run, operations, self._clients))
        if self._is_deleting:
            self._is_deleting = False
            await self._create()

    async def _retry(self, client: Client, attempt: Callable[[], Awaitable[T]]) -> T:
        async def attempt_unless_deleted() -> T:
            try:
                return await attempt()
            except Retriable:
                if self._is_deleting:
                    self._workload.count("administration: request failed during a deletion")
                    raise _Abandoned from None
                raise

        return await client.retry(attempt_unless_deleted)

    async def _call(
        self,
        client: Client,
        api: str,
        version: int,
        get_row: Callable[[Struct], Struct],
        expected: Collection[int] = (),
        *,
        leader_of: int | None = None,
        **values: Any,
    ) -> tuple[Struct, bool]:
        """Retry a request. Return its result, and whether an earlier attempt may still take effect.

        Args:
            leader_of: The partition whose leader receives the request, or None for any broker.
        """
        attempt_count = 0

        async def attempt() -> Struct:
            nonlocal attempt_count
            connection = await (client.any_broker() if leader_of is None else client.leader((self._topic, leader_of)))
            attempt_count += 1
            row = get_row(await connection.request(api, version, **values))
            check_error(row.error_code, ADMIN_ERRORS, f"{api} of {self._topic} ({row})", expected=expected)
            return row

        row = await (client.retry(attempt) if api in NEVER_ABANDONED_APIS else self._retry(client, attempt))
        self._workload.record(f"{api} {values} returned {ErrorCode(row.error_code).name}")
        self._workload.count(f"administration: {api}")
        return row, attempt_count > 1

    async def _create(self) -> None:
        self._configs, self._partition_count = {key: str(next(self._numbers)) for key in CONFIGS}, 1
        self._written: set[bytes] = set()
        self._acknowledged: list[dict[int, bytes]] = [{} for _ in range(MAX_PARTITIONS)]
        self._start_offsets = [0] * MAX_PARTITIONS  # as acknowledged by DeleteRecords
        self._requested_start_offsets = self._uncertain_start_offsets.copy()
        configs = {**self._configs, "retention.ms": "-1", "internal.segment.bytes": "400"}
        if self._rng.random() < 0.5:
            configs |= {"remote.storage.enable": "true", "local.retention.bytes": "1"}
        rows = [{"name": key, "value": value} for key, value in configs.items()]
        topics = [{"name": self._topic, "num_partitions": 1, "replication_factor": 1, "configs": rows}]
        expected = [ErrorCode.TOPIC_ALREADY_EXISTS]
        row, is_retried = await self._call(
            self.client, "create_topics", 7, lambda r: r.topics[0], expected, topics=topics, timeout_ms=5_000
        )
        if is_retried:
            self._is_creation_uncertain = True
            self._uncertain_configs.update(self._configs.values())
        if row.error_code and not self._is_creation_uncertain:
            raise Violation(f"{self._topic} still exists after its deletion")

        async def find_id() -> bytes:
            topic = await self.client.describe_topic(self._topic)
            if topic.error_code or topic.topic_id in self._deleted_ids:
                raise Retriable(f"{self._topic} is not known yet")
            return topic.topic_id

        self._id = await self.client.retry(find_id) if row.error_code else row.topic_id

    async def _delete(self, client: Client) -> None:
        self._is_deleting = True
        topics, expected = [{"name": None, "topic_id": self._id}], [ErrorCode.UNKNOWN_TOPIC_ID]
        row, is_retried = await self._call(
            client, "delete_topics", 6, lambda r: r.responses[0], expected, topics=topics, timeout_ms=5_000
        )
        if row.error_code and not is_retried:
            raise Violation(f"{self._topic} has disappeared")
        self._deleted_ids.append(self._id)

    async def _grow(self, client: Client) -> None:
        if self._partition_count < MAX_PARTITIONS:
            topics = [{"name": self._topic, "count": self._partition_count + 1, "assignments": None}]
            expected = [ErrorCode.INVALID_PARTITIONS]  # after an earlier attempt
            await self._call(
                client, "create_partitions", 3, lambda r: r.results[0], expected, topics=topics, timeout_ms=5_000
            )
            self._partition_count += 1

    async def _reconfigure(self, key: str, client: Client) -> None:
        self._configs[key] = value = str(next(self._numbers))
        self._uncertain_configs.add(value)
        configs = [{"name": key, "config_operation": SET, "value": value}]
        resources = [{"resource_type": TOPIC, "resource_name": self._topic, "configs": configs}]
        _, is_retried = await self._call(
            client, "incremental_alter_configs", 1, lambda r: r.responses[0], resources=resources
        )
        if not is_retried:
            self._uncertain_configs.remove(value)

    async def _reassign(self, index: int, client: Client) -> None:
        replicas = self._rng.sample([node.id for node in self._nodes], self._rng.randint(1, len(self._nodes)))
        await self._call(
            client,
            "alter_partition_reassignments",
            0,
            lambda r: r if r.error_code else r.responses[0].partitions[0],
            [ErrorCode.INVALID_REPLICA_ASSIGNMENT],  # a broker is offline
            topics=[{"name": self._topic, "partitions": [{"partition_index": index, "replicas": replicas}]}],
        )
        await self._call(
            client,
            "elect_leaders",
            2,
            lambda r: r if r.error_code else r.replica_election_results[0].partition_result[0],
            [ErrorCode.ELECTION_NOT_NEEDED, ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE],
            topic_partitions=[{"topic": self._topic, "partitions": [index]}],
        )

    async def _move(self, index: int, client: Client) -> None:
        topics = [{"name": self._topic, "partitions": [index]}]
        dirs = [{"path": self._rng.choice(self._nodes[0].properties["log.dirs"].split(",")), "topics": topics}]
        expected = [ErrorCode.KAFKA_STORAGE_ERROR, ErrorCode.REPLICA_NOT_AVAILABLE]
        await self._call(client, "alter_replica_log_dirs", 2, lambda r: r.results[0].partitions[0], expected, dirs=dirs)
        if self._rng.random() < 0.7:  # the response precedes the copy, which takes only a few fsyncs
            await self._produce(index, client)

    async def _change_acl(self, client: Client) -> None:
        if self._principals and self._rng.random() < 0.4:
            filters = [_match_acls(self._topic, self._principals.pop(0))]
            await self._call(client, "delete_acls", 3, lambda r: r.filter_results[0], filters=filters)
            return
        self._principals.append(principal := f"User:{next(self._numbers)}")
        acl = {"principal": principal, "host": "*", "operation": READ, "permission_type": ALLOW}
        acl |= {"resource_type": TOPIC, "resource_name": self._topic, "resource_pattern_type": LITERAL}
        _, is_retried = await self._call(client, "create_acls", 3, lambda r: r.results[0], creations=[acl])
        if is_retried:
            self._uncertain_principals.add(principal)

    async def _delete_records(self, index: int, client: Client) -> None:
        offset = self._rng.randint(self._start_offsets[index], max(self._acknowledged[index], default=-1) + 1)
        self._requested_start_offsets[index] = max(self._requested_start_offsets[index], offset)
        uncertain_offset = self._uncertain_start_offsets[index]
        self._uncertain_start_offsets[index] = max(uncertain_offset, offset)
        row, is_retried = await self._call(
            client,
            "delete_records",
            2,
            lambda r: r.topics[0].partitions[0],
            # The request has no topic id, so a broker with old metadata applies it to the deleted topic.
            [ErrorCode.OFFSET_OUT_OF_RANGE] if self._is_cluster and self._deleted_ids else [],
            leader_of=index,
            topics=[{"name": self._topic, "partitions": [{"partition_index": index, "offset": offset}]}],
            timeout_ms=5_000,
        )
        if not is_retried:
            self._uncertain_start_offsets[index] = uncertain_offset
        if not row.error_code:
            self._start_offsets[index] = offset

    async def _produce(self, index: int, client: Client) -> None:
        self._written.add(value := b"%d" % next(self._numbers))
        batch = batches.from_values(value, timestamp=self._workload.simulation.now_ms())
        topic_data = [{"topic_id": self._id, "partition_data": [{"index": index, "records": batch}]}]

        async def attempt() -> int:
            connection = await client.leader((self._topic, index))
            response = await connection.request("produce", 13, acks=-1, timeout_ms=5_000, topic_data=topic_data)
            [row] = response.responses[0].partition_responses
            check_error(row.error_code, ADMIN_ERRORS, f"Produce to {self._topic}-{index}")
            return row.base_offset

        if self._acknowledged[index].setdefault(offset := await self._retry(client, attempt), value) != value:
            raise Violation(f"offset {offset} of {self._topic}-{index} was acknowledged twice")

    async def _fetch(self, index: int, client: Client, offset: int) -> list[batches.Record]:
        """Return no records if DeleteRecords has removed the offset."""
        partitions = [{"partition": index, "fetch_offset": offset, "partition_max_bytes": 1 << 20}]
        topics = [{"topic_id": self._id, "partitions": partitions}]
        connection, is_deleted = await client.leader((self._topic, index)), offset < self._start_offsets[index]
        response = await connection.request("fetch", 15, max_wait_ms=1_000, min_bytes=1, topics=topics)
        check_error(response.error_code, ADMIN_ERRORS, "Fetch")
        [row] = response.responses[0].partitions
        expected = [ErrorCode.OFFSET_OUT_OF_RANGE] if offset < self._requested_start_offsets[index] else []
        if check_error(row.error_code, ADMIN_ERRORS, f"Fetch of {self._topic}-{index} at {offset}", expected=expected):
            return []
        if is_deleted and not self._is_cluster:  # in a cluster, a replaced leader still serves its records
            raise Violation(f"offset {offset} of {self._topic}-{index} is readable after DeleteRecords")
        if not row.records:
            raise Retriable(f"{self._topic}-{index} has no acknowledged record at offset {offset}")
        return batches.parse_records(row.records)

    async def _check_partition(self, index: int, client: Client) -> None:
        acknowledged, offset = self._acknowledged[index], max(self._start_offsets[index] - 1, 0)
        while offset <= max(acknowledged, default=-1):
            records = await self._retry(client, partial(self._fetch, index, client, offset))
            for expected_offset, record in enumerate(records, offset):
                if record.value not in self._written:
                    raise Violation(f"{self._topic}-{index} has a record of a deleted topic: {record}")
                if record.offset != expected_offset or acknowledged.get(record.offset, record.value) != record.value:
                    raise Violation(f"{self._topic}-{index} has lost offset {expected_offset}, and returned {record}")
            offset += len(records) or 1

    async def check_records(self) -> None:
        for index in range(self._partition_count):
            await self._check_partition(index, self.client)

    async def check_metadata(self) -> None:
        """Check that all brokers have the same metadata, with all acknowledged changes.

        Raises:
            Retriable: A broker is unavailable, or the metadata of a cluster has not converged yet.
        """
        resources = [{"resource_type": TOPIC, "resource_name": self._topic, "configuration_keys": CONFIGS}]
        views = []
        for node in self._nodes:
            connection = await self.client.connect(node.id)
            [topic] = (await connection.request("metadata", 12, topics=[{"topic_id": self._id, "name": None}])).topics
            [result] = (await connection.request("describe_configs", 4, resources=resources)).results
            acls = await connection.request("describe_acls", 3, **_match_acls(self._topic, None))
            principals = {acl.principal for resource in acls.resources for acl in resource.acls}
            partitions = [(row.leader_id, row.leader_epoch, row.replica_nodes) for row in topic.partitions]
            configs = {row.name: row.value for row in result.configs}
            views.append(view := (partitions, configs, principals))
            if (
                view != views[0]
                or len(partitions) < self._partition_count
                or any(configs.get(key) not in {self._configs[key], *self._uncertain_configs} for key in CONFIGS)
                or not {*self._principals} <= principals <= {*self._principals, *self._uncertain_principals}
            ):
                expected = self._partition_count, self._configs, self._principals
                raise (Retriable if self._is_cluster else Violation)(f"{self._topic} has {views} instead of {expected}")


def _match_acls(topic: str, principal: str | None) -> dict[str, Any]:
    resource = {"resource_type_filter": TOPIC, "resource_name_filter": topic, "pattern_type_filter": LITERAL}
    return {**resource, "principal_filter": principal, "host_filter": None, "operation": ANY, "permission_type": ANY}
