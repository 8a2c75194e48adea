"""Runs the history checker against a cluster under many faults: `make soak-cluster ARGS="--faults 500 --seed 1"`.

One cluster lives through all rounds. Each round has its own clients and topics, and ends with a check of its history.
Its topics are then deleted, and the resource usage must fall below fixed limits, with no other help than autovacuum.
After a failure, the brokers' logs, the round's journals and a dump of the database are kept.
"""

from __future__ import annotations

import argparse
import random
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from tests.bench.harness.bench import Bench
from tests.bench.harness.report import log
from tests.bench.harness.services import run_seaweedfs
from tests.support.brokers.cluster import Cluster
from tests.support.checkers.history.cluster_workload import create_expiring_topic, run_round
from tests.support.checkers.history.nemesis import (
    FAULT_KINDS,
    KINDS_WITHOUT_BUCKET,
    Fault,
    Nemesis,
    open_nemesis,
    plan_steps,
)
from tests.support.clients.raw_client import eventually

LIMITS = {"database_mb": 32, "wal_rows": 100, "partitions": 9, "segments": 100, "objects": 200, "rss_mb": 150}
"""The usage to which the cluster must return after each round, however many there have been."""
CLEANUP_TIMEOUT_S = 180.0


def sample_usage(cluster: Cluster) -> dict[str, int]:
    """Measure the resources in LIMITS."""
    [row] = cluster.query(
        "SELECT pg_database_size(current_database()) >> 20, (SELECT count(*) FROM odradek.wal), "
        "(SELECT count(*) FROM odradek.partitions), (SELECT count(*) FROM odradek.segments)"
    )
    rss_mb = max(broker.resident_bytes() for broker in cluster.running.values()) >> 20
    return dict(zip(LIMITS, (*map(int, row), len(cluster.object_keys()), rss_mb), strict=True))


def wait_for_cleanup(cluster: Cluster) -> dict[str, int]:
    """Wait until the usage is within LIMITS, and return it."""

    def check() -> dict[str, int]:
        usage = sample_usage(cluster)
        assert all(usage[name] <= limit for name, limit in LIMITS.items()), f"{usage} exceeds {LIMITS}"
        return usage

    return eventually(check, timeout_s=CLEANUP_TIMEOUT_S, interval_s=1, what="the usage is within its limits")


def find_orphans(cluster: Cluster) -> set[str]:
    """Return the WAL objects and packs that the database does not know."""
    stored = {key for key in cluster.object_keys() if key.startswith(("wal/", "packs/"))}
    return stored - {key for [key] in cluster.query("SELECT key FROM odradek.objects")}


def soak(nemesis: Nemesis, directory: Path, options: argparse.Namespace) -> None:
    """Inject all faults, or raise AssertionError."""
    cluster, rng = nemesis.cluster, random.Random(options.seed)
    possible = [kind for kind in options.kinds if cluster.s3 or kind in KINDS_WITHOUT_BUCKET]
    kinds = rng.choices(possible, [FAULT_KINDS[kind].weight for kind in possible], k=options.faults)
    steps = plan_steps(kinds, rng, max_overlap=options.overlap)
    create_expiring_topic(cluster)
    start_s = time.monotonic()

    def pace(first: int) -> Iterator[list[Fault]]:
        """Yield the steps of a round. The clients keep running while a step is not due yet."""
        for index, step in enumerate(steps[first : first + options.round_steps], first + 1):
            time.sleep(max(0, start_s + 60 * options.minutes * index / len(steps) - time.monotonic()))
            yield step

    for number, start in enumerate(range(0, len(steps), options.round_steps), 1):
        round_directory = directory / f"round-{number}"
        workload = run_round(nemesis, round_directory, pace(start), log)
        log(f"round {number} has no anomalies: {nemesis.stats.total()} faults so far, {dict(workload.stats)}")
        log(f"usage: {sample_usage(cluster)}")
        with cluster.connect() as client:
            response = client.request("delete_topics", 5, topic_names=list(workload.topic_ids), timeout_ms=30_000)
        assert not any(topic.error_code for topic in response.responses), response
        log(f"usage after deleting the topics: {wait_for_cleanup(cluster)}")
        shutil.rmtree(round_directory)
    eventually(lambda: not find_orphans(cluster), timeout_s=CLEANUP_TIMEOUT_S, interval_s=2, what="no orphan is left")
    minutes = (time.monotonic() - start_s) / 60
    log(f"passed: {nemesis.stats.total()} faults in {minutes:.1f} minutes, {dict(nemesis.stats)}")


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--store", choices=("database", "s3"), default="database", help="default: %(default)s")
    parser.add_argument("--faults", type=int, default=500, help="number of faults (default: %(default)s)")
    parser.add_argument("--minutes", type=float, default=0, help="spread the faults over at least this time")
    parser.add_argument("--seed", type=int, default=random.getrandbits(31), help="fixes the faults (default: random)")
    parser.add_argument("--round-steps", type=int, default=12, help="steps per round (default: %(default)s)")
    parser.add_argument("--overlap", type=int, default=5, help="most faults per step (default: %(default)s)")
    parser.add_argument("--kinds", nargs="+", choices=FAULT_KINDS, default=list(FAULT_KINDS), help="default: all")


def check_history(bench: Bench) -> None:
    directory = Path(tempfile.mkdtemp(prefix="odradek-soak-cluster-", dir=bench.options.directory))
    log(f"seed {bench.options.seed}, files in {directory}")
    with ExitStack() as stack:
        s3 = stack.enter_context(run_seaweedfs(directory)).new_location() if bench.options.store == "s3" else None
        nemesis = stack.enter_context(open_nemesis(directory, s3))
        try:
            soak(nemesis, directory, bench.options)
        except Exception as failure:
            log(f"FAILED, see {directory}: {failure}")
            postgres = nemesis.cluster.postgres
            shutil.copy(postgres.directory / "postgres.log", directory)
            dump = postgres.run("pg_dump", "--data-only", postgres.url(nemesis.cluster.database))
            (directory / "database.sql").write_text(dump, encoding="utf-8")
            raise
    shutil.rmtree(directory)


PARTS = {"history": check_history}
