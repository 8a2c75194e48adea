"""dump-log and verify on the command line."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from odradek.broker.tools.cli import main
from odradek.broker.tools.cli.verify import EXIT_CANNOT_VERIFY
from odradek.protocol.records.builder import build_batch
from odradek.storage.env.posix import PosixFileSystem
from tests.support.formats import batches

TIMESTAMP_MS = 1_700_000_000_000


@pytest.fixture
def partition_dir(tmp_path: Path) -> Path:
    """Create a partition directory with two batches and valid indexes."""
    path = tmp_path / "topic-0"
    path.mkdir()
    content = batches.from_values("a", timestamp=TIMESTAMP_MS) + batches.from_values(
        "b", base_offset=1, timestamp=TIMESTAMP_MS + 1
    )
    (path / f"{0:020}.log").write_bytes(content)
    (path / f"{0:020}.index").touch()
    (path / f"{0:020}.timeindex").write_bytes((TIMESTAMP_MS + 1).to_bytes(8, "big") + b"\0\0\0\1")
    return path


def segment(partition_dir: Path) -> Path:
    return partition_dir / f"{0:020}.log"


def test_files_are_dumped(partition_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert (
        main(["dump-log", "--files", f"{segment(partition_dir)},{segment(partition_dir).with_suffix('.timeindex')}"])
        == 0
    )
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == f"Dumping {segment(partition_dir)}"
    assert lines[-1] == f"timestamp: {TIMESTAMP_MS + 1} offset: 1"


@pytest.mark.parametrize("option", ["--print-data-log", "--value-decoder-class", "--key-decoder-class"])
def test_decoder_options_print_payloads(partition_dir: Path, option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["dump-log", "--files", str(segment(partition_dir)), option]) == 0
    assert capsys.readouterr().out.count(" payload: ") == 2


def test_json_prints_one_object_per_line(partition_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["dump-log", "--json", "--deep-iteration", "--files", str(segment(partition_dir))]) == 0
    types = [json.loads(line)["type"] for line in capsys.readouterr().out.splitlines()]
    assert types == ["file", "batch", "record", "batch", "record"]


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["--value-decoder-class", "org.example.Mine"],
        ["--max-bytes", "many"],
    ],
)
def test_invalid_dump_options_are_rejected(
    partition_dir: Path, arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    argv = ["--files", str(segment(partition_dir)), *arguments] if arguments else []
    assert main(["dump-log", *argv]) == 1
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.count("\n") == 1


def test_valid_log_has_no_errors(partition_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["verify", str(partition_dir)]) == 0
    [line] = capsys.readouterr().out.splitlines()
    assert line.startswith(
        f"1 logs, 1 segments, 2 batches, 2 records, {segment(partition_dir).stat().st_size} bytes in "
    )
    assert line.endswith(": 0 errors, 0 info")


@pytest.mark.parametrize(("epoch", "status"), [(0, 1), (-1, 0)])
def test_repeated_sequence_is_an_error_only_with_a_producer_epoch(partition_dir: Path, epoch: int, status: int) -> None:
    producer = {"producer_id": 1, "producer_epoch": epoch, "base_sequence": 1}
    segment(partition_dir).write_bytes(
        b"".join(build_batch([(None, b"v")], base_offset=n, timestamp=TIMESTAMP_MS + n, **producer) for n in (0, 1))
    )
    assert main(["verify", str(partition_dir)]) == status


def test_error_is_printed_and_exits_1(partition_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    content = bytearray(segment(partition_dir).read_bytes())
    content[-1] ^= 1
    segment(partition_dir).write_bytes(content)
    assert main(["verify", str(partition_dir)]) == 1
    line, summary = capsys.readouterr().out.splitlines()
    assert line.startswith(
        f"error: {segment(partition_dir)}:{len(content) // 2}: CRC mismatch [batch-crc]; on startup: "
    )
    assert summary.endswith(": 1 errors, 0 info")


def test_locked_directory_requires_force(partition_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    lock = PosixFileSystem().lock(str(partition_dir.parent / ".lock"))
    assert main(["verify", str(partition_dir.parent)]) == EXIT_CANNOT_VERIFY
    assert "is in use by a broker" in capsys.readouterr().err
    assert main(["verify", str(partition_dir)]) == EXIT_CANNOT_VERIFY
    assert main(["verify", "--force", str(partition_dir)]) == 0
    lock.release()


def test_parallel_and_serial_findings_match(partition_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for number in range(1, 6):
        copy = partition_dir.with_name(f"topic-{number}")
        copy.mkdir()
        for path in partition_dir.iterdir():
            (copy / path.name).write_bytes(path.read_bytes()[: -number if path.suffix == ".log" else None])
    outputs = []
    for jobs in ("1", "3"):
        assert main(["verify", "--json", "--jobs", jobs, str(partition_dir.parent)]) == 1
        *findings, summary = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
        del summary["seconds"]
        outputs.append((findings, summary))
    assert outputs[0] == outputs[1]
    assert [row["kind"] for row in outputs[0][0]] == ["identity"] + ["batch-torn"] * 5


def test_topic_filter_skips_other_topics(partition_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    other = partition_dir.with_name("other-0")
    other.mkdir()
    (other / f"{0:020}.log").write_bytes(b"\xff" * 100)
    (partition_dir.parent / "meta.properties").write_text("version=1\ncluster.id=c\nnode.id=1\n")
    (partition_dir.parent / ".kafka_cleanshutdown").write_text("{}")
    assert main(["verify", "--topic", "topic", str(partition_dir.parent)]) == 0
    assert main(["verify", str(partition_dir.parent)]) == 1
    capsys.readouterr()


@pytest.mark.parametrize("command", ["verify", "repair"])
def test_unknown_topic_is_reported(command: str, partition_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (partition_dir.parent / "meta.properties").write_text("version=1\ncluster.id=c\nnode.id=1\n")
    main([command, "--topic", "topic", "--topic", "misspelled", str(partition_dir.parent)])
    (warning,) = capsys.readouterr().err.splitlines()
    assert "misspelled" in warning


def test_missing_directory_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["verify", str(tmp_path / "none")]) == EXIT_CANNOT_VERIFY
    assert capsys.readouterr().err == f"odradek: cannot read {tmp_path / 'none'}: No such file or directory\n"


@pytest.mark.parametrize("arguments", [[], ["--jobs", "many", "here"], ["--no-such-option", "here"]])
def test_verify_usage_error_exits_2(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["verify", *arguments]) == EXIT_CANNOT_VERIFY
    assert "see `odradek verify --help`" in capsys.readouterr().err
