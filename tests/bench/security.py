"""Measures the cost of security: TLS against Kafka's, ACL enforcement, and concurrent TLS handshakes.

Two brokers run at the same time and take turns, because the speed of the machine drifts. A row shows the median of the
ratios within each round, and their quartiles.
"""

import argparse
import contextlib
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import mode
from typing import NamedTuple

from odradek.broker.security.acl import PatternType, ResourceType
from odradek.config.keys.security import STANDARD_AUTHORIZER
from tests.bench.harness import generators, process, requests, saturation
from tests.bench.harness.bench import Bench, Turn, take_turns
from tests.bench.harness.brokers import (
    IMMEDIATE_DELETION,
    KAFKA,
    ODRADEK,
    SINGLE_NODE,
    Broker,
    KafkaBroker,
    add_tls_listener,
    prepare_checkout,
)
from tests.bench.harness.generators import LOADGEN, RDKAFKA, RECORDS, Generator

PARTITIONS = 12
ROUND_S = 0.3
KAFKA_WARM_UP_S = 8.0
ACL_COUNT = 10_000
HANDSHAKES = 1_000
AUTHORIZER = {"authorizer.class.name": STANDARD_AUTHORIZER}


class Workload(NamedTuple):
    """A load generator and its flags. If `batch_records` is set, the topic or the replay has batches of that size."""

    name: str
    command: Sequence[str | Path]
    flags: Mapping[str, int] = {}
    batch_records: int = 0

    @property
    def is_replay(self) -> bool:
        return self.command[-1] == "replay"


WORKLOADS = (
    Workload("produce, franz-go", [LOADGEN, "produce"]),
    Workload("produce, librdkafka", [RDKAFKA]),
    Workload("produce, replay of 1 MB requests", [LOADGEN, "replay"], {"clients": 4, "batches_per_request": 12}, 400),
    Workload("produce, replay of single records", [LOADGEN, "replay"], {"clients": 4}, 1),
    Workload("consume, franz-go", [LOADGEN, "reread"], {}, 400),
    Workload(
        "consume, raw 12 MB responses",
        [LOADGEN, "fetch"],
        {"clients": 4, "batches_per_request": 12, "batch_bytes": 1 << 20},
        400,
    ),
    Workload("consume, raw single records", [LOADGEN, "fetch"], {"clients": 4, "batch_bytes": 1}, 1),
)


class Endpoint(NamedTuple):
    """A running broker, and the generator flags that select the listener under test."""

    broker: Broker
    flags: Mapping[str, object]


@contextlib.contextmanager
def run_broker(
    bench: Bench, side: str = ODRADEK, properties: Mapping[str, str] = {}, *, key_type: str = "", **options: object
) -> Iterator[Endpoint]:
    """Run a broker. With an OpenSSL `key_type` such as "rsa:2048", it gets a TLS listener, which is then under test."""
    with bench.open_broker({**SINGLE_NODE, **IMMEDIATE_DELETION, **properties}, side, **options) as broker:
        flags = add_tls_listener(broker, key_type) if key_type else {"broker": broker.bootstrap}
        broker.start()
        yield Endpoint(broker, flags)


def create_acls(endpoint: Endpoint) -> None:
    """Allow the anonymous user to use the topics, among many rules for other users and resources."""
    rules = [(ResourceType.TOPIC, "load", PatternType.PREFIXED, "User:ANONYMOUS")]
    for index in range(ACL_COUNT - 1):
        name = "load" if index % 3 == 0 else f"team-{index}-{'x' * (index % 40)}"
        pattern_type = PatternType.PREFIXED if index % 2 else PatternType.LITERAL
        rules.append((ResourceType.TOPIC, name, pattern_type, f"User:{index}"))
    with endpoint.broker.connect() as client:
        requests.create_acls(client, rules)


@contextlib.contextmanager
def start_load(endpoint: Endpoint, workload: Workload, topic: str) -> Iterator[Generator]:
    """Create the workload's topic and input, and connect its generator."""
    with endpoint.broker.connect() as client:
        client.create_topic(topic, PARTITIONS)
        source, stored = (
            RECORDS,
            generators.build_batches(100, workload.batch_records) if workload.batch_records else [],
        )
        if workload.is_replay:
            source = endpoint.broker.directory / topic
            source.mkdir()
        for partition in range(PARTITIONS):
            if workload.is_replay:
                (source / str(partition)).write_bytes(b"".join(stored[partition::PARTITIONS]))
            else:
                for batch in stored:
                    client.append(topic, batch, partition)
        with generators.start(workload.command, topic=topic, input=source, **workload.flags, **endpoint.flags) as load:
            yield load
        client.delete_topic(topic)


def measure(broker: Broker, load: Generator, seconds: float) -> tuple[Turn, str]:
    """Time one round, and also return the saturated resource."""
    saturation.wait_until_idle(broker)
    meter = saturation.UsageMeter(broker, [load.pid])
    report = load.call(seconds)
    usage, cpu = meter.read()
    return Turn.of(report["records"], report["seconds"], cpu.running_s - cpu.jit_s), saturation.classify(usage)


def compare(bench: Bench, title: str, subject: Endpoint, reference: Endpoint) -> None:
    """Print the rate and CPU time of each workload. The note names the resource that each side saturated."""
    seconds = ROUND_S * bench.scale
    for number, workload in enumerate(WORKLOADS):
        if not re.search(bench.options.workloads, workload.name):
            continue
        with contextlib.ExitStack() as stack:
            sides = []
            for endpoint in (subject, reference):
                with start_load(endpoint, workload, f"load-warm-up-{number}") as load:
                    load.call(KAFKA_WARM_UP_S * bench.scale if isinstance(endpoint.broker, KafkaBroker) else seconds)
                load = stack.enter_context(start_load(endpoint, workload, f"load-{number}"))
                load.call(seconds)
                sides.append((endpoint.broker, load))
            results = take_turns(sides, bench.rounds, lambda side: measure(*side, seconds))
        turns, saturated = zip(*(zip(*side, strict=True) for side in results), strict=True)
        bench.add_turns(f"{workload.name}, {title}", *turns, " / ".join(map(mode, saturated)))
        bench.flush()


def run_tls(bench: Bench) -> None:
    with run_broker(bench, key_type="rsa:2048") as ours, run_broker(bench, KAFKA, key_type="rsa:2048") as kafka:
        compare(bench, "TLS : Kafka's TLS", ours, kafka)


def run_acls(bench: Bench) -> None:
    properties = {**AUTHORIZER, "allow.everyone.if.no.acl.found": "true"}  # so that it can create the ACLs
    with run_broker(bench, ODRADEK, properties) as secured, run_broker(bench) as unsecured:
        create_acls(secured)
        compare(bench, f"{ACL_COUNT:,} ACLs : no authorizer", secured, unsecured)


def run_plaintext(bench: Bench) -> None:
    checkout = bench.options.baseline and prepare_checkout(bench.options.baseline)
    with run_broker(bench) as ours, run_broker(bench, checkout=checkout) as baseline:
        compare(bench, f"plaintext : {'baseline' if checkout else 'itself'}", ours, baseline)


def run_handshakes(bench: Bench) -> None:
    """Connect many clients concurrently, three times, next to an established client."""
    count = bench.scaled(HANDSHAKES)
    for key_type in ("rsa:2048", "rsa:4096"):
        name = f"{count:,} concurrent handshakes, {key_type}"
        with run_broker(bench, key_type=key_type) as endpoint, endpoint.broker.connect() as client:
            client.create_topic("load")
            with (
                generators.start([LOADGEN, "probe"], **endpoint.flags) as probe,
                generators.start([LOADGEN, "connect"], clients=count, **endpoint.flags) as clients,
            ):
                probe.call(1)
                bench.add(name, "s", [clients.call(0)["seconds"] for _ in range(3)])
                latency_ms = probe.call(0)
            bench.add(f"{name}: established client, p99", "ms", latency_ms["p99"])
            bench.add(f"{name}: established client, max", "ms", latency_ms["max"], "<= 100")
            bench.add(f"{name}: peak RSS", "MB", process.peak_megabytes(endpoint.broker.pid))


PARTS = {"tls": run_tls, "acls": run_acls, "plaintext": run_plaintext, "handshakes": run_handshakes}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--workloads", default="", help="regular expression that selects workloads")
    parser.add_argument("--baseline", help="a checkout or git revision; without it, the plaintext part shows the noise")
