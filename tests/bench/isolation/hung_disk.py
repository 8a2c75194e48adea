"""The isolation scenario in which one log directory stops responding."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

from tests.bench.isolation.run import Run
from tests.support.brokers import log_dirs
from tests.support.clients.raw_client import produce_values
from tests.support.faults import mounts
from tests.support.faults.injected_disk import InjectedDisk
from tests.support.formats import batches

HANG_S = 10


def hung_disk(run: Run) -> None:
    """Produce to the second log directory while it is frozen. Without root, the hang is injected."""
    with contextlib.ExitStack() as stack:
        path = run.broker.directory / "disk"
        if mounts.unavailable_reason():
            disk = InjectedDisk(path)
            disk.attach(run.broker)
        else:
            disk = stack.enter_context(mounts.mounted(path, size_bytes=512 * mounts.MIB))
        run.start()  # with one directory, so that the probe's topic is not on the hung disk
        run.deployment.stop()
        run.broker.properties["log.dirs"] += f",{path / 'logs'}"
        run.deployment.start()
        with run.connect() as client:
            log_dirs.create_in(client, "hung", path / "logs", segment_bytes=str(4 * mounts.MIB))
            _, frame = client.frame("produce", 9, **produce_values("hung", {0: batches.from_values(bytes(900_000))}))

        def produce(start: float, deadline: float) -> None:
            time.sleep(start)
            with run.connect() as producer:
                while time.monotonic() < deadline:
                    producer.socket.sendall(frame)
                    producer.receive_frame()
                    time.sleep(1)

        for count in (1, 10, 300):
            with run.measure(f"{count} producers to a hung {type(disk).__name__}"), ThreadPoolExecutor(count) as pool:
                disk.freeze()
                try:
                    deadline = time.monotonic() + HANG_S
                    list(pool.map(produce, [index / count for index in range(count)], [deadline] * count))
                    run.outcome = run.broker.http_get("/healthz").partition(":")[0]
                finally:
                    disk.thaw()
                time.sleep(0.5)
        run.check_neighbour()
