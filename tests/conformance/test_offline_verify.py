"""`odradek verify` detects injected corruption and reports nothing for intact log directories."""

from __future__ import annotations

import json
import random
import shutil
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.tools.cli import main
from tests.support.faults.corruption import FAULTS, Fault, batch_positions, files, find_partition_dir
from tests.support.faults.damage import read_image, repair
from tests.support.runner.sweeps import sampled, sized

BIT_FLIP_COUNT = sized(30, full=80)
CORRUPTION_COUNT = sized(20, full=60)
UNREPAIRABLE_KINDS = (
    "identity",
    "duplicate-log",
    "missing-log",
    "segment-overlap",
    "producer-sequence",
    "producer-epoch",
    "record-timestamps",
)


def verify(capsys: pytest.CaptureFixture[str], *arguments: str | Path) -> tuple[int, list[dict[str, Any]]]:
    """Run `odradek verify` and return its exit status and findings, followed by the summary."""
    status = main(["verify", "--json", "--jobs", "1", *map(str, arguments)])
    output = capsys.readouterr()
    assert not output.err
    report = [json.loads(line) for line in output.out.splitlines()]
    # Files are deleted asynchronously, so some may remain at shutdown.
    return status, [row for row in report if row.get("kind") != "leftover"]


def disks(root: Path) -> list[Path]:
    return sorted(root.glob("disk-*"))


@pytest.fixture
def copy(odradek_files: Path, tmp_path: Path) -> Path:
    """A copy of the log directories that a test may corrupt."""
    for disk in disks(odradek_files):
        shutil.copytree(disk, tmp_path / disk.name)
    return tmp_path


def test_odradek_files_have_no_findings(odradek_files: Path, capsys: pytest.CaptureFixture[str]) -> None:
    status, report = verify(capsys, *disks(odradek_files))
    assert (status, report[:-1]) == (0, [])
    assert report[-1]["logs"] > 10
    assert report[-1]["records"] > 1000


@pytest.mark.full
@pytest.mark.jvm
def test_kafka_files_have_no_findings(kafka_files: Path, capsys: pytest.CaptureFixture[str]) -> None:
    status, report = verify(capsys, *disks(kafka_files))
    assert (status, report[:-1]) == (0, [])


@pytest.mark.sampled(one_in=6)
@pytest.mark.parametrize("fault", FAULTS, ids=[fault.name for fault in FAULTS])
def test_injected_fault_is_detected(fault: Fault, copy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = fault.inject(copy)
    status, report = verify(capsys, *disks(copy))
    assert [(row["kind"], row["path"]) for row in report if row["type"] == "error"] == [(fault.kind, str(path))], report
    assert status == 1


def test_random_bit_flips_are_detected(
    odradek_files: Path, tmp_path: Path, rng: random.Random, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("codecs-0", "transactional-0", "compacted-0"):
        copied = tmp_path / name
        shutil.copytree(find_partition_dir(odradek_files, name), copied)
        for _ in range(BIT_FLIP_COUNT // 3):
            path = rng.choice(sorted(path for path in copied.glob("*.log") if path.stat().st_size))
            content = path.read_bytes()
            # A compacted log has gaps, so a flip in a field outside the CRC may be undetectable.
            position = (
                rng.randrange(len(content)) if name != "compacted-0" else rng.choice(batch_positions(content)) + 30
            )
            corrupted = bytearray(content)
            corrupted[position] ^= 1 << rng.randrange(8)
            path.write_bytes(corrupted)
            status, report = verify(capsys, copied)
            assert status == 1, (path, position, report)
            path.write_bytes(content)


def test_corrupt_files_never_crash_the_tools(
    odradek_files: Path, tmp_path: Path, rng: random.Random, capsys: pytest.CaptureFixture[str]
) -> None:
    root = tmp_path / "copy"
    shutil.copytree(odradek_files, root)
    all_files = sorted(path for path in root.glob("disk-*/**/*") if path.is_file())
    for number in range(CORRUPTION_COUNT):
        path = rng.choice(all_files)
        content = path.read_bytes()
        if number % 2:
            path.write_bytes(content[: rng.randrange(len(content) + 1)])
        else:
            corrupted = bytearray(content) or bytearray(8)
            for _ in range(3):
                corrupted[rng.randrange(len(corrupted))] = rng.randrange(256)
            path.write_bytes(corrupted)
        main(["verify", "--jobs", "1", *map(str, disks(root))])
        main(["dump-log", "--print-data-log", "--files", str(path)])
        assert "Traceback" not in capsys.readouterr().err
        path.write_bytes(content)


def test_unclean_shutdown_artifacts_are_not_reported_as_corruption(
    copy: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for disk in disks(copy):
        (disk / ".kafka_cleanshutdown").unlink()
        (disk / "recovery-point-offset-checkpoint").write_text("0\n0\n")
        for path in list(disk.glob("*/flushed-offset")):
            path.unlink()
    torn = files(copy, "codecs-0", ".log")[-1]
    torn.write_bytes(torn.read_bytes()[:-7])
    index = files(copy, "spread-0", ".timeindex")[-1]
    index.write_bytes(index.read_bytes() + bytes(1200))
    status, report = verify(capsys, *disks(copy))
    assert status == 0
    assert [(row["type"], row["kind"], row["path"]) for row in report[:-1]] == [("info", "batch-torn", str(torn))]


@pytest.mark.parametrize("fault", sampled(FAULTS, one_in=6), ids=lambda fault: fault.name)
def test_injected_fault_is_repaired_or_left_unchanged(fault: Fault, copy: Path) -> None:
    fault.inject(copy)
    damaged = read_image(copy)
    status, changes = repair("--execute", *disks(copy))
    if fault.kind in UNREPAIRABLE_KINDS or fault.name == "change_topic_id":
        assert status != 0
        assert read_image(copy) == damaged
    else:
        assert status == 0, changes
        assert main(["verify", "--jobs", "1", *map(str, disks(copy))]) == 0
