"""Runs a private PostgreSQL server and three brokers on this machine until Ctrl-C (`make run-cluster`).

Other arguments, such as `--override num.partitions=6`, are passed to every broker.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, TextIO

from odradek.testing import BrokerFailed
from odradek.testing.postgres import PostgresServer

HOST = "127.0.0.1"
POLL_INTERVAL_S = 0.1
STOP_TIMEOUT_S = 30
_output_lock = threading.Lock()


class Failure(Exception):
    """The cluster cannot run."""


def log(name: str, text: str) -> None:
    """Print a prefixed line. A closed terminal must not keep the servers from being stopped."""
    with _output_lock, suppress(OSError):
        print(f"{name:<8} | {text}", flush=True)


class Server:
    """A child process. It has its own session, so that Ctrl-C does not stop PostgreSQL before the brokers."""

    def __init__(self, name: str, command: list[str], ready_text: str, **options: Any) -> None:
        self.name = name
        self.is_ready = False
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            start_new_session=True,
            **options,
        )
        self._reader = threading.Thread(target=self._copy_output, args=(ready_text,), daemon=True)
        self._reader.start()

    def _copy_output(self, ready_text: str) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            log(self.name, line.rstrip())
            self.is_ready |= ready_text in line

    def wait(self) -> None:
        """Wait until the process has exited and its output is printed. Kill it if that takes too long."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(STOP_TIMEOUT_S)
        self.process.kill()
        self._reader.join(STOP_TIMEOUT_S)


def start_broker(node_id: int, options: argparse.Namespace, password: str, arguments: list[str]) -> Server:
    """Start the broker with a node id from 1 to 3."""
    properties = {
        "node.id": node_id,
        "listeners": f"PLAINTEXT://{HOST}:{options.ports[node_id - 1]}",
        "odradek.http.listener": f"{HOST}:{options.http_ports[node_id - 1]}",
        "log.dirs": options.directory / f"broker-{node_id}",
        "odradek.cluster.postgres.url": f"postgresql://odradek@{HOST}:{options.postgres_port}/postgres",
    }
    if (store := options.directory / "store").is_dir():  # created by version 0.4.0
        properties["odradek.object.store.url"] = store.as_uri()
    if options.schema_registry:
        properties["odradek.schema.registry.listener"] = f"{HOST}:{options.schema_registry_ports[node_id - 1]}"
    overrides = [word for name, value in properties.items() for word in ("--override", f"{name}={value}")]
    command = [sys.executable, "-m", "odradek", "serve", *overrides, *arguments]
    return Server(f"broker-{node_id}", command, "Kafka Server started", env={**os.environ, "PGPASSWORD": password})


def wait_until_ready(servers: list[Server], signals: list[int]) -> bool:
    """Return False if a signal arrives first. Raises Failure if a server exits."""
    while not signals and not all(server.is_ready for server in servers):
        for server in servers:
            if server.process.poll() is not None:
                raise Failure(f"{server.name} failed to start; see its log above")
        time.sleep(POLL_INTERVAL_S)
    return not signals


def run(options: argparse.Namespace, arguments: list[str]) -> None:
    """Run the cluster until a signal arrives. It outlives single brokers, so that a failover can be tried out."""
    signals: list[int] = []
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, lambda number, _: signals.append(number))
    options.directory.mkdir(parents=True, exist_ok=True)
    postgres = PostgresServer(directory=options.directory / "postgres", port=options.postgres_port)
    with closing(postgres), postgres.log_path.open("a+", errors="replace") as postgres_log:
        log("cluster", f"starting PostgreSQL in {postgres.directory}")
        postgres.start()
        run_brokers(options, arguments, postgres, postgres_log, signals)


def run_brokers(
    options: argparse.Namespace,
    arguments: list[str],
    postgres: PostgresServer,
    postgres_log: TextIO,
    signals: list[int],
) -> None:
    """Run the brokers and print PostgreSQL's log until a signal arrives."""

    def copy_postgres_log() -> None:
        for line in postgres_log.readlines():
            log("postgres", line.rstrip())

    brokers: list[Server] = []
    try:
        copy_postgres_log()
        if not signals:
            brokers.extend(start_broker(node_id, options, postgres.password, arguments) for node_id in (1, 2, 3))
        if wait_until_ready(brokers, signals):
            for broker, port in zip(brokers, options.http_ports, strict=True):
                log("cluster", f"{broker.name}: pid {broker.process.pid}, console http://{HOST}:{port}/")
            log("cluster", "bootstrap servers: " + ",".join(f"{HOST}:{port}" for port in options.ports))
            if options.schema_registry:
                urls = ",".join(f"http://{HOST}:{port}" for port in options.schema_registry_ports)
                log("cluster", f"schema registry: {urls}")
            log("cluster", "press Ctrl-C to stop")
        while not signals:
            copy_postgres_log()
            if not postgres.pid:
                raise Failure("PostgreSQL has exited")
            if all(broker.process.poll() is not None for broker in brokers):
                raise Failure("all brokers have exited")
            time.sleep(POLL_INTERVAL_S)
    finally:
        for broker in brokers:
            broker.process.terminate()
        for broker in brokers:
            broker.wait()
        copy_postgres_log()


def main() -> int:
    """Parse the arguments, run the cluster and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--directory", type=lambda text: Path(text).resolve(), default="data-cluster")
    parser.add_argument("--ports", type=int, nargs=3, default=[9092, 9093, 9094])
    parser.add_argument("--http-ports", type=int, nargs=3, default=[9404, 9405, 9406])
    parser.add_argument("--schema-registry", action="store_true", help="serve the schema registry on every broker")
    parser.add_argument("--schema-registry-ports", type=int, nargs=3, default=[8081, 8082, 8083])
    parser.add_argument("--postgres-port", type=int, default=9432)
    try:
        run(*parser.parse_known_args())
    except (Failure, BrokerFailed, OSError) as error:
        log("cluster", str(error))
        return 1
    log("cluster", "stopped")
    return 0


if __name__ == "__main__":
    sys.exit(main())
