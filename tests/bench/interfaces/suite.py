"""Times the commands, the console, the schema registry and the fixtures against a peer or a baseline.

A ratio is the peer's time divided by ours within a round, so a higher ratio is better. Commands are timed as whole
processes, and a row fails unless it has handled the expected number of records. The suite needs kcat and jq, and the
cluster part needs PostgreSQL. docs/reference/benchmarks-tools.md describes the method.

--only also accepts these groups:
  records   consume and produce
  table     records and verify, which are published
  features  the console, the registry, the fixtures, mirror, backup, repair and cluster
  growth    the time for N groups, ACLs or partitions, against ten times that for N/10

The memory part writes 10 GB, and runs only if --only names it.
"""

import argparse
import itertools

from tests.bench.harness import machine
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import prepare_checkout
from tests.bench.harness.report import Table, log
from tests.bench.interfaces import directories, growth, records, services
from tests.bench.interfaces.session import COLUMNS, SIZES, Session
from tests.bench.interfaces.shapes import SHAPES

TABLE = {**records.PARTS, "verify": directories.verify}
FEATURES = {**services.PARTS, **directories.PARTS}
PARTS = {**TABLE, **FEATURES, **growth.PARTS, "memory": records.measure_memory}
GROUPS = {"records": records.PARTS, "table": TABLE, "features": FEATURES}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--sizes", nargs="+", choices=SIZES, default=["usual"], help="0.01, 1 or 10 times the usual (default: usual)"
    )
    parser.add_argument(
        "--shapes",
        nargs="+",
        choices=SHAPES,
        default=["orders"],
        help="kinds of records; protobuf and json-schema have only the rows with a schema (default: orders)",
    )
    parser.add_argument(
        "--checkout", type=prepare_checkout, help="measure another checkout after `make setup`, or a git revision"
    )


def run(bench: Bench) -> None:
    options, table = bench.options, Table(COLUMNS)
    build = f"{machine.commit(options.checkout)}, {machine.compilation_mode(options.checkout)}"
    log(f"{build}; {machine.python()}; {machine.processor()}")
    names = [name for name in bench.selected if name != "memory" or options.only]
    for size, shape in itertools.product(options.sizes, options.shapes):
        with Session(bench, table, size, shape) as session:
            for name in names:
                if session.shape.schema_type == "AVRO" or name in records.SCHEMA_PARTS:
                    with session.attempt(name):
                        PARTS[name](session)
