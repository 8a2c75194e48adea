"""Untrusted record contents are shown faithfully, visibly and within bounds, and user input is validated."""

from __future__ import annotations

import pytest

from odradek.broker.web.console.formatting import format_record_timestamp
from odradek.broker.web.console.records.content import MAX_TEXT_BYTES, format_content, to_text
from odradek.broker.web.console.records.query import parse_number, parse_time_ms
from odradek.broker.web.server import HttpError
from odradek.protocol.records.schema_id import guess_schema_id


def show(data: bytes, requested_format: str = "") -> tuple[str, str]:
    content = format_content(data, requested_format)
    assert content is not None
    return content.format, "".join(text for _, text in content.tokens)


def test_json_changes_only_in_white_space() -> None:
    assert show(rb'{"a":1.10,"a":[ ],"b":[123456789012345678901234567890,"\"{,:"]}') == (
        "json",
        '{\n  "a": 1.10,\n  "a": [],\n  "b": [\n    123456789012345678901234567890,\n    "\\"{,:"\n  ]\n}',
    )


@pytest.mark.parametrize(
    ("data", "expected_format"),
    [
        (b"[" * 100_000 + b"]" * 100_000, "text"),
        (b"[" * 100 + b"]" * 100, "text"),
        (b"[" + b"1," * 100_000 + b"1]", "text"),
        (b'{"a":', "text"),
        ("é".encode() * 10**6, "text"),
        (b"\xff" * 10**6, "hex"),
        (b"\0\0\0\0\7\2a", "hex"),
        (b'\0\0\0\0\7{"a":1}', "json"),
    ],
    ids=range(8),
)
def test_format_falls_back_and_output_is_bounded(data: bytes, expected_format: str) -> None:
    chosen, text = show(data, "json")
    assert chosen == expected_format
    assert len(text) <= MAX_TEXT_BYTES


def test_invalid_and_invisible_characters_are_escaped() -> None:
    assert to_text("a\u202eb\0\n".encode() + b"\xff", 100) == "a\\xe2\\x80\\xaeb\\x00\n\\xff"
    assert to_text("éé".encode(), 3) == "é\u2026"
    assert "\u202e" not in show('{"\u202e":"\u202e"}'.encode())[1]


def test_connect_payload_is_unchanged_and_hides_no_other_member() -> None:
    envelope = b'{"schema": {"payload": 1}, "payload": {"a":1.10}}'
    assert show(envelope) == ("payload", '{\n  "a": 1.10\n}')
    assert '"schema"' in show(envelope, "json")[1]
    assert show(envelope[:-1] + b', "other": 1}')[0] == "json"
    assert show(envelope[:-1])[0] == "text"


def test_hex_dump() -> None:
    assert show(b"abcdefgh\0<", "hex")[1] == f"0000  61 62 63 64 65 66 67 68  {'00 3c':23}  abcdefgh.<"


def test_schema_id_is_not_confused_with_a_number() -> None:
    assert guess_schema_id(b"\0\0\0\1\0data") == 256
    assert guess_schema_id((1_700_000_000_000).to_bytes(8)) is None


@pytest.mark.parametrize(("time_ms", "text"), [(1001, "1970-01-01 00:00:01.001"), (-1, "none"), (2**62, str(2**62))])
def test_any_timestamp_can_be_shown(time_ms: int, text: str) -> None:
    assert format_record_timestamp(time_ms) == text


@pytest.mark.parametrize("text", ["1970-01-01 00:01", "1970-01-01T01:01:00+01:00", "1970-01-01 00:01:00.000"])
def test_time_formats(text: str) -> None:
    assert parse_time_ms(text, now_ms=0) == 60_000


@pytest.mark.parametrize("text", ["", "-1", "²", "9" * 19, "9" * 5000, "yesterday"], ids=range(6))
def test_invalid_numbers_and_times_are_rejected(text: str) -> None:
    with pytest.raises(HttpError):
        parse_number(text, "offset")
    with pytest.raises(HttpError):
        parse_time_ms(text, now_ms=0)
