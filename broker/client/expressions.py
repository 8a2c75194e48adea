"""JMESPath expressions on record values, with lenient quoting and bounded work (ADR 43).

In strict JMESPath, `total>400` and `status=paid` are invalid, and `status == "paid"` compares two fields. These forms
are rewritten before the library parses them.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any, ClassVar

from jmespath.exceptions import JMESPathError
from jmespath.functions import REVERSE_TYPES_MAP, TYPES_MAP, Functions
from jmespath.parser import Parser
from jmespath.visitor import TreeInterpreter

from odradek._json import ExactFloat

# The library's functions recognize a type by its name.
TYPES_MAP[ExactFloat.__name__] = "number"
REVERSE_TYPES_MAP["number"] += (ExactFloat.__name__,)

MAX_LENGTH = 500
MAX_DEPTH = 64
CHARS_PER_STEP = 64
MAX_NUMBER_BITS = 400
MAX_EPOCH_S = 10**11
"""A larger epoch time is in milliseconds or a smaller unit."""
DAY_US = 86_400 * 10**6

_UNQUOTED = "_unquoted"
"""The function in whose arguments an unquoted operand is passed: as text, and as a JSON constant or a field.

`Tom and Jerry` has two more: the whole phrase as text, and `Jerry` as a further condition.
"""
_TEXT_FUNCTIONS = ("contains", "starts_with", "ends_with")
_OPERATORS = {"=": "==", "===": "==", "<>": "!=", "!==": "!=", "and": "&&", "or": "||", "not": "!"}
_STRING = r'"(?:[^"\\]|\\.)*"'
_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]{0,99})(?:\.[0-9]{1,99})?(?:[eE][-+]?[0-9]{1,3})?")
_PADDED_NUMBER = re.compile(r"0[0-9]{1,99}")
_TIME = re.compile(r"\d{4}-\d\d-\d\d(?:[T ]\d[-+:.\dZ ]{1,30})?")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_PATH = re.compile(r"[A-Za-z_]\w*(?:\.[A-Za-z_]\w*|\[-?\d+\])*", re.ASCII)
# Python before 3.11.5 mishandles `(?:...)++`, so these patterns use atomic groups.
_NEGATED_FIELD = re.compile(r"""(?:\bnot\s|!)\s*+(?>(?:"[^"]*"|[^\s()"])+)\s*$""", re.IGNORECASE)
_TOKEN = re.compile(
    rf"""
    '(?:[^'\\]|\\.)*' | `(?:[^`\\]|\\.)*` | \[[-\d:\s]*+\]    # literals and indexes are kept
    | (?P<operator>[=!]==?|<>|[<>]=?|=) \s*+ (?:
        (?P<string>{_STRING})
        | (?!["'`(\[{{=<>~]|@\.|\w+\()
          (?P<unquoted>(?>(?:\([^()]*\)|\[[^\[\]]*\]|(?!&&|\|\||\s(?:and|or)\b)[^)\]])+))
          (?P<words>(?:\sand\s++[^\W\d][\w-]*+)+(?=\s*(?:$|[)\]]|&&|\|\|)|\s+(?:and|or)\b))?
    )?
    | ,\s*+(?P<argument>{_STRING})(?=\s*\))
    | (?<!\.)(?P<left_string>{_STRING})(?=\s*==?\s*+(?!null\b)[a-z_])
    | {_STRING}
    | (?<![^\s()])(?P<keyword>and|or|not)(?=[\s(])
    | (?<![^\s(!])(?P<root>\$?\.)
    | (?<!\.)(?P<number>{_NUMBER.pattern})(?![\w-])
    | (?P<name>[@$]?\w[\w-]*+)(?!\s*\()
    | \w+
    """,
    re.VERBOSE | re.IGNORECASE,
)


class InvalidExpression(ValueError):
    """An expression cannot be parsed. The message is meant for the user."""


class WorkLimitExceeded(Exception):
    """An expression needs too many steps for one value."""


class Expression:
    """A parsed expression, which can be pickled. The constructor raises InvalidExpression."""

    def __init__(self, text: str) -> None:
        self._has_value_prefix = bool(re.search(r"(?<![\w.-])value\.", text))
        if not re.search("[\"'`]", text):  # phones type curly quotes
            text = re.sub("[\u201c-\u201e]", '"', re.sub("\u2018(.*?)\u2019", r"'\1'", text[: MAX_LENGTH + 1]))
        try:
            if len(text) > MAX_LENGTH:
                raise InvalidExpression(f"it has more than {MAX_LENGTH} characters")
            if re.fullmatch(r"""\s*(["'`])(?=.*[=<>])((?!\1).)*\1\s*""", text):
                raise InvalidExpression("remove the quotes around it")
            self._tree = _Parser().parse(_TOKEN.sub(_rewrite, text.strip())).parsed
            _validate(self._tree)
            if _is_constant(self._tree):
                raise InvalidExpression("it names no field")
        except (ValueError, RecursionError) as error:
            # The library's messages refer to the rewritten text.
            reason = error if isinstance(error, InvalidExpression) else "check its operators, quotes and brackets"
            raise InvalidExpression(
                f"Invalid expression {text[:80]!r}: {reason}. Valid examples: customer.id, total>400 and status=paid,"
                ' name="Tom and Jerry", contains(name, "Ann").'
            ) from None

    def evaluate(self, document: Any, max_steps: int) -> Any:
        """Return the result, which is None for a document of another type. Raises WorkLimitExceeded."""
        interpreter = _Interpreter(max_steps)
        # Other consoles write `value.total`. A field that is really named like that takes precedence.
        is_prefixed = self._has_value_prefix and isinstance(document, dict)
        if is_prefixed and not any(name.partition(".")[0] == "value" for name in document):
            document = document | {"value": document}
        try:
            return interpreter.charge_size(interpreter.visit(self._tree, document))
        except RecursionError:
            raise WorkLimitExceeded from None


def _rewrite(match: re.Match[str]) -> str:
    kind, operator = match.lastgroup, _OPERATORS.get(match["operator"], match["operator"])
    text = match[kind or 0].strip()
    match kind:
        case "operator" | "keyword":
            return _OPERATORS.get(text.lower(), text)
        case "string" | "argument" | "number":
            return ("," if kind == "argument" else operator or "") + _quote(json.loads(text))
        case "left_string":
            return f"([{text}, {_quote(json.loads(text))}][])"  # a field or text
        case "unquoted" | "words":
            return _rewrite_unquoted(match, operator)
        case "root":
            return "@."
        case "name":
            return json.dumps(text)
    return text


def _rewrite_unquoted(match: re.Match[str], operator: str) -> str:
    text, words = match["unquoted"].strip(), match["words"] or ""
    if re.search(r"[<>]|[\s,;&|].*=", text):
        raise InvalidExpression("join conditions with 'and' or 'or', and quote a value that has an operator")
    is_ordered = _PATH.fullmatch(text) or _to_number(text) is not None or _to_time_us(text) is not None
    if operator[0] in "<>" and not is_ordered:
        raise InvalidExpression("compare with a number like 1000.5, a date like 2026-01-31, or quoted text")
    if is_constant := _NUMBER.fullmatch(text) or text.lower() in ("true", "false", "null"):
        meaning = f"`{text.lower()}`"
    elif match["operator"] in _OPERATORS and text.isidentifier() and text != "None":
        meaning = _quote(text)  # only JMESPath's own operators compare with a field that is named by one word
    else:
        meaning = text if _PATH.fullmatch(text) else _quote(text)
    arguments, fields = f"{_quote(text)}, {meaning}", words.split()[1::2]
    conditions = "".join(f" && {json.dumps(field)}" for field in fields)
    if not words or operator[0] in "<>":
        return f"{operator}{_UNQUOTED}({arguments}){conditions}"
    phrase = (match["unquoted"] + words).strip()
    if operator == "==" and not _NEGATED_FIELD.search(match.string, 0, match.start()):
        return f"=={_UNQUOTED}({arguments}, {_quote(phrase)}, `true`{conditions})"
    if not is_constant:  # unlike above, a record can satisfy the reading that was not meant
        raise InvalidExpression(f'write "{phrase}" in quotes if it is one value, or else {fields[0]}=true')
    return f"{operator}{_UNQUOTED}({arguments}){conditions}"


def _quote(value: object) -> str:
    return "`" + json.dumps(value).replace("`", r"\u0060") + "`"


def _validate(node: Any, depth: int = 0) -> None:
    """Report the mistakes that the library would find only during evaluation."""
    if depth > MAX_DEPTH:
        raise InvalidExpression("it is nested too deeply")
    children = node["children"]
    if node["type"] == "slice":
        if children[2] == 0:
            raise InvalidExpression("the step of a slice cannot be 0")
        return
    if node["type"] == "function_expression" and (node["value"] != _UNQUOTED or len(children) not in (2, 4)):
        name = node["value"]
        if name not in Functions.FUNCTION_TABLE:
            raise InvalidExpression(f"there is no function {name}()")
        signature = Functions.FUNCTION_TABLE[name]["signature"]
        if len(children) < len(signature) or (len(children) > len(signature) and not signature[-1].get("variadic")):
            raise InvalidExpression(f"{name}() has the wrong number of arguments")
    if node["type"] == "comparator" and all(map(_is_constant, children)):
        raise InvalidExpression("a comparison needs a field, whose name takes double quotes or none")
    if node["type"] in ("or_expression", "and_expression") and children[0]["type"] == "comparator":
        is_alternative = node["type"] == "or_expression" and children[0]["value"] == "eq"
        operand = children[0]["children"][1]
        is_word = children[1]["type"] == "field" and operand.get("value") == _UNQUOTED and len(operand["children"]) == 2
        if _is_constant(children[1]) or (is_alternative and is_word):
            raise InvalidExpression("give each condition a field and a value, as in status=new or status=paid")
    for child in children:
        _validate(child, depth + 1)


def _is_constant(node: Any) -> bool:
    return bool(node["type"] == "literal") or (
        node.get("value") == _UNQUOTED and all(map(_is_constant, node["children"]))
    )


class _Parser(Parser):
    """Negates a whole comparison or path. The library reads `!a.b` as `(!a).b`, which is always null."""

    BINDING_POWER: ClassVar[dict[str, int]] = Parser.BINDING_POWER | {"not": Parser.BINDING_POWER["and"] + 1}
    _CACHE: ClassVar[dict[str, Any]] = {}


class _Interpreter(TreeInterpreter):
    """Evaluates an expression once. Each node, element and CHARS_PER_STEP characters cost a step."""

    def __init__(self, max_steps: int) -> None:
        super().__init__()
        self._remaining_steps = max_steps
        self._was_field_missing = False

    def _charge(self, steps: int) -> None:
        self._remaining_steps -= steps
        if self._remaining_steps < 0:
            raise WorkLimitExceeded

    def charge_size(self, value: Any) -> Any:
        """Charge for everything in a value, and return it. Shared parts count each time that they occur."""
        if not isinstance(value, (list, dict, str, int)) or (isinstance(value, str) and len(value) < CHARS_PER_STEP):
            return value
        pending = [value]
        while pending:
            item = pending.pop()
            if isinstance(item, (list, dict)):
                self._charge(len(item))
                pending += [*item, *item.values()] if isinstance(item, dict) else item
            elif isinstance(item, (str, int)):
                self._charge((len(item) if isinstance(item, str) else item.bit_length()) // CHARS_PER_STEP)
        return value

    def visit(self, node: Any, *args: Any, **kwargs: Any) -> Any:
        # The library's method cache would create a reference cycle for each record.
        result = getattr(self, f"visit_{node['type']}")(node, *args)
        self._charge(1 + len(result) // CHARS_PER_STEP if isinstance(result, list) else 1)
        return self.charge_size(result) if node["type"].startswith(("multi_select", "literal")) else result

    def visit_field(self, node: Any, value: Any) -> Any:
        """Also look into each element of an array, and into names that contain periods."""
        if isinstance(value, list):
            if node["value"].isdecimal():
                return self.visit({"type": "index", "value": int(node["value"])}, value)
            found = []
            for item in value:
                result = self.visit(node, item)
                if not self._was_field_missing:
                    found += result if isinstance(result, list) else [result]
            self._was_field_missing = not found
            return found or None
        members = value if isinstance(value, dict) else {}
        self._was_field_missing = node["value"] not in members
        if not self._was_field_missing:
            return members[node["value"]]
        self._charge(len(members))
        prefix = node["value"] + "."
        nested = {name.removeprefix(prefix): item for name, item in members.items() if name.startswith(prefix)}
        self._was_field_missing = not nested
        return self.charge_size(nested) or None

    def visit_comparator(self, node: Any, value: Any) -> bool:
        """Return whether the left operand, or one of its elements, satisfies the comparison."""
        operator, (left_node, right_node) = str(node["value"]), node["children"]
        left = self.charge_size(self.visit(left_node, value))
        is_missing = left is None and self._was_field_missing
        if right_node["type"] != "function_expression" or right_node["value"] != _UNQUOTED:
            rights = [self.visit(right_node, value)]
        else:
            text, meaning = right_node["children"][0].get("value"), self.visit(right_node["children"][1], value)
            if isinstance(meaning, float):
                meaning = _to_number(text) or meaning  # with all of its digits
            is_null = text in ("null", "NULL", "None")
            if is_null and is_missing:
                return False
            rights = [text, meaning] if is_null or meaning not in (None, text) else [text]
            if len(right_node["children"]) == 4:
                phrase, condition = (self.visit(child, value) for child in right_node["children"][2:])
                rights = [phrase, *rights] if is_true(condition) else [phrase]
        lefts = [left, *left] if isinstance(left, list) else [left]
        self.charge_size(rights[-1])
        for right in rights if operator in ("eq", "ne") else rights[-1:]:
            for item in lefts:
                if self._compare("eq" if operator == "ne" else operator, item, right):
                    return operator != "ne"
        return operator == "ne"

    def _compare(self, operator: str, left: Any, right: Any) -> bool:
        """Compare times and numbers in strings by value. Decimals and Protobuf's 64-bit integers are strings."""
        self._charge(1)
        are_strings = isinstance(left, str) and isinstance(right, str)
        if (right_us := _to_time_us(right)) is not None and (left_us := _to_time_us(left, is_time=True)) is not None:
            self._charge(4)
            unit_us = DAY_US if len(right) == len("2026-01-31") else 1
            left, right = left_us // unit_us, right_us // unit_us
        elif operator == "eq" and (are_strings or (isinstance(left, str) and _PADDED_NUMBER.fullmatch(left))):
            return bool(left == right)
        elif (number := _to_number(left)) is not None:
            left, right = number, _to_number(right)
            if right is None:
                return False
            if {type(left), type(right)} == {float, Decimal}:
                left, right = float(left), float(right)
        elif not are_strings and operator != "eq":
            return False
        return bool(self.COMPARATOR_FUNC[operator](left, right))

    def visit_function_expression(self, node: Any, value: Any) -> Any:
        """Return None for arguments of another type, so that the other side of an `or` can still match."""
        name, children = node["value"], node["children"]
        arguments = self.charge_size([self.visit(child, value) for child in children])
        if name in _TEXT_FUNCTIONS:
            path = children[1]["children"] if children[1]["type"] == "subexpression" else [children[1]]
            if type(arguments[1]) not in (str, int, float) and all(part["type"] == "field" for part in path):
                arguments[1] = ".".join(part["value"] for part in path)  # unquoted text
            elif isinstance(arguments[0], str) and isinstance(arguments[1], int | float):
                arguments[1] = str(arguments[1])
        try:
            if name == "join":
                self._charge(len(arguments[0]) * len(arguments[1]) // CHARS_PER_STEP)
            return Functions().call_function(name, arguments)
        except (JMESPathError, TypeError, ValueError, ArithmeticError):
            return None


def is_true(result: Any) -> bool:
    """Return whether the result of an expression counts as true. In JMESPath, 0 does."""
    return result is not False and result not in (None, "", [], {})


def _to_number(value: Any) -> Any:
    if isinstance(value, ExactFloat):
        return _to_number(value.text) or float(value)
    if isinstance(value, str):
        return Decimal(value) if _NUMBER.fullmatch(value) or _PADDED_NUMBER.fullmatch(value) else None
    is_number = type(value) in (float, Decimal) or (type(value) is int and value.bit_length() <= MAX_NUMBER_BITS)
    return value if is_number else None


def _to_time_us(value: Any, *, is_time: bool = False) -> int | None:
    """Convert an ISO 8601 time. With `is_time`, also convert an epoch time, whose size implies its unit."""
    if isinstance(value, str) and _TIME.fullmatch(value):
        with suppress(ValueError):
            time = datetime.fromisoformat(value)
            return (time.replace(tzinfo=time.tzinfo or UTC) - _EPOCH) // timedelta(microseconds=1)
    if is_time and (number := _to_number(value)) is not None:
        for units_per_s in (1, 10**3, 10**6, 10**9):
            if abs(number) < MAX_EPOCH_S * units_per_s:
                return int(number * 10**6 // units_per_s)
    return None
