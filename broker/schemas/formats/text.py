"""Schema text, JSON and bounded error messages."""

import json
import math
import re
from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from decimal import Decimal
from typing import Any

from odradek._json import ExactFloat, parse_number, serialize_json
from odradek.broker.schemas.formats.model import InvalidValue, SchemaError

MAX_REASONS = 20
MAX_MESSAGE_LENGTH = 400

COMMENT = r"//[^\n]*|/\*.*?\*/"
_STRING = r""""(?:[^"\\]|\\.)*+"?|'(?:[^'\\]|\\.)*+'?"""


def replace_code(pattern: str, replace: Callable[[str], str], text: str) -> str:
    """Replace each match that does not start inside a string or a comment."""
    tokens = rf"(?s)({pattern})|{_STRING}|{COMMENT}|/\*.*"
    return re.sub(tokens, lambda match: replace(match[1]) if match[1] else match[0], text)


def parse_finite(text: str) -> float:
    """Parse a number that JSON can represent, or raise ValueError."""
    if not math.isfinite(number := float(text)):
        raise ValueError(f"{text} is not a finite number")
    return number


def fit_float(number: object, path: str, *, is_double: bool) -> float:
    """Return the binary float for a number or its text. Raises InvalidValue unless it reproduces every given digit.

    A 32-bit float therefore holds 0.1 and 0.10000000149, but not 0.1000000001 or 16777217.
    """
    if is_double and (isinstance(number, float) or type(number) is int):
        if len(text := repr(number)) < 16 and 1e-300 < abs(nearest := float(number)) < 1e300:
            return nearest  # a double holds any 15 digits
        if isinstance(number, float) and float.__repr__(number) == text:
            return float(number)
    exact = Decimal(str(number))
    nearest = float(exact) if is_double else array("f", [float(exact)])[0]
    if exact.is_finite() and exact != Decimal(repr(nearest)):
        digits = len(bytes(exact.as_tuple().digits).rstrip(b"\0"))
        if exact != Decimal(f"{nearest:.{digits}g}"):
            kind, shown = ("double", repr(nearest)) if is_double else ("float", f"{nearest:.9g}")
            raise InvalidValue(f"{path or '/'}: a {kind} cannot hold {number}, which would become {shown}")
    return nearest


def _parse_schema_number(text: str) -> float:
    """Give equal numbers, such as 1.10 and 1.1, the same text."""
    parse_finite(text)
    return ExactFloat(repr(parse_number(text)))


def load_json(text: str, parse_constant: Callable[[str], Any] = parse_finite) -> Any:
    """Parse a schema or raise ValueError. By default, Python's extensions NaN and Infinity are errors."""
    try:
        return json.loads(text, parse_float=_parse_schema_number, parse_constant=parse_constant)
    except ValueError as error:
        raise ValueError(f"invalid JSON: {error}") from None


def dump_json(value: Any, *, sort_keys: bool = False) -> str:
    """Return compact JSON that can be encoded as UTF-8, even if a string has a lone surrogate."""
    encoder = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"), sort_keys=sort_keys)
    return serialize_json(value, encoder).encode(errors="backslashreplace").decode()


def shorten(message: str) -> str:
    """Remove the middle of a long message, which is where libraries quote their input."""
    message = message.encode(errors="backslashreplace").decode()
    half = (MAX_MESSAGE_LENGTH - 3) // 2
    return message if len(message) <= MAX_MESSAGE_LENGTH else f"{message[:half]}...{message[-half:]}"


def limit_reasons(reasons: Iterable[str]) -> list[str]:
    """Return the first distinct reasons, shortened."""
    return [shorten(reason) for reason in list(dict.fromkeys(reasons))[:MAX_REASONS]]


@contextmanager
def report_as(error_type: type[SchemaError], context: str = "", rewrite: Callable[[str], str] = str) -> Iterator[None]:
    """Convert exceptions to `error_type`. The libraries raise arbitrary exceptions for malformed input."""
    try:
        yield
    except MemoryError:
        raise  # the schema process reports its own limits
    except Exception as error:
        message = "the nesting is too deep" if isinstance(error, RecursionError) else str(error) or type(error).__name__
        raise error_type(shorten(rewrite(f"{context}: {message}" if context else message))) from None
