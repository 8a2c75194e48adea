"""Schema text, JSON and bounded error messages."""

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from odradek.broker.schemas.formats.model import SchemaError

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


def load_json(text: str, parse_constant: Callable[[str], Any] = parse_finite) -> Any:
    """Parse JSON or raise ValueError. By default, Python's extensions NaN and Infinity are errors."""
    try:
        return json.loads(text, parse_float=parse_finite, parse_constant=parse_constant)
    except ValueError as error:
        raise ValueError(f"invalid JSON: {error}") from None


def dump_json(value: Any, *, sort_keys: bool = False) -> str:
    """Return compact JSON that can be encoded as UTF-8, even if a string has a lone surrogate."""
    text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"), sort_keys=sort_keys)
    return text.encode(errors="backslashreplace").decode()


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
