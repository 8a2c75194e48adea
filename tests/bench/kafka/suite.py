"""Compares Odradek with Apache Kafka in alternating sessions and writes a report. Neither broker is pinned to a core.

--only accepts workload names from --list, prefixes of them, or a group: traffic (real clients and replay),
apis (small requests, such as commits and heartbeats), maintenance (compaction and offset loading), targets (these three
and bare) or main (Java and raw clients).
New results replace the same rows in build/bench-kafka.json. docs/reference/benchmarks.md is written, with its chart and
a copy of the results, once every row has been measured.
"""

import argparse
import contextlib
import fcntl
import os
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

from tests.bench.harness import generators, machine, saturation
from tests.bench.harness.bench import Bench, alternate
from tests.bench.harness.brokers import BASELINE, KAFKA, ODRADEK, SIDES, prepare_checkout
from tests.bench.harness.report import log
from tests.bench.kafka import produce, render, small_requests, throughput, traffic, workloads
from tests.bench.kafka import results as stored
from tests.bench.kafka.results import Measurement, Results
from tests.bench.kafka.session import Session, open_session
from tests.bench.kafka.workloads import BARE, PAIRED_SESSION_TYPES, SESSION_TYPES, SessionType, Workload
from tests.support.brokers.process import ROOT
from tests.support.services import java

PARTS, GROUPS = workloads.NAMES, workloads.GROUPS
RESULTS = ROOT / "build" / "bench-kafka.json"
DOCUMENT = ROOT / "docs" / "reference" / "benchmarks.md"
ATTEMPTS = 2
MAX_COLD_RUNS = 2
MAX_BARE_ROUNDS = 3


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--brokers", nargs="+", choices=SIDES, default=SIDES, help="measure only these brokers")
    parser.add_argument("--checkout", type=prepare_checkout, help="run Odradek from another checkout or git revision")
    parser.add_argument("--baseline", type=prepare_checkout, help="also measure this checkout or git revision")
    parser.add_argument("--no-warm-up", action="store_true", help="skip the warm-up (for smoke tests)")
    parser.add_argument("--results", type=Path, default=RESULTS, help="JSON file that stores all samples")
    parser.add_argument("--document", type=Path, default=DOCUMENT, help="path of the Markdown report")
    parser.add_argument("--lock", type=Path, help="file to lock during each session on a shared machine")
    parser.add_argument("--render", action="store_true", help="only render the report from stored results")
    parser.add_argument("--partial", action="store_true", help="write the report even if rows are missing")


def run(bench: Bench) -> None:
    all_results = stored.load(bench.options.results)
    if bench.options.baseline:
        bench.options.brokers = [*bench.options.brokers, BASELINE]
    if not bench.options.render:
        if reason := java.unavailable_reason():
            raise SystemExit(reason)
        with machine.keep_free_memory_backed(bench.scale):
            run_results = _measure(bench, all_results)
        print(render.table(run_results))
        bench.failures += [key for key, measured in run_results.keys.items() if measured.failures]
    _write_document(all_results, bench.options.document, allow_missing=bench.options.partial)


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

    def run_once(session: Session, name: str) -> Results:
        results = _run_workload(session, name, session_type.workloads[name], attempts=1)
        saturation.wait_until_idle(session.broker)
        return results

    with _locked(bench.options.lock), contextlib.ExitStack() as stack:
        sessions = []
        for side in sorted(bench.options.brokers, key=lambda side: side != KAFKA):  # replays are recorded on the first
            log(f"{section}, startup and warm-up: {side}")
            sessions.append(stack.enter_context(open_session(bench, side, Results(), session_type.properties)))
            if not bench.options.no_warm_up:
                session_type.warm_up(sessions[-1], names)
            saturation.wait_until_idle(sessions[-1].broker)
        for position, name in enumerate(names, 1):
            log(f"{section}, {position} of {len(names)}: {name}")
            repeats_left = min(bench.rounds - 1, MAX_COLD_RUNS)
            for session in alternate(sessions, bench.rounds):
                results = run_once(session, name)
                while repeats_left and not traffic.is_warm(results, name):
                    repeats_left -= 1
                    log("repeating that run, because the JIT compiler was busy")
                    results = run_once(session, name)
                yield results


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


def _write_document(all_results: Results, path: Path, *, allow_missing: bool) -> None:
    """Write the Markdown report, its chart and its raw results if every row has been measured."""
    missing = render.missing(all_results)
    if missing and not allow_missing:
        print(f"{path.name} not written; {len(missing)} rows have no results, such as {', '.join(missing[:5])}")
        return
    from tests.bench.kafka import chart

    chart.write(all_results, path.with_name(render.CHART_FILE))
    chart.write_summary(all_results, path.with_name(render.SUMMARY_CHART_FILE))
    stored.save(path.with_name(render.RESULTS_FILE), all_results)
    path.write_text(render.document(all_results), encoding="utf-8")
    print(f"wrote {path}")
