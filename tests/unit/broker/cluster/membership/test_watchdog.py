"""A broker that cannot accept writes leaves only if the cause is its own."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import AsyncMock, Mock

import pytest

from odradek.broker.cluster.database import Member
from odradek.broker.cluster.errors import DatabaseUnavailable
from odradek.broker.cluster.membership.watchdog import WriteWatchdog
from odradek.broker.cluster.writer import Writer
from odradek.storage.errors import RemoteStorageError


def create_broker(node_id: int) -> Mock:
    """Return the components of a healthy and idle broker."""
    broker = Mock(store=AsyncMock(), writer=Writer(node_id, node_id, Mock()))
    broker.writer.lease_end_s = float("inf")
    connection = Mock(last_error=None, last_sqlstate=None)
    broker.database = Mock(probe=AsyncMock(), wal_connection=connection, connections=[connection])
    broker.database.store_write_connections = []
    broker.wal.committed_sequence = broker.wal.capacity.uncommitted_bytes = 0
    broker.offloader = Mock(age_s=5.1, last_error=None)
    broker.remote_stats.store_error = None
    broker.log_dir.disk.is_full = False
    broker.watchdog = WriteWatchdog(
        broker,
        membership=broker.membership,
        wal=broker.wal,
        offloader=broker.offloader,
        remote_stats=broker.remote_stats,
        log_dirs=[broker.log_dir],
        on_isolated=broker.leave,
        on_disk_full=broker.leave,
    )
    return broker


async def count_checks_until_exit(*brokers: Mock, before_check: Callable[[int], None] = lambda _: None) -> int | None:
    """Return the check at which the first broker leaves. The others must stay."""
    for check_count in range(1, 40):
        before_check(check_count)
        for broker in brokers:
            writers = [each.writer for each in brokers]
            broker.membership.current.members = [
                Member(writer.id, writer.id, 0, 6_000, writer.is_failing, writer.passed_probe_count)
                for writer in writers
            ]
            await broker.watchdog.check()
        assert not any(broker.leave.called for broker in brokers[1:])
        if brokers[0].leave.called:
            return check_count
    return None


def break_store_reads(broker: Mock) -> None:
    broker.remote_stats.store_error, broker.store.get.side_effect = "refused", RemoteStorageError("refused")


def break_store_writes(broker: Mock) -> None:
    broker.offloader.last_error, broker.store.put.side_effect = "no response", TimeoutError


def break_commits(broker: Mock) -> None:
    broker.database.wal_connection.last_error, broker.wal.capacity.uncommitted_bytes = "no response", 100


def break_catalog_connection(broker: Mock) -> None:
    broker.database.connections.append(Mock(last_error="too many connections"))
    broker.database.probe.side_effect = DatabaseUnavailable("too many connections")


async def test_healthy_brokers_stay_and_send_no_probes() -> None:
    broker = create_broker(1)
    assert await count_checks_until_exit(broker, create_broker(2)) is None
    assert not broker.database.probe.called


@pytest.mark.parametrize("inject", [break_store_reads, break_store_writes, break_commits, break_catalog_connection])
@pytest.mark.parametrize(("size", "failing_count", "expected"), [(2, 1, 7), (2, 2, None), (1, 1, None)])
async def test_broker_leaves_only_if_an_idle_peer_does_not_have_its_problem(
    inject: Callable[[Mock], None], size: int, failing_count: int, expected: int | None
) -> None:
    brokers = [create_broker(node_id) for node_id in range(size)]
    for broker in brokers[:failing_count]:
        inject(broker)
    assert await count_checks_until_exit(*brokers) == expected


@pytest.mark.parametrize("flaky_index", [0, 1])
async def test_broker_stays_if_its_failures_or_the_successes_of_its_peer_are_intermittent(flaky_index: int) -> None:
    brokers = create_broker(1), create_broker(2)
    break_store_writes(brokers[0])

    def toggle(check_count: int) -> None:
        is_failing = (check_count % 6 == 0) == bool(flaky_index)
        brokers[flaky_index].store.put.side_effect = TimeoutError if is_failing else None

    assert await count_checks_until_exit(*brokers, before_check=toggle) is None


@pytest.mark.parametrize("cause", ["some commits succeed", "disk full", "read-only", "no lease"])
async def test_failing_commits_with_a_general_cause_do_not_end_the_broker(cause: str) -> None:
    broker = create_broker(1)
    break_commits(broker)
    broker.database.wal_connection.last_sqlstate = {"disk full": "53100", "read-only": "25006"}.get(cause)
    if cause == "no lease":
        broker.writer.lease_end_s = 0

    def commit(check_count: int) -> None:
        broker.wal.committed_sequence += cause == "some commits succeed"

    assert await count_checks_until_exit(broker, create_broker(2), before_check=commit) is None


@pytest.mark.parametrize(
    ("node_id", "members", "offload_age_s", "expected"),
    [(2, (1, 2), 5.1, 7), (1, (1, 2), 5.1, 13), (2, (2,), 5.1, None), (2, (1, 2), 60, None)],
)
async def test_full_disk_ends_the_broker_unless_it_is_the_last_or_offloads_fail(
    node_id: int, members: tuple[int, ...], offload_age_s: float, expected: int | None
) -> None:
    broker = create_broker(node_id)
    broker.log_dir.disk.is_full = True
    broker.offloader.age_s = offload_age_s
    assert await count_checks_until_exit(broker, *[create_broker(m) for m in members if m != node_id]) == expected
    broker.offloader.free_space.assert_called()
