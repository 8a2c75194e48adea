"""Measures the cost of security: TLS against Kafka's, ACL enforcement, and concurrent TLS handshakes.

Two brokers run at the same time and take turns, because the speed of the machine drifts. A row shows the median of the
ratios within each round, and their quartiles.
"""

import argparse
import contextlib
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median, quantiles
from typing import NamedTuple

from odradek.broker.security.acl import AclOperation, AclPermissionType, PatternType, ResourceType
from odradek.config.keys.security import STANDARD_AUTHORIZER
from tests.bench.kafka import generators, process, saturation
from tests.bench.kafka.brokers import KAFKA, ODRADEK, Broker, create_broker
from tests.bench.kafka.generators import LOADGEN, RDKAFKA, RECORDS, Generator
from tests.support import batches
from tests.support.ports import free_port
from tests.support.raw_client import RawClient

PARTITIONS = 12
ROUND_S = 0.3
KAFKA_WARM_UP_S = 8.0
ACL_COUNT = 10_000
HANDSHAKES = 1_000
PROPERTIES = {"log.segment.delete.delay.ms": "100", "log.initial.task.delay.ms": "100"}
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


class Sample(NamedTuple):
    records_per_s: float
    cpu_us: float
    """The broker's CPU time per record."""
    saturated: str


@contextlib.contextmanager
def run_broker(
    side: str, properties: Mapping[str, str] = {}, *, key_type: str | None = None, checkout: Path | None = None
) -> Iterator[Endpoint]:
    """Run a broker. With an OpenSSL `key_type` such as "rsa:2048", it gets a TLS listener, which is then under test."""
    with tempfile.TemporaryDirectory(prefix="odradek-security-") as root:
        broker = create_broker(side, Path(root), properties={**PROPERTIES, **properties})
        broker.checkout = checkout
        flags = {"broker": broker.bootstrap}
        if key_type is not None:
            certificate, key = Path(root, "certificate.pem"), Path(root, "keystore.pem")
            command = (
                f"openssl req -x509 -nodes -newkey {key_type} -subj /CN=broker -addext subjectAltName=IP:127.0.0.1"
            )
            subprocess.run([*command.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
            key.write_text(key.read_text() + certificate.read_text())
            flags = {"broker": f"{broker.host}:{free_port()}", "ca": certificate}
            for name in broker.properties.keys() & {"listeners", "advertised.listeners"}:
                broker.properties[name] += f",SSL://{flags['broker']}"
            broker.properties |= {
                "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SSL:SSL",
                "ssl.keystore.type": "PEM",
                "ssl.keystore.location": str(key),
            }
        broker.start()
        with contextlib.closing(broker):
            yield Endpoint(broker, flags)


def connect(endpoint: Endpoint) -> RawClient:
    return RawClient((endpoint.broker.host, endpoint.broker.port))


def create_acls(endpoint: Endpoint) -> None:
    """Allow the anonymous user to use the topics, among many rules for other users and resources."""
    rules = [("User:ANONYMOUS", PatternType.PREFIXED, "load")]
    for index in range(ACL_COUNT - 1):
        name = "load" if index % 3 == 0 else f"team-{index}-{'x' * (index % 40)}"
        rules.append((f"User:{index}", PatternType.PREFIXED if index % 2 else PatternType.LITERAL, name))
    creations = [
        {
            "resource_type": ResourceType.TOPIC,
            "resource_name": name,
            "resource_pattern_type": pattern_type,
            "principal": principal,
            "host": "*",
            "operation": AclOperation.ALL,
            "permission_type": AclPermissionType.ALLOW,
        }
        for principal, pattern_type, name in rules
    ]
    with connect(endpoint) as client:
        assert not any(result.error_code for result in client.request("create_acls", 3, creations=creations).results)


def build_batches(batch_records: int) -> list[bytes]:
    """Return up to 100 batches of the benchmark's records."""
    now_ms = int(time.time() * 1000)
    lines = RECORDS.read_bytes().splitlines()[: 100 * batch_records]
    records = [batches.Record(value, key, timestamp=now_ms) for key, value, *_ in (line.split(b"\t") for line in lines)]
    return [batches.build(records[start : start + batch_records]) for start in range(0, len(records), batch_records)]


@contextlib.contextmanager
def start_load(endpoint: Endpoint, workload: Workload, topic: str) -> Iterator[Generator]:
    """Create the workload's topic and input, and connect its generator."""
    with connect(endpoint) as client:
        client.create_topic(topic, PARTITIONS)
        source, stored = RECORDS, build_batches(workload.batch_records) if workload.batch_records else []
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


def measure(broker: Broker, load: Generator) -> Sample:
    """Time one round."""
    before = saturation.Snapshot(broker.pid, [load.pid], broker.data_directory)
    report = load.call(ROUND_S)
    after = saturation.Snapshot(broker.pid, [load.pid], broker.data_directory)
    threads = process.thread_deltas(before.broker_threads, after.broker_threads)
    cpu_s = sum(thread.running_s for thread in threads if not thread.is_jit)
    saturated = saturation.classify(after.usage_since(before))
    return Sample(report["records"] / report["seconds"], cpu_s * 1e6 / report["records"], saturated)


def compare(title: str, subject: Endpoint, reference: Endpoint, arguments: argparse.Namespace) -> None:
    """Print a table row for each workload."""
    print(f"\n| {title} | Records/s | Reference | Ratio (quartiles) | CPU per record | Saturated |")
    print("|---|---:|---:|---:|---:|---|")
    for number, workload in enumerate(WORKLOADS):
        if not re.search(arguments.only, workload.name):
            continue
        samples: tuple[list[Sample], list[Sample]] = [], []
        with contextlib.ExitStack() as stack:
            sides = []
            for endpoint, results in zip((subject, reference), samples, strict=True):
                broker = endpoint.broker
                with start_load(endpoint, workload, f"load-warm-up-{number}") as load:
                    load.call(KAFKA_WARM_UP_S if "process.roles" in broker.properties else ROUND_S)
                load = stack.enter_context(start_load(endpoint, workload, f"load-{number}"))
                load.call(ROUND_S)
                sides.append((broker, load, results))
            for _ in range(arguments.rounds):
                sides.reverse()
                for broker, load, results in sides:
                    saturation.wait_until_idle(broker.pid, broker.data_directory, 10)
                    results.append(measure(broker, load))
        pairs = list(zip(*samples, strict=True))
        low, ratio, high = quantiles(ours.records_per_s / theirs.records_per_s for ours, theirs in pairs)
        cpu_ratio = median(ours.cpu_us / theirs.cpu_us for ours, theirs in pairs)
        rates = " | ".join(f"{median(sample.records_per_s for sample in side):,.0f}" for side in samples)
        labels = [[sample.saturated for sample in side] for side in samples]
        saturated = " / ".join(max(side, key=side.count) for side in labels)
        row = f"{workload.name} | {rates} | {ratio:.2f} ({low:.2f}-{high:.2f}) | {cpu_ratio:.2f} | {saturated}"
        print(f"| {row} |", flush=True)


def run_tls(arguments: argparse.Namespace) -> None:
    with run_broker(ODRADEK, key_type="rsa:2048") as ours, run_broker(KAFKA, key_type="rsa:2048") as kafka:
        compare("TLS : Kafka's TLS", ours, kafka, arguments)


def run_acls(arguments: argparse.Namespace) -> None:
    properties = {**AUTHORIZER, "allow.everyone.if.no.acl.found": "true"}  # so that it can create the ACLs
    with run_broker(ODRADEK, properties) as secured, run_broker(ODRADEK) as unsecured:
        create_acls(secured)
        compare(f"{ACL_COUNT:,} ACLs : no authorizer", secured, unsecured, arguments)


def run_plaintext(arguments: argparse.Namespace) -> None:
    with run_broker(ODRADEK) as ours, run_broker(ODRADEK, checkout=arguments.baseline) as baseline:
        compare(f"Plaintext : {'baseline' if arguments.baseline else 'itself'}", ours, baseline, arguments)


def run_handshakes(arguments: argparse.Namespace) -> None:
    print(
        f"\n| {HANDSHAKES:,} concurrent handshakes, 3 times | Duration | Established client, p99 | Maximum | Peak RSS |"
    )
    print("|---|---:|---:|---:|---:|")
    for key_type in ("rsa:2048", "rsa:4096"):
        with run_broker(ODRADEK, key_type=key_type) as endpoint, connect(endpoint) as client:
            client.create_topic("load")
            with (
                generators.start([LOADGEN, "probe"], **endpoint.flags) as probe,
                generators.start([LOADGEN, "connect"], clients=HANDSHAKES, **endpoint.flags) as clients,
            ):
                probe.call(1)
                seconds = median(clients.call(0)["seconds"] for _ in range(3))
                latency_ms = probe.call(0)
            peak_mb = process.peak_megabytes(endpoint.broker.pid)
        waits = f"{latency_ms['p99']:.0f} ms | {latency_ms['max']:.0f} ms"
        print(f"| {key_type} | {seconds:.1f} s | {waits} | {peak_mb:.0f} MB |")


COMPARISONS = {"tls": run_tls, "acls": run_acls, "plaintext": run_plaintext, "handshakes": run_handshakes}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--compare", nargs="+", choices=COMPARISONS, default=list(COMPARISONS))
    parser.add_argument("--only", default="", help="regular expression that selects workloads")
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument(
        "--baseline",
        type=Path,
        help="a compiled checkout of another version; without it, the plaintext comparison shows the noise",
    )
    arguments = parser.parse_args()
    for name in arguments.compare:
        COMPARISONS[name](arguments)


if __name__ == "__main__":
    main()
