"""Measures how long one principal's load delays another principal, and the broker's peak memory.

Each case gets a fresh broker. While its loads run, a probe process sends a request every 10 ms. "Wait" is the probe's
longest round trip, and "Load" is the load that caused it. Finally, a new principal, the "neighbour", uses every kind of
client and the console. The suite fails if the neighbour fails, a wait exceeds a second, or a process is killed for
lack of memory.

With `--memory-mb 512`, each broker and its child processes run in their own cgroup without swap, and "Peak" is their
anonymous memory, sampled every 10 ms. This usually needs root. Otherwise, "Peak" is the RSS of the broker's process.

`--loads` also prints each load. "Loop CPU" is the most CPU time that the event loop thread used during one round trip.
Unlike the wait, it hardly depends on other work on the machine. `many-topics` sends the largest requests of real
clients, for which it should stay below 100 ms (docs/design/adr/0021-bounded-requests.md).

`--only life` selects ordinary applications that run for months, `--only tenant` the attacks on each limit and route,
and `--only combined` several attacks at the same time.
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
from tests.bench.isolation import applications, bombs, combined, memory, requests, streams, tenants
from tests.bench.isolation.case import Case
from tests.bench.isolation.hung_disk import hung_disk
from tests.bench.isolation.run import Run
from tests.support.faults.tenant_attacks.deployment import Deployment

AUTHORIZER_PROPERTIES = {
    "authorizer.class.name": STANDARD_AUTHORIZER,
    "allow.everyone.if.no.acl.found": "true",
}
"""Everything is allowed while a scenario prepares the broker."""


@dataclass(frozen=True)
class Scenario:
    """A load on a fresh broker.

    Attributes:
        load: Prepares the broker and applies each load within `Run.measure`.
        properties: Broker properties besides the defaults.
        should_start: If false, `load` configures `run.broker` and calls `Run.start` and `Run.check_neighbour`.
    """

    load: Callable[[Run], None]
    properties: Mapping[str, str] = field(default_factory=dict)
    should_start: bool = True

    def __call__(self, case: Case) -> None:
        gc.set_threshold(1_000_000)  # halves the time to build a request
        acls = case.bench.options.acls
        with case.open_broker({**self.properties, **(AUTHORIZER_PROPERTIES if acls else {})}) as broker:
            run = Run(case, Deployment([broker], has_small_internal_topics=False), acls)
            with run.attacker:
                if self.should_start:
                    run.start()
                self.load(run)
                if self.should_start:
                    run.check_neighbour()


def idle(run: Run) -> None:
    with run.measure("idle"):
        time.sleep(1)


PARTS = {
    "idle": Scenario(idle),
    "life-flink": Scenario(applications.flink),
    "life-producers": Scenario(applications.producers),
    "life-segments": Scenario(applications.segments),
    "combined-floods": combined.attack_together,
    "combined-large-batches": combined.send_large_batches,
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
    **{f"api-{key.name.lower()}": Scenario(partial(requests.largest_requests, key)) for key in REQUESTS},
}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--memory-mb", type=int, help="run each broker in a cgroup with this memory limit")
    parser.add_argument("--loads", action="store_true", help="also print a row for each load of a case")
    parser.add_argument("--acls", choices=("allow", "deny"), help="allow or deny the api-* loads with an authorizer")


def run(bench: Bench) -> None:
    for name in bench.selected:
        case = Case(bench, name)
        with bench.attempt(name):
            PARTS[name](case)
        case.report()
