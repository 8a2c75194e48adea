"""Compares Odradek with Apache Kafka in alternating sessions and writes a report. Neither broker is pinned to a core.

By default, the suite measures the published rows, which needs a writable memory cgroup. Once all of them have results,
it writes docs/reference/benchmarks* and the README's figures. New results replace the same rows in
build/bench-kafka.json, so a failed row can be repeated alone.

--only accepts workload names from --list, prefixes of them, or a group. The group survey takes an hour, runs without
the journal, and only prints its results. It includes traffic (real clients and replay), apis (small requests),
maintenance (compaction and offset loading), targets (these three and bare) and main (Java and raw clients).
"""

import argparse
import contextlib
import fcntl
import itertools
import os
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

from tests.bench.harness import generators, machine, saturation
from tests.bench.harness.bench import Bench, alternate
from tests.bench.harness.brokers import BASELINE, IMMEDIATE_DELETION, KAFKA, ODRADEK, SIDES, prepare_checkout
from tests.bench.harness.report import log
from tests.bench.kafka import pages, produce, published, render, small_requests, throughput, traffic, workloads
from tests.bench.kafka import results as stored
from tests.bench.kafka.results import Measurement, Results
from tests.bench.kafka.session import Session, open_session
from tests.bench.kafka.workloads import BARE, PAIRED_SESSION_TYPES, SESSION_TYPES, SessionType, Workload
from tests.support.brokers.process import ROOT
from tests.support.services import java

PARTS, GROUPS = workloads.NAMES, workloads.GROUPS
RESULTS = ROOT / "build" / "bench-kafka.json"
ATTEMPTS = 2
MAX_COLD_RUNS = 2
MAX_BARE_ROUNDS = 3


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--brokers", nargs="+", choices=SIDES, default=SIDES, help="measure only these brokers")
    parser.add_argument("--checkout", type=prepare_checkout, help="run Odradek from another checkout or git revision")
    parser.add_argument("--baseline", type=prepare_checkout, help="also measure this checkout or git revision")
    parser.add_argument("--no-warm-up", action="store_true", help="skip the warm-up (for smoke tests)")
    parser.add_argument("--results", type=Path, default=RESULTS, help="JSON file that stores all samples")
    parser.add_argument("--output", type=Path, default=ROOT, help="directory that receives README.md and docs/")
    parser.add_argument(
        "--minutes", type=float, default=18.5, help="cut the published rows' rounds short after this time"
    )
    parser.add_argument("--lock", type=Path, help="file to lock during each session on a shared machine")
    parser.add_argument("--render", action="store_true", help="only render the report from stored results")
    parser.add_argument("--partial", action="store_true", help="write the report even if rows are missing")


def run(bench: Bench) -> None:
    all_results = stored.load(bench.options.results)
    if not bench.options.only:
        bench.selected = published.KEYS
    if bench.options.baseline:
        bench.options.brokers = [*bench.options.brokers, BASELINE]
    if not bench.options.render:
        if reason := java.unavailable_reason():
            raise SystemExit(reason)
        with machine.keep_free_memory_backed(bench.scale):
            run_results = _measure(bench, all_results)
        print(render.table(run_results))
        bench.failures += [key for key, measured in run_results.keys.items() if measured.failures]
    if set(bench.selected) & set(published.KEYS):
        _publish(all_results, bench.options.output, allow_missing=bench.options.partial)


def _command(options: argparse.Namespace) -> str:
    """Return the command that reproduces this run."""
    args = ["--rounds", str(options.rounds)]
    args += ["--scale", str(options.scale)] if options.scale != 1.0 else []
    args += ["--no-warm-up"] if options.no_warm_up else []
    args += ["--only", *options.only] if options.only else []
    return f'make bench SUITE=kafka ARGS="{" ".join(args)}"'


def _measure(bench: Bench, all_results: Results) -> Results:
    """Run all sessions, saving after each one so that an interrupted run keeps its results."""
    checkout = bench.options.checkout
    run_results = Results(environment=machine.describe_environment(bench.directory, checkout))
    if generators.are_built():
        run_results.environment.update(generators.versions())
    commit, command = machine.commit(checkout), _command(bench.options)
    for results in _run_sessions(bench):
        run_results.extend(results)
        run_results.set_provenance(commit=commit, date=machine.date(), command=command)
        all_results.merge(run_results)
        stored.save(bench.options.results, all_results)
    return run_results


def _run_sessions(bench: Bench) -> Iterator[Results]:
    deadline = time.monotonic() + 60 * bench.options.minutes
    with _locked(bench.options.lock):
        yield from published.run_single_brokers(bench)
        yield from _run_comparisons(bench, deadline)
    for section in PAIRED_SESSION_TYPES:
        yield from _run_paired_sessions(bench, section)
    for section, session_type in SESSION_TYPES.items():
        selected = {
            name: run for name, run in session_type.workloads.items() if session_type.prefix + name in bench.selected
        }
        rounds = min(bench.rounds, session_type.max_rounds) if selected else 0
        for side in alternate(bench.options.brokers, rounds):
            log(f"{section}: {side}")
            with _locked(bench.options.lock):
                yield _run_session(bench, session_type, selected, side)
    if BARE in bench.selected:
        log(BARE)
        with _locked(bench.options.lock), machine.pin_load():
            yield _run_bare(bench)


def _run_paired_sessions(bench: Bench, section: str) -> Iterator[Results]:
    """Alternate between long-running brokers within each workload. A failure is recorded and not retried."""
    session_type = PAIRED_SESSION_TYPES[section]
    names = [name for name in session_type.workloads if name in bench.selected]
    if not names:
        return

    with _locked(bench.options.lock), contextlib.ExitStack() as stack:
        sessions = []
        for side in sorted(bench.options.brokers, key=lambda side: side != KAFKA):  # replays are recorded on the first
            log(f"{section}, startup and warm-up: {side}")
            opened = open_session(bench, side, Results(), session_type.properties, has_tls=section == "traffic")
            sessions.append(stack.enter_context(opened))
            if not bench.options.no_warm_up:
                session_type.warm_up(sessions[-1], names)
            saturation.wait_until_idle(sessions[-1].broker)
        for position, name in enumerate(names, 1):
            log(f"{section}, {position} of {len(names)}: {name}")
            for session in alternate(sessions, bench.rounds):
                yield _run_warm(session, name, session_type.workloads[name])


def _run_comparisons(bench: Bench, deadline: float) -> Iterator[Results]:
    """Run every published workload once per round, so that a slow minute or the deadline costs each only one sample."""
    names = [name for name in published.WORKLOADS if published.PREFIX + name in bench.selected]
    with contextlib.ExitStack() as stack:
        sessions = {}
        for side in dict.fromkeys(side for name in names for side in published.sides_of(name)):
            log(f"startup and warm-up: {side}")
            opened = open_session(bench, side, Results(), IMMEDIATE_DELETION, prefix=published.PREFIX, has_tls=True)
            sessions[side] = stack.enter_context(opened)
            if not bench.options.no_warm_up:
                published.warm_up(sessions[side], names)
        for number, name in itertools.product(range(1, bench.rounds + 1), names):
            if number > 1 and time.monotonic() > deadline:
                log("skipping the remaining runs because of --minutes")
                return
            log(f"round {number} of {bench.rounds}: {name}")
            sides = published.sides_of(name)
            for side in sides if number % 2 else reversed(sides):
                yield _run_warm(sessions[side], name, published.run)


def _run_warm(session: Session, name: str, workload: Workload) -> Results:
    """Run a workload on a long-running broker. Discard a few runs per workload in which the JIT compiler was busy."""
    max_cold_runs = min(session.bench.rounds - 1, MAX_COLD_RUNS)
    while True:
        results = _run_workload(session, name, workload, attempts=1)
        saturation.wait_until_idle(session.broker)
        if traffic.is_warm(results, session.prefix + name) or session.cold_runs[name] == max_cold_runs:
            return results
        session.cold_runs[name] += 1
        log("repeating that run, because the JIT compiler was busy")


def _run_session(bench: Bench, session_type: SessionType, selected: dict[str, Workload], side: str) -> Results:
    """Run the selected workloads against a fresh broker. A failure is retried once, then recorded."""
    results, prefix = Results(), session_type.prefix
    try:
        with open_session(
            bench, side, results, session_type.properties, tuned=session_type.tuned, prefix=prefix
        ) as session:
            if session_type.warms_up and not bench.options.no_warm_up:
                produce.warm_up(session)
                small_requests.warm_up(session)
            for name, workload in selected.items():
                results.extend(_run_workload(session, name, workload))
    except Exception as error:
        traceback.print_exc()
        results.fail(prefix + next(iter(selected)), f"{side}: {error}")
    return results


def _run_workload(session: Session, name: str, workload: Workload, attempts: int = ATTEMPTS) -> Results:
    for attempt in range(1, attempts + 1):
        session.results = Results()
        os.sync()  # flush dirty pages left by earlier workloads
        start_time = time.perf_counter()
        try:
            workload(session, name)
        except Exception as error:
            traceback.print_exc()
            text = f"{session.side}: {type(error).__name__}: {error}"
            if session.broker.process is None or session.broker.process.poll() is not None:
                raise
            _clean_up_failed_attempt(session, name)
        else:
            log(render.progress(session.results, session.side, time.perf_counter() - start_time))
            return session.results
        log(f"{session.prefix}{name}: attempt {attempt} failed")
    failed = Results()
    failed.fail(session.prefix + name, text)
    return failed


def _clean_up_failed_attempt(session: Session, name: str) -> None:
    """Delete a failed attempt's topics and stop the tools' JVM."""
    session.tools.close()
    session.reconnect()
    for topic in session.client.topic_names():
        if topic.startswith(name):
            session.client.delete_topic(topic)


def _run_bare(bench: Bench) -> Results:
    """Compare with the baseline server. The keys are numbered in the order of the comparisons."""
    results = Results()
    for api, compare in (("produce", throughput.compare_produce), ("fetch", throughput.compare_fetch)):
        numbers: dict[str, int] = {}
        try:
            for name, ours, theirs in compare(
                bench, min(bench.rounds, MAX_BARE_ROUNDS), checkout=bench.options.checkout
            ):
                key = f"{BARE}-{api}-{numbers.setdefault(name, len(numbers) + 1)}"
                results.extend(Results({key: Measurement({ODRADEK: ours, BASELINE: theirs})}))
        except Exception as error:
            traceback.print_exc()
            results.fail(f"{BARE}-{api}", f"{type(error).__name__}: {error}")
    return results


@contextlib.contextmanager
def _locked(path: Path | None) -> Iterator[None]:
    """Hold an exclusive file lock, unless `path` is None."""
    with path.open("a") if path else contextlib.nullcontext() as file:
        if file:
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _publish(all_results: Results, root: Path, *, allow_missing: bool) -> None:
    """Write the pages, the chart and the raw results if every published row has been measured."""
    keys = {key: item for key, item in all_results.keys.items() if key.startswith(published.PREFIX)}
    results = Results(keys, all_results.environment)
    if (missing := published.find_missing(results)) and not allow_missing:
        print(f"the pages were not written; measure the remaining rows with --only {' '.join(missing)}")
        return
    from tests.bench.kafka import chart

    stored.save(root / pages.RESULTS_FILE, results)
    for path, text in pages.render(results).items():
        (root / path).write_text(text, encoding="utf-8")
    chart.write(results, root / pages.CHART_FILE)
    print(pages.format_summary(results))
