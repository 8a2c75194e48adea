"""Dumping each file type as text and as JSON Lines."""

from __future__ import annotations

import gzip
import io
import json
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.tools.dump.decoders import raw_decoder
from odradek.broker.tools.dump.dumper import DumpOptions, dump_files
from odradek.broker.tools.dump.printers import JsonPrinter, TextPrinter, decode_utf8_like_java
from odradek.broker.tools.files import MAX_BUFFERED_BYTES
from odradek.storage.env.posix import PosixFileSystem
from tests.support.formats import batches
from tests.support.formats.batches import Record

TIMESTAMP_MS = 1_700_000_000_000


def dump_text(*paths: Path, **options: Any) -> tuple[bool, list[str], list[str]]:
    """Return (success, output lines, error lines)."""
    out, errors = io.StringIO(), io.StringIO()
    succeeded = dump_files(PosixFileSystem(), TextPrinter(out, errors), [*map(str, paths)], DumpOptions(**options))
    return succeeded, out.getvalue().splitlines(), errors.getvalue().splitlines()


def dump_json(*paths: Path, **options: Any) -> list[dict[str, Any]]:
    """Return the parsed JSON objects."""
    out = io.StringIO()
    dump_files(PosixFileSystem(), JsonPrinter(out, io.StringIO()), [*map(str, paths)], DumpOptions(**options))
    return [json.loads(line) for line in out.getvalue().splitlines()]


def write_file(directory: Path, content: bytes, name: str = f"{0:020}.log") -> Path:
    path = directory / name
    path.write_bytes(content)
    return path


def test_json_includes_all_batch_and_record_fields(tmp_path: Path) -> None:
    records = [
        Record(b"\xff", b"key", ((b"h", b"v"), (b"h", None)), TIMESTAMP_MS),
        Record(None, None, timestamp=TIMESTAMP_MS + 1),
    ]
    options = {"producer_id": 5, "producer_epoch": 1, "base_sequence": 2147483647, "attributes": batches.TRANSACTIONAL}
    path = write_file(tmp_path, batches.build(records, codec=batches.LZ4, base_offset=7, **options))
    start, batch, first, second = dump_json(path, decoder=raw_decoder)
    assert start == {"file": str(path), "type": "file", "kind": "log", "start": 0}
    assert batch["crc"] == batches.parse(path.read_bytes())[0].crc
    fields = {name: batch[name] for name in ("position", "baseOffset", "lastOffset", "count", "producerId",
             "producerEpoch", "baseSequence", "lastSequence", "isTransactional", "isControl", "deleteHorizonMs",
             "timestampType", "maxTimestamp", "magic", "compression", "isValid")}  # fmt: skip
    assert fields == {
        "position": 0, "baseOffset": 7, "lastOffset": 8, "count": 2, "producerId": 5, "producerEpoch": 1,
        "baseSequence": 2147483647, "lastSequence": 0, "isTransactional": True, "isControl": False,
        "deleteHorizonMs": None, "timestampType": "CreateTime", "maxTimestamp": TIMESTAMP_MS + 1, "magic": 2,
        "compression": "lz4", "isValid": True,
    }  # fmt: skip
    assert (first["offset"], first["sequence"], second["sequence"]) == (7, 2147483647, 0)
    assert (first["key"], first["keyEncoding"]) == ("key", "utf-8")
    assert (first["value"], first["valueEncoding"]) == ("/w==", "base64")
    assert first["headers"] == [{"key": "h", "value": "v", "valueEncoding": "utf-8"}, {"key": "h", "value": None}]
    assert (second["key"], second["value"], second["valueSize"]) == (None, None, -1)


def test_decompression_bomb_is_reported_and_dump_continues(tmp_path: Path) -> None:
    bomb = gzip.compress(bytes(MAX_BUFFERED_BYTES + 1), 9)
    content = batches.build([Record(b"")], codec=batches.GZIP, section=bomb) + batches.from_values(
        "after", base_offset=1
    )
    succeeded, lines, errors = dump_text(write_file(tmp_path, content), decoder=raw_decoder)
    assert not succeeded
    assert len(errors) == 1
    assert "exceed" in errors[0]
    assert lines[-1].endswith("payload: after")


def test_unreadable_records_are_reported(tmp_path: Path) -> None:
    content = batches.build([Record(b"")], section=b"\x7f", count=1) + batches.from_values("after", base_offset=1)
    succeeded, lines, errors = dump_text(write_file(tmp_path, content), decoder=raw_decoder)
    assert (succeeded, len(errors)) == (False, 1)
    assert lines[-1].endswith("payload: after")


def test_deleted_cleaned_and_swap_files_are_dumped(tmp_path: Path) -> None:
    for suffix in (".deleted", ".cleaned", ".swap"):
        succeeded, lines, errors = dump_text(write_file(tmp_path, batches.from_values("x"), f"{7:020}.log{suffix}"))
        assert (succeeded, errors) == (True, [])
        assert lines[1] == "Log starting offset: 7"
        assert lines[2].startswith("baseOffset: 0 ")


def test_missing_and_unknown_files_are_reported(tmp_path: Path) -> None:
    assert dump_text(tmp_path / "none.log")[::2] == (
        False,
        [f"cannot read {tmp_path / 'none.log'}: No such file or directory"],
    )
    assert dump_text(write_file(tmp_path, b"", "notes.txt"))[::2] == (
        True,
        [f"Ignoring unknown file {tmp_path / 'notes.txt'}"],
    )
    assert not dump_text(write_file(tmp_path, b"", "x.index"))[0]


def test_metadata_files_print_one_entry_per_line(tmp_path: Path) -> None:
    contents = {
        "recovery-point-offset-checkpoint": ("0\n2\nt 0 5\nt 1 6\n", ["topic: t partition: 0 offset: 5",
                                                                     "topic: t partition: 1 offset: 6"]),
        "leader-epoch-checkpoint": ("0\n1\n3 9\n", ["epoch: 3 startOffset: 9"]),
        "partition.metadata": ("version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAQ", ["topicId: AAAAAAAAAAAAAAAAAAAAAQ"]),
        "meta.properties": ("version=1\ncluster.id=c\nnode.id=3\n", ["clusterId: c nodeId: 3 directoryId: None"]),
        ".kafka_cleanshutdown": ('{"version":0,"brokerEpoch":4}', ["version: 0 brokerEpoch: 4"]),
    }  # fmt: skip
    for name, (content, expected) in contents.items():
        path = write_file(tmp_path, content.encode(), name)
        assert dump_text(path) == (True, [f"Dumping {path}", *expected], [])
        path.write_bytes(b"\xff?")
        succeeded, _, errors = dump_text(path)
        assert (succeeded, len(errors)) == (False, 1), name


def test_corrupt_producer_snapshot_is_reported_without_failing(tmp_path: Path) -> None:
    succeeded, lines, errors = dump_text(write_file(tmp_path, b"\0\1\0\0\0\0\0\0\0\0", f"{5:020}.snapshot"))
    assert (succeeded, len(lines), len(errors)) == (True, 1, 1)


def test_max_bytes_stops_at_batch_boundary(tmp_path: Path) -> None:
    content = batches.from_values("a") + batches.from_values("b", base_offset=1)
    succeeded, lines, _ = dump_text(write_file(tmp_path, content), max_bytes=len(content) - 1)
    assert (succeeded, len(lines)) == (True, 3)


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"\xed\xa0\x80", "\ufffd"), (b"\xed\xa0", "\ufffd"), (b"\xed\xa0A", "\ufffdA"), (b"\xed", "\ufffd"),
        (b"\xed\x20", "\ufffd "), (b"\xe2\x82", "\ufffd"), (b"\xf0\x9f\x98", "\ufffd"), (b"\xff\xfe", "\ufffd\ufffd"),
        ("\u00fc\ud7ff\ue000".encode(), "\u00fc\ud7ff\ue000"),
    ],
)  # fmt: skip
def test_utf8_decoding_matches_java(data: bytes, expected: str) -> None:
    assert decode_utf8_like_java(data) == expected
