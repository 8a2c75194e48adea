"""UUID formatting, parsing and generation."""

import pytest

from odradek.protocol.uuids import ZERO_UUID, format_uuid, parse_uuid, random_uuid


def test_format_known_uuids() -> None:
    assert format_uuid(ZERO_UUID) == "AAAAAAAAAAAAAAAAAAAAAA"
    assert format_uuid(bytes(15) + b"\x01") == "AAAAAAAAAAAAAAAAAAAAAQ"


def test_round_trip() -> None:
    raw = bytes(range(200, 216))
    assert parse_uuid(format_uuid(raw)) == raw


@pytest.mark.parametrize("text", ["", "short", "A" * 23, "A" * 21 + "=", "A" * 21 + "+", "ä" * 22])
def test_invalid_text_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not a uuid"):
        parse_uuid(text)


def test_a_random_uuid_is_version_4_and_never_begins_with_a_dash() -> None:
    draws = iter([b"\xfb" + bytes(15), b"\xf8" + bytes(15), bytes(16)])
    drawn = random_uuid(lambda size: next(draws)[:size])
    assert drawn == bytes(6) + b"\x40\x00\x80" + bytes(7)
    assert not format_uuid(drawn).startswith("-")
