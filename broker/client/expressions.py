"""JMESPath expressions on record values, with lenient quoting and bounded work (ADR 43).

In strict JMESPath, `total>400` and `status=paid` are invalid, and `status == "paid"` compares two fields. These forms
are rewritten before the library parses them.
"""

from __future__ import annotations

import json
import re
from typing import Any, ClassVar

from jmespath.exceptions import JMESPathError
from jmespath.functions import Functions
from jmespath.parser import Parser
from jmespath.visitor import TreeInterpreter

MAX_LENGTH = 500
MAX_DEPTH = 64
CHARS_PER_STEP = 64

_UNQUOTED = "_unquoted"
"""The function in whose arguments an unquoted operand is passed: as text, and as a JSON constant or a field."""
_TEXT_FUNCTIONS = ("contains", "starts_with", "ends_with")
_OPERATORS = {"=": "==", "===": "==", "<>": "!=", "!==": "!=", "and": "&&", "or": "||", "not": "!"}
_STRING = r'"(?:[^"\\]|\\.)*"'
_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]{0,99})(?:\.[0-9]{1,99})?(?:[eE][-+]?[0-9]{1,3})?")
_PATH = re.compile(r"[A-Za-z_]\w*(?:\.[A-Za-z_]\w*|\[-?\d+\])*", re.ASCII)
_TOKEN = re.compile(
    rf"""
    '(?:[^'\\]|\\.)*' | `(?:[^`\\]|\\.)*` | \[[-\d:\s]*+\]    # literals and indexes are kept
    | (?P<operator>[=!]==?|<>|[<>]=?|=) \s*+ (?:
        (?P<string>{_STRING})
        | (?!["'`(\[{{=<>~]|@\.|\w+\() (?P<unquoted>(?:\([^()]*\)|\[[^\[\]]*\]|(?!&&|\|\||\s(?:and|or)\b)[^)\]])+)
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
        if not re.search("[\"'`]", text):  # phones type curly quotes
            text = re.sub("[\u201c-\u201e]", '"', re.sub("\u2018(.*?)\u2019", r"'\1'", text[: MAX_LENGTH + 1]))
        try:
            if len(text) > MAX_LENGTH:
                raise InvalidExpression(f"it has more than {MAX_LENGTH} characters")
            if re.fullmatch(r"""\s*(["'`])(?=.*[=<>])((?!\1).)*\1\s*""", text):
                raise InvalidExpression("remove the quotes around it")
            self._tree = _Parser().parse(_TOKEN.sub(_rewrite, text.strip())).parsed
            _validate(self._tree)
        except (ValueError, RecursionError) as error:
            # The library's messages refer to the rewritten text.
            reason = error if isinstance(error, InvalidExpression) else "check its operators, quotes and brackets"
            raise InvalidExpression(
                f"Invalid expression {text[:80]!r}: {reason}. Valid examples: customer.id, total>400 and status=paid,"
                ' contains(name, "Ann").'
            ) from None

    def evaluate(self, document: Any, max_steps: int) -> Any:
        """Return the result, which is None for a document of another type. Raises WorkLimitExceeded."""
        interpreter = _Interpreter(max_steps)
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
        case "unquoted":
            if re.search(r"[<>]|[\s,;&|].*=", text):
                raise InvalidExpression("join conditions with 'and' or 'or', and quote a value that has an operator")
            if operator[0] in "<>" and re.fullmatch(r"[$€£+.][\d,.]+|\d+,[\d,.]+", text):
                raise InvalidExpression("write a number like 1000 or 0.5")
            if _NUMBER.fullmatch(text) or text.lower() in ("true", "false", "null"):
                meaning = f"`{text.lower()}`"
            else:
                meaning = text if _PATH.fullmatch(text) else _quote(text)
            return f"{operator}{_UNQUOTED}({_quote(text)}, {meaning})"
        case "root":
            return "@."
        case "name":
            return json.dumps(text)
    return text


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
    if node["type"] == "function_expression" and (node["value"], len(children)) != (_UNQUOTED, 2):
        name = node["value"]
        if name not in Functions.FUNCTION_TABLE:
            raise InvalidExpression(f"there is no function {name}()")
        signature = Functions.FUNCTION_TABLE[name]["signature"]
        if len(children) < len(signature) or (len(children) > len(signature) and not signature[-1].get("variadic")):
            raise InvalidExpression(f"{name}() has the wrong number of arguments")
    if node["type"] == "comparator" and all(map(_is_constant, children)):
        raise InvalidExpression("a comparison needs a field, whose name takes double quotes or none")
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
        pending = [value]
        while pending:
            item = pending.pop()
            if isinstance(item, list | dict):
                self._charge(len(item))
                pending += [*item, *item.values()] if isinstance(item, dict) else item
            elif isinstance(item, str | int):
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
            text, meaning = (self.visit(child, value) for child in right_node["children"])
            is_null = text in ("null", "NULL", "None")
            if is_null and is_missing:
                return False
            rights = [text, meaning] if is_null or meaning is not None else [text]
        lefts = [left, *left] if isinstance(left, list) else [left]
        self.charge_size(rights)
        if operator in ("eq", "ne"):
            return any(self._compare("eq", item, right) for item in lefts for right in rights) == (operator == "eq")
        return any(self._compare(operator, item, rights[-1]) for item in lefts)

    def _compare(self, operator: str, left: Any, right: Any) -> bool:
        """Compare numbers in strings as numbers, because decimals and Protobuf's 64-bit integers are decoded so."""
        self._charge(1)
        are_strings = isinstance(left, str) and isinstance(right, str)
        if not (are_strings and operator == "eq") and None not in (numbers := (_to_number(left), _to_number(right))):
            left, right = numbers
        elif not are_strings and operator != "eq":
            return False
        return bool(self.COMPARATOR_FUNC[operator](left, right))

    def visit_function_expression(self, node: Any, value: Any) -> Any:
        """Return None for arguments of another type, so that the other side of an `or` can still match."""
        name, children = node["value"], node["children"]
        arguments = self.charge_size([self.visit(child, value) for child in children])
        if name in _TEXT_FUNCTIONS:
            if arguments[1] is None and children[1]["type"] == "field":
                arguments[1] = children[1]["value"]
            elif isinstance(arguments[0], str) and isinstance(arguments[1], int | float):
                arguments[1] = str(arguments[1])
        try:
            if name == "join":
                self._charge(len(arguments[0]) * len(arguments[1]) // CHARS_PER_STEP)
            return Functions().call_function(name, arguments)
        except (JMESPathError, TypeError, ValueError, ArithmeticError):
            return None


def _to_number(value: Any) -> Any:
    if isinstance(value, str):
        return json.loads(value) if _NUMBER.fullmatch(value) else None
    return value if type(value) in (int, float) else None
