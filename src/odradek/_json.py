"""Reads and writes JSON without rounding its numbers."""

from __future__ import annotations

import json
import math
import operator
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal, InvalidOperation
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


def parse_json(text: bytes | str, **options: Any) -> Any:
    """Like `json.loads`, but keep the text of numbers, and raise ValueError if an object repeats a name."""
    return json.loads(text, parse_float=ExactFloat, parse_int=_parse_int, object_pairs_hook=_build_object, **options)


def _parse_int(text: str) -> float:
    return ExactFloat(text) if text == "-0" else int(text)


def _build_object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(result := dict(members)) < len(members):
        ((name, _),) = Counter(name for name, _ in members).most_common(1)
        raise ValueError(f"an object has the name {name[:80]!r} twice")
    return result


def serialize_json(value: Any, encoder: json.JSONEncoder = COMPACT) -> str:
    """Like `encoder.encode`, which cannot write the text of an ExactFloat. The encoder must not indent."""
    if type(value) in (int, ExactFloat):
        return repr(value)
    if isinstance(value, dict):
        members = [
            encoder.encode(name if isinstance(name, str) else encoder.encode(name))
            + encoder.key_separator
            + serialize_json(value[name], encoder)
            for name in (sorted(value) if encoder.sort_keys else value)
        ]
        return f"{{{encoder.item_separator.join(members)}}}"
    if isinstance(value, list | tuple):
        return f"[{encoder.item_separator.join([serialize_json(item, encoder) for item in value])}]"
    return encoder.encode(value)
