"""Measures the schema registry: its cost while unused, its load time, lookups by id, and schema validation.

The broker has one core, and the load has another. To compare lookups with another registry, such as Karapace, pin that
registry to the broker's core, which this suite logs, and pass --registry-url. The suite adds 100 subjects to it.
"""

import argparse
import contextlib
import http.client
import itertools
import json
import os
import struct
import time
from collections.abc import Iterator
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from tests.bench.harness import machine, process, requests
from tests.bench.harness.bench import Bench, Turn, take_turns
from tests.bench.harness.brokers import IMMEDIATE_DELETION, Broker
from tests.bench.harness.report import log
from tests.bench.harness.saturation import wait_until_idle
from tests.bench.harness.workloads import prepare_produce
from tests.bench.micro.footprint import start_and_idle
from tests.support.formats import batches

LOADED_SCHEMAS = 10_000
LOOKUP_SCHEMAS = 100
LOOKUP_CONNECTIONS = (1, 8)
LOOKUP_S = 0.5
VALIDATION_LOADS = {
    "1 record/request": (1, 100, batches.NONE, {"count": 40_000, "per_send": 50}),
    "16 records of 1 KB": (16, 1000, batches.NONE, {"count": 6_000, "per_send": 4}),
    "150 records of 100 B": (150, 100, batches.NONE, {"count": 6_000, "per_send": 4}),
    "400 records of 100 B, lz4": (400, 100, batches.LZ4, {"count": 3_000}),
}
"""(records per batch, bytes per value, codec, arguments of `prepare_produce`)"""


class RegistryConnection(http.client.HTTPConnection):
    """A persistent connection to a registry."""

    def __init__(self, url: str) -> None:
        super().__init__(urlsplit(url).netloc, timeout=60)

    def receive(self) -> bytes:
        response = self.getresponse()
        body = response.read()
        assert response.status == 200, body
        return body

    def register(self, subject: str, number: int) -> int:
        """Register the schema that `_build_schema` returns for a number, and return its id."""
        body = json.dumps({"schema": _build_schema(number)})
        self.request("POST", f"/subjects/{subject}/versions", body, {"Content-Type": "application/json"})
        return json.loads(self.receive())["id"]


def _build_schema(number: int) -> str:
    """Return an Avro schema of about 1 KB."""
    fields = [{"name": f"field_{index}", "type": ["null", "string"], "default": None} for index in range(16)]
    return json.dumps({"type": "record", "name": f"Event{number}", "fields": fields})


@contextlib.contextmanager
def _run_registry(bench: Bench) -> Iterator[tuple[Broker, str]]:
    with bench.open_broker(IMMEDIATE_DELETION) as broker:
        url = broker.enable_schema_registry()
        broker.start()
        yield broker, url


def _register(url: str, subjects: list[str]) -> list[int]:
    with contextlib.closing(RegistryConnection(url)) as connection:
        return [connection.register(subject, number) for number, subject in enumerate(subjects)]


def measure_startup(bench: Bench) -> None:
    """Compare an unused registry with a disabled one. The compare suite checks the latter against older versions."""

    def measure(is_enabled: bool) -> tuple[float, float]:
        with bench.open_broker() as broker:
            if is_enabled:
                broker.enable_schema_registry()
            return start_and_idle(broker)

    measure(True)  # writes the bytecode
    for unused, disabled in zip(*take_turns([True, False], bench.rounds, measure), strict=True):
        bench.add("startup to first ack, unused : disabled", "s", unused[0], "ratio <= 1.1", reference=disabled[0])
        bench.add("idle resident memory, unused : disabled", "MB", unused[1], "<= 60", reference=disabled[1])


def measure_load(bench: Bench) -> None:
    """Time the first lookup after a restart, which imports the HTTP server and replays one batch per schema."""
    count = bench.scaled(LOADED_SCHEMAS)
    with _run_registry(bench) as (broker, url):
        start = time.perf_counter()
        ids = _register(url, [f"load-{number}" for number in range(count)])
        bench.add("registrations, one at a time", "1/s", count / (time.perf_counter() - start))
        for _ in range(bench.rounds):
            broker.restart()
            with contextlib.closing(RegistryConnection(url)) as connection:
                start = time.perf_counter()
                connection.request("GET", f"/schemas/ids/{ids[-1]}")
                connection.receive()
                bench.add(f"load {count:,} schemas of 1 KB", "s", time.perf_counter() - start, "<= 2")
            bench.add(f"resident memory with {count:,} schemas", "MB", process.resident_megabytes(broker.pid))


def measure_lookups(bench: Bench) -> None:
    """Request schemas by id, with one request in flight on each connection."""
    log(f"the broker's core is {machine.broker_core()}")
    subjects = [f"odradek-bench-{number}" for number in range(bench.scaled(LOOKUP_SCHEMAS))]

    def measure(connection_count: int, url: str) -> float:
        paths = itertools.cycle(f"/schemas/ids/{schema_id}" for schema_id in ids[url])
        connections = [RegistryConnection(url) for _ in range(connection_count)]
        start, count = time.perf_counter(), 0
        for connection in connections:
            connection.request("GET", next(paths))
        while time.perf_counter() - start < LOOKUP_S * bench.scale:
            for connection in connections:
                connection.receive()
                connection.request("GET", next(paths))
            count += connection_count
        for connection in connections:
            connection.receive()
            connection.close()
        return (count + connection_count) / (time.perf_counter() - start)

    with _run_registry(bench) as (_, own_url):
        ids = {url: _register(url, subjects) for url in (own_url, bench.options.registry_url) if url}
        for count in LOOKUP_CONNECTIONS:
            ours, *theirs = (rates[1:] for rates in take_turns(list(ids), 1 + bench.rounds, partial(measure, count)))
            name = f"lookups by id, {count} in flight, built-in : other"
            bench.add(name, "1/s", ours, "ratio >= 1", reference=itertools.chain(*theirs))


def measure_validation(bench: Bench) -> None:
    """Produce the same batches to a topic with schema validation and to one without."""

    def measure(batch: bytes, options: dict[str, Any], is_validated: bool) -> Turn:
        configs = {"confluent.value.schema.validation": str(is_validated).lower()}
        workload = prepare_produce(
            bench, broker, client, batch=lambda: batch, max_in_flight=4, topic="load", configs=configs, **options
        )
        assert bool(client.produce("load", batches.from_values("no schema id")).error_code) == is_validated
        with workload.check_stored():
            meter = process.CpuMeter(broker.pid)
            turn = Turn.of(workload.records, workload.send(client.address), meter.read().running_s)
        client.delete_topic("load")
        wait_until_idle(broker)
        return turn

    with _run_registry(bench) as (broker, url), broker.connect() as client:
        header = struct.pack(">bi", 0, *_register(url, ["load-value"]))
        for name, (count, size, codec, options) in VALIDATION_LOADS.items():
            values = [(header + os.urandom(size // 2)).ljust(size, b"\0") for _ in range(count)]
            batch = batches.from_values(*values, timestamp=requests.now_ms(), codec=codec)
            turns = take_turns([True, False], bench.rounds, partial(measure, batch, options))
            bench.add_turns(f"{name}, validated : not validated", *turns, "ratio >= 0.85")


PARTS = {"startup": measure_startup, "load": measure_load, "lookups": measure_lookups, "validation": measure_validation}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--registry-url", metavar="http://HOST:PORT", help="the registry to compare lookups with")
