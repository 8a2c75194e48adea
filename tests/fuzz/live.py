"""Sends generated requests for every route to a broker, then restarts it and verifies its files."""

import contextlib
import shutil
import time
from collections import Counter, deque
from pathlib import Path
from random import Random
from typing import Any

from tqdm import tqdm

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.headers import encode_request_header, encode_response_header
from odradek.protocol.messages import REQUESTS, RESPONSES
from odradek.protocol.streams import Subtopology, TopicInfo, Topology
from tests.fuzz.generator import THROTTLED_CLIENT, TOPICS, MessageGenerator, mutate
from tests.support.brokers.process import BrokerProcess
from tests.support.clients import cli
from tests.support.clients.raw_client import ConnectionClosed, RawClient
from tests.support.formats import batches

REQUESTS_PER_BROKER = 10_000
HANG_TIMEOUT_S = 60
PAGES = ("/metrics", "/", "/topics", "/groups")
_PROPERTIES = {
    "offsets.topic.num.partitions": "2",
    "transaction.state.log.num.partitions": "2",
    "share.coordinator.state.topic.num.partitions": "2",
    "group.min.session.timeout.ms": "1",
    "group.streams.assignment.interval.ms": "0",
    "group.streams.initial.rebalance.delay.ms": "0",
    "group.streams.num.standby.replicas": "1",
    "log.cleaner.backoff.ms": "500",
    "log.initial.task.delay.ms": "0",
    "log.retention.check.interval.ms": "500",
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": "200",
}
_TOPIC_CONFIGS = (
    {},
    {"cleanup_policy": "compact", "segment_ms": "100", "min_cleanable_dirty_ratio": "0"},
    {"delivery_mode": "scheduled"},
    {"compression_type": "lz4", "message_timestamp_type": "LogAppendTime"},
)
_WEIGHTS = {
    ApiKey.PRODUCE: 12,
    ApiKey.FETCH: 3,
    ApiKey.JOIN_GROUP: 3,
    ApiKey.CONSUMER_GROUP_HEARTBEAT: 4,
    ApiKey.STREAMS_GROUP_HEARTBEAT: 4,
    ApiKey.INCREMENTAL_ALTER_CONFIGS: 3,
}
_MAY_WAIT = {ApiKey.FETCH, ApiKey.JOIN_GROUP, ApiKey.SYNC_GROUP}
_NEVER_MUTATED = {
    ApiKey.ALTER_CLIENT_QUOTAS,
    ApiKey.CREATE_TOPICS,
    ApiKey.CREATE_PARTITIONS,
    ApiKey.STREAMS_GROUP_HEARTBEAT,
}
"""A mutation could throttle the fuzzer or create thousands of partitions."""
_STREAMS_GROUPS = ("s0", "s1", "s2")
_TOPOLOGY = Topology(
    subtopologies=[
        Subtopology("0", source_topics=TOPICS[:1], repartition_sink_topics=["t0"]),
        Subtopology("1", repartition_source_topics=[TopicInfo("t0")], state_changelog_topics=[TopicInfo("t1")]),
    ]
)


def run(directory: Path, request_count: int, seed: int) -> Counter[str]:
    """Fuzz a series of new brokers and count the outcomes. After a failure, `directory` holds the last one's files."""
    outcomes: Counter[str] = Counter()
    with tqdm(total=request_count, desc="live", disable=None, leave=False) as progress:
        for index, start in enumerate(range(0, request_count, REQUESTS_PER_BROKER)):
            shutil.rmtree(directory, ignore_errors=True)
            properties = {**_PROPERTIES, "log.dirs": f"{directory}/a,{directory}/b"}
            try:
                with contextlib.closing(BrokerProcess(directory, properties)) as broker:
                    count = min(REQUESTS_PER_BROKER, request_count - start)
                    _fuzz_broker(broker, count, seed + index, outcomes)
            except Exception as error:
                error.add_note(f"See {directory}. Repeat with --targets live --seed {seed + index} --requests {count}")
                raise
            progress.update(count)
    return outcomes


def _fuzz_broker(broker: BrokerProcess, count: int, seed: int, outcomes: Counter[str]) -> None:
    broker.start()
    generator = MessageGenerator(Random(seed), 0)
    with RawClient((broker.host, broker.port)) as client:
        topics = zip(TOPICS, _TOPIC_CONFIGS, strict=True)
        generator.known["topic_id"] = [client.create_topic(name, 2, **configs) for name, configs in topics]
        generator.known["path"] = [str(path) for path in broker.log_directories]
        client.create_topic("untouched", cleanup_policy="delete", retention_ms="-1", retention_bytes="-1")
        client.append("untouched", batches.from_values("value"))
        untouched = client.fetch_all("untouched")
    # The second phase runs on the state that the first one stored.
    for phase_count, stop in (
        (count - count // 5, broker.kill if seed % 2 else broker.stop),
        (count // 5, broker.stop),
    ):
        if broker.process is None:
            broker.start()
        with contextlib.closing(_Sender(broker, generator)) as sender:
            outcomes.update(sender.send_next() for _ in range(phase_count))
        with RawClient((broker.host, broker.port)) as client:
            assert client.fetch_all("untouched") == untouched
        for page in PAGES:
            broker.http_get(page)
        assert not stop(), broker.log_tail()
    assert not broker.logged_errors(), "\n".join(line[:300] for line in broker.logged_errors()[:20])
    cli.run("verify", *map(str, broker.log_directories))


class _Sender:
    """Sends one request at a time. A request that may legitimately wait is left behind on its connection."""

    def __init__(self, broker: BrokerProcess, generator: MessageGenerator) -> None:
        self._address = (broker.host, broker.port)
        self._generator = generator
        self._clients = deque([RawClient(self._address)])
        self._versions = self._clients[0].served_versions()  # the broker's route table
        self._keys = [ApiKey(key) for key in self._versions for _ in range(_WEIGHTS.get(key, 1))]
        self._follow_ups: list[ApiKey] = []

    def send_next(self) -> str:
        """Send a request and return its outcome."""
        generator, rng = self._generator, self._generator.rng
        generator.now_ms = int(time.time() * 1000)
        key = self._follow_ups.pop() if self._follow_ups else rng.choice(self._keys)
        low, high = self._versions[key]
        version = rng.choice([high, rng.randint(max(low, REQUESTS[key].MIN_VERSION), high)])
        request = generator.message(REQUESTS[key], version, rng.choice([0, 0.03, 0.1, 0.3]))
        if key is ApiKey.STREAMS_GROUP_HEARTBEAT and rng.random() < 0.9:
            _make_streams_heartbeat_consistent(request, generator)
        _keep_broker_usable(key, request)
        body = encode_bytes(request, version)
        is_mutated = rng.random() < 0.05 and key not in _NEVER_MUTATED and key is not ApiKey.UNREGISTER_BROKER
        client_id = rng.choices(["fuzz", THROTTLED_CLIENT, "x" * 32767], [98, 1, 1])[0]
        frame = encode_request_header(key, version, 1, client_id) + (mutate(rng, body) if is_mutated else body)
        may_wait = (
            key in _MAY_WAIT or client_id != "fuzz" or (key is ApiKey.PRODUCE and (is_mutated or not request.acks))
        )
        client = self._clients[-1]
        client.socket.settimeout(0.01 if may_wait else HANG_TIMEOUT_S)
        try:
            client.socket.sendall(len(frame).to_bytes(4) + frame)
            response = client.receive_frame()
        except TimeoutError:
            assert may_wait, f"no response to v{version} {request!r:.2000}"
            self._reconnect()
            return "left waiting"
        except (ConnectionClosed, ConnectionError):
            self._reconnect()
            return "disconnected"
        header = encode_response_header(key, version, 1)
        assert response.startswith(header)
        id_name = generator.learn(decode(RESPONSES[key], version, response, len(header)))
        if id_name is not None:  # use a new member or producer while its epoch is valid
            related = [other for other in dict.fromkeys(self._keys) if hasattr(REQUESTS[other], id_name)]
            self._follow_ups = rng.choices([*related, ApiKey.PRODUCE], k=rng.randrange(8 if len(related) > 1 else 2))
        if client_id != "fuzz":  # a quota may have muted the connection
            self._reconnect()
        return "answered"

    def _reconnect(self) -> None:
        self._clients.append(RawClient(self._address))
        if len(self._clients) > 20:
            self._clients.popleft().close()

    def close(self) -> None:
        for client in self._clients:
            client.close()


def _make_streams_heartbeat_consistent(request: Any, generator: MessageGenerator) -> None:
    """Continue the session of a streams member, or else join. All members of a group need the same topology."""
    rng = generator.rng
    for entries in filter(None, (request.client_tags, request.task_offsets, request.task_end_offsets)):
        del entries[1:]  # duplicates are rejected
    if request.group_id in _STREAMS_GROUPS and request.member_epoch != 0:
        request.topology = None
        return
    generator.override(
        request, group_id=rng.choice(_STREAMS_GROUPS), member_id=request.member_id or "m", member_epoch=0
    )
    request.active_tasks = request.standby_tasks = request.warmup_tasks = []
    if request.topology is None or rng.random() < 0.6:
        request.topology = _TOPOLOGY
    for subtopology in request.topology.subtopologies:
        subtopology.source_topic_regex = []
        for topic in subtopology.state_changelog_topics:
            topic.partitions = 0


def _keep_broker_usable(key: ApiKey, request: Any) -> None:
    """Change requests whose correct effect would make the rest of the run useless."""
    if key is ApiKey.ALTER_CLIENT_QUOTAS:
        request.validate_only |= any(not part.entity_name for entry in request.entries for part in entry.entity)
    elif key is ApiKey.UNREGISTER_BROKER and request.broker_id == 1:
        request.broker_id = 2
    elif key is ApiKey.DELETE_TOPICS:
        for topic in request.topics:
            topic.topic_id = topic.topic_id[::-1]
