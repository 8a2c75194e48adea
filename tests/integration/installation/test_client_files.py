"""Real clients use the generated files unchanged: busy and idle, across a restart and a password change."""

from __future__ import annotations

import random
import statistics
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from threading import Event, Thread
from typing import NamedTuple

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from kafka import KafkaConsumer, KafkaProducer

from odradek.broker.tools.cli.client_options import read_property_file
from odradek.broker.tools.installation.client_files import ClientFiles, ClientPaths
from tests.integration.installation.conftest import Server
from tests.support.checkers.guides import Terminal
from tests.support.clients import cli
from tests.support.clients.client_host import ClientHost
from tests.support.clients.raw_client import eventually
from tests.support.clients.stock import java
from tests.support.runner.prerequisites import require_program
from tests.support.runner.sweeps import IS_FULL_SIZE, SEED, sized

pytestmark = pytest.mark.single_node("starts its own broker")

LOGIN = "--command-config admin.properties"
TIMEOUT_S = 60
PHASE_S = sized(7, full=150)
MAX_PAUSE_S = sized(3, full=15)
MAX_LATENCY_S = 2.0
"""This allows for a busy test machine. The stalls of DAY-05 took 5 to 7 s."""
GROUP = {"auto.offset.reset": "earliest", "isolation.level": "read_committed"}


class Client(NamedTuple):
    """A producer and a consumer of one topic. `send` waits for the acknowledgement."""

    send: Callable[[str], object]
    close: Callable[[], object]


def read_settings(name: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in Path(name).read_text().splitlines() if not line.startswith("#"))


def start_polling(poll: Callable[[], object], *close: Callable[[], object]) -> Callable[[], None]:
    """Poll in a thread, and return a function that stops it and closes the clients."""
    stopped = Event()

    def run() -> None:
        while not stopped.is_set():
            poll()

    def stop() -> None:
        stopped.set()
        thread.join()
        for function in close:
            function()

    (thread := Thread(target=run, daemon=True)).start()
    return stop


def start_librdkafka(topic: str, receive: Callable[[str], None]) -> Client:
    is_transactional = topic == "transactions"
    settings = read_settings("app.transactional.conf" if is_transactional else "app.producer.conf")
    producer = Producer(settings | ({"transactional.id": topic} if is_transactional else {}))
    consumer = Consumer(read_settings("app.librdkafka.conf") | GROUP | {"group.id": topic})
    consumer.subscribe([topic])
    with closing(Consumer({"group.id": "offsets"})) as unused:
        group = unused.consumer_group_metadata()
    if is_transactional:
        producer.init_transactions(TIMEOUT_S)

    def send(value: str) -> None:
        if is_transactional:
            producer.begin_transaction()
        producer.produce(topic, value.encode())
        if is_transactional:
            producer.send_offsets_to_transaction([TopicPartition(topic, 0, int(value))], group, TIMEOUT_S)
            producer.commit_transaction(TIMEOUT_S)
        assert not producer.flush(TIMEOUT_S)

    def poll() -> None:
        if (message := consumer.poll(0.2)) is not None and not message.error():
            receive(message.value().decode())

    return Client(send, start_polling(poll, consumer.close, producer.close))


def start_kafka_python(topic: str, receive: Callable[[str], None]) -> Client:
    output = subprocess.check_output(["env", "-i", "sh", "-aec", ". ./app.env; env"], text=True)
    variables = dict(line.split("=", 1) for line in output.splitlines())
    settings = {
        "bootstrap_servers": variables["KAFKA_BOOTSTRAP_SERVERS"],
        "security_protocol": variables["KAFKA_SECURITY_PROTOCOL"],
        "sasl_mechanism": variables["KAFKA_SASL_MECHANISM"],
        "sasl_plain_username": variables["KAFKA_SASL_USERNAME"],
        "sasl_plain_password": variables["KAFKA_SASL_PASSWORD"],
        "ssl_cafile": variables["KAFKA_SSL_CA_LOCATION"],
    }
    producer = KafkaProducer(**settings)
    consumer = KafkaConsumer(topic, group_id=topic, auto_offset_reset="earliest", **settings)

    def poll() -> None:
        for records in consumer.poll(200).values():
            for record in records:
                receive(record.value.decode())

    stop = start_polling(poll, consumer.close, producer.close)
    return Client(lambda value: producer.send(topic, value.encode()).get(TIMEOUT_S), stop)


def start_java(topic: str, receive: Callable[[str], None]) -> Client:
    host, settings = ClientHost(), read_property_file("app.properties")
    host.create_client("producer", "producer", dict(settings))
    host.create_client(
        "consumer", "consumer", {**settings, **GROUP, "group.id": topic}, lambda *record: receive(record[-1])
    )
    host.call("start", "consumer", topic, "GROUP")

    def close() -> None:
        host.call("close", "consumer")
        host.close()

    return Client(lambda value: host.call("send", "producer", topic, 0, time.time_ns() // 10**6, value), close)


def start_kcat(topic: str, receive: Callable[[str], None]) -> Client:
    """kcat buffers its input, so each record has its own producer. Without -E, it exits when the broker stops."""
    kcat = [require_program("kcat", package="kcat"), "-E"]
    options = ["-F", "app.librdkafka.conf", "-u", "-X", "auto.offset.reset=earliest", "-G", topic, topic]
    consumer = subprocess.Popen([*kcat, *options], stdout=subprocess.PIPE, text=True)
    reader = Thread(target=lambda: [receive(line.strip()) for line in consumer.stdout], daemon=True)
    reader.start()

    def send(value: str) -> None:
        command = [*kcat, "-F", "app.producer.conf", "-P", "-t", topic]
        subprocess.run(command, input=value.encode(), check=True, timeout=TIMEOUT_S)

    def close() -> None:
        consumer.terminate()
        reader.join()
        consumer.communicate()

    return Client(send, close)


CLIENTS = {
    "transactions": start_librdkafka,
    "librdkafka": start_librdkafka,
    "kafka-python": start_kafka_python,
    "java": start_java,
    "kcat": start_kcat,
}


class Workload:
    """Sends numbered records with one client, and records what its consumer receives."""

    def __init__(self, topic: str) -> None:
        self.topic, self.count = topic, 0
        self.received: list[str] = []
        self.bursts: list[list[float]] = []
        """For each burst, the latencies in seconds."""
        self._random = random.Random(f"{SEED}{topic}")

    @contextmanager
    def connected(self) -> Iterator[None]:
        self._client = CLIENTS[self.topic](self.topic, self.received.append)
        with closing(self._client):
            yield

    def send(self) -> None:
        self._client.send(str(self.count))
        self.count += 1

    def catch_up(self) -> None:
        """Send a record, and wait for the consumer."""
        self.send()
        eventually(lambda: str(self.count - 1) in self.received, timeout_s=TIMEOUT_S)

    def run(self, duration_s: float) -> None:
        """Alternate between bursts and pauses, and measure the latency."""
        deadline = time.monotonic() + duration_s
        while (remaining_s := deadline - time.monotonic()) > 0:
            time.sleep(min(self._random.uniform(1, MAX_PAUSE_S), remaining_s))
            self.bursts.append(latencies_s := [])
            for _ in range(self._random.choice([1, 1, 5 if self.topic == "kcat" else sized(20, full=200)])):
                started = time.monotonic()
                self.send()
                latencies_s.append(time.monotonic() - started)
        self.catch_up()


@pytest.mark.jvm
@pytest.mark.external
@pytest.mark.timeout(4 * PHASE_S + 240)
def test_clients_survive_pauses_a_restart_and_a_password_change(tmp_path: Path) -> None:
    """Pauses cause no delay or rebalance, and the files of a new password continue where the old ones stopped."""
    (terminal := Terminal(tmp_path)).install()
    workloads = [Workload(topic) for topic in CLIENTS]

    def each(function: Callable[[Workload], object]) -> None:
        list(pool.map(function, workloads, timeout=PHASE_S + 2 * TIMEOUT_S))

    def connect() -> None:
        each(lambda workload: clients.enter_context(workload.connected()))
        each(Workload.catch_up)

    def list_members() -> list[list[str]]:
        describe = f"odradek groups describe {{}} --members {LOGIN}".format
        return [[line.split()[1] for line in terminal.run(describe(topic)).split("\n") if line] for topic in CLIENTS]

    pool = ThreadPoolExecutor(len(workloads))  # its shutdown would wait for a client that hangs
    with ExitStack() as broker, ExitStack() as clients:
        broker.enter_context(terminal.serving("odradek serve server.properties"))
        terminal.run(
            f"odradek users create app --produce '*' --consume '*' --group '*' --transactional-id '*' {LOGIN}",
            *(f"odradek topics create {topic} {LOGIN}" for topic in CLIENTS),
        )
        connect()
        each(lambda workload: workload.run(PHASE_S))

        broker.close()
        pending = [pool.submit(workload.catch_up) for workload in workloads]
        broker.enter_context(terminal.serving("odradek serve server.properties"))
        restarted = time.monotonic()
        for future in pending:
            future.result(TIMEOUT_S)
        recovery_s = time.monotonic() - restarted
        each(lambda workload: workload.run(PHASE_S))

        members = list_members()
        each(lambda workload: workload.run(PHASE_S))
        assert list_members() == members and all(len(lines) == 2 for lines in members)

        clients.close()
        terminal.run(f"odradek users set-password app {LOGIN}")
        connect()
        each(lambda workload: workload.run(PHASE_S if IS_FULL_SIZE else 0))
        clients.close()
    pool.shutdown()

    print(f"all clients had recovered {recovery_s:.1f} s after the restart")
    for workload in workloads:
        topic, max_s = workload.topic, max(map(max, workload.bursts))
        after_pause_s = statistics.median(burst[0] for burst in workload.bursts)
        print(f"{topic}: {workload.count} records in {len(workload.bursts)} bursts, {after_pause_s=:.3f} {max_s=:.3f}")
        assert Counter(workload.received) == Counter(map(str, range(workload.count))), topic
        assert max_s < MAX_LATENCY_S and (topic != "transactions" or after_pause_s < 0.2), topic
    assert recovery_s < 20  # a transaction that hangs resumes only when another connection closes


@pytest.mark.parametrize("suffix", ["env", "producer.conf", "transactional.conf"])
def test_a_file_that_the_user_wrote_is_kept(server: Server, suffix: str) -> None:
    server.run("users", "create", user := f"own-{suffix}")
    (path := Path(f"{user}.{suffix}")).write_text("SECRET=1\n")
    assert server.run("users", "set-password", user).code == 1 and path.read_text() == "SECRET=1\n"


PASSWORDS = ["0a1b", "a 'b' \"c\" $HOME `d` \\ #é~", '"a" $b #c\\', "'a\\", "#"]


@pytest.mark.parametrize("password", PASSWORDS)
def test_a_shell_reads_the_environment_file(password: str) -> None:
    ClientFiles(user="a@b", password=password, bootstrap_servers="[::1]:9092").write(ClientPaths.of(Path(), "a"))
    script = '. ./a.env; printf "%s\n" "$KAFKA_BOOTSTRAP_SERVERS" "$KAFKA_SASL_USERNAME" "$KAFKA_SASL_PASSWORD"'
    values = subprocess.check_output(["sh", "-ec", script], text=True).splitlines()
    assert values == ["[::1]:9092", "a@b", password]
    lines = [line for line in Path("a.env").read_text().splitlines() if not line.startswith("#")]
    variables = dict(line.split("=", 1) for line in lines)  # Docker takes the last value of a name literally
    assert variables["KAFKA_SASL_PASSWORD"] == password and all(map(str.isidentifier, variables))


@pytest.mark.parametrize("suffix", ["properties", "librdkafka.conf", "producer.conf", "transactional.conf"])
def test_commands_accept_each_generated_file_from_another_directory(server: Server, suffix: str) -> None:
    Path("files").mkdir()
    server.run("users", "create", user := f"any-{suffix}", "--produce", "any", "--output-dir", "files")
    result = cli.run_unchecked("topics", "list", "--command-config", f"files/{user}.{suffix}")
    assert not result.code and not result.err
    assert ".properties" in cli.run_expecting_error("topics", "list", "--command-config", f"files/{user}.env")


@pytest.mark.parametrize("servers", ["a:9092", "a:9092,b:9092"])
def test_only_the_producer_files_have_more_than_the_connection_settings(servers: str) -> None:
    """DAY-06"""
    ClientFiles(user="a", password="b", bootstrap_servers=servers).write(ClientPaths.of(Path(), "a"))
    common, producer = read_settings("a.librdkafka.conf"), read_settings("a.producer.conf")
    timeouts, producer_settings = set[str](), {"enable.idempotence": "true"}
    if "," in servers:  # GROW-05
        timeouts = {"socket.timeout.ms", "socket.connection.setup.timeout.ms", "topic.metadata.refresh.interval.ms"}
        producer_settings["request.timeout.ms"] = "10000"
    assert {key for key in common if key.split(".")[0] not in ("bootstrap", "security", "sasl")} == timeouts
    assert producer == common | producer_settings, "old versions of librdkafka reject newer settings"
    transactional = read_settings("a.transactional.conf")
    assert producer.items() < transactional.items() and transactional["reconnect.backoff.max.ms"] == "200"
    assert ("connections.max.idle.ms" in transactional) == ("," in servers)


@pytest.mark.full
@pytest.mark.jvm
def test_a_java_consumer_waits_for_a_topic_that_it_may_not_create(server: Server) -> None:
    server.run("users", "create", "early", "--consume", "late", "--group", "early")
    config = read_property_file("early.properties")
    with closing(ClientHost()) as host:
        consumer = java.JavaConsumer(host, config.pop("bootstrap.servers"), group_id="early", **config, **GROUP)
        with consumer:
            consumer.subscribe("late")
            eventually(lambda: "Stable" in server.run("groups", "describe", "early", "--state").out, timeout_s=60)
            assert "User:early was denied" not in server.run("status").out
