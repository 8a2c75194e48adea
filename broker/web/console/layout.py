"""Template filters that prepare escaped HTML for narrow columns and screens, where CSS alone is not enough."""

from __future__ import annotations

import re
from itertools import cycle

from markupsafe import Markup, escape

_TAG_OR_LONG_NAME = re.compile(r"<[^>]*+>|([^\s<]{25,})")
_SEPARATOR = re.compile(r"([^\W_](?:://|[._/,=@]))(?=[^\W_]{3})")
_LONG_WORD = re.compile(r"[^-]{33}|\W{8}")
_COLUMN_HEADER = re.compile(r'<th scope="col"[^>]*>\s*(?:<a [^>]*>)?([^<"]*)')
_CELL = re.compile(r'<td|<th scope="row"')


def add_break_points(content: object) -> Markup:
    """Insert <wbr> line break opportunities into the long names in text or markup.

    They follow separators such as "." and "_", because browsers otherwise break a name only after a hyphen.
    A part of a name that is still too long for a column may wrap anywhere. Copied text is unchanged.
    """
    return Markup(_TAG_OR_LONG_NAME.sub(_break_name, str(escape(content))))


def _break_name(match: re.Match[str]) -> str:
    if match[1] is None:
        return match[0]
    parts = _SEPARATOR.sub(r"\1 ", match[1]).split(" ")
    name = "<wbr>".join(parts)
    return f'<span class="long-word">{name}</span>' if any(map(_LONG_WORD.search, parts)) else name


def label_cells(table: Markup) -> Markup:
    """Copy the column headers into the `data-label` of each cell, for phones. Each row must have a cell per column."""
    labels = cycle(_COLUMN_HEADER.findall(table))
    return Markup(_CELL.sub(lambda cell: f'{cell[0]} data-label="{next(labels).strip()}"', table))
