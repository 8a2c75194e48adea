"""Table layouts of `odradek groups`."""

from __future__ import annotations

from odradek.broker.client.cluster import BrokerNode, TopicPartition
from odradek.broker.client.groups import ConsumerGroupDescription, ConsumerGroupListing, MemberDescription
from odradek.broker.tools.cli.group_commands import format_assignment, state_warning
from odradek.broker.tools.cli.groups import (
    PartitionAssignmentState,
    format_list_table,
    format_members_table,
    format_offsets_table,
    format_state_table,
)

PARTITION = TopicPartition("a-topic-with-a-long-name", 3)


def group(*members: MemberDescription, state: str = "Stable", epoch: int | None = None) -> ConsumerGroupDescription:
    return ConsumerGroupDescription(
        "g", BrokerNode(1, "host", 9092, None), "Classic", state, "", list(members), epoch, epoch
    )


def test_column_width_fits_longest_cell():
    member = MemberDescription("m" * 20, "", "client", "/127.0.0.1", [PARTITION])
    _, header, row, other = format_offsets_table(
        "g",
        [
            PartitionAssignmentState(PARTITION, 5, 2, 7, member),
            PartitionAssignmentState(PARTITION, None, None, None, None),
        ],
        verbose=True,
    )
    assert header.index("PARTITION") == row.index("3") == 16 + len(PARTITION.topic) + 1
    assert row.split() == ["g", PARTITION.topic, "3", "5", "2", "7", "5", "m" * 20, "/127.0.0.1", "client"]
    assert other.split() == ["g", PARTITION.topic, "3", *"-------"]
    assert not header.endswith(" ")


def test_list_table_has_requested_columns():
    rows = [ConsumerGroupListing("g", "consumer", "Empty", "Classic")]
    assert [line.split() for line in format_list_table(rows, with_type=True, with_state=False)] == [
        ["GROUP", "TYPE"],
        ["g", "Classic"],
    ]
    assert [line.split() for line in format_list_table([], with_type=True, with_state=True)] == [
        ["GROUP", "TYPE", "STATE"]
    ]


def test_static_members_and_migration_add_columns():
    dynamic = MemberDescription("a", "", "c", "h", [])
    static = MemberDescription("b", "instance", "c", "h", [])
    assert "GROUP-INSTANCE-ID" not in format_members_table(group(dynamic), verbose=False)[1]
    assert "GROUP-INSTANCE-ID" in format_members_table(group(dynamic, static), verbose=False)[1]
    old, new = (dynamic._replace(is_upgraded=upgraded) for upgraded in (False, True))
    assert "UPGRADED" not in format_members_table(group(new, new), verbose=True)[1]
    assert [line.split()[-1] for line in format_members_table(group(old, new), verbose=True)[1:]] == [
        "UPGRADED",
        "false",
        "true",
    ]


def test_state_table_shows_coordinator_and_missing_assignor():
    assert format_state_table(group(), verbose=False)[2].split() == ["g", "host:9092", "(1)", "-", "Stable", "0"]
    assert format_state_table(group(epoch=4), verbose=True)[2].split()[-3:] == ["4", "4", "0"]


def test_assignment_groups_partitions_by_topic():
    assert format_assignment([TopicPartition("b", 1), TopicPartition("a", 10), TopicPartition("a", 2)]) == "a:2,10;b:1"
    assert format_assignment([]) is None


def test_only_empty_and_rebalancing_states_warn():
    assert state_warning("g", "Stable", "consumer") is None
    assert state_warning("g", "Empty", "consumer") == "Consumer group 'g' has no active members."
    assert state_warning("g", "Reconciling", "consumer") == "Warning: Consumer group 'g' is rebalancing."
