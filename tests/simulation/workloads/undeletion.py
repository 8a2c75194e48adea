"""The transactions workload on a topic that is deleted and undeleted again and again, sometimes under other names."""

from __future__ import annotations

import asyncio
import itertools

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import COORDINATOR_ERRORS, GROUP, Client, Retriable, check_error
from tests.simulation.model.unsynced import UnsyncedWrite
from tests.simulation.runtime.kernel import Violation
from tests.simulation.workloads.administration import ADMIN_ERRORS
from tests.simulation.workloads.recorder import Recorder
from tests.simulation.workloads.transactions import TransactionsWorkload

OFFSET_ERRORS = COORDINATOR_ERRORS | {ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID}
LOSSY_FAULTS = frozenset({"full-disk", "failing-disk", "hung-disk", "write-error"})
"""A single node does not keep a deleted topic whose space is needed, or whose logs it cannot flush."""


class GivenUp(Exception):
    """The broker has erased the topic, as the faults have allowed."""


class UndeletionWorkload(TransactionsWorkload):
    """A request without a response may take effect later, so the topic is watched until the verification has ended."""

    name = "undeletion"
    probability = 0.25

    def draw_properties(self):
        properties = super().draw_properties()
        self._is_tiered = False
        return properties

    async def set_up(self):
        self._recorder = Recorder(self, self.name, self.rng.choice((1, 2, 4)))
        self._numbers = itertools.count(1_000_000)  # the workload `transactions` has the lower transactional ids
        self._admin = Client(self.simulation, "undeletion admin")
        self._commits = {}
        self._was_deleted = self._is_given_up = False
        await self._recorder.create_topic()
        await self._admin.retry(lambda: self._admin.leader(self._recorder.partitions[0]))
        self._topic_id = self._admin.topic_ids[self.name]

    async def run(self):
        await self._watch(self._run_clients())

    async def verify(self):
        if not self._is_given_up:
            await self._watch(asyncio.gather(super().verify(), self._check_offsets()))

    async def _watch(self, work):
        task = asyncio.ensure_future(work)
        try:
            while not task.done():
                await asyncio.wait([task], timeout=self.rng.expovariate(1 / (6 * self.scenario.pace)))
                has_records = any(self._recorder.end_offsets.values())
                if has_records and not self.scenario.is_ending:
                    for name in [f"{self.name}-{next(self._numbers)}" for _ in range(self.rng.choice((0, 0, 1, 2)))]:
                        await self._delete()
                        await self._undelete(name)
                    await self._delete()
                if self._was_deleted:
                    await self._undelete(self.name)
            await task
        except GivenUp:
            self._is_given_up = True
            self.count("undeletion: given up")
            task.cancel()

    async def _run_clients(self):
        await asyncio.gather(super().run(), self._commit_offsets())

    async def _delete(self):
        async def attempt():
            connection, topics = await self._admin.any_broker(), [{"name": None, "topic_id": self._topic_id}]
            [row] = (await connection.request("delete_topics", 6, topics=topics, timeout_ms=5_000)).responses
            check_error(row.error_code, ADMIN_ERRORS, "DeleteTopics", expected=[ErrorCode.UNKNOWN_TOPIC_ID])

        self._was_deleted = True
        await self._admin.retry(attempt)
        self.record("deleted")
        if self.rng.random() < 0.7:
            await self.think(3)

    async def _undelete(self, name):
        async def attempt():
            connection = await self._admin.any_broker()
            response = await connection.request("alter_deleted_topic", 0, topic_id=self._topic_id, name=name)
            retriable = {*ADMIN_ERRORS, ErrorCode.INVALID_REPLICATION_FACTOR, ErrorCode.POLICY_VIOLATION}
            expected = [ErrorCode.UNKNOWN_TOPIC_ID, ErrorCode.TOPIC_ALREADY_EXISTS]
            code = check_error(response.error_code, retriable, f"undeletion ({response})", expected=expected)
            if code == ErrorCode.UNKNOWN_TOPIC_ID and "meantime" in response.error_message:
                raise Retriable(response.error_message)
            return code

        while (code := await self._admin.retry(attempt)) == ErrorCode.TOPIC_ALREADY_EXISTS:
            await self._delete()  # a delayed request has given it another name
        if code and (self.simulation.is_cluster or not LOSSY_FAULTS & {each.name for each in self.scenario.faults}):
            raise Violation("the deleted topic cannot be undeleted")
        if code:
            raise GivenUp
        self.count("undeletion: undeleted")

    async def _commit_offsets(self):
        """Each group commits once, so that a delayed request cannot overwrite a later offset."""
        client = Client(self.simulation, "undeletion committer")
        while not self.scenario.is_ending:
            group, sent_s = f"{self.name}-{next(self._numbers)}", self.simulation.now_s
            offset = self._recorder.end_offsets[self.name, 0]  # startup rewinds an offset beyond the log end
            topics = [{"name": self.name, "partitions": [{"partition_index": 0, "committed_offset": offset}]}]

            async def attempt(group=group, topics=topics):
                connection = await client.coordinator(GROUP, group)
                response = await connection.request("offset_commit", 8, group_id=group, topics=topics)
                check_error(response.topics[0].partitions[0].error_code, OFFSET_ERRORS, f"OffsetCommit of {group}")

            await client.retry(attempt)
            self._commits[group] = offset, UnsyncedWrite(self.scenario, sent_s)
            await self.think(6)

    async def _check_offsets(self):
        client = Client(self.simulation, "undeletion offset reader")
        for group, (offset, write) in self._commits.items():

            async def attempt(group=group):
                groups = [{"group_id": group, "member_epoch": -1, "topics": None}]
                response = await (await client.coordinator(GROUP, group)).request("offset_fetch", 9, groups=groups)
                check_error(response.groups[0].error_code, OFFSET_ERRORS, f"OffsetFetch of {group}")
                return {(t.name, row.committed_offset) for t in response.groups[0].topics for row in t.partitions}

            if (found := await client.retry(attempt)) != {(self.name, offset)} and not write.may_be_lost:
                raise Violation(f"{group} has the offsets {found} instead of {offset}")
