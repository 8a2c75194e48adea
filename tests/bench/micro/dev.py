"""Compares the startup of `odradek dev` with that of `odradek serve`, and its reset with its restart."""

import time
from urllib.request import urlopen

from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import OdradekBroker, time_first_record


class DevBroker(OdradekBroker):
    """`odradek dev`, with its control API on `http_port`."""

    def command(self) -> list[str]:
        command = super().command()
        return [*command[: command.index("serve")], "dev", f"--port={self.port}", f"--control-port={self.http_port}"]

    def time_request(self, path: str, body: bytes | None = b"") -> float:
        started_s = time.perf_counter()
        urlopen(f"http://{self.host}:{self.http_port}{path}", body).close()
        return time.perf_counter() - started_s


def run(bench: Bench) -> None:
    for _ in range(bench.rounds):
        with bench.open_broker() as broker:
            serve_s = time_first_record(broker)
        with bench.create_directory() as directory:
            dev = DevBroker(directory)
            try:
                dev_s = time_first_record(dev) + dev.time_request("/", None)
                restart_s, reset_s = dev.time_request("/restart"), dev.time_request("/reset")
            finally:
                dev.stop()
        bench.add("dev startup, relative to serve", "s", dev_s, "ratio <= 1.5", reference=serve_s)
        bench.add("dev reset, relative to its restart", "s", reset_s, "ratio <= 1", reference=restart_s)
