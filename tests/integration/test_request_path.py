"""A request that need not wait runs straight through, without a coroutine, task, future or timer."""

import inspect
import sys
from collections.abc import Callable, Iterator
from functools import partial
from statistics import median
from types import CodeType
from typing import Any

import pytest
import thread_ownership
import uvloop

from odradek import testing
from odradek.broker.network import run_queue
from odradek.testing import EmbeddedBroker
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.streams_groups import RawStreamsMember, subtopology, topology
from tests.support.clients.transactional_producer import RawProducer, fetch_offset
from tests.support.formats import batches

pytestmark = pytest.mark.pure

MAX_CALLS_PER_COMMIT = 90
TEST_HOOKS = (thread_ownership.__file__, *testing.__path__)
"""The paths of code that wraps the broker only in tests."""
CONFIG = {
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.num.partitions": 1,
    "group.initial.rebalance.delay.ms": 0,
    "odradek.log.journal.enable": False,  # requests would wait for its syncs
}
OFFSETS = [{"name": "t", "partitions": [{"partition_index": 0, "committed_offset": 1, "committed_metadata": ""}]}]


def spy_on(method: Callable[..., Any]) -> Callable[..., Any]:
    def use_event_loop(*args: Any, **kwargs: Any) -> Any:
        return method(*args, **kwargs)

    return use_event_loop


class ProfiledLoop(uvloop.Loop):
    """An event loop whose methods are visible to a profiler."""

    call_at = spy_on(uvloop.Loop.call_at)
    call_later = spy_on(uvloop.Loop.call_later)
    call_soon = spy_on(uvloop.Loop.call_soon)
    create_future = spy_on(uvloop.Loop.create_future)
    create_task = spy_on(uvloop.Loop.create_task)

    def profile(self, send: Callable[[], object]) -> list[list[CodeType]]:
        """Return the calls during each of many requests. A few also include those of background jobs."""
        samples: list[list[CodeType]] = [[]]
        self.call_soon_threadsafe(
            sys.setprofile, lambda frame, event, _: event == "call" and samples[-1].append(frame.f_code)
        )
        for _ in range(21):
            samples.append([])
            assert not send()
        self.call_soon_threadsafe(sys.setprofile, None)
        assert all(samples[3:])
        return [[code for code in calls if not code.co_filename.startswith(TEST_HOOKS)] for calls in samples[3:]]


@pytest.fixture(scope="module")
def profiled() -> Iterator[tuple[ProfiledLoop, RawClient]]:
    loop = ProfiledLoop()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(uvloop, "new_event_loop", lambda: loop)
        for name in ("MAX_BUSY_NS", "_MAX_CARRIED_NS"):  # the profiler makes the broker appear overloaded
            patch.setattr(run_queue, name, sys.maxsize)
        with EmbeddedBroker(CONFIG, in_process=True) as broker:
            host, port = broker.bootstrap_servers.split(":")
            with RawClient((host, int(port))) as client:
                client.create_topic("t")
                commit(client, "simple", "t", 0)
                yield loop, client


def commit_as(client: RawClient, group_id: str, member_id: str = "", epoch: int = -1) -> int:
    response = client.request(
        "offset_commit", 9, group_id=group_id, member_id=member_id, generation_id_or_member_epoch=epoch, topics=OFFSETS
    )
    return response.topics[0].partitions[0].error_code


def prepare_requests(client: RawClient) -> dict[str, Callable[[], object]]:
    """Return functions that each send one request, and return a true value if it has failed."""

    def request(api: str, version: int, **fields: Any) -> Callable[[], int]:
        return lambda: client.request(api, version, **fields).error_code

    protocols = [{"name": "p", "metadata": b""}]
    joined = client.request(
        "join_group",
        0,
        group_id="classic",
        session_timeout_ms=600_000,
        member_id="",
        protocol_type="p",
        protocols=protocols,
    )
    classic = {"group_id": "classic", "member_id": joined.member_id, "generation_id": 1}
    client.request("sync_group", 0, assignments=[], **classic)
    consumer, share = ({"group_id": kind, "member_id": "m"} for kind in ("consumer", "share"))
    join = {"member_epoch": 0, "subscribed_topic_names": ["missing"]}
    epoch = client.request(
        "consumer_group_heartbeat", 1, rebalance_timeout_ms=1000, topic_partitions=[], **join, **consumer
    ).member_epoch
    share_epoch = client.request("share_group_heartbeat", 1, **join, **share).member_epoch
    streams = RawStreamsMember(client, "streams", "m")
    assert not streams.join(topology(subtopology("0", "t"))).error_code
    producer = RawProducer(client, "open").init()
    partitions = [{"name": "t", "partition_indexes": [0]}]
    return {
        "Produce": lambda: client.produce("t", batches.from_values("v")).error_code,
        "Fetch": lambda: client.fetch("t", 20).error_code,
        "ListOffsets": lambda: client.list_offset("t", -1).error_code,
        "Metadata": lambda: client.topic("t").error_code,
        "FindCoordinator": request("find_coordinator", 1, key="simple", key_type=0),
        "OffsetCommit": partial(commit_as, client, "simple"),
        "classic OffsetCommit": partial(commit_as, client, "classic", joined.member_id, 1),
        "consumer OffsetCommit": partial(commit_as, client, "consumer", "m", epoch),
        "OffsetFetch": request("offset_fetch", 7, group_id="simple", topics=partitions, require_stable=True),
        "Heartbeat": request("heartbeat", 0, **classic),
        "ConsumerGroupHeartbeat": request("consumer_group_heartbeat", 1, member_epoch=epoch, **consumer),
        "ShareGroupHeartbeat": request("share_group_heartbeat", 1, member_epoch=share_epoch, **share),
        "StreamsGroupHeartbeat": lambda: streams.heartbeat().error_code,
        "InitProducerId": request("init_producer_id", 1, transactional_id="idle", transaction_timeout_ms=60_000),
        "AddPartitionsToTxn": lambda: any(producer.add_partitions("t", 0)),
        "AddOffsetsToTxn": lambda: producer.add_group("simple"),
        "TxnOffsetCommit": lambda: any(producer.commit_offsets("simple", [("t", 0, 1)])),
    }


def find_waits(calls: list[CodeType]) -> list[str]:
    return [
        code.co_qualname for code in calls if code.co_flags & inspect.CO_COROUTINE or code.co_name == "use_event_loop"
    ]


def test_steady_state_requests_do_not_wait(profiled: tuple[ProfiledLoop, RawClient]) -> None:
    loop, client = profiled
    waits = {}
    for name, send in prepare_requests(client).items():
        samples = list(map(find_waits, loop.profile(send)))
        if median(map(len, samples)):
            waits[name] = samples[-1]
    assert waits == {}


def test_end_txn_responds_before_the_task_for_its_markers_starts(profiled: tuple[ProfiledLoop, RawClient]) -> None:
    loop, client = profiled
    producer, wait_counts = RawProducer(client, "ending").init(), []
    for calls in loop.profile(lambda: any(producer.add_partitions("t", 0)) or producer.end(commit=True)):
        names = [code.co_name for code in calls]
        start = names.index("end_txn")
        wait_counts.append(len(find_waits(calls[start : names.index("encode_response", start)])))
    assert median(wait_counts) == 2  # the task is created, and schedules its first step


def test_commit_takes_few_calls(profiled: tuple[ProfiledLoop, RawClient]) -> None:
    loop, client = profiled
    assert median(map(len, loop.profile(partial(commit_as, client, "simple")))) <= MAX_CALLS_PER_COMMIT


def test_commit_that_exceeds_one_batch_waits_for_all_its_batches(profiled: tuple[ProfiledLoop, RawClient]) -> None:
    _, client = profiled
    producer, offsets = RawProducer(client, "large").init(), [("t", 0, offset) for offset in range(2500)]
    assert producer.add_group("large") == 0
    assert producer.commit_offsets("large", offsets, metadata="m" * 500) == [0] * 2500
    assert producer.finish(commit=True) == 0
    eventually(lambda: fetch_offset(client, "large", "t", stable=True) == (2499, 0))
