"""`odradek dump-log` matches DumpLogSegments on files written by either broker."""

from __future__ import annotations

from pathlib import Path

import pytest

from odradek.broker.tools.cli import main
from tests.support.clients.tool_host import ToolHost
from tests.support.formats.legacy_message_sets import BASE_OFFSET, GOLDEN

DECODERS = {
    "__consumer_offsets": "--offsets-decoder",
    "__transaction_state": "--transaction-log-decoder",
    "__cluster_metadata": "--cluster-metadata-decoder",
}
LOG_SUFFIXES = (".log", ".checkpoint")
INDEX_SUFFIXES = (".index", ".timeindex")
OTHER_SUFFIXES = (".snapshot", ".txnindex")
MIN_FILES = 40


def build_command_lines(directory: Path) -> list[list[str]]:
    """Return one command line per option set, listing all files to which it applies."""
    files_by_options: dict[tuple[str, ...], list[str]] = {}
    for path in sorted(directory.glob("disk-*/*[0-9]/*")):
        topic = path.parent.name.rpartition("-")[0]
        if path.suffix in LOG_SUFFIXES:
            decoder = DECODERS.get(topic, "--print-data-log")
            option_sets = [
                (decoder,),
                (decoder, "--skip-record-metadata"),
                (),
                ("--deep-iteration",),
                ("--max-bytes", "999"),
            ]
        elif path.suffix in INDEX_SUFFIXES:
            option_sets = [(), ("--verify-index-only",), ("--index-sanity-check",)]
            if topic == "__cluster_metadata":  # Kafka does not trim these indexes, and its own check aborts on them
                option_sets.pop()
        else:
            option_sets = [()] if path.suffix in OTHER_SUFFIXES else []
        for option_set in option_sets:
            files_by_options.setdefault((*option_set, "" if option_set else path.suffix), []).append(str(path))
    return [[*(option for option in option_set if option and option[0] != "."), "--files", ",".join(paths)]
            for option_set, paths in files_by_options.items()]  # fmt: skip


def assert_same(tool_host: ToolHost, capsys: pytest.CaptureFixture[str], arguments: list[str]) -> None:
    """Run both tools and compare their output line by line."""
    java_result = tool_host.run_unchecked("kafka-dump-log", *arguments)
    status = main(["dump-log", *arguments])
    output = capsys.readouterr()
    assert status == java_result.code, (arguments, output.err, java_result.err)
    assert output.out.splitlines() == java_result.out.splitlines(), arguments
    assert error_lines(output.err) == error_lines(java_result.err), arguments


def error_lines(text: str) -> list[str]:
    """Return the sorted stderr lines.

    Omits the spurious gap from offset -1 that Kafka reports for every segment but the first.
    """
    lines = text.splitlines()
    reported = [line for line in lines if not line.startswith("  -1 is followed by ")]
    next_lines = [*reported[1:], ""]
    return sorted(
        line
        for line, next_line in zip(reported, next_lines, strict=False)
        if not line.startswith("Non-consecutive offsets") or next_line.startswith("  ")
    )


@pytest.mark.full
@pytest.mark.jvm
@pytest.mark.parametrize("fixture_name", ["odradek_files", "kafka_files"])
def test_dump_matches_kafka(
    fixture_name: str, tool_host: ToolHost, capsys: pytest.CaptureFixture[str], request: pytest.FixtureRequest
) -> None:
    directory: Path = request.getfixturevalue(fixture_name)
    compared = 0
    for arguments in build_command_lines(directory):
        assert_same(tool_host, capsys, arguments)
        compared += arguments[-1].count(",") + 1
    assert compared > MIN_FILES


@pytest.mark.jvm
def test_legacy_message_set_dump_matches_kafka(
    tmp_path: Path, tool_host: ToolHost, capsys: pytest.CaptureFixture[str]
) -> None:
    paths = []
    for number, content in enumerate(GOLDEN.values()):
        path = tmp_path / str(number) / f"{BASE_OFFSET:020}.log"
        path.parent.mkdir()
        path.write_bytes(content)
        paths.append(str(path))
    for options in ([], ["--deep-iteration"], ["--print-data-log"]):
        assert_same(tool_host, capsys, [*options, "--files", ",".join(paths)])


@pytest.mark.jvm
def test_truncated_segment_dump_matches_kafka(
    odradek_files: Path, tmp_path: Path, tool_host: ToolHost, capsys: pytest.CaptureFixture[str]
) -> None:
    content = next((odradek_files / "disk-0").glob("codecs-0/*0.log")).read_bytes()
    path = tmp_path / f"{0:020}.log"
    for length in (len(content) - 1, len(content) - 40, 100, 16, 0):
        path.write_bytes(content[:length])
        assert_same(tool_host, capsys, ["--print-data-log", "--files", str(path)])
    corrupted = bytearray(content)
    corrupted[-1] ^= 1
    path.write_bytes(corrupted)
    assert_same(tool_host, capsys, ["--files", str(path)])
