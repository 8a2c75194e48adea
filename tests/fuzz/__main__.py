"""Fuzz the decoders with atheris, and a live broker with generated requests. Exits with 1 after a finding."""

import argparse
import logging
import os
import random
import re
import shutil
import subprocess
import sys
from collections import deque
from importlib.util import find_spec

from tqdm import tqdm

from tests.fuzz import live, web
from tests.fuzz.decoders import TARGETS
from tests.support.brokers.process import ROOT

OUTPUT = ROOT / "build" / "fuzz"


def fuzz_decoder(name: str, total_inputs: int, seed: int) -> str:
    """Run a target's share of the inputs, starting from its seed inputs, and return a summary."""
    function, seeds, share = TARGETS[name]
    corpus = OUTPUT / name
    shutil.rmtree(corpus, ignore_errors=True)
    corpus.mkdir(parents=True)
    for index, data in enumerate(seeds()):
        (corpus / f"seed-{index}").write_bytes(data)
    runs = total_inputs * share // 1000
    command = [sys.executable, "-m", "tests.fuzz.guided", name]
    options = [
        f"-runs={runs}",
        f"-seed={seed}",
        "-max_len=512",
        "-timeout=30",
        "-reload=0",
        "-entropic=0",  # this schedule would take a sixth of the time
        f"-artifact_prefix={corpus}-",
    ]
    environment = {**os.environ, "ODRADEK_PURE": "1", "PYTHONHASHSEED": "0"}
    tail: deque[str] = deque(maxlen=40)
    summary = ""
    with (
        subprocess.Popen(
            [*command, *options, str(corpus)], env=environment, stderr=subprocess.PIPE, errors="replace"
        ) as process,
        tqdm(total=runs, desc=name, disable=None, leave=False) as progress,
    ):
        for line in process.stderr or ():
            if status := re.match(r"#(\d+)\s.*cov: (\d+)", line):
                progress.update(int(status[1]) - progress.n)
                summary = f"{status[1]} inputs, {status[2]} branches"
            else:
                tail.append(line)
    if process.returncode:
        sys.exit(f"{''.join(tail)}Repeat with: ODRADEK_PURE=1 {' '.join(command)} FILE")
    for path in corpus.iterdir():  # atheris cannot trace the compiled modules, so they get the inputs that it kept
        try:
            function(path.read_bytes())
        except Exception as error:
            error.add_note(f"Input: {path}")
            raise
    return summary


def main() -> None:
    names = [*TARGETS, "live", "http"]
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("--inputs", type=int, default=1_000_000, help="inputs, divided among all decoder targets")
    parser.add_argument("--requests", type=int, default=20_000, help="requests to a live broker")
    parser.add_argument("--http-requests", type=int, default=10_000, help="requests to the HTTP port")
    parser.add_argument("--seed", type=int, default=random.randrange(1, 1 << 31), help="positive; default: random")
    parser.add_argument("--targets", nargs="+", choices=names, default=names)
    arguments = parser.parse_args()
    if TARGETS.keys() & arguments.targets and find_spec("atheris") is None:
        parser.error("atheris is not installed (see requirements/fuzz.lock); only live and http are available")
    logging.disable()
    print(f"seed {arguments.seed}", flush=True)
    for name in arguments.targets:
        started_s = sum(os.times()[:4])
        if name not in TARGETS:
            run, total = (live.run, arguments.requests) if name == "live" else (web.run, arguments.http_requests)
            outcomes = run(OUTPUT / name, total, arguments.seed)
            summary = ", ".join(f"{count} {outcome}" for outcome, count in outcomes.most_common())
        else:
            summary = fuzz_decoder(name, arguments.inputs, arguments.seed)
        print(f"{name}: {summary}, no findings, {sum(os.times()[:4]) - started_s:.0f} s of CPU", flush=True)


if __name__ == "__main__":
    main()
