"""Power failures and write errors with the default durability settings reveal bugs that are planted in the journal."""

from __future__ import annotations

import os.path
from collections.abc import Callable
from contextlib import closing

import pytest

from odradek.broker.partition import journal
from odradek.broker.partition.journal import Journal
from odradek.storage.checkpoints import rewrite
from odradek.storage.env.fs import FileSystem
from odradek.storage.journal import files, replay
from odradek.storage.journal.files import JournalReader
from tests.simulation.runner import REAL_TIMEOUT_S
from tests.simulation.scenario import SHORT_DURATION_S, Options

pytestmark = [pytest.mark.external, pytest.mark.pure, pytest.mark.timeout(REAL_TIMEOUT_S + 120)]


def acknowledge_when_the_write_starts() -> None:
    original = Journal._start_write

    def start_write(self: Journal) -> None:
        end_offsets = self._end_offsets
        original(self)
        for partition, end_offset in end_offsets.items():
            partition.acknowledgement.on_committed(end_offset)

    Journal._start_write = start_write


def checkpoint_without_flushing() -> None:
    async def flush_logs(*_: object) -> bool:
        return True

    Journal._flush_logs = flush_logs
    files.MAX_FILE_BYTES = 2 * files.BLOCK_BYTES  # for frequent checkpoints


def replay_by_topic_name() -> None:
    append, read_entries, names = Journal.append, JournalReader.__iter__, {}

    def remember_name(self, partition, *arguments):
        names[partition.topic_id] = partition.tp.topic
        return append(self, partition, *arguments)

    Journal.append = remember_name
    JournalReader.__iter__ = lambda self: (each._replace(topic_id=names[each.topic_id]) for each in read_entries(self))
    replay.read_partition_metadata = lambda fs, path: os.path.basename(path).rpartition("-")[0]


def leave_offset_commits_in_the_buffer() -> None:
    journal.MAX_DELAY_S = 60


def trust_the_page_cache() -> None:
    def sync_file(fs: FileSystem, path: str, start: int = 0, **options) -> None:
        with closing(fs.open(path)) as file:
            file.sync()

    rewrite.rewrite_file = sync_file


BUGS = [
    (acknowledge_when_the_write_starts, "journal", "has lost the durable offsets"),
    (checkpoint_without_flushing, "journal", "has lost the durable offsets"),
    (replay_by_topic_name, "journal", "has records of a deleted topic|has lost the durable|rejected its own journal"),
    (leave_offset_commits_in_the_buffer, "consumer-group", "had been overwritten"),
    (trust_the_page_cache, "journal", "has lost the durable offsets|has lost records that it had flushed"),
]
SPECIFIC_FAULTS = {acknowledge_when_the_write_starts: "power-failure-during-sync", trust_the_page_cache: "write-error"}


@pytest.mark.parametrize(("plant", "workload", "violation"), [pytest.param(*bug, id=bug[0].__name__) for bug in BUGS])
def test_a_planted_bug_is_found(
    find_bug: Callable[..., None], plant: Callable[[], None], workload: str, violation: str
) -> None:
    faults = [SPECIFIC_FAULTS.get(plant, "power-failure-after-response")]
    find_bug(plant, Options(0, [workload], faults, 2 * SHORT_DURATION_S, ["journal"]), violation)
