"""Dead letters whose topic or source record causes trouble, and how the tools show them."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.tiered import TIERED_TOPIC, tiered_properties, wait_until_remote_only
from tests.support.checkers.history.share_client import read_share_offsets
from tests.support.clients import cli
from tests.support.clients.admin import set_configs
from tests.support.clients.raw_client import eventually
from tests.support.clients.share_queue import (
    DEAD_LETTER_TOPIC,
    REJECT,
    ShareQueue,
    read_dead_letters,
    set_group_configs,
)
from tests.support.formats import batches
from tests.support.formats.batches import Record


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    directory = tmp_path_factory.mktemp("dead-letters")
    properties = {**tiered_properties(directory / "store"), "share.coordinator.state.topic.num.partitions": "1"}
    broker = BrokerProcess(directory / "broker", properties)
    broker.start()
    yield broker
    broker.close()
    assert not broker.logged_errors()


def create_queue(broker: BrokerProcess, name: str, topic_configs: dict[str, str] | None = None) -> ShareQueue:
    return ShareQueue(broker, name, topic_configs, dlq_topic_name=f"dlq.{name}", dlq_copy_record_enable="true")


def reject_until(queue: ShareQueue, last_offset: int) -> None:
    consumer, last = queue.consumer(), -1
    while last < last_offset:
        [(first, last, _)] = consumer.fetch().acquired
        assert consumer.acknowledge((first, last, REJECT)) == 0


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("missing", "does not exist"),
        ("disabled", "group.enable=true"),
        ("prefix", "does not start with"),
        ("small", "MESSAGE_TOO_LARGE"),
        ("compacted", "INVALID_RECORD"),
    ],
)
def test_a_dead_letter_waits_for_a_usable_topic(broker: BrokerProcess, unique: str, fault: str, reason: str) -> None:
    topic = unique + "-letters" if fault == "prefix" else f"dlq.{unique}"
    configs = {
        "disabled": {"errors_deadletterqueue_group_enable": "false"},
        "small": {"max_message_bytes": "100"},
        "compacted": {"cleanup_policy": "compact"},
    }
    with ShareQueue(broker, unique, dlq_topic_name=topic) as queue:
        client = queue.client
        if fault != "missing":
            client.create_topic(topic, **DEAD_LETTER_TOPIC | configs.get(fault, {}))
        queue.append(2)
        reject_until(queue, 1)
        eventually(lambda: re.search(f"{unique}.*{reason}", broker.http_get("/")))
        assert "\nodradek_share_dead_letter_blocked_partitions 1" in broker.http_get("/metrics")
        assert read_share_offsets(client, unique, unique) == [(0, 2)]
        assert fault == "missing" or client.end_offset(topic) == 0
        arguments = "share-groups", "--describe", "--dead-letter-queue", "--group", unique
        assert ("OK" if fault in ("small", "compacted") else reason) in cli.run(*arguments, bootstrap=broker.bootstrap)
        client.create_topic(f"dlq.{unique}.new", **DEAD_LETTER_TOPIC)
        set_group_configs(broker, unique, dlq_topic_name=f"dlq.{unique}.new")
        assert len(read_dead_letters(client, f"dlq.{unique}.new", 2)) == 2
        eventually(lambda: read_share_offsets(client, unique, unique) == [(2, 0)])


def test_tiered_records_are_copied(broker: BrokerProcess, unique: str) -> None:
    with create_queue(broker, unique, TIERED_TOPIC) as queue:
        queue.append(3, 3)
        for _ in range(3):
            queue.client.append(unique, batches.of_size(600_000))
        wait_until_remote_only(broker, unique, 7)
        queue.client.create_topic(f"dlq.{unique}", **DEAD_LETTER_TOPIC)
        reject_until(queue, 8)
        letters = read_dead_letters(queue.client, f"dlq.{unique}", 9)
        assert [letter.value for letter in letters[:6]] == [b"value"] * 6
        assert [len(letter.value) > 500_000 for letter in letters[6:]] == [True] * 3


def test_a_copy_is_omitted_only_if_the_topic_rejects_it(broker: BrokerProcess, unique: str) -> None:
    """The limit on segments is not considered in advance, and the batch expands too much for the CPU pool."""
    sizes = [10, 30_000_000, 1_500_000, 900_000, 10]
    with create_queue(broker, unique) as queue:
        queue.client.create_topic(f"dlq.{unique}", segment_bytes="1048576", **DEAD_LETTER_TOPIC)
        set_configs(queue.client, f"dlq.{unique}", max_message_bytes="2000000")
        queue.client.append(unique, batches.build([Record(bytes(size)) for size in sizes], codec=batches.ZSTD))
        reject_until(queue, 4)
        letters = read_dead_letters(queue.client, f"dlq.{unique}", 5)
        assert [letter.value and len(letter.value) for letter in letters] == [10, None, None, 900_000, 10]


def test_the_console_links_a_dead_letter_to_its_source(broker: BrokerProcess, unique: str) -> None:
    with create_queue(broker, unique) as queue:
        queue.client.create_topic(f"dlq.{unique}", **DEAD_LETTER_TOPIC)
        queue.append(2)
        reject_until(queue, 1)
        [_, letter] = read_dead_letters(queue.client, f"dlq.{unique}", 2)
        forged = Record(headers=[(letter.headers[0][0], b".."), *letter.headers[1:]])
        queue.client.append(f"dlq.{unique}", batches.build([forged]))
    page = f"/topics/dlq.{unique}/record?partition=0&offset="
    assert f'href="/topics/{unique}/record?partition=0&amp;offset=1"' in broker.http_get(page + "1")
    assert "source record" not in broker.http_get(page + "2")
