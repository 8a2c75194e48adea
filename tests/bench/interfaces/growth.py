"""Compares the time for N items with ten times that for N/10. The ratio is at least 1 if the work grows linearly."""

from collections.abc import Callable
from functools import partial

from odradek.broker.security.acl import PatternType, ResourceType
from tests.bench.harness import requests
from tests.bench.harness.bench import take_turns
from tests.bench.harness.brokers import START_TIMEOUT_S, Broker, time_startup
from tests.bench.interfaces.session import Result, Session, check_count, create_topics, time_call
from tests.support.clients import offsets
from tests.support.clients.raw_client import RawClient

GROUPS, PARTITIONS, ACLS = 2_000, 1_000, 500
COMMITS_PER_SEND = 200
AUTHORIZER = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
}
KILLED, STOPPED = "startup, SIGKILL", "startup, clean stop"

Results = dict[str, Result]


def create_groups(broker: Broker, topic: str, count: int) -> None:
    """Create groups that have one committed offset each."""
    first = "group-0000000"
    frame = requests.frame("offset_commit", 8, **requests.commit_values(first, [topic], 1))
    with broker.connect() as client:
        offsets.commit(client, first, topic, 1)  # waits for the coordinator
        for start in range(0, count, COMMITS_PER_SEND):
            numbers = range(start, min(start + COMMITS_PER_SEND, count))
            client.socket.sendall(b"".join(frame.replace(first.encode(), b"group-%07d" % n) for n in numbers))
            for _ in numbers:
                client.receive_frame()


def describe_groups(session: Session, count: int) -> Results:
    command = "{odradek} groups describe --all-groups --bootstrap-server {bootstrap} --timeout 600000"
    with session.run_broker() as broker:
        [topic] = create_topics(broker, 1)
        create_groups(broker, topic, count)
        result = session.run(command, broker)
        check_count(session.output.read_text().count(topic), count)
        return {"describe groups": result}


def create_acls(session: Session, count: int) -> Results:
    rules = [(ResourceType.TOPIC, f"topic-{n}", PatternType.LITERAL, f"User:user-{n}") for n in range(count)]
    with session.run_broker(AUTHORIZER) as broker, broker.connect() as client:
        return {"create ACLs": time_call(list, (requests.create_acls(client, [rule]) for rule in rules))}


def use_partitions(session: Session, count: int) -> Results:
    """Create partitions, write a record to each, and time each startup until all records are available."""
    topics: dict[str, int] = {}
    batch = requests.build_record_batch()

    def write(client: RawClient) -> None:
        for topic, partitions in topics.items():
            requests.produce_to_all(client, topic, partitions, batch, acks=-1)

    def start() -> Result:
        pending = list(topics.items())

        def is_ready(client: RawClient) -> bool:
            while pending and set(requests.list_end_offsets(client, *pending[-1])) == {1}:
                pending.pop()
            return not pending

        return Result(time_startup(broker, is_ready, 0.02))

    with session.run_broker() as broker:
        results = {"create partitions": time_call(lambda: topics.update(create_topics(broker, count)))}
        with broker.connect() as client:
            results["first write"] = time_call(write, client)
        broker.kill()
        results[KILLED] = start()
        broker.stop(timeout_s=START_TIMEOUT_S)
        return results | {STOPPED: start()}


def compare(measure: Callable[[Session, int], Results], usual_count: int, session: Session) -> None:
    tenth = session.scale(usual_count / 10)
    count = 10 * tenth
    rounds, tenths = take_turns([count, tenth], session.bench.rounds, partial(measure, session))
    results = {name: [each[name] for each in rounds] for name in rounds[0]}
    for name, ours in results.items():
        linear = [Result(10 * each[name].seconds) for each in tenths]
        session.print_row(f"{name}, {count:,}", ours, f"10 times that for {tenth:,}", linear)
    if KILLED in results:
        session.print_row(f"{KILLED}, {count:,}", results[KILLED], STOPPED, results[STOPPED])


PARTS = {
    "growth-groups": partial(compare, describe_groups, GROUPS),
    "growth-acls": partial(compare, create_acls, ACLS),
    "growth-partitions": partial(compare, use_partitions, PARTITIONS),
}
