"""The options with which `odradek consume` applies the record browser's filters."""

from __future__ import annotations

import sys
from argparse import Namespace
from itertools import repeat
from typing import TYPE_CHECKING

from odradek.broker.schemas.formats.framing import find_schema
from odradek.broker.tools.cli.errors import CommandError
from odradek.broker.tools.cli.options import CommandParser
from odradek.protocol.records.schema_id import remove_schema_id

if TYPE_CHECKING:
    from collections.abc import Iterable

    from odradek.broker.client.consumer import ConsumerBatch, RangePredicate
    from odradek.broker.client.record_filter import ContentFilter, Findings


def add_filter_options(parser: CommandParser) -> None:
    """Add the options that `create_filter` reads."""
    add = parser.add_argument
    add(
        "--filter", action="append", metavar="EXPRESSION", help="only values that satisfy e.g. 'total>400' (repeatable)"
    )
    add("--key", metavar="KEY", help="only records with this key: text, an integer or a UUID")
    add("--key-contains", metavar="TEXT", help="only records whose key contains this text")
    add("--header", metavar="NAME[=TEXT]", help="only records with this header")
    add("--text", metavar="TEXT", help="only records with this text in the key, the value or a header; case matters")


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

    def get_precondition(self) -> RangePredicate | None:
        """Return a test of encoded records that all matches pass, provided that no schema is used to decode them."""
        needles = self._conditions.find_needles(decodes_schemas=False)
        return None if needles is None else needles.occur_in

    def match(self, batch: ConsumerBatch, keys: Iterable[object] = (), values: Iterable[object] = ()) -> list[bool]:
        """Return whether each record meets all conditions, as stored or decoded.

        Args:
            keys: If given, the result of `SchemaCodec.decode` for each key. Likewise for the values.
        """
        from odradek.broker.client.record_filter import Mismatch

        def list_headers() -> list[tuple[bytes, bytes]]:
            return [(name.encode(errors="surrogateescape"), data or b"") for name, data in record.headers()]

        matches: list[bool] = []
        find_mismatch, field, field_limit = self._conditions.find_mismatch, Mismatch.FIELD, Mismatch.FIELD_LIMIT
        for record, key, value in zip(batch.views, self._inspect(keys), self._inspect(values), strict=False):
            data = record.value() or b""
            mismatch = find_mismatch(record.key() or b"", data, list_headers, key, value)
            matches.append(mismatch is None)
            if mismatch is field_limit:
                self._warn(batch, len(matches) - 1, "its value is too large for this filter")
            elif (
                mismatch is field
                and not (value or data[:1] == b"{")
                and find_schema("value", data, record.headers())
                and remove_schema_id(data)[:1] != b"{"
            ):
                self._warn(batch, len(matches) - 1, "its value was not decoded; check --schema-registry")
        return matches

    def _inspect(self, results: Iterable[object]) -> Iterable[Findings | None]:
        inspect = self._conditions.inspect_decoded
        return [inspect(result) if isinstance(result, bytes) else None for result in results] or repeat(None)

    def _warn(self, batch: ConsumerBatch, index: int, reason: str) -> None:
        if reason not in self._warnings:
            self._warnings.add(reason)
            location = f"{batch.partition} at offset {batch.get_offset(index)}"
            print(f"odradek: skipping the record in {location} and others like it: {reason}", file=sys.stderr)
