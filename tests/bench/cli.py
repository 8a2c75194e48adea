"""Run the benchmarks. Targets are displayed but not enforced.

By default, run the standard suite and compare it with the stored ratios. Use --only or --all for the other benchmarks,
which report the minimum, median and maximum of each measurement.
"""

import argparse
import functools
import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.bench import (
    compaction,
    fetch,
    footprint,
    groups,
    lateness,
    move,
    produce,
    ratios,
    recovery,
    restart,
    scheduled,
    scrape,
    transactions,
    writeback,
)
from tests.bench.load import HEADING, cores, scratch

BENCHMARKS = {
    "footprint": footprint.run,
    "produce": produce.run,
    "fetch": fetch.run,
    "recovery": recovery.run,
    "restart": restart.run,
    "scrape": scrape.run,
    "compaction": compaction.run,
    "writeback": writeback.run,
    "move": move.run,
    "heartbeats": groups.heartbeats,
    "rebalances": groups.rebalances,
    "commits": groups.commits,
    "transactions": transactions.run,
    "lateness": lateness.run,
    "scheduled": scheduled.run,
}


def main() -> int:
    """Parse the arguments, pin this process to a core, and run the selected benchmarks."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="rounds per benchmark (default: %(default)s)")
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--record", action="store_true", help="update the stored ratios of the standard suite")
    selection.add_argument(
        "--only", nargs="+", choices=BENCHMARKS, default=[], help="run the named additional benchmarks"
    )
    selection.add_argument("--all", action="store_true", help="run all additional benchmarks")
    parser.add_argument(
        "--seconds", type=float, default=60, help="seconds per client in the scheduled delivery (lateness) benchmark"
    )
    parser.add_argument("--directory", help="data directory (default: the temporary directory)")
    options = parser.parse_args()
    pinned_cores = cores()
    if pinned_cores:
        os.sched_setaffinity(0, {pinned_cores[0]})
        print(f"load on core {pinned_cores[0]}, broker and baseline on core {pinned_cores[1]}, {options.rounds} rounds")
    else:
        print(f"one core only: the load competes with the broker, {options.rounds} rounds")
    benchmarks = {**BENCHMARKS, "lateness": functools.partial(lateness.run, seconds=options.seconds)}
    selected = list(BENCHMARKS) if options.all else options.only
    if not selected:
        with scratch(options.directory) as directory:
            ratios.run(directory, options.rounds, is_recorded=options.record)
        return 0
    print(HEADING)
    for name in selected:
        with scratch(options.directory) as directory:
            for result in benchmarks[name](directory, options.rounds):
                print(result.line(), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
