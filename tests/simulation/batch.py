"""Runs the random scenarios of many seeds in worker processes."""

from __future__ import annotations

import multiprocessing
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import zip_longest
from multiprocessing.connection import Connection, wait

import pytest

from tests.simulation.runner import REAL_TIMEOUT_S, Result, Runner
from tests.simulation.scenario import Options, Scenario


def run_seeds(seeds: Sequence[int], options: Options, job_count: int) -> Iterator[Result]:
    """Yield the results in the order of their completion. Close the iterator to stop the workers.

    Each worker is a new interpreter, so it has its own addresses. It also has its own PostgreSQL server.
    """
    context = multiprocessing.get_context("spawn")
    workers, remaining = {}, iter(seeds)
    try:
        for _, seed in zip(range(job_count), remaining, strict=False):
            pipe, worker_pipe = context.Pipe()
            workers[pipe] = context.Process(target=_work, args=(worker_pipe, options))
            workers[pipe].start()
            worker_pipe.close()
            pipe.send(seed)
        busy = list(workers)
        while busy:
            for pipe in wait(busy):
                if isinstance(result := pipe.recv(), str):
                    sys.exit(result)
                yield result
                pipe.send(seed := next(remaining, None))
                if seed is None:
                    busy.remove(pipe)
    except BaseException:
        for pipe, worker in workers.items():
            worker.terminate()
            # Python discards the exception of a signal handler that runs during a fork. Such a worker exits when it
            # fails to send its result.
            pipe.close()
        raise
    finally:
        for worker in workers.values():
            worker.join()


def _work(pipe: Connection, options: Options) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent responds with SIGTERM
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    timeout_s = REAL_TIMEOUT_S + options.duration_s / 10
    with closing(Runner()) as runner:
        try:
            while (seed := pipe.recv()) is not None:
                pipe.send(runner.run(seed, lambda each: Scenario(each, options).run(), timeout_s=timeout_s))
        except (pytest.skip.Exception, pytest.fail.Exception) as missing:
            pipe.send(f"seed {seed} simulates a cluster, but {missing}. --cluster-size=0 needs no database.")
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)  # do not interrupt the shutdown of PostgreSQL


def describe_difference(first: Result, second: Result) -> str:
    """Return the first event in which two runs of a seed differ."""
    for one, other in zip_longest(first.events, second.events):
        if one != other:
            return f"  first run:  {one}\n  second run: {other}"
    return "  the timelines are equal, but the packets are not"
