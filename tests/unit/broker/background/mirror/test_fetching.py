"""Fetch sessions, response memory, and changes that occur while a fetch loop waits."""

import asyncio
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

from odradek.broker.background.mirror.fetch_limits import MAX_BUFFERED_BYTES, FetchLimits
from odradek.broker.background.mirror.fetch_session import FetchSessionHandler
from odradek.broker.background.mirror.fetcher import MirrorFetcher
from odradek.broker.background.mirror.log import MirrorLogs
from odradek.broker.background.mirror.model import MirrorState, MirrorTopic
from odradek.broker.background.mirror.partition import MirrorPartition
from odradek.broker.background.mirror.source import SourceCluster
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.mirror import parse_mirror_config
from odradek.config.views import LogConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.fetch import FetchRequest, FetchResponse
from tests.support.fake_source import FakeSource, FakeTopic
from tests.support.partition_host import PartitionHost
from tests.support.raw_client import eventually


def create_partition(host: PartitionHost, name: str, source_topic_id: bytes = bytes(16)) -> MirrorPartition:
    local = host.create(name, epoch=5, config=LogConfig(mirror_name="m"))
    return MirrorPartition(MirrorTopic(name, "m", MirrorState.MIRRORING, local.topic_id, source_topic_id, (0,)), local)


def create_fetcher(host: PartitionHost, fake: FakeSource, node_id: int) -> MirrorFetcher:
    configs = {"bootstrap.servers": fake.brokers[0].address, "mirror.topics.include": ".*"}
    source = SourceCluster(configs, cluster_id=None, client_id="", run_in_executor=asyncio.to_thread, allowed_urls=())
    return MirrorFetcher(
        name="m",
        source=source,
        config=parse_mirror_config(configs),
        controller=SimpleNamespace(image=replace(host.image(), next_producer_id=100)),
        partitions=host.manager,
        logs=MirrorLogs(host.manager),
        tasks=TaskOwner("test"),
        clock=host.clock,
        node_id=node_id,
    )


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
                each.local.durability.pause_appends()
            fetcher.update(topics)
            await asyncio.to_thread(eventually, lambda: free.end_offset == 3)
            assert blocked.end_offset == 0
            topics["paused"] = paused.topic._replace(state=MirrorState.PAUSED)
            fetcher.update(topics)
            for each in (paused, blocked):
                each.local.durability.resume_appends()
            await asyncio.to_thread(eventually, lambda: blocked.end_offset == 3)
            assert paused.end_offset == 0
        finally:
            await fetcher.close()
            fetcher.source.close()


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
                await fetcher.logs.seal([local])
                assert local.log.high_watermark == 2
        finally:
            await fetcher.close()
            fetcher.source.close()
