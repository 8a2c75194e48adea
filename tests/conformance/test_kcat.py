"""kcat (librdkafka as Debian ships it) with its defaults."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import eventually
from tests.support.clients.stock.kcat import KcatProcess, run_kcat
from tests.support.formats.segment_files import CODECS, used_codecs

RECORDS = [(f"key-{i}", f"value-{i} " + "x" * (200 + i)) for i in range(100)]

Run = Callable[..., str]


@pytest.fixture
def run(kcat: str, bootstrap: str) -> Run:
    return partial(run_kcat, kcat, bootstrap)


def produce(run: Run, topic: str, *arguments: str) -> None:
    run("-P", "-t", topic, "-K", ":", *arguments, stdin="".join(f"{key}:{value}\n" for key, value in RECORDS))


def test_metadata_lists_broker_and_auto_created_topic(run: Run, unique: str, shared_broker: BrokerProcess) -> None:
    produce(run, unique)
    listing = json.loads(run("-L", "-J"))
    addresses = {node.node_id: node.bootstrap for node in shared_broker.nodes}
    assert sorted((row["id"], row["name"]) for row in listing["brokers"]) == sorted(addresses.items())
    assert listing["controllerid"] in addresses
    partitions = {row["topic"]: row["partitions"] for row in listing["topics"]}[unique]
    assert [(row["partition"], row["leader"]) for row in partitions] == [(0, shared_broker.leader_of(unique).node_id)]


@pytest.mark.parametrize("codec", CODECS)
def test_every_codec_is_stored_as_sent_and_read_back(
    run: Run, unique: str, shared_broker: BrokerProcess, codec: str
) -> None:
    # librdkafka 2.0 compresses only if the broker advertises Produce from version 0.
    produce(run, unique, "-z", codec)
    read = run("-C", "-t", unique, "-e", "-q", "-o", "beginning", "-f", "%o %k %s\n").splitlines()
    assert read == [f"{offset} {key} {value}" for offset, (key, value) in enumerate(RECORDS)]
    assert used_codecs(shared_broker.stored_batches(unique)) == {codec}


def test_headers_and_null_values_arrive(run: Run, unique: str) -> None:
    run("-P", "-t", unique, "-K", ":", "-Z", "-H", "a=1", "-H", "b=two", stdin="gone:\n")
    assert run("-C", "-t", unique, "-e", "-q", "-f", "%k %S %h\n") == "gone -1 a=1,b=two\n"


def test_group_resumes_at_committed_offset(run: Run, unique: str) -> None:
    produce(run, unique)
    options = ("-q", "-X", "auto.offset.reset=earliest", "-f", "%o\n")
    first = run("-G", f"group-{unique}", unique, "-c", "30", *options).split()
    second = run("-G", f"group-{unique}", unique, "-e", *options).split()
    assert [int(offset) for offset in first + second] == list(range(100))


def test_offsets_are_found_by_time(run: Run, unique: str) -> None:
    run("-P", "-t", unique, stdin="one\n")
    timestamp = int(run("-C", "-t", unique, "-e", "-q", "-f", "%T\n"))
    assert run("-Q", "-t", f"{unique}:0:{timestamp}") == f"{unique} [0] offset 0\n"
    assert run("-Q", "-t", f"{unique}:0:-1") == f"{unique} [0] offset 1\n"


@pytest.fixture
def join(kcat: str, bootstrap: str, unique: str) -> Iterator[Callable[[], KcatProcess]]:
    members: list[KcatProcess] = []

    def join() -> KcatProcess:
        members.append(KcatProcess(kcat, bootstrap, "-G", f"group-{unique}", unique))
        return members[-1]

    yield join
    for member in members:
        member.kill()
        member.wait()
        member.stdout.close()


def test_group_rebalances_on_join_and_leave(join: Callable[[], KcatProcess], four_partition_topic: str) -> None:
    all_partitions = {0, 1, 2, 3}
    remaining_consumer = join()
    eventually(lambda: remaining_consumer.assigned == all_partitions, timeout_s=60)
    leaving_consumer = join()
    eventually(
        lambda: (
            len(remaining_consumer.assigned) == 2
            and remaining_consumer.assigned | leaving_consumer.assigned == all_partitions
        ),
        timeout_s=60,
    )
    leaving_consumer.send_signal(signal.SIGTERM)
    eventually(lambda: remaining_consumer.assigned == all_partitions, timeout_s=60)
