"""A directory with live share groups and pending dead letters moves from Apache Kafka to Odradek and back."""

from __future__ import annotations

from typing import Any

import pytest

from odradek.broker.tools.cli import main
from tests.support.brokers.process import BrokerProcess, BrokerSwitcher, KafkaProcess
from tests.support.checkers.history.share_checker import ACCEPT, REJECT, RELEASE
from tests.support.checkers.history.share_client import PartitionConsumer, join_share_group, read_share_offsets
from tests.support.clients import cli
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.share_queue import (
    DEAD_LETTER_TOPIC,
    ShareQueue,
    ShareSessionClient,
    enable_dead_letter_queues,
    read_dead_letters,
    set_group_configs,
)
from tests.support.clients.share_state import STATE_TOPIC, call_state_api, read_share_state, state_batches
from tests.support.clients.tool_host import ToolHost
from tests.support.formats import batches

pytestmark = pytest.mark.jvm

PROPERTIES = {
    "offsets.topic.num.partitions": "2",
    "share.coordinator.state.topic.num.partitions": "3",
    "share.coordinator.snapshot.update.records.per.snapshot": "2",
    "share.coordinator.state.topic.prune.interval.ms": "200",
    "group.share.delivery.count.limit": "10",
    "group.share.session.timeout.ms": "60000",
    "log.retention.ms": "-1",
}
GROUP, TOPIC = "work:ers", "jobs"
FAILING, DEAD_LETTERS = "failing", "dlq.failing"
ARCHIVING = 3


def describe(client: RawClient, topic_id: bytes) -> dict[str, Any]:
    offsets = eventually(lambda: read_share_offsets(client, GROUP, TOPIC))
    [group] = client.request("share_group_describe", 1, group_ids=[GROUP]).groups
    state = read_share_state(client, GROUP, topic_id)
    return {"offsets": offsets, "group": (group.error_code, group.group_state, group.members), "state": state}


def consume(client: RawClient, topic_id: bytes, number: int) -> None:
    """Add six records, of which the first is released in every round and the second only in this one."""
    base = client.append(TOPIC, batches.from_values(*"abcdef"))
    expected = {offset: number + 1 - offset // 6 for offset in range(0, base, 6)}
    expected |= {base - 5: 2} if number else {}
    expected |= dict.fromkeys(range(base, base + 6), 1)
    consumer, acquired = PartitionConsumer(client, GROUP, "member", topic_id), {}
    eventually(lambda: acquired.update(consumer.fetch() or {}) or len(acquired) >= len(expected))
    assert acquired == expected
    for offset in acquired:
        ack_type = RELEASE if offset % 6 == 0 or offset == base + 1 else REJECT if offset == base + 4 else ACCEPT
        consumer.send_acknowledgements({offset: ack_type})
        assert consumer.receive_acknowledgement() == 0


def leave_dead_letter_pending(broker: BrokerProcess, client: RawClient, offset: int) -> None:
    """Store the state archiving for a new record."""
    client.append(FAILING, batches.from_values(f"job {offset}"))
    if isinstance(broker, KafkaProcess):  # it archives a record even if the write fails, so only a crash leaves this
        topic_id = client.topic(FAILING).topic_id
        summary = call_state_api(client, "summary", FAILING, topic_id)
        fields = {"state_epoch": summary.state_epoch, "leader_epoch": summary.leader_epoch, "start_offset": offset}
        rows = state_batches((offset, offset, ARCHIVING, 1))
        assert call_state_api(client, "write", FAILING, topic_id, state_batches=rows, **fields).error_code == 0
        return
    set_group_configs(broker, FAILING, dlq_topic_name="dlq.missing")
    with ShareSessionClient(broker, FAILING, FAILING) as consumer:
        assert consumer.fetch().acquired == [(offset, offset, 1)]
        assert consumer.acknowledge((offset, offset, REJECT)) == 0


def write_pending_dead_letters(broker: BrokerProcess, client: RawClient, count: int) -> None:
    """Check that a fetch makes the broker write the dead letter that its predecessor has left pending."""
    set_group_configs(broker, FAILING, dlq_topic_name=DEAD_LETTERS)
    with ShareSessionClient(broker, FAILING, FAILING) as consumer:

        def is_archived() -> bool:
            assert not consumer.poll().acquired
            return (
                read_share_offsets(client, FAILING, FAILING)[0][1] == 0
            )  # the lag; Kafka stores the start offset later

        eventually(is_archived)
    letters = read_dead_letters(client, DEAD_LETTERS, count)
    assert [letter.value for letter in letters] == [b"job %d" % offset for offset in range(count)]
    assert len({(*letter.headers[:2], *letter.headers[3:]) for letter in letters}) == 1  # all but the offset


def assert_same_dump(broker: BrokerProcess, tool_host: ToolHost, capsys: pytest.CaptureFixture[str]) -> None:
    paths = [str(path) for directory in broker.log_directories for path in directory.glob(f"{STATE_TOPIC}-*/*.log")]
    arguments = ["--share-group-state-decoder", "--files", ",".join(paths)]
    capsys.readouterr()
    assert main(["dump-log", *arguments]) == 0
    output = capsys.readouterr().out
    assert "stateBatches" in output
    assert output.splitlines() == tool_host.run_unchecked("kafka-dump-log", *arguments).out.splitlines()


def test_a_share_group_survives_broker_switches(
    switch_broker: BrokerSwitcher, tool_host: ToolHost, capsys: pytest.CaptureFixture[str]
) -> None:
    topic_id, member_epoch, before = b"", 0, {}
    for number, broker_type in enumerate((KafkaProcess, BrokerProcess, KafkaProcess)):
        broker = switch_broker(broker_type)
        with broker.connect() as client:
            if number == 0:
                topic_id = client.create_topic(TOPIC)
                member_epoch = join_share_group(client, GROUP, TOPIC)
                enable_dead_letter_queues(client)
                client.create_topic(DEAD_LETTERS, **DEAD_LETTER_TOPIC)
                ShareQueue(broker, FAILING, dlq_topic_name=DEAD_LETTERS, dlq_copy_record_enable="true").client.close()
            else:
                client.wait_for_topic(TOPIC, 1)
                assert describe(client, topic_id) == before
                member = {"group_id": GROUP, "member_id": "member", "member_epoch": member_epoch}
                heartbeat = client.request("share_group_heartbeat", 1, **member)
                assert heartbeat.error_code == 0
                member_epoch = heartbeat.member_epoch
                write_pending_dead_letters(broker, client, number)
            leave_dead_letter_pending(broker, client, number)
            consume(client, topic_id, number)
            before = describe(client, topic_id)
        assert broker.stop() in (0, 143)
    assert_same_dump(broker, tool_host, capsys)
    cli.run("verify", "--jobs", "1", *map(str, broker.log_directories))
