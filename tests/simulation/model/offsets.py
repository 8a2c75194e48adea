"""The committed offsets of a group without members, and the requests that change and read them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import COORDINATOR_ERRORS, GROUP, Client, check_error
from tests.simulation.model.log import NO_TRANSACTION, LogModel, Transaction
from tests.simulation.model.unsynced import UnsyncedWrite
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.transactional_producer import TransactionalProducer
from tests.support.clients.wire import Struct

if TYPE_CHECKING:
    from tests.simulation.scenario import Scenario

NO_OFFSET = {"committed_offset": -1, "committed_leader_epoch": -1, "committed_metadata": ""}


class Commit(NamedTuple):
    values: dict[str, Any]
    transaction: Transaction = NO_TRANSACTION


class GroupModel:
    """Of the commits that have taken effect, the one that was sent last counts, whenever its transaction has ended."""

    def __init__(self, scenario: Scenario, client: Client, group_id: str, topic: str, logs: list[LogModel]) -> None:
        self._scenario = scenario
        self._client = client
        self._uncertain: set[str] = set()  # the metadata of the commits that a power failure may have lost
        self._group_id = group_id
        self._topic = topic
        self._commits = {index: [Commit(NO_OFFSET)] for index in range(len(logs))}
        self._logs = logs

    async def _request(self, api: str, version: int, **values: Any) -> Struct:
        return await (await self._client.coordinator(GROUP, self._group_id)).request(api, version, **values)

    def _draw_commit(self, transaction: Transaction) -> dict[str, Any]:
        rng = self._client.rng
        index = rng.randrange(len(self._commits))
        offset = min(rng.randrange(50), self._logs[index].end_offset)  # recovery would move a higher one back
        values = dict(zip(NO_OFFSET, (offset, rng.randrange(5), rng.randbytes(3).hex()), strict=True))
        self._commits[index].append(Commit(values, transaction))
        topics = [{"name": self._topic, "partitions": [{"partition_index": index, **values}]}]
        return {"group_id": self._group_id, "topics": topics}

    async def commit(self) -> None:
        values = self._draw_commit(NO_TRANSACTION)
        metadata = values["topics"][0]["partitions"][0]["committed_metadata"]

        async def attempt() -> None:
            sent_s = self._client.simulation.now_s
            [row] = (await self._request("offset_commit", 9, **values)).topics[0].partitions
            check_error(row.error_code, COORDINATOR_ERRORS, "OffsetCommit")
            UnsyncedWrite(self._scenario, sent_s, lambda: self._uncertain.add(metadata))

        await self._client.retry(attempt)

    async def commit_in(self, producer: TransactionalProducer, transaction: Transaction) -> None:
        await producer.send_offsets(self._draw_commit(transaction), ())

    async def delete(self) -> None:
        """Delete one offset or the whole group, including the commits of open transactions."""
        index = self._client.rng.choice((None, *self._commits))

        async def attempt() -> None:
            if index is None:
                [row] = (await self._request("delete_groups", 2, groups_names=[self._group_id])).results
            else:
                topics = [{"name": self._topic, "partitions": [{"partition_index": index}]}]
                row = await self._request("offset_delete", 0, group_id=self._group_id, topics=topics)
            check_error(row.error_code, COORDINATOR_ERRORS, "deleting offsets", expected=[ErrorCode.GROUP_ID_NOT_FOUND])

        await self._client.retry(attempt)
        self._commits |= {each: [Commit(NO_OFFSET)] for each in self._commits if index in (None, each)}

    def _discard_lost(self, commits: list[Commit], found_metadata: str) -> None:
        for commit in commits[::-1]:
            if (metadata := commit.values["committed_metadata"]) == found_metadata:
                return
            if metadata in self._uncertain:
                commits.remove(commit)
                self._client.simulation.timeline.counts["model: offset commit lost"] += 1

    async def compare(self) -> None:
        """Make one attempt to compare OffsetFetch with the model."""
        topics = [{"name": self._topic, "partition_indexes": list(self._commits)}]
        groups = [{"group_id": self._group_id, "member_epoch": -1, "topics": topics}]
        require_stable, uncertain = self._client.rng.random() < 0.5, set(self._uncertain)
        [group] = (await self._request("offset_fetch", 9, groups=groups, require_stable=require_stable)).groups
        check_error(group.error_code, COORDINATOR_ERRORS, "OffsetFetch")
        for row in group.topics[0].partitions:
            if not row.error_code:
                self._discard_lost(self._commits[row.partition_index], row.metadata)
                self._uncertain -= uncertain & {row.metadata}  # it has survived
            commits = [each for each in self._commits[row.partition_index] if not each.transaction.is_aborted]
            stable = [each for each in commits if not each.transaction.is_open]
            expected = (0, *stable[-1].values.values())
            if require_stable and stable != commits:
                expected = (ErrorCode.UNSTABLE_OFFSET_COMMIT, *NO_OFFSET.values())
            if (row.error_code, row.committed_offset, row.committed_leader_epoch, row.metadata) != expected:
                raise Violation(f"OffsetFetch of {self._group_id} returned {row} instead of {expected}")
