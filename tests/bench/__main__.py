"""Runs a benchmark suite: `make bench SUITE=... ARGS=...`. `ARGS=--help` describes the suite and its options.

The benchmarks need Linux. Targets are displayed but not enforced, unless a suite says otherwise.
"""

import argparse
import contextlib
import importlib
import resource
import signal
import sys
from typing import NamedTuple

from tests.bench.harness import machine
from tests.bench.harness.bench import Bench, select_names


class Suite(NamedTuple):
    """A module in tests.bench, and how to run it.

    The module defines `PARTS`, which maps each name for --only to a function that takes a `Bench`. It may define
    `add_options(parser)`, `GROUPS` with names for several parts, and `run(bench)` if its parts are not independent.

    Attributes:
        prerequisites: The Makefile targets that `make bench` builds first.
        rounds: The default of --rounds, or 0 if the suite has no rounds.
        is_pinned: Whether the load runs on one core and the brokers on another.
        is_scalable: Whether the suite supports --scale.
    """

    module: str
    summary: str
    prerequisites: str = ""
    rounds: int = 0
    is_pinned: bool = False
    is_scalable: bool = True


SUITES = {
    "ratios": Suite("ratios", "throughput relative to the recorded ratios (1 minute)", rounds=5, is_pinned=True),
    "compare": Suite("compare", "this checkout against another one (4 minutes)", rounds=7, is_pinned=True),
    "journal": Suite("journal", "the cost of the journal (3 minutes)", "loadgen", rounds=3),
    "small-batches": Suite(
        "small_batches", "small batches against a baseline and Apache Kafka (7 minutes)", "jvm loadgen", rounds=3
    ),
    "backup": Suite("backup", "a backup against tar on a stopped copy (5 minutes, 15 GB)", rounds=3),
    "interfaces": Suite("interfaces.suite", "the tools against kcat and other peers (10 minutes)", rounds=3),
    "scheduled": Suite("scheduled.suite", "scheduled delivery", is_pinned=True),
    "isolation": Suite("isolation.suite", "the effect of hostile loads on another client", is_scalable=False),
    "disks": Suite("disks", "the cost of disk isolation", "loadgen rdkafka-produce", rounds=7),
    "kafka": Suite(
        "kafka.suite", "against Apache Kafka (20 minutes)", "jvm loadgen rdkafka-produce matplotlib", rounds=3
    ),
    "security": Suite("security", "the cost of TLS and ACLs (10 minutes)", "jvm loadgen rdkafka-produce", rounds=11),
    "streams": Suite("streams", "streams group rebalances against Apache Kafka (2 minutes)", "jvm", rounds=7),
    "tiered": Suite("tiered", "tiered storage on SeaweedFS (10 minutes, 12 GiB)", "seaweedfs loadgen", rounds=3),
    "cluster": Suite("cluster", "against three Kafka nodes (20 minutes, 30 GiB)", "jvm seaweedfs loadgen", rounds=2),
    "database-store": Suite(
        "database_store", "PostgreSQL as the store, against a directory (35 minutes, 50 GB)", "loadgen", rounds=2
    ),
    "cluster-scale": Suite("cluster_scale", "failovers with 100,000 partitions and a large catalog (7 minutes)"),
    "soak-resources": Suite("soak", "memory and descriptor leaks under churn (30 minutes)", is_scalable=False),
    "soak-cluster": Suite("soak_cluster", "a cluster under 500 faults", "seaweedfs", is_scalable=False),
}
DEFAULT_SUITE = "ratios"


def create_parser(name: str, description: str) -> argparse.ArgumentParser:
    """Return a parser with the options that all suites share."""
    suite = SUITES[name]
    parser = argparse.ArgumentParser(
        prog=f"python -m tests.bench {name}",
        description=description,
        epilog="suites:\n" + "\n".join(f"  {name:<16}{suite.summary}" for name, suite in SUITES.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.set_defaults(rounds=suite.rounds, scale=1.0)
    parser.add_argument("--list", action="store_true", help="list the parts of the suite")
    parser.add_argument("--only", nargs="+", metavar="NAME", default=[], help="select parts by name or prefix")
    parser.add_argument("--directory", help="parent of the data directories (default: the temporary directory)")
    parser.add_argument("--prerequisites", action="store_true", help="print the Makefile targets that the suite needs")
    if suite.rounds:
        parser.add_argument("--rounds", type=int, help="rounds per measurement (default: %(default)s)")
    if suite.is_scalable:
        parser.add_argument("--scale", type=float, help="factor for sizes and durations; below 1 only for smoke tests")
    return parser


def main(arguments: list[str]) -> int:
    """Run a suite, and return 1 if a measurement has failed."""
    name = arguments.pop(0) if arguments and not arguments[0].startswith("-") else DEFAULT_SUITE
    if name not in SUITES:
        sys.exit(f"unknown suite {name}; choose from {', '.join(SUITES)}")
    suite = SUITES[name]
    module = importlib.import_module(f"tests.bench.{suite.module}")
    parser = create_parser(name, module.__doc__)
    if hasattr(module, "add_options"):
        module.add_options(parser)
    options = parser.parse_args(arguments)
    try:
        selected = select_names(module.PARTS, options.only, getattr(module, "GROUPS", {}))
    except ValueError as error:
        parser.error(f"{error}; see --list")
    if options.list or options.prerequisites:
        print("\n".join(selected) if options.list else suite.prerequisites)
        return 0

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the brokers are stopped
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    with Bench(options, selected) as bench, machine.pin_load() if suite.is_pinned else contextlib.nullcontext():
        if hasattr(module, "run"):
            module.run(bench)
        else:
            bench.run_parts(module.PARTS)
    if bench.failures:
        print(f"failed: {', '.join(bench.failures)}", file=sys.stderr)
    return 1 if bench.failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
