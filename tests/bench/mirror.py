"""Compares a mirror with MirrorMaker 2. Each copies from the same Kafka node to its own Odradek node.

The records are keyed JSON of about 200 bytes. For the rate, the copying process is suspended while a backlog
accumulates in batches of 16 KiB, and is timed from when it resumes until the destination has all records.

CPU time and memory are those of the mirror's whole destination broker, including its child processes. The reference is
MirrorMaker's JVM alone, and in a second row that JVM and its destination broker. The source is never counted.

MirrorMaker has the JVM options of its script, a task per core, large batches and the source's codec. It copies at least
once, which is its faster mode. Its startup, a warm-up and the CPU time of its JIT compiler are excluded.

A lag sample is the time from requesting the source's end offsets until the destination has reported at least those
offsets for all partitions. It includes two ListOffsets requests, and does not depend on either side's metrics.
"""

import contextlib
import os
import signal
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from statistics import median
from typing import NamedTuple

from tests.bench.harness import machine, process, requests
from tests.bench.harness.bench import Bench, take_turns
from tests.bench.harness.brokers import IMMEDIATE_DELETION, JVM_OPTIONS, KAFKA, SINGLE_NODE, Broker
from tests.bench.harness.generators import start_loadgen
from tests.bench.harness.report import log
from tests.support.clients.mirror_workload import TIMEOUT_S, create_mirror, promote
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import eventually
from tests.support.services import java

MIRROR, MIRROR_MAKER = SIDES = ("mirror", "mirror-maker")
BACKLOG_PARTITIONS, BACKLOG_RECORDS, BATCH_BYTES = 12, 1_000_000, 16 * 1024
WARM_UP_TURNS = {MIRROR: 1, MIRROR_MAKER: 3}
STEADY_PARTITIONS, STEADY_RECORDS_PER_S = 1000, 2000
STEADY_WARM_UP_S, STEADY_TURN_S = 15, 3
GROUP = "readers"
MIRROR_MAKER_OPTIONS = (*JVM_OPTIONS, "-Xms256M", "-Xmx2G", *java.QUIET)
"""The later heap options, which are those of connect-mirror-maker.sh, override the broker's."""
MIRROR_MAKER_PROPERTIES = {
    "clusters": "old,new",
    "old->new.enabled": "true",
    "emit.heartbeats.enabled": "false",
    "replication.policy.class": "org.apache.kafka.connect.mirror.IdentityReplicationPolicy",
    "sync.topic.acls.enabled": "false",
    "sync.group.offsets.enabled": "true",
    "offset-syncs.topic.location": "target",
    "offset.lag.max": 10_000,
    "tasks.max": os.cpu_count(),
    "old.consumer.max.poll.records": 2000,
    "old.consumer.receive.buffer.bytes": -1,
    "new.producer.send.buffer.bytes": -1,
    "new.session.timeout.ms": 60_000,  # the worker stays in its group while it is suspended
    "replication.factor": 1,
    **{f"{name}.topic.replication.factor": 1 for name in ("checkpoints", "heartbeats", "offset-syncs")},
    **{f"{name}.storage.replication.factor": 1 for name in ("config", "offset", "status")},
}


class Usage(NamedTuple):
    """The CPU time per record and the resident memory of some processes."""

    cpu_us: float
    megabytes: float


class Turn(NamedTuple):
    """The rate, and the usage of the copying process without and with the destination broker."""

    records_per_s: float
    copier: Usage
    total: Usage


class Pipeline(NamedTuple):
    """A topic that is being copied. With a mirror, `copier_pid` is the destination broker."""

    source: Broker
    destination: Broker
    copier_pid: int
    topic: str
    partitions: int

    def list_end_offsets(self, broker: Broker) -> list[int]:
        with broker.connect() as client:
            return requests.list_end_offsets(client, self.topic, self.partitions)

    def time_catch_up(self) -> float:
        """Return the seconds until the destination has the records that the source has now."""
        start = time.perf_counter()
        targets = self.list_end_offsets(self.source)
        assert -1 not in targets, "a source partition is unavailable"
        eventually(lambda: all(map(int.__ge__, self.list_end_offsets(self.destination), targets)), timeout_s=TIMEOUT_S)
        return time.perf_counter() - start

    def measure(self, records: int, copy: Callable[[], object]) -> Turn:
        """Measure the processes during a call that returns once `records` have been copied."""
        meters = {pid: process.CpuMeter(pid) for pid in (self.copier_pid, self.destination.pid)}
        copy()
        cpu = {pid: meter.read() for pid, meter in meters.items()}

        def add_up(*pids: int) -> Usage:
            cpu_s = sum(cpu[pid].total_s - cpu[pid].jit_s for pid in pids)
            return Usage(1e6 * cpu_s / records, sum(map(process.resident_megabytes, pids)))

        return Turn(records / cpu[self.copier_pid].seconds, add_up(self.copier_pid), add_up(*cpu))


@contextlib.contextmanager
def run_mirror_maker(source: Broker, destination: Broker, topic: str, producer: Mapping[str, object]) -> Iterator[int]:
    """Run MirrorMaker with further producer configs, and yield its pid."""
    properties = {
        **MIRROR_MAKER_PROPERTIES,
        **{f"new.producer.{key}": value for key, value in producer.items()},
        "old.bootstrap.servers": source.bootstrap,
        "new.bootstrap.servers": destination.bootstrap,
        "topics": topic,
    }
    path = destination.directory / "mm2.properties"
    path.write_text("".join(f"{key}={value}\n" for key, value in properties.items()))
    command = java.command_line(
        "org.apache.kafka.connect.mirror.MirrorMaker",
        str(path),
        jvm_options=MIRROR_MAKER_OPTIONS,
        classpath_file=java.PREVIOUS_CLASSPATH_FILE,
    )
    with (
        destination.log_path.open("ab") as output,  # which is shown after a failure
        subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True) as jvm,
    ):
        try:
            yield jvm.pid
        finally:
            jvm.kill()


@contextlib.contextmanager
def run_pipeline(
    bench: Bench, source: Broker, side: str, partitions: int, producer: Mapping[str, object] = {}
) -> Iterator[Pipeline]:
    """Create a topic and a destination, and wait until a record of each partition has been copied."""
    log(f"starting {side}")
    topic = f"{side}-{uuid.uuid4().hex}"
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(source.connect())
        client.create_topic(topic, partitions)
        stack.callback(client.delete_topic, topic)
        requests.produce_to_all(client, topic, partitions, requests.build_record_batch())
        destination, _ = stack.enter_context(bench.run_broker(SINGLE_NODE))
        if side == MIRROR:
            create_mirror(destination.directory, source.bootstrap, destination.bootstrap, topic)
            pid = destination.pid
        else:
            pid = stack.enter_context(run_mirror_maker(source, destination, topic, producer))
        pipeline = Pipeline(source, destination, pid, topic, partitions)
        pipeline.time_catch_up()
        yield pipeline


def add_usage(bench: Bench, name: str, turns: Sequence[Turn], reference: Sequence[Turn]) -> None:
    for ours, theirs in zip(turns, reference, strict=True):
        for label, usage in (("MirrorMaker", theirs.copier), ("MirrorMaker and broker", theirs.total)):
            bench.add(
                f"{name}: CPU, broker : {label}", "µs/record", ours.total.cpu_us, "ratio <= 0.5", reference=usage.cpu_us
            )
            bench.add(
                f"{name}: RSS, broker : {label}", "MB", ours.total.megabytes, "ratio <= 0.2", reference=usage.megabytes
            )


def compare_backlog(source: Broker, bench: Bench, *, codec: str) -> None:
    def copy_backlog(pipeline: Pipeline) -> Turn:
        def resume() -> None:
            os.kill(pipeline.copier_pid, signal.SIGCONT)
            pipeline.time_catch_up()

        records = 0
        os.kill(pipeline.copier_pid, signal.SIGSTOP)
        with start_loadgen("produce", source, pipeline.topic, codec=codec, batch_bytes=BATCH_BYTES) as load:
            while records < bench.scaled(BACKLOG_RECORDS):
                records += load.call(0.2)["records"]
        turn = pipeline.measure(records, resume)
        assert pipeline.list_end_offsets(pipeline.destination) == pipeline.list_end_offsets(source)
        return turn

    producer = {"compression.type": codec, "batch.size": 256 * 1024}
    with contextlib.ExitStack() as stack:
        pipelines = []
        for side in SIDES:
            pipelines.append(stack.enter_context(run_pipeline(bench, source, side, BACKLOG_PARTITIONS, producer)))
            for _ in range(WARM_UP_TURNS[side]):
                copy_backlog(pipelines[-1])
        turns = take_turns(pipelines, bench.rounds, copy_backlog)
    ours, theirs = ([turn.records_per_s for turn in side] for side in turns)
    bench.add(f"backlog, codec {codec}: rate, mirror : MirrorMaker", "records/s", ours, "ratio >= 2", reference=theirs)
    add_usage(bench, f"backlog, codec {codec}", *turns)


def follow_steady_load(bench: Bench, pipeline: Pipeline) -> tuple[list[Turn], list[float]]:
    """Return the usage, and the lags in milliseconds. The lag is sampled afterwards, because that costs CPU time."""
    seconds, lags_ms = STEADY_TURN_S * bench.scale, []
    with (
        start_loadgen("paced", pipeline.source, pipeline.topic, rate=STEADY_RECORDS_PER_S) as load,
        ThreadPoolExecutor(1) as executor,
    ):
        load.call(STEADY_WARM_UP_S * bench.scale)
        pipeline.time_catch_up()
        records = int(seconds * STEADY_RECORDS_PER_S)
        turns = [pipeline.measure(records, partial(load.call, seconds)) for _ in range(bench.rounds)]
        producing = executor.submit(load.call, seconds * bench.rounds)
        while wait([producing], 0.1).not_done:
            lags_ms.append(1000 * pipeline.time_catch_up())
        producing.result()
    return turns, lags_ms


def time_promotion(pipeline: Pipeline) -> float:
    """Return the seconds from a group's last commit at the source until every partition has accepted a record."""
    topic, partitions = pipeline.topic, pipeline.partitions
    with pipeline.source.connect() as source, pipeline.destination.connect() as destination:
        commit(source, GROUP, topic, 0)  # waits for the coordinator
        source.request("offset_commit", 8, **requests.commit_values(GROUP, [topic], partitions, offset=1))
        start = time.perf_counter()
        promote(pipeline.destination.bootstrap)
        requests.produce_to_all(destination, topic, partitions, requests.build_record_batch())
        seconds = time.perf_counter() - start
        assert fetch_committed(destination, GROUP, topic)[0] == 1
    expected = [offset + 1 for offset in pipeline.list_end_offsets(pipeline.source)]
    assert pipeline.list_end_offsets(pipeline.destination) == expected
    return seconds


def compare_steady_load(source: Broker, bench: Bench) -> None:
    """MirrorMaker keeps the default batch size here: its producer's buffer must hold a batch for each partition."""
    name = f"{STEADY_PARTITIONS:,} partitions"
    with run_pipeline(bench, source, MIRROR, STEADY_PARTITIONS) as pipeline:
        turns, lags_ms = follow_steady_load(bench, pipeline)
        idle_ms = [1000 * pipeline.time_catch_up() for _ in range(5)]
        bench.add(f"{name}: lag sample without load", "ms", idle_ms, "included in the lags")
        bench.add(f"{name}: planned promotion", "s", time_promotion(pipeline), "<= 10")
    with run_pipeline(bench, source, MIRROR_MAKER, STEADY_PARTITIONS) as pipeline:
        reference_turns, reference_lags_ms = follow_steady_load(bench, pipeline)
    for label, summarize in (("median", median), ("maximum", max)):
        ours, theirs = summarize(lags_ms), summarize(reference_lags_ms)
        bench.add(f"{name}: {label} lag, mirror : MirrorMaker", "ms", ours, "< 1000", reference=theirs)
    add_usage(bench, name, turns, reference_turns)


PARTS = {
    "backlog-none": partial(compare_backlog, codec="none"),
    "backlog-lz4": partial(compare_backlog, codec="lz4"),
    "steady": compare_steady_load,
}


def run(bench: Bench) -> None:
    with (
        machine.keep_free_memory_backed(bench.scale),
        bench.run_broker({**SINGLE_NODE, **IMMEDIATE_DELETION}, KAFKA) as (source, _),
    ):
        bench.run_parts({name: partial(part, source) for name, part in PARTS.items()})
