"""Adds the latencies of cloud services to PostgreSQL and the object store, and counts the store's requests."""

import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from tests.bench.harness import generators
from tests.bench.harness.generators import LOADGEN

POSTGRES_REPLY_MS, GET_MS, PUT_MS = 2, 30, 60


class Cloud(NamedTuple):
    """The processes of the proxies, and the addresses that brokers connect to."""

    postgres_proxy: generators.Generator
    store_proxy: generators.Generator
    postgres_port: int
    store_endpoint: str

    def count_requests(self) -> Counter[str]:
        """Return the cumulative number of requests to the store by HTTP method. A listing counts as LIST, not GET."""
        return Counter(self.store_proxy.call(0)["requests"])


@contextlib.contextmanager
def run_cloud(postgres_port: int, store_endpoint: str) -> Iterator[Cloud]:
    """Run proxies in front of both servers."""
    with (
        generators.start([LOADGEN, "relay"], broker=f"127.0.0.1:{postgres_port}") as postgres,
        generators.start(
            [LOADGEN, "store-proxy"], upstream=store_endpoint, read_latency=f"{GET_MS}ms", write_latency=f"{PUT_MS}ms"
        ) as store,
    ):
        yield Cloud(postgres, store, postgres.call(POSTGRES_REPLY_MS)["port"], store.call(0)["endpoint"])
