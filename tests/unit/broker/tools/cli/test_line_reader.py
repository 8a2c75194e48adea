"""Parsing of input lines in `odradek produce`."""

from __future__ import annotations

import io
import time
from functools import partial

import pytest

from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.produce import LineMessageReader, read_lines

KEYED = {"parse.key": "true"}
KEY_AND_HEADERS = {"parse.key": "true", "parse.headers": "true"}


def records(properties, *lines):
    blocks = LineMessageReader(properties).read_records(list(lines))
    return [record for block in blocks for record in zip(block.keys, block.values, block.headers, strict=True)]


def test_whole_line_is_value_by_default():
    assert records({}, b"a\tb", b"") == [(None, b"a\tb", None), (None, b"", None)]


def test_key_ends_at_first_separator():
    assert records(KEYED, b"k\tv\tw", b"\tv") == [(b"k", b"v\tw", None), (b"", b"v", None)]
    assert records({**KEYED, "key.separator": "::"}, b"k::v") == [(b"k", b"v", None)]


def test_headers_precede_key():
    assert records(KEY_AND_HEADERS, b"h:1,i:a:b,h:\tk\tv") == [(b"k", b"v", [("h", b"1"), ("i", b"a:b"), ("h", b"")])]
    assert records({"parse.headers": "TRUE "}, b"h:1,\tv") == [(None, b"v", [("h", b"1")])]


def test_null_marker_is_parsed_as_none():
    properties = {**KEY_AND_HEADERS, "null.marker": "NULL"}
    assert records(properties, b"NULL\tNULL\tNULL", b"h:NULL\tk\tv") == [
        (None, None, None),
        (b"k", b"v", [("h", None)]),
    ]
    with pytest.raises(CommandError, match="Header keys should not be equal to the null marker 'NULL'"):
        records(properties, b"NULL:1\tk\tv")


def test_missing_separator_fails_unless_errors_are_ignored():
    with pytest.raises(CommandError, match="No key separator found on line number 2: 'bad'"):
        records(KEYED, b"k\tv", b"bad")
    with pytest.raises(CommandError, match="No headers delimiter found on line number 1: 'bad'"):
        records(KEY_AND_HEADERS, b"bad")
    with pytest.raises(CommandError, match="No header key separator found in pair 'h' on line number 1"):
        records(KEY_AND_HEADERS, b"h\tk\tv")
    lenient_properties = {**KEY_AND_HEADERS, "ignore.error": "true"}
    assert records(lenient_properties, b"bad", b"h\tk\tv") == [(None, b"bad", None), (b"k", b"v", [("h", None)])]


def test_ambiguous_separators_are_rejected():
    with pytest.raises(CommandError, match=r"headers\.delimiter and headers\.separator may not be equal"):
        LineMessageReader({"headers.delimiter": ","})
    with pytest.raises(CommandError, match=r"null\.marker and key\.separator may not be equal"):
        LineMessageReader({"null.marker": "\t", "headers.delimiter": ";"})
    with pytest.raises(CommandError, match=r"key\.separator may not be empty"):
        LineMessageReader({"key.separator": ""})


@pytest.mark.parametrize("size", [1, 2, 3, 100])
def test_line_terminators_match_java_for_any_chunk_size(size):
    text = b"a\nb\r\nc\rd\n\n\r\ne\r\r\nlast"
    chunks = [text[start : start + size] for start in range(0, len(text), size)]
    read = iter([*chunks, b""])
    lines = [line for chunk_lines in read_lines(lambda: next(read)) for line in chunk_lines]
    assert lines == [b"a", b"b", b"c", b"d", b"", b"", b"e", b"", b"last"]


@pytest.mark.parametrize("size", [1, 2, 100])
def test_only_a_leading_byte_order_mark_is_dropped(size):
    read = partial(io.BytesIO("\ufeffk\tv\r\n\ufeffx".encode()).read, size)
    assert [line for lines in read_lines(read) for line in lines] == [b"k\tv", "\ufeffx".encode()]


@pytest.mark.parametrize("size", [1, 100])
@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le"])
def test_wide_encoding_is_refused_before_the_first_line(encoding, size):
    read = partial(io.BytesIO("\ufeffone\r\ntwo\r\n".encode(encoding)).read, size)
    with pytest.raises(CommandError, match=encoding[:6].upper()):
        next(read_lines(read))


@pytest.mark.parametrize("line", [b"\xff\xfe\x00\x01\x80", b"\0\0\0\0\x01\x02a", b"caf\xe9", b"\xef\xbb", b"\xff"])
def test_binary_lines_are_unchanged(line):
    assert [each for lines in read_lines(partial(io.BytesIO(line).read, 100)) for each in lines] == [line]


def test_endless_line_is_refused_quickly():
    start_s = time.process_time()
    with pytest.raises(CommandError, match="64 MiB"):
        list(read_lines(lambda: b"x" * (64 << 10)))
    assert time.process_time() - start_s < 3


@pytest.mark.parametrize(("text", "lines"), [(b"", []), (b"\n", [b""]), (b"a\n", [b"a"]), (b"a\r", [b"a"])])
def test_final_line_terminator_is_optional(text, lines):
    read = iter([text, b""] if text else [b""])
    assert [line for chunk_lines in read_lines(lambda: next(read)) for line in chunk_lines] == lines
