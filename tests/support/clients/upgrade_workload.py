"""Applications that handle no errors, so that any error that a stock client reports fails the test."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing
from itertools import count

import confluent_kafka

from tests.support.clients.client_host import ClientHost
from tests.support.clients.raw_client import eventually
from tests.support.clients.stock import stock_clients
from tests.support.clients.stock.base import ProducerRecord, StockClient
from tests.support.runner.sweeps import sized

TOPICS = ("source", "target")
PARTITION_COUNT = 6
TIMEOUT_S = 120
PAUSE_S = sized(0.2, full=0.02)
PROGRESS_STEP_COUNT = sized(3, full=10)


class UpgradeWorkload:
    """Producers write to `source`, a transactional copier copies it to `target`, and groups read that topic.

    Each library runs an idempotent producer, a transactional one, and a consumer for each group protocol.
    The caller creates `TOPICS`, each with `PARTITION_COUNT` partitions.

    Args:
        settings: Further client settings by library and role, such as `("java", "producer")`.
    """

    def __init__(
        self, bootstrap: str, host: ClientHost, settings: Mapping[tuple[str, str], Mapping[str, object]] | None = None
    ) -> None:
        # Without these, send_offsets_to_transaction can hang when a broker leaves (librdkafka issue 5511).
        workarounds = {"connections.max.idle.ms": 2_000, "metadata.recovery.strategy": "none"}
        self._copier_settings = settings["librdkafka", "producer"] if settings else workarounds
        self._settings = defaultdict(dict, settings or {})
        clients = {name: stock_clients(host)[name] for name in ("librdkafka", "java")}
        self._bootstrap = bootstrap
        self._is_draining, self._is_closed = threading.Event(), threading.Event()
        self._committed: list[bytes] = []
        self._received: dict[str, list[bytes]] = defaultdict(list)
        self._executor = ThreadPoolExecutor(1 + 4 * len(clients))
        self._applications: dict[str, Future[None]] = {}
        self._producers = []
        self.step_counts: Counter[str] = Counter()
        self._start("copier", self._copy)
        for library, client in clients.items():
            for kind in ("idempotent", "transactional"):
                self._producers.append(self._start(f"{library}-{kind}", self._produce, client, kind == "transactional"))
            for protocol in ("classic", "consumer"):
                self._start(f"{library}-{protocol}", self._consume, client, protocol)

    def wait_for_progress(self) -> None:
        """Wait until every application has completed several more steps."""
        goals = {name: self.step_counts[name] + PROGRESS_STEP_COUNT for name in self._applications}
        self._wait(lambda: all(self.step_counts[name] >= goal for name, goal in goals.items()))

    def finish(self) -> None:
        """Stop producing, and assert that each group has received exactly the committed records."""
        self._is_draining.set()
        self._wait(lambda: all(producer.done() for producer in self._producers))
        self._wait(lambda: all({*values} >= {*self._committed} for values in self._received.values()))
        self.close()
        self._wait(lambda: True)
        for name, values in self._received.items():
            assert not Counter(values) - Counter(self._committed), f"{name} has received duplicate or aborted records"
        print(f"{len(self._committed)} records; steps: {dict(self.step_counts)}")

    def close(self) -> None:
        """Stop all applications."""
        self._is_draining.set()
        self._is_closed.set()
        self._executor.shutdown(wait=False)
        assert not wait(self._applications.values(), TIMEOUT_S).not_done, "an application hangs"

    def _start(self, name: str, run: Callable[..., None], *arguments: object) -> Future[None]:
        self._applications[name] = self._executor.submit(run, name, *arguments)
        return self._applications[name]

    def _wait(self, condition: Callable[[], bool]) -> None:
        def find_errors() -> dict[str, object]:
            return {
                name: error for name, each in self._applications.items() if each.done() and (error := each.exception())
            }

        eventually(lambda: find_errors() or condition(), timeout_s=TIMEOUT_S, interval_s=0.1)
        assert not (errors := find_errors()), str(errors)

    def _produce(self, name: str, client: StockClient, is_transactional: bool) -> None:
        config = {"enable.idempotence": True, **self._settings[name.partition("-")[0], "producer"]}
        with client.producer(self._bootstrap, name if is_transactional else "", **config) as producer:
            for step in count():
                if self._is_draining.wait(PAUSE_S):
                    return
                records = [ProducerRecord("source", f"{name}-{step}-{n}".encode(), n) for n in range(PARTITION_COUNT)]
                should_abort = is_transactional and step % 4 == 3
                if is_transactional:
                    producer.begin()
                producer.send_records(records)
                if is_transactional:
                    (producer.abort if should_abort else producer.commit)()
                if not should_abort:
                    self._committed.extend([record.value for record in records])
                self.step_counts[name] += 1

    def _consume(self, name: str, client: StockClient, protocol: str) -> None:
        config = {"isolation_level": "read_committed", "auto_offset_reset": "earliest", "enable_auto_commit": True}
        # Java discards its metadata when no broker is reachable (KIP-899), which starts a rebalance of a classic group.
        # If the automatic commit before that rebalance fails, the consumer reads its latest records again.
        config["metadata_recovery_strategy"] = "none"
        config |= self._settings[name.partition("-")[0], "consumer"]
        with client.consumer(self._bootstrap, group_id=name, group_protocol=protocol, **config) as consumer:
            consumer.subscribe("target")
            while not self._is_closed.is_set():
                self._received[name] += [record.value for record in consumer.poll()]
                self.step_counts[name] = len(self._received[name])

    def _copy(self, name: str) -> None:
        address = {"bootstrap.servers": self._bootstrap, "log_level": 0}
        producer = confluent_kafka.Producer({**address, **self._copier_settings, "transactional.id": name})
        producer.init_transactions(TIMEOUT_S)
        config = {**address, "group.id": name, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        with closing(confluent_kafka.Consumer(config | self._settings["librdkafka", "consumer"])) as consumer:
            consumer.subscribe(["source"])
            while not self._is_closed.is_set():
                if not (messages := consumer.consume(1000, 0.1)):
                    continue
                producer.begin_transaction()
                for message in messages:
                    assert not message.error(), message.error()
                    producer.produce("target", message.value(), partition=message.partition())
                positions = consumer.position(consumer.assignment())
                producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata(), TIMEOUT_S)
                producer.commit_transaction(TIMEOUT_S)
                self.step_counts[name] += 1
