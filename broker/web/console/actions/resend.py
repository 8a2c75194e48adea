"""Fills the produce form from a stored record, so that whatever is not edited keeps its bytes."""

from __future__ import annotations

import json
import re
from binascii import crc32
from functools import partial
from urllib.parse import urlencode

from odradek.broker.client.record_json import DATA_FIELDS, bytes_to_json
from odradek.broker.schemas.formats.framing import Encoded
from odradek.broker.web.console.context import PageContext
from odradek.broker.web.console.records.content import indent_json
from odradek.broker.web.console.records.decoding import find_schemas
from odradek.broker.web.console.records.pages import StoredRecord
from odradek.broker.web.console.records.query import read_all_headers
from odradek.broker.web.server import MAX_BODY_BYTES, HttpError

_UNSAFE_TEXT = re.compile("[\x00-\x08\x0b-\x1f\x7f\ufffd]")
"""Invalid UTF-8, and the control characters that a browser hides or changes, such as a carriage return."""
_TOO_LARGE = "The record is too large for this form. Use odradek consume --json and odradek produce --json."


async def read_fields(page: PageContext, source: StoredRecord) -> dict[str, str]:
    """Return the form's fields for a record, or raise HttpError."""
    if source.batch.is_control:
        raise HttpError("422 Unprocessable Content", "A transaction marker cannot be sent again.")
    if source.record.body_size > MAX_BODY_BYTES:
        raise HttpError("422 Unprocessable Content", _TOO_LARGE)
    items = filter(None, find_schemas(source.record))
    decoded = await source.decoder.decode_completely(items) if source.decoder else {}
    return await page.run_in_executor(partial(_build_fields, source, decoded))


def hash_key(key: bytes | None) -> str:
    """Return the field `source_key`, which reveals an edited key even after the original has been deleted."""
    return "null" if key is None else str(crc32(key))


def _build_fields(source: StoredRecord, decoded: dict[Encoded, bytes]) -> dict[str, str]:
    record, row = source.record, source.row
    fields = {
        "source_key": hash_key(record.key()),
        "tombstone": "on" if row.value is None else "",
        "headers": "\n".join(_format_header(name, value) for name, value in read_all_headers(record)),
    }
    for field, data, item in zip(DATA_FIELDS, (record.key(), record.value()), find_schemas(record), strict=True):
        if data is None:
            continue  # the form's default format applies to whatever the user enters
        text, data_format = data.decode(errors="replace"), "text"
        if item and (document := decoded.get(item)):
            text, data_format = document.decode(), "original"
            # Stored JSON is sent as it is shown, and `indent_json` escapes invisible characters.
            if field == "value" and document != item.payload and text.isprintable():
                text = "".join(token for _, token in indent_json(document)) or text
        elif field == "key" and row.key and row.key.key_type:
            text, data_format = row.key.text, row.key.key_type
        elif field == "key" and data == b"":
            data_format = "empty"
        elif (item and source.decoder) or _UNSAFE_TEXT.search(text) or (field == "key" and "\n" in text):
            text, data_format = data.hex(" "), "hex"
        elif data and indent_json(data):
            data_format = "json"
        fields |= {field: text, f"{field}_format": data_format}
    if len(urlencode(fields)) > MAX_BODY_BYTES:
        raise HttpError("422 Unprocessable Content", _TOO_LARGE)
    return fields


def _format_header(name: str, value: bytes | None) -> str:
    """Return `name: value` if the form reads that back exactly, or else the header's JSON form."""
    text = bytes_to_json(value)
    if re.fullmatch(r"[\w.-]+", name) and isinstance(text, str) and text.isprintable() and text == text.strip():
        return f"{name}: {text}"
    return json.dumps([name, text])
