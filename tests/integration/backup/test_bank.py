"""Backups under an exactly-once bank, with compaction, retention, moves and topic churn."""

from __future__ import annotations

import random
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.brokers import log_dirs
from tests.support.brokers.process import BrokerFactory, BrokerProcess, KafkaProcess
from tests.support.clients import cli
from tests.support.clients.backups import BALLAST, fill_ballast, list_retained_files, pause_backup, restore
from tests.support.clients.bank import FREQUENT_MAINTENANCE, PARTITIONS, Bank, check_books
from tests.support.clients.raw_client import RawClient
from tests.support.runner.sweeps import sized

pytestmark = pytest.mark.full


class MovingBank(Bank):
    """Spreads its topics over two log directories, and moves them."""

    def __init__(self, broker: BrokerProcess, rng: random.Random) -> None:
        self._directories = broker.log_directories
        super().__init__(broker, rng)

    def create_books(self, client: RawClient) -> None:
        log_dirs.create_in(client, BALLAST, self._directories[0], retention_ms="-1")
        fill_ballast(client)
        log_dirs.create_in(client, "ledger", *self._directories * (PARTITIONS // 2))
        log_dirs.create_in(client, "balances", *self._directories, cleanup_policy="compact")

    def move(self, client: RawClient, number: int) -> None:
        topic, directory = ("ledger", "balances", "transfers")[number % 3], self._directories[number % 2]
        assert log_dirs.move(client, directory, topic) == 0
        log_dirs.wait_until_only_in(client, directory, topic, timeout_s=300)  # hundreds of segments


@pytest.mark.jvm
@pytest.mark.timeout(900)
@pytest.mark.parametrize("run", range(sized(1, full=4)))
def test_each_backup_has_a_balanced_ledger(
    broker_factory: BrokerFactory, tmp_path: Path, rng: random.Random, run: int
) -> None:
    """Each run starts with empty logs, because segments accumulate with time and make every backup take longer."""
    broker = broker_factory(FREQUENT_MAINTENANCE | log_dirs.log_dirs(*log_dirs.new_directories(tmp_path, 2)))
    bank, backups, retained_count = MovingBank(broker, rng), {}, 0
    with bank.run(bank.move):
        for number in range(5):
            bank.wait_for_progress()
            backups[path := tmp_path / f"{number}.tar"] = bank.acknowledged.copy()
            with pause_backup(broker) as backup:
                bank.wait_for_progress()
                retained_count += len(list_retained_files(broker))
                backup.finish(path)
    assert retained_count and "segments expired partition=expiring-0" in broker.log_text()
    assert "not open yet" not in broker.log_text()  # a closed segment must not delay a move
    broker.stop()
    for number, (path, acknowledged) in enumerate(backups.items()):
        copy = BrokerProcess(tmp_path / f"copy-{number}")
        restore(path, copy)
        cli.run("verify", str(copy.data_directory))
        if number == len(backups) - 1:
            copy = KafkaProcess(copy.directory)
        with closing(copy):
            copy.start()
            check_books(copy, acknowledged)
        assert not copy.logged_errors()
        shutil.rmtree(copy.data_directory)
