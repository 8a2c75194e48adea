"""One adapter per stock client, behind the synchronous interface in `base`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from tests.support.clients.client_host import ClientHost
from tests.support.clients.stock import aio, java, kafka_python, librdkafka
from tests.support.clients.stock.base import Producer, StockClient

PYTHON_CLIENTS = {"librdkafka": librdkafka.CLIENT, "kafka-python": kafka_python.CLIENT, "aiokafka": aio.CLIENT}


def stock_clients(host: ClientHost | None) -> dict[str, StockClient]:
    """Return the Python clients by name, and the Java client if there is a JVM."""
    return PYTHON_CLIENTS if host is None else {**PYTHON_CLIENTS, "java": java.create_client(host)}


def producer_factories(host: ClientHost | None) -> dict[str, Callable[..., Producer]]:
    """Return the producer classes of `stock_clients`, configured to send immediately."""
    return {name: partial(client.producer, linger_ms=0) for name, client in stock_clients(host).items()}
