"""Real consumers join, leave and crash while records are being produced."""

import contextlib
import threading
import time
from collections import Counter
from collections.abc import Iterator

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.groups import describe, find_coordinator
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.runner.line_process import LineProcess
from tests.support.runner.sweeps import sized

PROPERTIES = {"offsets.topic.num.partitions": "1"}
PARTITIONS = 12
CONSUMER_MODULE = "tests.support.clients.consumer_process"


class ConsumerProcess(LineProcess):
    """A consumer subprocess that reports its assignment, reads and errors."""

    def __init__(self, client: str, broker: BrokerProcess, group: str, topic: str, assignor: str):
        self.owned: set[int] = set()
        self.read: set[int] = set()
        self.errors: list[str] = []
        super().__init__(self._on_line, "-m", CONSUMER_MODULE, client, broker.bootstrap, group, topic, assignor)

    def _on_line(self, line: str) -> None:
        kind, _, text = line.partition(" ")
        if kind == "owned":
            self.owned = {int(number) for number in text.split()}
        elif kind == "read":
            self.read = self.read | {int(number) for number in text.split()}
        elif kind == "error":
            self.errors.append(text)


@contextlib.contextmanager
def _produce_in_background(broker: BrokerProcess, topic: str) -> Iterator[list[int]]:
    """Produce numbered records round-robin during the block. Yields the acknowledged numbers."""
    acknowledged: list[int] = []
    stop = threading.Event()

    def work() -> None:
        with RawClient(address(broker)) as client:
            while not stop.wait(0.01):
                number = len(acknowledged)
                client.append(topic, batches.from_values(f"{number}"), number % PARTITIONS)
                acknowledged.append(number)

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield acknowledged
    finally:
        stop.set()
        thread.join()


def _is_fully_assigned(members: list[ConsumerProcess]) -> bool:
    owners = Counter(partition for member in members for partition in member.owned)
    return owners == Counter(range(PARTITIONS)) and all(member.owned for member in members)


MIXED = ["librdkafka", "aiokafka", "librdkafka", "aiokafka", "librdkafka"]
CLIENTS_BY_ASSIGNOR = {"range": MIXED, "roundrobin": MIXED, "cooperative-sticky": ["librdkafka"] * 5}


@pytest.fixture
def all_consumers() -> Iterator[list[ConsumerProcess]]:
    """Collect all members, so that none outlives a failed test."""
    members: list[ConsumerProcess] = []
    yield members
    for member in members:
        member.kill()


@pytest.mark.timeout(240)
@pytest.mark.parametrize("assignor", sized(["cooperative-sticky"], full=list(CLIENTS_BY_ASSIGNOR)))
def test_no_records_are_lost_as_members_join_leave_and_crash(
    broker: BrokerProcess, client: RawClient, all_consumers: list[ConsumerProcess], make_name, assignor: str
) -> None:
    topic, group = make_name(), make_name("group")
    client.create_topic(topic, PARTITIONS)
    find_coordinator(client, group)
    kinds = CLIENTS_BY_ASSIGNOR[assignor]

    def add() -> ConsumerProcess:
        all_consumers.append(ConsumerProcess(kinds[len(all_consumers)], broker, group, topic, assignor))
        return all_consumers[-1]

    with _produce_in_background(broker, topic) as acknowledged:
        running = []
        for _ in range(4):
            running.append(add())
            time.sleep(1)  # Stagger the joins.
        eventually(lambda: _is_fully_assigned(running), timeout_s=60, what="four consumers to have partitions")
        assert running.pop(0).close() == 0
        eventually(lambda: _is_fully_assigned(running), timeout_s=60, what="a rebalance after the leave")
        running.pop(0).kill()
        eventually(lambda: _is_fully_assigned(running), timeout_s=60, what="a rebalance after the crash")
        running.append(add())
        eventually(lambda: _is_fully_assigned(running), timeout_s=60, what="a rebalance after the join")
        eventually(lambda: len(acknowledged) > 200)
    eventually(lambda: describe(client, group).group_state == "Stable", what="the group to become stable")

    def missing() -> list[int]:
        return sorted(set(acknowledged).difference(*(member.read for member in all_consumers)))

    with contextlib.suppress(AssertionError):
        eventually(lambda: not missing(), timeout_s=60)
    assert missing() == []
    assert [member.errors for member in all_consumers] == [[]] * len(all_consumers)
    assert [member.close() for member in running] == [0, 0, 0]
    eventually(lambda: describe(client, group).group_state == "Empty")
