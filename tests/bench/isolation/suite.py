"""Measures how long one client's load delays another client, and the broker's peak memory.

Each scenario gets a fresh broker. While its load runs, a probe process produces one record every 10 ms. "Wait" is the
probe's longest round trip. "Loop CPU" is the most CPU time that the event loop thread used during one round trip.
Unlike the wait, it hardly depends on other work on the machine. The suite fails if a wait exceeds 100 ms or the
RSS reaches 400 MB.

`--only tenant` selects the scenarios in which one tenant exhausts each limit and floods each route.
"""

import argparse
import gc
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

from odradek.config.keys.security import STANDARD_AUTHORIZER
from odradek.protocol.messages import REQUESTS
from tests.bench.harness.bench import Bench
from tests.bench.isolation import bombs, memory, requests, streams, tenants
from tests.bench.isolation.hung_disk import hung_disk
from tests.bench.isolation.run import Run

AUTHORIZER_PROPERTIES = {
    "authorizer.class.name": STANDARD_AUTHORIZER,
    "allow.everyone.if.no.acl.found": "true",
    "odradek.http.metrics.access": "open",
}
"""Everything is allowed while a scenario prepares the broker, and scenarios read /metrics without a login."""
ACL_PRINCIPALS = {"allow": "User:ANONYMOUS", "deny": "User:other"}


@dataclass(frozen=True)
class Scenario:
    """A load on a fresh broker.

    Attributes:
        load: Prepares the broker and applies each load within `Run.measure`.
        properties: Broker properties besides the defaults.
        should_start: If false, `load` configures `run.broker` and calls `Run.start` itself.
    """

    load: Callable[[Run], None]
    properties: Mapping[str, str] = field(default_factory=dict)
    should_start: bool = True

    def __call__(self, bench: Bench) -> None:
        gc.set_threshold(1_000_000)  # halves the time to build a request
        with bench.open_broker({**self.properties, **(AUTHORIZER_PROPERTIES if bench.options.acls else {})}) as broker:
            run = Run(bench, broker, ACL_PRINCIPALS.get(bench.options.acls))
            if self.should_start:
                run.start()
            self.load(run)


def idle(run: Run) -> None:
    with run.measure("idle"):
        time.sleep(1)


PARTS = {
    "idle": Scenario(idle),
    **{f"api-{key.name.lower()}": Scenario(partial(requests.largest_requests, key)) for key in REQUESTS},
    "amplification": Scenario(requests.amplification),
    "concurrent-requests": Scenario(requests.concurrent_requests),
    "real-partitions": Scenario(requests.real_partitions),
    "many-topics": Scenario(requests.many_topics),
    "streams-groups": Scenario(streams.largest_groups, streams.PROPERTIES),
    **{
        f"bombs-{codec}": Scenario(partial(bombs.bombs, codec), bombs.PROPERTIES)
        for codec in ("gzip", "snappy", "lz4", "zstd")
    },
    "large-batches": Scenario(bombs.large_batches),
    "memory-partial-frames": Scenario(memory.partial_frames),
    "memory-forged-lengths": Scenario(memory.forged_lengths),
    "memory-connection-flood": Scenario(memory.connection_flood),
    "memory-unread-responses": Scenario(memory.unread_responses),
    "memory-concurrent-responses": Scenario(memory.concurrent_responses),
    "memory-concurrent-fetches": Scenario(memory.concurrent_fetches),
    "memory-transactional-ids": Scenario(memory.transactional_ids),
    "memory-groups": Scenario(memory.groups),
    "memory-offsets": Scenario(memory.offsets),
    "memory-descriptors": Scenario(memory.descriptors, should_start=False),
    "hung-disk": Scenario(hung_disk, should_start=False),
    **tenants.PARTS,
}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--acls", choices=ACL_PRINCIPALS, help="allow or deny the api-* loads with an authorizer")
