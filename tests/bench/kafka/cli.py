"""Compare Odradek with Apache Kafka in alternating sessions and write a report.

--only accepts workload names from --list, prefixes of them, or a section: traffic (franz-go, librdkafka and replay),
maintenance (compaction and offset loading), targets (both of these and bare) or main (Java and raw clients).
New results replace the same rows in build/bench-kafka.json. docs/reference/benchmarks.md is written, with its chart and
a copy of the results, once every row has been measured.
"""

import argparse
import contextlib
import datetime
import fcntl
import os
import resource
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

from tests.bench.kafka import baseline, generators, machine, produce, render, small_requests, traffic, workloads
from tests.bench.kafka import results as stored
from tests.bench.kafka.brokers import SIDES, OdradekUnderTest
from tests.bench.kafka.results import Results
from tests.bench.kafka.session import Session, reconnect, session
from tests.bench.kafka.workloads import PAIRED_SESSION_TYPES, SESSION_TYPES, SessionType, Workload
from tests.support import java
from tests.support.broker import ROOT

RESULTS = ROOT / "build" / "bench-kafka.json"
DOCUMENT = ROOT / "docs" / "reference" / "benchmarks.md"
ROUNDS = 5
ATTEMPTS = 2
MAX_COLD_RUNS = 2


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmarks and write the results. Return 1 if any measurement failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="rounds per workload (default: %(default)s)")
    parser.add_argument("--only", nargs="+", metavar="NAME", default=[], help="run only these workloads")
    parser.add_argument(
        "--scale", type=float, default=1.0, help="workload size factor; use values below 1 only for smoke tests"
    )
    parser.add_argument("--brokers", nargs="+", choices=SIDES, default=SIDES, help="measure only these brokers")
    parser.add_argument("--checkout", type=Path, help="run Odradek from the .venv of another working tree")
    parser.add_argument("--no-warm-up", action="store_true", help="skip the warm-up (for smoke tests)")
    parser.add_argument("--directory", help="data directory (default: the temporary directory)")
    parser.add_argument("--results", type=Path, default=RESULTS, help="JSON file that stores all samples")
    parser.add_argument("--document", type=Path, default=DOCUMENT, help="path of the Markdown report")
    parser.add_argument("--lock", type=Path, help="file to lock during each session on a shared machine")
    parser.add_argument("--render", action="store_true", help="only render the report from stored results")
    parser.add_argument("--partial", action="store_true", help="write the report even if rows are missing")
    parser.add_argument("--list", action="store_true", help="list the workloads")
    options = parser.parse_args(arguments)
    if options.list:
        print("\n".join(workloads.names()))
        return 0
    if options.render:
        return _write_document(stored.load(options.results), options.document, allow_missing=options.partial)
    if reason := java.unavailable_reason():
        parser.error(reason)
    selected = {name for name in workloads.names() if workloads.is_selected(name, options.only)}
    for pattern in options.only:
        if not any(workloads.is_selected(name, [pattern]) for name in selected):
            parser.error(f"no workload matches {pattern}; see --list")
    if selected & traffic.WORKLOADS.keys() and not generators.are_built():
        parser.error("the load generators are missing; run `make bench-tools`")
    if options.checkout:
        if baseline.NAME in selected:
            parser.error(f"--checkout does not support the workload {baseline.NAME}")
        OdradekUnderTest.checkout = options.checkout.resolve()
    _prepare_process()
    all_results = stored.load(options.results)
    with (
        machine.keep_free_memory_backed(options.scale),
        tempfile.TemporaryDirectory(prefix="odradek-bench-kafka-", dir=options.directory) as name,
    ):
        run_results = _measure(options, Path(name), all_results)
    print(render.table(run_results))
    _write_document(all_results, options.document, allow_missing=options.partial)
    return int(any(measured.failures for measured in run_results.keys.values()))


def _command(options: argparse.Namespace) -> str:
    """Return the command that reproduces this run."""
    args = ["--rounds", str(options.rounds)] if options.rounds != ROUNDS else []
    args += ["--scale", str(options.scale)] if options.scale != 1.0 else []
    args += ["--no-warm-up"] if options.no_warm_up else []
    args += ["--only", *options.only] if options.only else []
    return f'make bench-kafka ARGS="{" ".join(args)}"' if args else "make bench-kafka"


def _prepare_process() -> None:
    """Raise the open file limit to its maximum and exit cleanly on SIGTERM."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    signal.signal(signal.SIGTERM, _handle_sigterm)


def _handle_sigterm(*_: object) -> NoReturn:
    sys.exit(1)


def _measure(options: argparse.Namespace, directory: Path, all_results: Results) -> Results:
    """Run all sessions, saving after each one so that an interrupted run keeps its results."""
    run_results = Results(environment=machine.describe_environment(directory))
    commit, command = machine.commit(options.checkout), _command(options)
    start_time = time.monotonic()

    def save_results() -> None:
        run_results.set_provenance(
            commit=commit, date=f"{datetime.datetime.now(datetime.UTC):%Y-%m-%d}", command=command
        )
        all_results.merge(run_results)
        stored.save(options.results, all_results)

    if options.checkout:
        run_results.environment["build"] = "as built in another checkout"
    if generators.are_built():
        run_results.environment.update(generators.versions())
    for section in PAIRED_SESSION_TYPES:
        for results in _run_paired_sessions(section, directory, options, start_time):
            run_results.extend(results)
            save_results()
    for session_type_name, session_type in SESSION_TYPES.items():
        selected = workloads.select(session_type, options.only)
        if not selected:
            continue
        rounds = min(options.rounds, session_type.max_rounds)
        for number in range(rounds):
            for side in options.brokers:
                elapsed = time.monotonic() - start_time
                print(f"[{elapsed:6.0f} s] {session_type_name}, round {number + 1} of {rounds}: {side}", flush=True)
                with _locked(options.lock):
                    run_results.extend(
                        _run_session(session_type, selected, side, directory / f"{side}-{number}", options)
                    )
                save_results()
    if workloads.is_selected(baseline.NAME, options.only):
        rounds = min(options.rounds, baseline.MAX_ROUNDS)
        print(f"[{time.monotonic() - start_time:6.0f} s] baseline, {rounds} rounds", flush=True)
        with _locked(options.lock):
            run_results.extend(baseline.measure(directory, rounds))
        save_results()
    return run_results


def _run_paired_sessions(
    section: str, directory: Path, options: argparse.Namespace, start_time: float
) -> Iterator[Results]:
    """Alternate between two long-running brokers within each workload. A failure is recorded and not retried."""
    session_type = PAIRED_SESSION_TYPES[section]
    names = [name for name in session_type.workloads if workloads.is_selected(name, options.only)]
    if not names:
        return

    def run(active_session: Session, name: str) -> Results:
        results = _run_workload(active_session, name, session_type.workloads[name], attempts=1)
        active_session.wait_until_idle()
        return results

    with _locked(options.lock), contextlib.ExitStack() as stack:
        sessions = []
        for side in sorted(options.brokers):  # Kafka is first, so the replayed batches are recorded against it
            print(f"[{time.monotonic() - start_time:6.0f} s] {section}, startup and warm-up: {side}", flush=True)
            context = session(
                side, directory / side, Results(), scale=options.scale, properties=session_type.properties
            )
            sessions.append(stack.enter_context(context))
            if not options.no_warm_up:
                session_type.warm_up(sessions[-1], names)
            sessions[-1].wait_until_idle()
        for position, name in enumerate(names, 1):
            print(f"[{time.monotonic() - start_time:6.0f} s] {section}, {position} of {len(names)}: {name}", flush=True)
            repeats_left = min(options.rounds - 1, MAX_COLD_RUNS)
            for _ in range(options.rounds):
                for active_session in sessions:
                    results = run(active_session, name)
                    while repeats_left and not traffic.is_warm(results, name):
                        repeats_left -= 1
                        print("    repeating that run, because the JIT compiler was busy", flush=True)
                        results = run(active_session, name)
                    yield results
        for active_session in sessions:
            active_session.broker.kill()  # a clean shutdown would flush thousands of partitions


def _run_session(
    session_type: SessionType, selected: dict[str, Workload], side: str, directory: Path, options: argparse.Namespace
) -> Results:
    """Run the selected workloads against a fresh broker. A failure is retried once, then recorded."""
    run_results = Results()
    try:
        with session(
            side,
            directory,
            run_results,
            tuned=session_type.tuned,
            scale=options.scale,
            prefix=session_type.prefix,
            properties=session_type.properties,
        ) as active_session:
            if session_type.warms_up and not options.no_warm_up:
                produce.warm_up(active_session)
                small_requests.warm_up(active_session)
            for name, workload in selected.items():
                run_results.extend(_run_workload(active_session, name, workload))
    except Exception as error:
        traceback.print_exc()
        run_results.fail(session_type.prefix + next(iter(selected)), f"{side}: {error}")
    return run_results


def _run_workload(active_session: Session, name: str, workload: Workload, attempts: int = ATTEMPTS) -> Results:
    for attempt in range(1, attempts + 1):
        active_session.results = Results()
        os.sync()  # flush dirty pages left by earlier workloads
        start_time = time.perf_counter()
        try:
            workload(active_session, name)
        except Exception as error:
            traceback.print_exc()
            text = f"{active_session.side}: {type(error).__name__}: {error}"
            if active_session.broker.process is None or active_session.broker.process.poll() is not None:
                raise
            _clean_up_failed_attempt(active_session, name)
        else:
            print(
                render.progress(active_session.results, active_session.side, time.perf_counter() - start_time),
                flush=True,
            )
            return active_session.results
        print(f"  {active_session.prefix}{name}: attempt {attempt} failed", flush=True)
    failed = Results()
    failed.fail(active_session.prefix + name, text)
    return failed


def _clean_up_failed_attempt(active_session: Session, name: str) -> None:
    """Delete a failed attempt's topics and stop the tools' JVM."""
    active_session.tools.close()
    reconnect(active_session)
    for topic in active_session.client.topic_names():
        if topic.startswith(name):
            active_session.client.delete_topic(topic)


@contextlib.contextmanager
def _locked(path: Path | None) -> Iterator[None]:
    """Hold an exclusive file lock, unless `path` is None."""
    if path is None:
        yield
        return
    file = os.open(path, os.O_CREAT | os.O_RDWR, 0o666)
    try:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
    finally:
        os.close(file)


def _write_document(all_results: Results, path: Path, *, allow_missing: bool) -> int:
    """Write the Markdown report, its chart and its raw results if every row has been measured."""
    missing = render.missing(all_results)
    if missing and not allow_missing:
        print(f"{path.name} not written; {len(missing)} rows have no results, such as {', '.join(missing[:5])}")
        return 0
    from tests.bench.kafka import chart

    chart.write(all_results, path.with_name(render.CHART_FILE))
    chart.write_summary(all_results, path.with_name(render.SUMMARY_CHART_FILE))
    stored.save(path.with_name(render.RESULTS_FILE), all_results)
    path.write_text(render.document(all_results), encoding="utf-8")
    print(f"wrote {path}")
    return 0
