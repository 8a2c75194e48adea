"""Avro type helpers shared by the decoder and the encoder."""

from datetime import datetime, timedelta
from decimal import Context, Inexact, InvalidOperation
from typing import Any

DECIMALS = Context(prec=1000, traps=[Inexact, InvalidOperation])
EPOCH = datetime(1970, 1, 1)
MILLISECOND, _MICROSECOND = timedelta(milliseconds=1), timedelta(microseconds=1)
TIME_UNITS = {
    ("int", "date"): timedelta(days=1),
    ("int", "time-millis"): MILLISECOND,
    ("long", "time-micros"): _MICROSECOND,
    ("long", "timestamp-millis"): MILLISECOND,
    ("long", "timestamp-micros"): _MICROSECOND,
    ("long", "local-timestamp-millis"): MILLISECOND,
    ("long", "local-timestamp-micros"): _MICROSECOND,
}


def get_type_name(schema: Any) -> str:
    """Return the name that identifies a branch of a union."""
    return str(getattr(schema, "fullname", schema.type))


def is_decimal(schema: Any) -> bool:
    """Return whether a type is a decimal whose scale `DECIMALS` supports."""
    return getattr(schema, "logical_type", None) == "decimal" and schema.scale <= DECIMALS.prec
