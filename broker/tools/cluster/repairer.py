"""Repairs the damaged partitions of a cluster, whether or not brokers are running.

1. Ask the owners to upload the damaged records from their caches, so that no record with a copy is discarded.
2. Plan each remaining partition, and report its losses before they are committed.
3. Commit it, on condition that the rows that it replaces are unchanged.
4. Wait until the owners have reloaded the catalog.
5. List the transactions that no coordinator will end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from tempfile import TemporaryFile
from typing import Final

from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.controller import load_image
from odradek.broker.cluster.errors import PreconditionFailed
from odradek.broker.cluster.repair_requests import PROBE_KEY
from odradek.broker.tools.cluster.partition_repair import PartitionRepair
from odradek.broker.tools.cluster.session import (
    MigrationError,
    check_store_is_current,
    fence_crashed_brokers,
    read_current_cluster,
    register_writer,
)
from odradek.broker.tools.cluster.transaction_log import TransactionLogReader
from odradek.broker.tools.cluster.verifier import ClusterVerifier, Damage, select_partitions
from odradek.broker.tools.inventory import Progress
from odradek.broker.tools.repair.plan import Change
from odradek.storage.errors import RemoteObjectMissing
from odradek.storage.remote.metadata import TopicIdPartition

POLL_INTERVAL_S: Final = 0.25
OWNER_TIMEOUT_S: Final = 120.0
"""The longest time in which no owner completes a request."""
DATABASE_ADVICE: Final = "restore the database with `odradek cluster restore`, or delete the topic"

_REQUEST: Final = """
    INSERT INTO odradek.repair_requests SELECT $1, topic_id, partition, $4 FROM odradek.partitions
    WHERE (topic_id, partition) = ($2, $3) FOR KEY SHARE ON CONFLICT DO NOTHING
"""
_LIST_HANDLED: Final = "SELECT unnest($1::bytea[]) EXCEPT SELECT request_id FROM odradek.repair_requests"
_LIST_REQUESTED_OWNERS: Final = """
    SELECT node_id FROM odradek.repair_requests JOIN odradek.partitions USING (topic_id, partition)
    JOIN odradek.members ON writer_id = owner
"""
_RESERVE_AND_LIST_OWNER: Final = """
    WITH reserved AS (
        UPDATE odradek.partitions SET reserved_until = now() + interval '15 seconds'
        WHERE (topic_id, partition, checkpoint_offset) = ($1, $2, $3) RETURNING owner
    ) SELECT node_id FROM reserved JOIN odradek.members ON writer_id = owner
"""


@dataclass(frozen=True)
class ClusterRepairer:
    """One run of `odradek cluster repair`.

    Attributes:
        context: The database and the store. The writer must not be registered yet.
        progress: Creates a progress bar.
        report: Receives lines of the report.
        execute: False for a dry run.
    """

    context: ClusterContext
    progress: Progress
    report: Callable[[Sequence[Change]], None]
    execute: bool

    async def run(self, topics: Collection[str]) -> None:
        """Verify the partitions of some topics, or of all if none is given, and repair the damaged ones.

        Raises:
            MigrationError: A broker does not respond, or the store does not belong to the cluster.
            ClusterError, StorageError, OSError: The database, the store or a disk has failed. Run the repair again.
        """
        database, verifier = self.context.database, ClusterVerifier(self.context, self.progress, download=True)
        cluster_id = (await read_current_cluster(self.context)).cluster_id
        if found := await verifier.verify(select_partitions(await load_image(database, cluster_id), topics)):
            await check_store_is_current(self.context)
        if self.execute:  # even without damage, to complete an interrupted run
            await self.context.store.claim(cluster_id, is_shared=True)
            await self.context.store.probe(self.context.writer.node_id)
            await register_writer(database)
            await fence_crashed_brokers(database)
            found = await self._restore_from_caches(verifier, found)
        image = await load_image(database, cluster_id)
        context = replace(self.context, image=lambda: image)
        transaction_log = TransactionLogReader(context, self.progress)
        for key, findings in found.items():
            if unfit := [each for each in findings if each.kind == "database"]:
                self.report([Change("unrepaired", str(key), f"{unfit[0].description}; {DATABASE_ADVICE}")])
            elif key.topic_id in image.topics_by_id:
                try:
                    await self._repair(context, key, findings, transaction_log)
                except PreconditionFailed as error:
                    self.report([Change("unrepaired", str(key), f"{error}; run the repair again")])
        if self.execute:
            await self._wait_for_owners(_LIST_REQUESTED_OWNERS)
            await database.fence(self.context.writer.id, None)
        self.report(await transaction_log.find_hanging())

    async def _restore_from_caches(
        self, verifier: ClusterVerifier, found: Mapping[TopicIdPartition, list[Damage]]
    ) -> dict[TopicIdPartition, list[Damage]]:
        """Return the damage that remains. An offload can link to a lost WAL object, which takes another round."""
        remaining, previous = dict(found), None
        while remaining and remaining != previous:
            await self._request_uploads(remaining)
            previous, remaining = remaining, await verifier.verify(list(remaining), remaining)
        description = "its leader has replaced the damaged data"
        self.report([Change("restored", str(key), description) for key in found if key not in remaining])
        return remaining

    async def _request_uploads(self, found: Mapping[TopicIdPartition, list[Damage]]) -> None:
        """Wait for the owners' uploads, and raise MigrationError if the owners use another store."""
        store = self.context.store
        await store.delete([PROBE_KEY])
        request_ids = [
            await self._request(key, [each.segment_id for each in findings if each.segment_id])
            for key, findings in found.items()
        ]
        await self._wait_for_owners(_LIST_REQUESTED_OWNERS)
        if await self.context.database.catalog_connection.fetch(_LIST_HANDLED, request_ids):
            try:
                await store.get(PROBE_KEY)
            except RemoteObjectMissing:
                raise MigrationError(
                    f"the brokers have not written to {store.url}; check that it is their store and not a copy, "
                    "and that they can write to it"
                ) from None

    async def _repair(
        self,
        context: ClusterContext,
        key: TopicIdPartition,
        findings: Sequence[Damage],
        transaction_log: TransactionLogReader,
    ) -> None:
        database = context.database
        if (stored := (await database.read_partitions([key])).get(key)) is None:
            return
        # The WAL of a writer that is fenced before the scan cannot grow after it.
        fenced_ids = set(stored.source_writers) - {member.writer_id for member in await database.list_members()}
        with TemporaryFile() as file:
            repair = PartitionRepair(context, key, stored, file)
            await repair.plan(findings, transaction_log, self.progress)
            current = (await database.read_partitions([key])).get(key)
            if current is None or not repair.removed <= set(current.segments):
                raise PreconditionFailed("a segment has been replaced or has expired")
            self.report(repair.changes)
            if not (self.execute and repair.changes):
                return
            objects, repaired = await repair.upload()
        if repaired._replace(segments=[]) == stored._replace(segments=[]):
            repaired = repaired._replace(state=None)  # only segments change, so the owner can keep serving
        else:
            arguments = key.topic_id, key.partition, stored.offloaded_offset
            await database.catalog_connection.fetch(_RESERVE_AND_LIST_OWNER, *arguments)
            await self._request(key, [])
            await self._wait_for_owners(_RESERVE_AND_LIST_OWNER, *arguments)
        await database.repair_partition(key, objects, stored._replace(source_writers=sorted(fenced_ids)), repaired)

    async def _request(self, key: TopicIdPartition, damaged_ids: Sequence[bytes]) -> bytes:
        request_id, connection = self.context.writer.next_segment_id(), self.context.database.catalog_connection
        await connection.fetch(_REQUEST, request_id, key.topic_id, key.partition, damaged_ids)
        return request_id

    async def _wait_for_owners(self, query: str, *arguments: object) -> None:
        """Notify the brokers until a query returns no more node ids."""
        fetch, waited_s = self.context.database.catalog_connection.fetch, 0.0
        rows = await fetch(query, *arguments)
        with self.progress("waiting for brokers", len(rows)) as counter:
            while rows:
                if waited_s >= OWNER_TIMEOUT_S:
                    raise MigrationError(
                        f"broker {rows[0][0]} does not respond to the repair; check its log and its version, or stop "
                        "it, and run the repair again"
                    )
                await fetch("SELECT pg_notify('odradek', '')")
                await asyncio.sleep(POLL_INTERVAL_S)
                count, rows = len(rows), await fetch(query, *arguments)
                counter.advance(max(count - len(rows), 0))
                waited_s = 0.0 if len(rows) < count else waited_s + POLL_INTERVAL_S
