"""The options with which `odradek consume` applies the record browser's filters."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from odradek.broker.client.consumer import ConsumerRecord
from odradek.broker.client.record_json import DATA_FIELDS
from odradek.broker.schemas.formats.framing import find_schema
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser
from odradek.protocol.records.schema_id import remove_schema_id

if TYPE_CHECKING:
    from odradek.broker.client.record_filter import ContentFilter
    from odradek.broker.schemas.blocking import SchemaCodec


def add_filter_options(parser: CommandParser) -> None:
    """Add the options that `create_filter` reads."""
    add = parser.add_argument
    add(
        "--filter", action="append", metavar="EXPRESSION", help="only values that satisfy e.g. 'total>400' (repeatable)"
    )
    add("--key", metavar="KEY", help="only records with this key: text, an integer or a UUID")
    add("--key-contains", metavar="TEXT", help="only records whose key contains this text")
    add("--header", metavar="NAME[=TEXT]", help="only records with this header")
    add("--text", metavar="TEXT", help="only records with this text in the key, the value or a header")


def create_filter(options: Namespace) -> MessageFilter | None:
    """Return the filter, or None if no option sets one. Raises CommandError."""
    if not (options.filter or options.key or options.key_contains or options.header or options.text):
        return None
    if options.key and options.key_contains:
        raise CommandError("Options key and key-contains cannot be specified together")
    from odradek.broker.client.record_filter import ContentFilter

    fields = options.filter or []
    try:
        conditions = ContentFilter(
            key=options.key or options.key_contains or "",
            is_whole_key=not options.key_contains,
            header=options.header or "",
            text=options.text or "",
            field=fields[0] if len(fields) == 1 else " and ".join(f"({field})" for field in fields),
        )
    except ValueError as error:
        raise CommandError(str(error)) from None
    return MessageFilter(conditions)


class MessageFilter:
    """Matches consumed records, and warns once about each reason why a match may be missing."""

    def __init__(self, conditions: ContentFilter) -> None:
        self._conditions = conditions
        self._warnings: set[str] = set()

    def match(self, messages: Sequence[ConsumerRecord], codec: SchemaCodec | None) -> Iterator[bool]:
        """Return whether each record meets all conditions, as stored or decoded."""
        records = [message.record for message in messages]
        items = [find_schema(field, getattr(each, field), each.headers) for each in records for field in DATA_FIELDS]
        results = codec.decode(items) if codec else [None] * len(items)
        decoded = [result if isinstance(result, bytes) else b"" for result in results]
        return map(self._matches, messages, decoded[::2], decoded[1::2])

    def _matches(self, message: ConsumerRecord, decoded_key: bytes, decoded_value: bytes) -> bool:
        conditions, record = self._conditions, message.record
        key, value = record.key or b"", record.value or b""
        headers = [(name.encode(errors="surrogateescape"), data or b"") for name, data in record.headers]
        if conditions.key and not (conditions.has_key(key) or conditions.has_key(decoded_key, is_decoded=True)):
            return False
        if conditions.header and not conditions.has_header(headers):
            return False
        if conditions.field and not (result := conditions.has_field(decoded_value or value)):
            if result is None:
                self._warn(message, "its value is too large for this filter")
            elif (
                not decoded_value
                and find_schema("value", value, record.headers)
                and remove_schema_id(value)[:1] != b"{"
            ):
                self._warn(message, "its value was not decoded; check --schema-registry")
            return False
        parts = (value, key, decoded_value, decoded_key)
        return any(map(conditions.has_text, parts)) or conditions.has_text_in_headers(headers)

    def _warn(self, message: ConsumerRecord, reason: str) -> None:
        if reason not in self._warnings:
            self._warnings.add(reason)
            location = f"{message.partition} at offset {message.record.offset}"
            print(f"odradek: skipping the record in {location} and others like it: {reason}", file=sys.stderr)
