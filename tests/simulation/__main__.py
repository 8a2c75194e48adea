"""Simulates brokers under faults, with one scenario for each seed (docs/design/simulation.md)."""

from __future__ import annotations

import argparse
import logging
import os
import random
import shlex
import signal
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

from odradek import _compiled
from tests.simulation.batch import describe_difference, run_seeds
from tests.simulation.focus import FOCUSES
from tests.simulation.rare_paths import REQUIRED_COUNTS, count_rare_paths
from tests.simulation.runner import Result
from tests.simulation.scenario import DEFAULT_DURATION_S, FAULTS, SHORT_DURATION_S, WORKLOADS, Options

TIMELINE_DIRECTORY = Path("build/simulation")
SHOWN_EVENT_COUNT = 15
SHOWN_FAULT_COUNT = 8


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seed", type=int, nargs="+", help="the first seed, or several; random by default")
    parser.add_argument("--count", type=int, default=1, help="the number of consecutive seeds")
    parser.add_argument("--focus", action="append", default=[], choices=["all", *FOCUSES], help="run short scenarios")
    parser.add_argument("--exit-first", action="store_true", help="stop at the first seed that fails")
    parser.add_argument("--cluster-size", type=int, choices=range(6), help="0 is a single node without a database")
    parser.add_argument("--workload", action="append", default=[], choices=[each.name for each in WORKLOADS])
    parser.add_argument("--fault", action="append", default=[], choices=["none", *(each.name for each in FAULTS)])
    parser.add_argument("--duration", type=float, help="simulated seconds with faults")
    parser.add_argument("--timeline", action="store_true", help="also save the timelines of the seeds that pass")
    parser.add_argument("--jobs", type=int, default=1, help="the number of seeds that run at a time")
    parser.add_argument("--check-determinism", action="store_true", help="repeat each seed in another process")
    parser.add_argument("--require-rare-paths", action="store_true", help="fail if a rare path or fault never occurs")
    return parser.parse_args()


def format_replay_command(seed: int, options: Options) -> str:
    arguments = [f"--workload={name}" for name in options.workloads] + [f"--fault={name}" for name in options.faults]
    if options.cluster_size is not None:
        arguments.append(f"--cluster-size={options.cluster_size}")
    if options.focuses:
        arguments.append(f"--focus={options.get_focus_name(seed)}")
    if options.duration_s != (SHORT_DURATION_S if options.focuses else DEFAULT_DURATION_S):
        arguments.append(f"--duration={options.duration_s:g}")
    command = f"make simulate SEED={seed}" + ("" if _compiled.is_compiled() else " PURE=1")
    return command + (f" ARGS={shlex.quote(' '.join(arguments))}" if arguments else "")


def save_timeline(result: Result) -> Path:
    TIMELINE_DIRECTORY.mkdir(parents=True, exist_ok=True)
    path = TIMELINE_DIRECTORY / f"{result.seed}.log"
    path.write_text("".join(f"{event}\n" for event in result.events) + (result.failure or ""))
    return path


def report_failure(result: Result, options: Options) -> None:
    events = [event for event in result.events if event.level >= logging.INFO]
    fault_names = {fault.name for fault in FAULTS}
    faults = [event for event in events if event.source in fault_names]
    for title, shown in (("last faults", faults[-SHOWN_FAULT_COUNT:]), ("last events", events[-SHOWN_EVENT_COUNT:])):
        print(f"  {title}:", *(str(event)[:300] for event in shown), sep="\n")
    print(f"{result.failure}  timeline: {save_timeline(result)}")
    print(f"  replay: {format_replay_command(result.seed, options)}", flush=True)


def describe_deployment(result: Result) -> str:
    return f"cluster of {result.node_count}" if result.is_cluster else "single node"


def count_faults(result: Result) -> int:
    return sum(count for name, count in result.counts.items() if name.startswith("fault: "))


def print_summary(results: list[Result], counts: Counter[str]) -> None:
    print(", ".join(f"{name} {count}" for name, count in sorted(counts.items())))
    print(f"{'deployment':<14}{'seeds':>7}{'faults':>8}{'simulated s':>13}{'CPU s':>9}{'simulated s per CPU s':>23}")
    for name in (*sorted(set(map(describe_deployment, results))), "all"):
        group = [each for each in results if name in ("all", describe_deployment(each))]
        simulated_s, cpu_s = sum(each.simulated_s for each in group), sum(each.cpu_s for each in group)
        print(
            f"{name:<14}{len(group):>7}{sum(map(count_faults, group)):>8}{simulated_s:>13.0f}{cpu_s:>9.1f}"
            f"{simulated_s / (cpu_s or 1):>23.1f}"
        )


def check_determinism(results: list[Result], options: Options, job_count: int) -> int:
    """Repeat the seeds in new processes and in the opposite order. Return how many traces differ."""
    first_runs, difference_count = {result.seed: result for result in results}, 0
    with closing(run_seeds(list(reversed(first_runs)), options, job_count)) as second_runs:
        for second in second_runs:
            if second.digest != first_runs[second.seed].digest:
                difference_count += 1
                print(f"seed {second.seed} is NOT DETERMINISTIC")
                print(describe_difference(first_runs[second.seed], second), flush=True)
    print(f"{len(results) - difference_count} traces were identical in another process, {difference_count} were not")
    return difference_count


def main() -> int:
    arguments = parse_arguments()
    focuses = list(FOCUSES) if "all" in arguments.focus else arguments.focus
    duration_s = arguments.duration or (SHORT_DURATION_S if focuses else DEFAULT_DURATION_S)
    options = Options(arguments.cluster_size, arguments.workload, arguments.fault, duration_s, focuses)
    first_seeds = arguments.seed or [random.getrandbits(31)]
    seeds = list(dict.fromkeys(first + index for first in first_seeds for index in range(arguments.count)))
    results: list[Result] = []
    counts: Counter[str] = Counter()
    with closing(run_seeds(seeds, options, arguments.jobs)) as runs:
        for result in runs:
            counts += result.counts + count_rare_paths(result.events)
            results.append(result if arguments.check_determinism else result._replace(events=[]))
            print(
                f"seed {result.seed}: {'FAILED' if result.failure else 'passed'}, {describe_deployment(result)}, "
                f"{options.get_focus_name(result.seed) or 'mixed'}, "
                f"trace {result.digest}, {result.simulated_s:.0f} simulated s in {result.cpu_s:.1f} CPU s",
                flush=True,
            )
            if result.failure:
                report_failure(result, options)
                if arguments.exit_first:
                    break
            elif arguments.timeline:
                print(f"  timeline: {save_timeline(result)}")
            else:  # an earlier failure's timeline would be misleading
                (TIMELINE_DIRECTORY / f"{result.seed}.log").unlink(missing_ok=True)
    print_summary(results, counts)
    required = [
        f"fault: {each.name}"
        for each in FAULTS
        if (arguments.require_rare_paths and each.is_in_default_mix) or each.name in options.faults
    ]
    required += REQUIRED_COUNTS if arguments.require_rare_paths else ()
    failed_seeds = sorted(result.seed for result in results if result.failure)
    unreached = [name for name in required if not counts[name]]
    if unreached and not failed_seeds:  # a failure ends a scenario before its current faults are counted
        print(f"never reached: {', '.join(unreached)}")
    difference_count = check_determinism(results, options, arguments.jobs) if arguments.check_determinism else 0
    print(f"{len(results) - len(failed_seeds)} seeds passed, {len(failed_seeds)} failed", *failed_seeds)
    return 1 if failed_seeds or difference_count or unreached else 0


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":  # it determines the order of sets of strings
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    for number in (signal.SIGINT, signal.SIGTERM):  # unwind the stack, which stops the workers
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    sys.exit(main())
