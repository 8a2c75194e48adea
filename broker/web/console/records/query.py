"""The record browser's URL parameters, and the record filter that they describe."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlencode

from odradek.broker.admin import parsing
from odradek.broker.admin.errors import OperationError
from odradek.broker.client.expressions import InvalidExpression
from odradek.broker.client.record_filter import ContentFilter, Mismatch
from odradek.broker.web.console.pagination import BAD_REQUEST, parse_params
from odradek.broker.web.console.records.content import is_cheap_to_parse
from odradek.broker.web.console.records.matching import NOT_DECODED, Decoded
from odradek.broker.web.server import HttpError
from odradek.protocol.records.errors import InvalidBatch
from odradek.protocol.records.view import Headers, RecordView

MAX_HEADERS = 200
"""Further headers of a record are neither searched nor shown."""
MAX_COPIED_HEADERS = 1000
"""The limit for a record that is produced or downloaded."""
MAX_HEADERS_SIZE_BYTES = 1 << 20
"""Decoding a header name of invalid UTF-8 holds the GIL for about 45 ms per MiB."""


class RecordQuery(NamedTuple):
    """The parameters of a record list as the user typed them. All are optional."""

    key: str = ""
    key_match: str = ""
    """"contains", or empty for the whole key."""
    header: str = ""
    """A header name, optionally followed by "=" and a part of its value."""
    text: str = ""
    """Searched for in the key, the value and the headers."""
    field: str = ""
    """An Expression that the value must satisfy, such as "total>400"."""
    columns: str = ""
    """Expressions that are shown instead of the value, separated by commas."""
    partition: str = ""
    start: str = ""
    """"newest", "oldest" or "live". The default is "oldest" with an offset or time, and otherwise "newest"."""
    offset: str = ""
    time: str = ""
    before: str = ""
    """If set, list the records before the offset or time instead of those from it on."""
    markers: str = ""
    """If set, include transaction markers."""

    @property
    def is_live(self) -> bool:
        """Whether the list follows the end of the log."""
        return self.start == "live"

    @property
    def is_search(self) -> bool:
        """Whether records are filtered by their contents."""
        return bool(self.key or self.header or self.text or self.field)

    @property
    def is_seek(self) -> bool:
        """Whether the list starts at an offset or time."""
        return bool(self.offset or self.time) and not self.is_live

    @property
    def is_newest_first(self) -> bool:
        """Whether the log is read backwards."""
        return bool(self.before) or self.start == "newest" if self.is_seek else self.start != "oldest"

    def url(self, **changes: str) -> str:
        """Return the relative URL of this list with some parameters changed or added."""
        return "?" + urlencode({name: value for name, value in (self._asdict() | changes).items() if value})


def parse_record_query(query_string: str) -> tuple[RecordQuery, str]:
    """Return the query and the cursor, which is empty for the first page, or raise HttpError."""
    params = parse_params(query_string)
    return RecordQuery(*(params.get(name, "") for name in RecordQuery._fields)), params.get("cursor", "")


def parse_number(text: str, name: str) -> int:
    """Parse a partition or offset, which may have been copied with thousands separators, or raise HttpError."""
    number = parsing.parse_integer(text)
    if number is None or not 0 <= number <= parsing.MAX_OFFSET:
        raise HttpError(BAD_REQUEST, f"The {name} must be a whole number that is not negative.")
    return number


def parse_time_ms(text: str, now_ms: int) -> int:
    """Parse a time or an age, or raise HttpError."""
    try:
        return parsing.parse_time_ms(text, now_ms=now_ms)
    except OperationError as error:
        raise HttpError(BAD_REQUEST, f"{error}.") from None


class RecordFilter:
    """Matches the records that meet all conditions of a query. Comparisons are on bytes, so case matters.

    Attributes:
        has_skipped_values: Whether a value was too large for the condition on a field.
    """

    def __init__(self, query: RecordQuery) -> None:
        try:
            self.content = ContentFilter(
                key=query.key,
                is_whole_key=query.key_match != "contains",
                header=query.header,
                text=query.text,
                field=query.field,
                columns=query.columns,
            )
        except InvalidExpression as error:
            raise HttpError(BAD_REQUEST, str(error)) from None
        self.is_search = query.is_search
        self.has_skipped_values = False

    def matches(self, record: RecordView, key: Decoded = NOT_DECODED, value: Decoded = NOT_DECODED) -> bool:
        """Return whether a record meets each condition, as bytes or decoded. Malformed headers raise InvalidBatch."""
        if not self.is_search:
            return True
        content = self.content
        mismatch = content.find_mismatch(
            record.key() or b"",
            (record.value() or b"") if content.field or content.text else b"",
            lambda: _list_searched_headers(record),
            key.findings,
            value.findings,
            is_cheap_to_parse,
        )
        self.has_skipped_values |= mismatch is Mismatch.FIELD_LIMIT
        return mismatch is None


def read_headers(record: RecordView, max_count: int) -> list[tuple[bytes, bytes | None]] | None:
    """Return a record's first `max_count` headers, or None if its headers are too large. Raises InvalidBatch."""
    excess_bytes = record.body_size - MAX_HEADERS_SIZE_BYTES
    if excess_bytes > 0 and excess_bytes > len(record.key() or b"") + len(record.value() or b""):
        return None
    return [(name.encode("utf-8", "surrogateescape"), value) for name, value in record.headers(max_count=max_count)]


def read_all_headers(record: RecordView) -> Headers:
    """Return all headers of a record, or raise HttpError."""
    if len(record.encoded_headers()) <= MAX_HEADERS_SIZE_BYTES:
        with suppress(InvalidBatch):
            if len(headers := record.headers(max_count=MAX_COPIED_HEADERS + 1)) <= MAX_COPIED_HEADERS:
                return headers
    raise HttpError("422 Unprocessable Content", "A record's headers are malformed or too large for the console.")


def _list_searched_headers(record: RecordView) -> list[tuple[bytes, bytes]]:
    return [(name, value or b"") for name, value in read_headers(record, MAX_HEADERS) or ()]
