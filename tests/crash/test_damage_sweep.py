"""Damages each field of each file type, and checks what startup and `odradek repair` preserve."""

from __future__ import annotations

import random
import re
from pathlib import Path

import pytest

from odradek.broker.metadata.errors import CorruptMetadata, UnsupportedVoterSet
from odradek.broker.metadata.loader import METADATA_LOG_KIND, find_metadata_dir, open_metadata_log
from odradek.config.builders import build_broker_config
from odradek.config.views import LogConfig
from odradek.storage.dirs.errors import InconsistentDirs
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import SystemClock
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from odradek.testing._server import load_embedded_config
from tests.support.clients import cli, tool_host
from tests.support.clients.transactions import without_aborted
from tests.support.faults.damage import (
    EVENTS,
    LOG_START_OFFSET,
    LOGS,
    METADATA,
    Damage,
    Image,
    end_offset,
    generate_damage,
    intact_batches,
    log_batches,
    offsets_of,
    read_image,
    repair,
    reported_offsets,
    write_image,
)
from tests.support.formats import batches
from tests.support.runner.sweeps import sampled, sized
from tests.support.sim.rng import SeededRng

SEED = 18
QUICK_STRIDE = sized(46, full=11)
DECODERS = ("--deep-iteration", "--offsets-decoder", "--transaction-log-decoder", "--cluster-metadata-decoder")


class Sweep:
    """Runs cases against copies of one directory, and collects the distinct repaired logs."""

    def __init__(self, original: Image, root: Path) -> None:
        self.original = original
        self.root = root
        self.config = build_broker_config(load_embedded_config({"log.dirs": str(root)}).resolver)
        self.repaired_logs: set[tuple[tuple[str, bytes], ...]] = set()

    def check(self, damage: Damage, *, starts_first: bool) -> None:
        damaged = damage.apply(self.original)
        write_image(self.root, damaged)
        self.damage = damage
        self.intact = {log: intact_batches(self.original, damaged, log) for log in LOGS}
        if starts_first:
            try:
                self.check_startup(hidden=None)
            except (CorruptMetadata, UnsupportedVoterSet, InconsistentDirs):
                assert damage.name.startswith((METADATA, "meta.properties")), "the broker does not start"
        # Only the operator can tell a changed id from the directory of another node.
        if damage.name == "meta.properties" or damaged[damage.name][: damage.start].endswith(b'Id":'):
            (self.root / damage.name).write_bytes(self.original[damage.name])
        status, changes = repair(self.root, "--execute", "--accept-metadata-loss")
        assert status == 0, changes
        repaired = read_image(self.root)
        aborted = reported_offsets(changes, "aborted", EVENTS)
        assert not aborted or damage.end - damage.start > 1, "one flipped bit changed the outcome of a transaction"
        for log in LOGS:
            self.check_files(repaired, log, reported_offsets(changes, "lost", log), aborted)
            # Restoring a topic or its id leaves the untrimmed indexes of a crash, which Kafka's tool reports.
            if any(log in change["path"] and not change["what"].startswith("topic ") for change in changes):
                files = (item for item in repaired.items() if item[0].startswith(f"{log}/0"))
                self.repaired_logs.add(tuple(files))
        cli.run("verify", "--jobs", "1", str(self.root))
        self.check_startup(hidden=aborted)

    def check_files(self, repaired: Image, log: str, lost: set[int], aborted: set[int]) -> None:
        stored = log_batches(repaired, log)
        assert [batch.base_offset for batch in stored[1:]] == [offsets_of(batch).stop for batch in stored[:-1]], "gap"
        by_offset = {batch.base_offset: batch for batch in stored}
        for batch in log_batches(self.original, log):
            found = by_offset.get(batch.base_offset)
            if batch.attributes & batches.CONTROL and found and found.attributes & batches.CONTROL:
                assert found == batch or batch not in self.intact[log] or batch.base_offset - 1 in aborted
            elif batch in self.intact[log]:
                assert found == batch, "an intact batch is lost or changed"
                assert lost.isdisjoint(offsets_of(batch)), "an intact batch is reported as lost"
            elif found is None or found.raw[16:] != batch.raw[16:]:
                assert lost.issuperset(offsets_of(batch)), "a loss is not reported"

    def check_startup(self, hidden: set[int] | None) -> None:
        """Load the directory as the broker does. `hidden` has the offsets that repair aborted, or is None before it."""
        fs, clock, rng = PosixFileSystem(), SystemClock(), SeededRng(0)
        logs = LogManager(fs, clock, rng, [str(self.root)])
        cluster_id = logs.open_dirs(self.config.node_id)
        try:
            directory = find_metadata_dir(fs, logs, self.config)
            metadata = open_metadata_log(fs, clock, rng, directory, cluster_id, self.config, logs.stats, logs.has_logs)
            try:
                image, _ = metadata.load()
            finally:
                metadata.close()
            directory.mark_loaded(METADATA_LOG_KIND)
            assert image.end_offset >= end_offset(log_batches(self.original, METADATA)), "metadata offsets are reused"
            assert image.next_producer_id > 1, "producer ids are reused"
            logs.load_all(lambda _: LogConfig())
            loaded = {str(tp): log for tp, log in logs.logs.items()}
            for name in LOGS[:-1]:
                assert name in loaded, "the partition is offline"
                topic_id = image.topics_by_name[name[:-2]].topic_id
                assert hidden is None or loaded[name].topic_id in (None, topic_id), "the log is a stray log"
                self.check_reads(name, loaded[name], hidden)
        finally:
            logs.close()

    def check_reads(self, name: str, log: PartitionLog, hidden: set[int] | None) -> None:
        assert log.log_end_offset >= end_offset(log_batches(self.original, name)), "offsets are reused"
        # A checkpoint has no checksum, so a log start offset that changes to another valid one cannot be detected.
        assert log.log_start_offset <= LOG_START_OFFSET or self.damage.name == "log-start-offset-checkpoint"
        assert hidden is None or not log.damaged_ranges(), "the broker still reports damage"
        log.advance_high_watermark(log.log_end_offset)
        for batch in self.intact[name]:
            offset = offsets_of(batch)[-1]
            if offset < log.log_start_offset or batch.attributes & batches.CONTROL:
                continue
            result = log.read(offset, max_bytes=1, max_offset=log.log_end_offset, min_one_batch=True)
            assert result.region is not None, "an intact batch is unreadable"
            data = result.region.read()
            result.region.release()
            assert data == batch.raw, "a read returns another batch"
            if name == EVENTS and batch.producer_id >= 0:
                aborted = [(first, pid) for pid, first in log.transactions.collect_aborted(offset, offset + 1)]
                is_visible = offset < log.offsets.last_stable_offset and bool(without_aborted([batch], aborted))
                if b"aborted" in batch.raw:
                    assert not is_visible, "aborted records are exposed"
                elif hidden is not None:
                    assert is_visible or offset in hidden, "committed records are hidden"


def run_sweep(original: Image, root: Path, stride: int) -> Sweep:
    sweep = Sweep(original, root)
    for number, damage in enumerate(list(generate_damage(original, random.Random(SEED)))[::stride]):
        for starts_first in (True, False) if number % 7 == 0 else (True,):
            try:
                sweep.check(damage, starts_first=starts_first)
            except Exception as error:
                error.add_note(f"{damage}, {starts_first=}")
                raise
    return sweep


@pytest.mark.parametrize("shutdown", [pytest.param("clean", marks=pytest.mark.full), "unclean"])
def test_sampled_damage_loses_no_intact_batch(images: dict[str, Image], shutdown: str, tmp_path: Path) -> None:
    run_sweep(images[shutdown], tmp_path / "data", QUICK_STRIDE)


@pytest.mark.full
@pytest.mark.jvm
@pytest.mark.parametrize("shutdown", sampled(["clean", "unclean"], one_in=2))
def test_kafka_finds_no_fault_after_any_repair(images: dict[str, Image], shutdown: str, tmp_path: Path) -> None:
    for number, files in enumerate(run_sweep(images[shutdown], tmp_path / "data", sized(5, full=1)).repaired_logs):
        write_image(tmp_path / "repaired" / str(number), dict(files))
    for log, decoder in zip(LOGS, DECODERS, strict=True):
        paths = [str(path) for path in tmp_path.glob(f"repaired/*/{log}/*") if path.stat().st_size]
        result = tool_host.run_unchecked("kafka-dump-log", decoder, "--files", ",".join(paths))
        assert (result.code, result.out.count("Dumping ")) == (0, len(paths)), result.err
        assert not re.findall(r".*(?:isvalid: false|invalid bytes|Error at|Exception).*", result.out)
        # Deep iteration lists every gap between records, as it does for a compacted log.
        assert not re.sub(r"Non-consecutive offsets in .*|-?\d+ is followed by \d+", "", result.err).strip()
