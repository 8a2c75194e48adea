"""Isolation scenarios that try to exhaust the broker's memory or file descriptors."""

import select
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from odradek.protocol.errors import ErrorCode
from tests.bench.harness.requests import MIB, commit_values
from tests.bench.isolation.run import Run
from tests.support.clients.groups import RawClassicMember, find_coordinator
from tests.support.clients.raw_client import RawClient, fetch_row, fetch_values, produce_values
from tests.support.clients.transactional_producer import RawProducer
from tests.support.clients.wire import decode_response, uvarint
from tests.support.formats import batches

PLACEHOLDER = "########"


def flood(
    client: RawClient, count: int, api: str, version: int, error_code: Callable[[Any], int], **values: Any
) -> str:
    """Send requests that differ in the number that replaces PLACEHOLDER. Summarize every 100th response."""
    _, frame = client.frame(api, version, **values)
    codes: Counter[str] = Counter()
    for start in range(0, count, 100):
        client.socket.sendall(
            b"".join(frame.replace(PLACEHOLDER.encode(), b"%08d" % n) for n in range(start, start + 100))
        )
        responses = [client.receive_frame() for _ in range(100)]
        codes[ErrorCode(error_code(decode_response(api, version, responses[-1])[1])).name] += 100
    return ", ".join(f"{total} {name}" for name, total in codes.items())


def flood_commits(client: RawClient, group_count: int, partition_count: int) -> str:
    def error_code(response: Any) -> int:
        return response.topics[0].partitions[0].error_code

    values = commit_values(PLACEHOLDER, ["t"], partition_count, 1000)
    return flood(client, group_count, "offset_commit", 8, error_code, **values)


def partial_frames(run: Run) -> None:
    with run.measure("47 connections each send half of a 100 MiB frame"), ExitStack() as stack:
        unsent = {stack.enter_context(run.connect()).socket: 50 * MIB for _ in range(47)}
        for sock in unsent:
            sock.sendall((100 * MIB).to_bytes(4, "big"))
        chunk, deadline = memoryview(bytes(MIB)), time.monotonic() + 8
        while time.monotonic() < deadline:
            for sock in select.select([], [sock for sock, size in unsent.items() if size], [], 0.1)[1]:
                unsent[sock] -= sock.send(chunk[: unsent[sock]])
        stack.enter_context(run.deployment.create_tenant()).connect().append("probe", batches.of_size(1_000_000))
        run.outcome = f"{sum(map(bool, unsent.values()))} still waiting; a 1 MB produce succeeded"


def forged_lengths(run: Run) -> None:
    length = (2**31 - 1).to_bytes(4, "big")
    with run.connect() as client:
        frames = {
            "frame size": length,
            "array length": client.frame("metadata", 1, body=length)[1],
            "compact array length": client.frame("produce", 9, body=bytes(7) + uvarint(2**31))[1],
            "tag count": client.frame("metadata", 9, body=b"\1\0\0\0" + uvarint(2**31 - 1))[1],
        }
    for name, frame in frames.items():
        with run.measure(f"100 connections each send the largest {name}"), ExitStack() as stack:
            send_on_all(run, stack, 100, frame)


def connection_flood(run: Run) -> None:
    with run.measure("2,000 connections are opened and closed"):
        for _ in range(2_000):
            run.connect().close()
    with run.connect() as client, run.measure("500 connections each send a request"), ExitStack() as stack:
        send_on_all(run, stack, 500, client.frame("api_versions", 0)[1])


def unread_responses(run: Run) -> None:
    with run.connect() as client, ExitStack() as stack:
        find_coordinator(client, "g")
        RawClassicMember(client, "g").become_stable(bytes(900_000))
        with run.measure("300 connections each leave 18 MB of responses unread"):
            for _ in range(300):
                reader = stack.enter_context(run.connect())
                reader.socket.sendall(reader.frame("describe_groups", 5, groups=["g"])[1] * 20)
            time.sleep(5)  # the broker paces these responses


def transactional_ids(run: Run) -> None:
    with run.connect() as client:
        RawProducer(client, "first").init()
        with run.measure("200,000 transactional ids"):
            run.outcome = flood(
                client,
                200_000,
                "init_producer_id",
                1,
                lambda response: response.error_code,
                transactional_id=PLACEHOLDER,
                transaction_timeout_ms=60_000,
            )
        with run.measure("ListTransactions of those ids"):
            client.send("list_transactions", 0, state_filters=[], producer_id_filters=[])
            client.receive_frame()


def groups(run: Run) -> None:
    with run.connect() as client:
        client.create_topic("t")
        find_coordinator(client, "g")
        with run.measure("200,000 groups"):
            run.outcome = flood_commits(client, 200_000, 1)
        with run.measure("ListGroups of those groups"):
            client.send("list_groups", 4, states_filter=[])
            client.receive_frame()


def offsets(run: Run) -> None:
    with run.connect() as client:
        client.create_topic("t", 500)
        find_coordinator(client, "g")
        with run.measure("2,400 groups commit 500 offsets each"):
            run.outcome = flood_commits(client, 2_400, 500)
    run.broker.restart()
    with run.connect() as client, run.measure("loading those offsets"):
        while client.request("list_groups", 0).error_code:
            time.sleep(0.1)
    with run.measure("scraping the lag of those offsets"):
        run.outcome = f"{len(run.broker.http_get('/metrics')) // MIB} MiB"
    with run.connect() as client, run.measure("deleting their topic"):
        client.delete_topic("t")
        time.sleep(5)


def descriptors(run: Run) -> None:
    command = ["prlimit", "--nofile=1024:1024", *run.broker.command()]
    run.broker.command = lambda: command
    run.start()
    unread = set(range(1_200))
    with run.connect() as client:
        client.create_topic("t", len(unread))
        client.request("produce", 9, **produce_values("t", dict.fromkeys(unread, batches.from_values("v"))))
        with run.measure("consume 1,200 partitions with 1,024 descriptors"):
            while unread:
                topics = [{"topic": "t", "partitions": [fetch_row(index, 0) for index in unread]}]
                results = client.request("fetch", 11, **fetch_values(topics, version=11)).responses[0].partitions
                assert any(result.records for result in results) and not any(result.error_code for result in results)
                unread -= {result.partition_index for result in results if result.records}
    run.check_neighbour()


def concurrent_responses(run: Run) -> None:
    with run.connect() as client, ExitStack() as stack:
        find_coordinator(client, "g")
        RawClassicMember(client, "g").become_stable(bytes(100_000))
        with run.measure("150 connections each ask for a 10 MB response"):
            send_on_all(run, stack, 150, client.frame("describe_groups", 5, groups=["g"] * 100)[1])


def concurrent_fetches(run: Run) -> None:
    with run.connect() as client, ExitStack() as stack:
        topics = [{"topic": "unknown", "partitions": [fetch_row(index, 0) for index in range(119_999)]}]
        _, frame = client.frame("fetch", 4, **fetch_values(topics, version=4))
        with run.measure("10 connections each fetch 120,000 unknown partitions"):
            send_on_all(run, stack, 10, frame)


def send_on_all(run: Run, stack: ExitStack, count: int, frame: bytes) -> None:
    """Send a frame on new connections, and wait until each has a response or is closed."""
    sockets = [stack.enter_context(run.connect()).socket for _ in range(count)]
    for sock in sockets:
        sock.sendall(frame)
    run.outcome = f"{sum(len(sock.recv(1)) for sock in sockets)} responses"
