"""Properties files are read and written as by Java, for which the javaproperties library is the oracle."""

from __future__ import annotations

import re

import javaproperties
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from odradek._properties import MalformedEscape, format_properties, parse_properties, set_properties

SYNTAX = [*"\\\\\n\r\t\f =:#!atnu0\x0b\x85é\u2028\U0001f600", "\r\n", "\\\n", "\\u00", "\\u003D", "\\ud83d", "\\ude00"]
FILES = st.lists(st.sampled_from(SYNTAX), max_size=30).map("".join)
STRINGS = st.text(st.sampled_from(" \\=:#!\n\t") | st.characters(codec="utf-8"), max_size=10)
EMPTY_CONTINUED_LINE = re.compile(r"(^|[\r\n])[ \t\f]*\\($|[\r\n])")
"""Java allows a comment after such a line, but the oracle does not."""


def parse(text: str) -> list[tuple[str, str]]:
    return [(entry.key, entry.value) for entry in parse_properties(text)]


@settings(max_examples=500)
@given(FILES | st.text(max_size=50))
def test_any_text_is_parsed_like_java(text: str) -> None:
    assume(not EMPTY_CONTINUED_LINE.search(text))
    try:
        expected = javaproperties.loads(text, object_pairs_hook=list)
    except javaproperties.InvalidUEscapeError:
        with pytest.raises(MalformedEscape):
            parse(text)
    else:
        assert parse(text) == [tuple(part.encode("utf-8", "replace").decode() for part in pair) for pair in expected]


@settings(max_examples=100)
@given(st.dictionaries(STRINGS, STRINGS, max_size=5))
def test_java_reads_what_we_write_and_vice_versa(properties: dict[str, str]) -> None:
    assert javaproperties.loads(format_properties(properties)) == properties
    assert dict(parse(javaproperties.dumps(properties))) == properties


@settings(max_examples=300)
@given(FILES, st.dictionaries(st.sampled_from("atn"), st.none() | STRINGS))
def test_an_edit_changes_only_its_keys(text: str, changes: dict[str, str | None]) -> None:
    assume(not EMPTY_CONTINUED_LINE.search(text) and "\\u" not in text)
    expected = {key: value for key, value in (javaproperties.loads(text) | changes).items() if value is not None}
    assert javaproperties.loads(set_properties(text, changes)) == expected


@pytest.mark.parametrize("entry", ["a=C:\\\\\n", "a=1\\\r\n  2\r\n", "a\n", "\\u0061=1\n", "\fa=1\r", "a=1\na:2\n"])
def test_an_edit_replaces_an_entry_in_any_spelling(entry: str) -> None:
    others = "# a=comment\nb=x,\\\n  a=continued\n"
    assert set_properties(entry + others, {"a": "new", "c": "3"}) == f"a=new\n{others}c=3\n"
