"""Adds the latencies of cloud services to PostgreSQL and the object store, and counts the store's requests.

Each proxy runs this module in its own process. It therefore does not wait for the GIL of the load or of the other
proxy, and its CPU time can be measured.
"""

import contextlib
import json
import sys
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from tests.bench.harness import generators
from tests.support.proxies import HttpProxy, TcpProxy

POSTGRES_REPLY_MS, GET_MS, PUT_MS = 2, 30, 60
_STORE_LATENCIES_MS = {"GET": GET_MS, "HEAD": GET_MS, "PUT": PUT_MS, "POST": PUT_MS, "DELETE": PUT_MS}


class Cloud(NamedTuple):
    """The processes of the proxies, and the addresses that brokers connect to."""

    postgres_proxy: generators.Generator
    store_proxy: generators.Generator
    postgres_port: int
    store_endpoint: str

    def count_requests(self) -> Counter[str]:
        """Return the cumulative number of requests to the store by HTTP method. A listing counts as LIST, not GET."""
        return Counter(self.store_proxy.call("report")["requests"])


@contextlib.contextmanager
def run_cloud(postgres_port: int, store_endpoint: str) -> Iterator[Cloud]:
    """Run proxies in front of both servers."""
    command = [sys.executable, "-m", __name__]
    with (
        generators.start([*command, "postgres", str(postgres_port)]) as postgres,
        generators.start([*command, "store", store_endpoint]) as store,
    ):
        yield Cloud(postgres, store, postgres.call("report")["port"], store.call("report")["endpoint"])


def _serve_postgres(port: str) -> None:
    with TcpProxy(int(port), reply_latency_s=POSTGRES_REPLY_MS / 1000) as proxy:
        for _ in sys.stdin:
            print(json.dumps({"port": proxy.port}), flush=True)


def _serve_store(endpoint: str) -> None:
    with HttpProxy(endpoint, latencies_s={method: ms / 1000 for method, ms in _STORE_LATENCIES_MS.items()}) as proxy:
        for _ in sys.stdin:
            requests = Counter("LIST" if "list-type=" in uri else method for method, uri in proxy.requests)
            print(json.dumps({"endpoint": proxy.endpoint, "requests": requests}), flush=True)


if __name__ == "__main__":
    {"postgres": _serve_postgres, "store": _serve_store}[sys.argv[1]](sys.argv[2])
