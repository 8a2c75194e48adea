"""With default settings, Java, librdkafka and franz-go applications survive power cuts on ext4 and XFS.

No acknowledged record is lost, no transaction tears or hangs, no group skips a record, and no client dies.
"""

from __future__ import annotations

import fcntl
import random
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from tests.crash.disk_faults.power_cuts import PowerCutWorkload, create_spec
from tests.support.brokers.log_dirs import log_dirs
from tests.support.brokers.process import ROOT, BrokerProcess
from tests.support.checkers.history.workload import ActorSpec
from tests.support.clients.stock.franz_go import build_program
from tests.support.faults import mounts
from tests.support.runner.prerequisites import skip_or_fail
from tests.support.runner.sweeps import sized
from tests.support.services import java

# These only shorten the test. Every setting that affects durability has its default.
PROPERTIES = {
    "group.min.session.timeout.ms": "500",
    "log.cleaner.backoff.ms": "200",
    "log.initial.task.delay.ms": "100",
}


@contextmanager
def run_workload(
    directory: Path, fs_types: str, specs: list[ActorSpec], rng: random.Random, properties: Mapping[str, str]
) -> Iterator[PowerCutWorkload]:
    """Start the clients, and a broker with a log directory on each of the file systems."""
    with ExitStack() as stack:
        disks = []
        for number, fs_type in enumerate(fs_types.split("+")):
            if reason := mounts.unavailable_reason(fs_type):
                skip_or_fail(reason)
            disk = mounts.mounted(directory / f"disk-{number}", size_bytes=1 << 30, inodes=16384, fs_type=fs_type)
            disks.append(stack.enter_context(disk))
        broker = BrokerProcess(directory, {**properties, **log_dirs(*(disk.path / "data" for disk in disks))})
        stack.callback(broker.close)
        with closing(PowerCutWorkload(broker, disks, specs, rng)) as workload:
            stack.callback(print, workload.stats)
            workload.start()
            yield workload


@pytest.mark.jvm
@pytest.mark.timeout(900)
@pytest.mark.parametrize("fs_types", sized(["ext4+xfs"], full=["ext4+xfs", "ext4+ext4", "xfs+xfs"]))
def test_applications_survive_power_cuts(tmp_path: Path, rng: random.Random, fs_types: str) -> None:
    """The sample has 5 cuts, and the full size has 10 for each pair of file systems."""
    programs = {
        "librdkafka": ActorSpec.program,
        "java": java.program_command(ROOT / "tests/support/jvm/Actor.java"),
        "franz-go": [build_program(tmp_path, "actor")],
    }
    specs = [create_spec(name, kind, programs[name]) for name in programs for kind in ("once", "consumer", "transform")]
    specs.append(create_spec("librdkafka", "transactions"))
    with run_workload(tmp_path, fs_types, specs, rng, PROPERTIES) as workload:
        maintenance = [workload.cut_during_compaction, workload.cut_during_move, workload.cut_at_disk_budget]
        cuts = sized(maintenance, full=[*maintenance, *maintenance, workload.cut, workload.cut_after_process_crash])
        cuts.append(workload.cut_during_recovery)
        rng.shuffle(cuts)
        for cut in cuts:
            print(cut.__name__)
            cut()
        workload.finish()
        workload.check()
        assert workload.stats["restored bytes"], "no cut has removed any data"


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("fs_type", ["ext4", "xfs"])
def test_checker_finds_lost_records_without_the_journal(tmp_path: Path, rng: random.Random, fs_type: str) -> None:
    properties = PROPERTIES | {"odradek.log.journal.enable": "false"}
    with (
        run_workload(tmp_path, fs_type, [create_spec("librdkafka", "once")], rng, properties) as workload,
        pytest.raises(AssertionError, match="LOST_WRITE"),
    ):
        for _ in range(10):  # the first is enough, unless another program has just synced all file systems
            workload.cut()


def test_power_off_refuses_another_file_system(disk: mounts.LoopDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fcntl, "ioctl", lambda *_: pytest.fail("the ioctl was issued"))
    disk.detach()
    with pytest.raises(AssertionError, match="not our loop device"):
        disk.power_off()
