"""Reads and writes JSON without rounding its numbers."""

from __future__ import annotations

import json
import math
import operator
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from functools import cache
from typing import Any

COMPACT = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))


def _compare_with(compare: Callable[[Any, Any], bool]) -> Callable[[ExactFloat, object], bool]:
    def method(self: ExactFloat, other: object) -> bool:
        if isinstance(other, ExactFloat):
            other = Decimal(other.text)
        return compare(Decimal(self.text) if isinstance(other, int | Decimal) else float(self), other)

    return method


class ExactFloat(float):
    """A number that keeps its text, because a float would round it or turn 10.50 into 10.5.

    Its text, its integer value and its comparisons are exact, except those with a plain float. Arithmetic is not.
    """

    def __init__(self, text: str) -> None:
        self.text = text

    def __repr__(self) -> str:
        return self.text

    def __int__(self) -> int:
        return int(Decimal(self.text) if math.isfinite(self) else float(self))

    def is_integer(self) -> bool:
        """Return whether the exact value has no fraction."""
        return (number := Decimal(self.text)) == number.to_integral_value()

    __eq__, __ne__ = _compare_with(operator.eq), _compare_with(operator.ne)
    __lt__, __le__ = _compare_with(operator.lt), _compare_with(operator.le)
    __gt__, __ge__ = _compare_with(operator.gt), _compare_with(operator.ge)
    __hash__ = float.__hash__


def parse_number(text: str) -> float:
    """Return a plain float if it prints as the same value, or else an ExactFloat."""
    number = float(text)
    if (len(text) < 16 and 1e-300 < abs(number) < 1e300) or repr(number) == text:
        return number  # a double holds any 15 digits
    with suppress(InvalidOperation):  # an exponent with more than 18 digits
        if Decimal(repr(number)) == Decimal(text):
            return number
    return ExactFloat(text)


def parse_json(text: bytes | str, parse_constant: Callable[[str], Any] | None = None) -> Any:
    """Like `json.loads`, but keep the text of numbers, and raise ValueError if an object repeats a name."""
    decoded = text if isinstance(text, str) else text.decode(json.detect_encoding(text), "surrogatepass")
    return _get_decoder(parse_constant).decode(decoded)


def parse_json_texts(texts: Sequence[bytes]) -> list[Any]:
    """Apply `parse_json` to each text, with less overhead if all of them are valid and in UTF-8."""
    with suppress(ValueError, RecursionError):
        decoded = [text.strip(b" \t\r\n").decode() for text in texts]
        values, ends = zip(*map(_get_decoder(None).raw_decode, decoded), strict=True)
        if ends == tuple(map(len, decoded)):
            return list(values)
    return list(map(parse_json, texts))


@cache
def _get_decoder(parse_constant: Callable[[str], Any] | None) -> json.JSONDecoder:
    return json.JSONDecoder(
        parse_float=ExactFloat, parse_int=_parse_int, parse_constant=parse_constant, object_pairs_hook=_build_object
    )


def _parse_int(text: str) -> float:
    return ExactFloat(text) if text == "-0" else int(text)


def _build_object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(result := dict(members)) < len(members):
        ((name, _),) = Counter(name for name, _ in members).most_common(1)
        raise ValueError(f"an object has the name {name[:80]!r} twice")
    return result


def has_own_spelling(value: Any) -> bool:
    """Return whether a value contains an ExactFloat whose text the json module would change."""
    if isinstance(value, ExactFloat):
        return float.__repr__(value) != value.text
    for item in value.values() if isinstance(value, dict) else value if isinstance(value, (list, tuple)) else ():
        if not isinstance(item, (str, int)) and has_own_spelling(item):
            return True
    return False


def serialize_json(value: Any, encoder: json.JSONEncoder = COMPACT) -> str:
    """Like `encoder.encode`, which cannot write the text of an ExactFloat. The encoder must not indent."""
    return _serialize(value, encoder) if has_own_spelling(value) else encoder.encode(value)


def _serialize(value: Any, encoder: json.JSONEncoder) -> str:
    if type(value) in (int, ExactFloat):
        return repr(value)
    if isinstance(value, dict):
        members = [
            encoder.encode(name if isinstance(name, str) else encoder.encode(name))
            + encoder.key_separator
            + _serialize(value[name], encoder)
            for name in (sorted(value) if encoder.sort_keys else value)
        ]
        return f"{{{encoder.item_separator.join(members)}}}"
    if isinstance(value, list | tuple):
        return f"[{encoder.item_separator.join([_serialize(item, encoder) for item in value])}]"
    return encoder.encode(value)
