"""EmbeddedBroker with stock clients, in subprocess and in-process mode."""

from __future__ import annotations

import gc
import logging
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from kafka import KafkaConsumer, KafkaProducer

from odradek.broker.runtime.gc_tuning import gc_disabled
from odradek.testing import BrokerFailed, EmbeddedBroker
from tests.support.brokers.process import ROOT
from tests.support.clients.groups import RawClassicMember, find_coordinator
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.runner.descriptors import list_descriptors
from tests.support.runner.process_exit import has_exited, wait_for_exit

pytestmark = pytest.mark.sampled(one_in=2)

both_modes = pytest.mark.parametrize("in_process", [False, True], ids=["child", "in process"])
RUN_TIMEOUT_S = 60


def send(broker: EmbeddedBroker, *values: bytes) -> None:
    producer = KafkaProducer(bootstrap_servers=broker.bootstrap_servers)
    for future in [producer.send("greetings", value) for value in values]:
        future.get(timeout=10)
    producer.close()


def consume(broker: EmbeddedBroker, count: int) -> list[bytes]:
    # kafka-python misses a subscription that overlaps with a Metadata request, until its next periodic refresh.
    consumer = KafkaConsumer(
        "greetings", bootstrap_servers=broker.bootstrap_servers, auto_offset_reset="earliest", metadata_max_age_ms=1000
    )
    values = [next(consumer).value for _ in range(count)]
    consumer.close()
    return values


@both_modes
def test_serves_clients_and_cleans_up(in_process: bool):
    with EmbeddedBroker(in_process=in_process) as broker:
        send(broker, b"hello")
        assert consume(broker, 1) == [b"hello"]
        with urllib.request.urlopen(f"{broker.http_url}/readyz", timeout=10) as response:
            assert response.read() == b"ready\n"
        data_dir, pid = broker.data_dir, broker.pid
        assert (data_dir / "greetings-0").is_dir()
        assert (pid == os.getpid()) is in_process
    assert not data_dir.parent.exists()
    assert in_process or has_exited(pid)
    assert not broker.is_running


@both_modes
def test_applies_config_and_ignores_environment(in_process: bool, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("KAFKA_NUM_PARTITIONS", "7")
    monkeypatch.setenv("KAFKA_LISTENERS", "SSL://nowhere:1")
    with EmbeddedBroker({"num.partitions": 3, "auto.create.topics.enable": True}, in_process=in_process) as broker:
        send(broker, b"hello")
        assert sorted(path.name for path in broker.data_dir.glob("greetings-*")) == [f"greetings-{n}" for n in range(3)]


@both_modes
def test_restart_keeps_port_and_data(in_process: bool):
    with EmbeddedBroker(in_process=in_process) as broker:
        send(broker, b"one")
        addresses = broker.bootstrap_servers, broker.http_url
        broker.restart()
        assert (broker.bootstrap_servers, broker.http_url) == addresses
        send(broker, b"two")
        assert consume(broker, 2) == [b"one", b"two"]


def test_acknowledged_records_survive_kill():
    with EmbeddedBroker() as broker:
        send(broker, b"one")
        pid = broker.pid
        broker.kill()
        assert not broker.is_running and has_exited(pid)
        broker.start()
        assert consume(broker, 1) == [b"one"]
        assert broker.log_text.count("Kafka Server started") == 2


def test_in_process_broker_cannot_be_killed():
    with EmbeddedBroker(in_process=True) as broker, pytest.raises(BrokerFailed, match="child process"):
        broker.kill()


@both_modes
def test_explicit_data_dir_is_preserved(in_process: bool, tmp_path: Path):
    for count in (1, 2):
        with EmbeddedBroker(data_dir=tmp_path / "data", in_process=in_process) as broker:
            send(broker, b"again")
            assert consume(broker, count) == [b"again"] * count


@both_modes
def test_port_conflict_is_reported(in_process: bool):
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        port = listener.getsockname()[1]
        broker = EmbeddedBroker(port=port, in_process=in_process)
        with pytest.raises(BrokerFailed, match=f"PLAINTEXT cannot bind 127.0.0.1:{port}: Address already in use"):
            broker.start()
        broker.close()


@both_modes
def test_invalid_config_value_is_reported(in_process: bool):
    with (
        pytest.raises(BrokerFailed, match="did not start: Invalid value lots for configuration num"),
        EmbeddedBroker({"num.partitions": "lots"}, in_process=in_process),
    ):
        pass


@both_modes
def test_unknown_config_key_warns(in_process: bool):
    with (
        pytest.warns(UserWarning, match="Unknown configuration key num.partition is ignored"),
        EmbeddedBroker({"num.partition": 1}, in_process=in_process),
    ):
        pass


def test_unexpected_exit_is_reported_with_log():
    broker = EmbeddedBroker().start()
    os.kill(broker.pid, signal.SIGKILL)
    with pytest.raises(BrokerFailed, match=r"killed by signal 9\n--- broker log tail ---\n(.|\n)*Kafka Server started"):
        broker.close()
    broker.close()


def test_application_exception_takes_precedence_over_broker_failure():
    with pytest.raises(ZeroDivisionError) as exc_info, EmbeddedBroker() as broker:
        os.kill(broker.pid, signal.SIGKILL)
        raise ZeroDivisionError
    assert "killed by signal 9" in exc_info.value.__notes__[0]


async def test_async_context_manager():
    async with EmbeddedBroker() as broker:
        assert broker.is_running
    assert not broker.is_running


@pytest.fixture
def application_with_broker(tmp_path: Path) -> Iterator[tuple[int, int, Path]]:
    """Start an application with a broker and yield (parent pid, broker pid, data directory)."""
    code = (
        "import sys; from odradek.testing import EmbeddedBroker; broker = EmbeddedBroker().start();"
        "print(broker.pid, broker.data_dir, flush=True); sys.stdin.read()"
    )
    program = subprocess.Popen(
        [sys.executable, "-c", code],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT), "TMPDIR": str(tmp_path)},
    )
    assert program.stdout is not None and program.stdin is not None
    pid, data_dir = program.stdout.readline().split()
    yield program.pid, int(pid), Path(data_dir)
    program.kill()
    program.wait()
    program.stdin.close()
    program.stdout.close()


def test_broker_exits_when_parent_is_killed(application_with_broker: tuple[int, int, Path]):
    program, broker, data_dir = application_with_broker
    os.kill(program, signal.SIGKILL)
    assert wait_for_exit(broker, RUN_TIMEOUT_S)
    assert not data_dir.parent.exists()


@pytest.mark.parametrize("use", ["EmbeddedBroker(in_process=True); b.start()", "EmbeddedBroker(); b.start().stop()"])
def test_directory_is_removed_when_parent_is_killed_without_a_child(use: str, tmp_path: Path):
    code = f"import os; from odradek.testing import EmbeddedBroker; b = {use}; os.kill(os.getpid(), 9)"
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "TMPDIR": str(tmp_path)}
    assert subprocess.call([sys.executable, "-c", code], env=environment, timeout=RUN_TIMEOUT_S) == -signal.SIGKILL
    eventually(lambda: not any(tmp_path.iterdir()), timeout_s=RUN_TIMEOUT_S)


def test_unclosed_broker_is_cleaned_up_at_exit(tmp_path: Path):
    code = "from odradek.testing import EmbeddedBroker; print(EmbeddedBroker(in_process={}).start().pid)"
    for in_process in (False, True):
        result = subprocess.run(
            [sys.executable, "-c", code.format(in_process)],
            capture_output=True,
            text=True,
            timeout=RUN_TIMEOUT_S,
            check=True,
            env={**os.environ, "PYTHONPATH": str(ROOT), "TMPDIR": str(tmp_path)},
        )
        assert list(tmp_path.iterdir()) == [], result.stderr


@both_modes
def test_application_modules_may_share_names_with_subpackages(in_process: bool, tmp_path: Path):
    for name in ("broker.py", "config/__init__.py", "protocol.py", "storage/__init__.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("OWNER = 'application'")
    (tmp_path / "program.py").write_text(
        "import broker, config\n"
        "from odradek.testing import EmbeddedBroker\n"
        f"with EmbeddedBroker(in_process={in_process}):\n"
        "    import protocol, storage\n"
        "    print(broker.OWNER, config.OWNER, protocol.OWNER, storage.OWNER)\n"
    )
    result = subprocess.run(
        [sys.executable, "program.py"], cwd=tmp_path, capture_output=True, text=True, timeout=RUN_TIMEOUT_S, check=False
    )
    assert (result.returncode, result.stdout.split()) == (0, ["application"] * 4), result.stderr


def test_start_can_be_retried_after_an_import_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    broker = EmbeddedBroker(in_process=True)
    with monkeypatch.context() as patch, pytest.raises(ImportError):
        patch.setitem(sys.modules, "odradek.testing._in_process", None)
        broker.start()
    assert list(tmp_path.iterdir()) == []
    with broker:
        assert broker.is_running


def snapshot_process_state() -> dict[str, object]:
    """Return the process-wide state that an in-process broker must not modify."""
    return {
        "signals": [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT, signal.SIGPIPE)],
        "wakeup": _wakeup_fd(),
        "gc": (gc.isenabled(), gc.get_threshold()),
        "switch interval": sys.getswitchinterval(),
        "limit": resource.getrlimit(resource.RLIMIT_NOFILE),
        "log": (logging.root.level, list(logging.root.handlers)),
        "directory": os.getcwd(),
        "hooks": (sys.excepthook, threading.excepthook),
    }


def _wakeup_fd() -> int:
    number = signal.set_wakeup_fd(-1)
    signal.set_wakeup_fd(number)
    return number


def test_in_process_broker_preserves_process_state():
    before, frozen_count = snapshot_process_state(), gc.get_freeze_count()
    with EmbeddedBroker(in_process=True) as broker:
        send(broker, b"hello")
        assert any(each is before for each in gc.get_objects()), "the broker froze the application's objects"
        assert bool(gc.get_freeze_count()) == bool(frozen_count)  # the count falls when a frozen object is freed
        assert snapshot_process_state() == before
    assert snapshot_process_state() == before
    assert logging.getLogger("odradek").handlers == [], "the console's log handler must be removed"


def test_in_process_monitoring_does_not_disable_gc(monkeypatch: pytest.MonkeyPatch):
    disable_calls: list[bool] = []
    with EmbeddedBroker(in_process=True) as broker:
        monkeypatch.setattr(gc, "disable", lambda: disable_calls.append(True))
        for path in ("/metrics", "/"):
            with urllib.request.urlopen(f"{broker.http_url}{path}", timeout=10) as response:
                assert response.status == 200
        assert disable_calls == []


def test_in_process_broker_leaks_no_threads_or_descriptors():
    def start_and_stop_broker() -> None:
        config = {"odradek.log.journal.enable": "true"}
        with EmbeddedBroker(config, in_process=True) as broker, RawClient(_address(broker)) as client:
            client.create_topic("some", 3)
            for value in "ab":  # the first append to a partition bypasses the journal
                client.append("some", batches.from_values(value))

    start_and_stop_broker()
    threads, descriptors = set(threading.enumerate()), list_descriptors()
    with gc_disabled():  # a collection would close the files that the broker has left open
        for _ in range(10):
            start_and_stop_broker()
        eventually(lambda: set(threading.enumerate()) <= threads, what="the threads to exit")
        eventually(lambda: list_descriptors() <= descriptors, what="the descriptors to be closed")


def test_multiple_brokers_run_concurrently():
    with EmbeddedBroker(in_process=True) as one, EmbeddedBroker(in_process=True) as two, EmbeddedBroker() as three:
        brokers = (one, two, three)
        for number, broker in enumerate(brokers):
            send(broker, b"to %d" % number)
        assert [consume(broker, 1) for broker in brokers] == [[b"to 0"], [b"to 1"], [b"to 2"]]


def _address(broker: EmbeddedBroker) -> tuple[str, int]:
    host, _, port = broker.bootstrap_servers.rpartition(":")
    return host, int(port)


def test_startup_response_may_exceed_the_socket_buffer():
    with pytest.warns(UserWarning) as caught, EmbeddedBroker({f"{n}.{'x' * 5000}": 1 for n in range(100)}):
        assert len(caught) == 100


def test_consumers_that_join_together_share_one_rebalance() -> None:
    with EmbeddedBroker() as broker:
        host, port = broker.bootstrap_servers.split(":")
        with RawClient((host, int(port))) as first, RawClient((host, int(port))) as second:
            find_coordinator(first, "g")
            members = [RawClassicMember(client, "g") for client in (first, second)]
            for member in members:
                member.send_join(3)
            assert [member.receive_join(3).generation_id for member in members] == [1, 1]
