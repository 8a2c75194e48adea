"""Fetch sessions, response memory, and changes that occur while a fetch loop waits."""

import asyncio
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from odradek.broker.mirror.context import MirrorContext
from odradek.broker.mirror.fetch_limits import MAX_BUFFERED_BYTES, FetchLimits
from odradek.broker.mirror.fetch_session import FetchSessionHandler
from odradek.broker.mirror.fetcher import MirrorFetcher
from odradek.broker.mirror.log import MirrorLogs
from odradek.broker.mirror.model import MirrorState, MirrorTopic
from odradek.broker.mirror.partition import Divergence, MirrorPartition
from odradek.broker.mirror.source import SourceCluster
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.mirror import parse_mirror_config
from odradek.config.views import LogConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.fetch import FetchRequest, FetchResponse
from odradek.protocol.records.batch import parse_header
from odradek.storage.errors import RemoteStorageError
from tests.support.brokers.fake_source import FakeSource, FakeTopic
from tests.support.clients.raw_client import eventually
from tests.support.formats.mirror_batches import data_batch
from tests.support.harnesses.partition_host import PartitionHost
from tests.support.harnesses.remote_reader import open_tiered_host


def create_partition(host: PartitionHost, name: str, source_topic_id: bytes = bytes(16)) -> MirrorPartition:
    local = host.create(name, epoch=5, config=LogConfig(mirror_name="m"))
    return MirrorPartition(MirrorTopic(name, "m", MirrorState.MIRRORING, local.topic_id, source_topic_id, (0,)), local)


def create_fetcher(host: PartitionHost, fake: FakeSource, node_id: int) -> MirrorFetcher:
    configs = {"bootstrap.servers": fake.brokers[0].address, "mirror.topics.include": ".*"}
    source = SourceCluster(configs, cluster_id=None, client_id="", run_in_executor=asyncio.to_thread, allowed_urls=())
    context = MirrorContext(**dict.fromkeys(MirrorContext._fields))._replace(
        controller=SimpleNamespace(image=replace(host.image(), next_producer_id=100)),
        partitions=host.manager,
        logs=MirrorLogs(host.manager),
        clock=host.clock,
        node_id=node_id,
    )
    return MirrorFetcher(context, "m", source, parse_mirror_config(configs), TaskOwner("test"))


async def test_a_session_sends_only_changes(tmp_path: Path) -> None:
    session = FetchSessionHandler()

    def exchange(error_code: int = 0) -> tuple[int, str, str]:
        session.fill(request := FetchRequest())
        session.on_response(FetchResponse(session_id=7, error_code=error_code))
        added, forgotten = ("".join(t.topic for t in each) for each in (request.topics, request.forgotten_topics_data))
        return request.session_epoch, added, forgotten

    host = PartitionHost(tmp_path)
    with closing(host.logs):
        first, second = create_partition(host, "a"), create_partition(host, "b")
        session.put(first)
        session.put(second)
        assert [exchange(), exchange()] == [(0, "ab", ""), (1, "", "")]
        session.remove(first)
        session.put(first)
        assert not session.is_current(first)
        assert [exchange(), exchange()] == [(2, "", "a"), (3, "a", "")]
        exchange(ErrorCode.FETCH_SESSION_ID_NOT_FOUND)
        assert exchange() == (0, "ba", "")


async def test_a_response_waits_for_memory() -> None:
    limits = FetchLimits(0)
    with limits.hold_memory() as reserve:
        with limits.hold_memory() as first, limits.hold_memory() as second:
            await first(MAX_BUFFERED_BYTES)
            await second(MAX_BUFFERED_BYTES)
            waiting = asyncio.ensure_future(reserve(1))
            await asyncio.sleep(0)
            assert not waiting.done()
        await waiting


async def test_a_blocked_partition_delays_no_other_and_is_revalidated(tmp_path: Path) -> None:
    remote = {name: FakeTopic() for name in ("paused", "blocked", "free")}
    for topic in list(remote.values()) * 3:
        topic.append("value")
    host = PartitionHost(tmp_path)
    with closing(host.logs), FakeSource(remote) as fake:
        paused, blocked, free = (create_partition(host, name, topic.topic_id) for name, topic in remote.items())
        topics = {each.topic.name: each.topic for each in (paused, blocked, free)}
        fetcher = create_fetcher(host, fake, free.local.leader_id)
        try:
            for each in (paused, blocked):
                each.local.admission.pause_appends()
            fetcher.update(topics)
            await asyncio.to_thread(eventually, lambda: free.end_offset == 3)
            assert blocked.end_offset == 0
            topics["paused"] = paused.topic._replace(state=MirrorState.PAUSED)
            fetcher.update(topics)
            for each in (paused, blocked):
                each.local.admission.resume_appends()
            await asyncio.to_thread(eventually, lambda: blocked.end_offset == 3)
            assert paused.end_offset == 0
        finally:
            await fetcher.close()
            fetcher.source.close()


@pytest.mark.pure
async def test_abort_markers_do_not_reduce_the_lag_of_a_repeated_seal(tmp_path: Path) -> None:
    remote, host = FakeTopic(), PartitionHost(tmp_path)
    remote.append_transactional("open")
    remote.end += 5
    with closing(host.logs), FakeSource({"t": remote}) as fake:
        partition = create_partition(host, "t", remote.topic_id)
        local, stopping = partition.local, partition.topic._replace(state=MirrorState.STOPPING)
        fetcher = create_fetcher(host, fake, local.leader_id)
        try:
            fetcher.update({"t": partition.topic})
            await asyncio.to_thread(eventually, lambda: local.log.high_watermark == 1)
            fetcher.update({"t": stopping})
            fetcher.logs.flush = AsyncMock(return_value={})
            for _ in range(2):
                assert fetcher.status(stopping, local).lag_records == 5
                await fetcher.seal([local])
                assert local.log.high_watermark == 2
        finally:
            await fetcher.close()
            fetcher.source.close()


@pytest.mark.pure
async def test_confirming_an_offset_counts_towards_the_rate_limit(tmp_path: Path) -> None:
    remote, host = FakeTopic(end=5), PartitionHost(tmp_path)
    remote.append("after a gap")
    with closing(host.logs), FakeSource({"t": remote}) as fake:
        partition = create_partition(host, "t", remote.topic_id)
        fetcher = create_fetcher(host, fake, partition.local.leader_id)
        fetcher.limits.record = record = Mock(return_value=0.0)
        try:
            fetcher.update({"t": partition.topic})
            await asyncio.to_thread(
                eventually, lambda: sum(call.args[0] for call in record.call_args_list) >= 2 * len(remote.log[5])
            )
        finally:
            await fetcher.close()
            fetcher.source.close()


async def test_the_last_batch_is_compared_if_it_is_only_in_the_remote_tier(tmp_path: Path) -> None:
    host = PartitionHost(tmp_path)
    with closing(host.logs):
        async with open_tiered_host(host) as tiered:
            local = tiered.create("t")
            tiered.upload(local, [data_batch(0)] * 3)
            partition = MirrorPartition(MirrorTopic("t", "m", MirrorState.MIRRORING, local.topic_id, b"", (0,)), local)
            for _ in ("index", "chunk"):
                with suppress(RemoteStorageError):
                    partition.prepare(0, tiered.reader)
                    break
                await tiered.settle()
            else:
                partition.prepare(0, tiered.reader)
            with pytest.raises(Divergence):
                partition.verify(parse_header(data_batch(2, local.leader_epoch, size=1)))
            partition.verify(parse_header(data_batch(2, local.leader_epoch)))


@pytest.mark.parametrize("evidence", [None, "was empty", "was complete", "recent batch"])
async def test_a_gap_in_an_old_topic_needs_evidence_that_no_tombstone_expired(tmp_path: Path, evidence: str) -> None:
    host = PartitionHost(tmp_path)
    with closing(host.logs):
        partition, now_ms = create_partition(host, "t"), host.clock.now_ms()
        partition.local.reconfigure(LogConfig(mirror_name="m", cleanup_policy=frozenset({"compact"})))
        if evidence == "was empty":
            partition.prepare(0, None)
        batch = data_batch(0, timestamp=now_ms if evidence == "recent batch" else 0)
        partition.local.append_copied(batch)
        partition.verify(parse_header(batch))
        if evidence == "was complete":
            partition.record_source_end(1)
        partition.record_source_end(9)
        for source_epoch in range(2):
            partition.prepare(source_epoch, None)
            assert partition.may_miss_tombstones(now_ms) == (evidence is None)
