"""Config key definitions: value types, validators, parsing, formatting and list operations.

Values are trimmed before parsing. SHORT, INT and LONG are signed decimal integers of 16, 32 and 64 bits. A LIST is
comma-separated with trimmed elements, and an empty string is an empty list.

Mirrors org.apache.kafka.common.config.ConfigDef, including its error messages.
"""

from __future__ import annotations

import re
from enum import IntEnum
from typing import Any, Literal, NamedTuple, Protocol

from odradek.config.errors import InvalidConfig, invalid_value


class ConfigType(IntEnum):
    """Config value type, with the IDs used by DescribeConfigs v3."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    SHORT = 4
    LONG = 5
    DOUBLE = 6
    LIST = 7
    CLASS = 8
    PASSWORD = 9


Scope = Literal["broker", "topic", "group", "client-metrics", "mirror"]
UpdateMode = Literal["read-only", "per-broker", "cluster-wide"]

HIDDEN = "[hidden]"
"""Placeholder shown instead of a PASSWORD value."""


class Validator(Protocol):
    """A constraint on a parsed config value."""

    @property
    def valid_values(self) -> str:
        """Description of the valid values, for documentation and error messages."""

    def check(self, name: str, value: Any) -> None:
        """Raise InvalidConfig if the parsed value is invalid."""


class Synonym(NamedTuple):
    """A broker key that supplies the value of another key, with its unit conversion."""

    name: str
    unit_multiplier: int = 1
    floor: int | None = None
    """Lower bound for the converted value, if any. Retention uses -1, so any negative value becomes -1 (unlimited)."""

    def convert(self, value: Any) -> Any:
        """Convert the broker key's value to the unit of the key that inherits it, such as hours to milliseconds."""
        if self.unit_multiplier != 1:
            value = value * self.unit_multiplier
        if self.floor is not None and value < self.floor:
            return self.floor
        return value


class ConfigKey(NamedTuple):
    """The definition of a config key."""

    name: str
    type: ConfigType
    default: Any
    validator: Validator | None
    scope: Scope
    update_mode: UpdateMode
    synonyms: tuple[Synonym, ...]
    internal: bool
    doc: str

    @property
    def is_sensitive(self) -> bool:
        """Whether the value must be hidden from logs and clients."""
        return self.type is ConfigType.PASSWORD

    @property
    def is_read_only(self) -> bool:
        """Whether the key can be set only in the static config."""
        return self.update_mode == "read-only"

    @property
    def default_text(self) -> str | None:
        """The default in properties file syntax, or None if there is no default."""
        return format_value(self.default)

    @property
    def valid_values(self) -> str:
        """Short description of the key's type and valid values."""
        description = _TYPE_DESCRIPTIONS[self.type]
        return description if self.validator is None else f"{description}, {self.validator.valid_values}"

    def parse(self, text: str) -> Any:
        """Parse and validate a value.

        Args:
            text: Value in properties file syntax.

        Returns:
            The typed value; lists are tuples of strings.

        Raises:
            InvalidConfig: The value has the wrong type or fails validation.
        """
        value = parse_value(self.name, self.type, text)
        if self.validator is not None:
            self.validator.check(self.name, value)
        return value

    def normalize(self, text: str) -> str:
        """Return the stored form of a valid value: trimmed, booleans lowercased, lists deduplicated."""
        if self.type is ConfigType.BOOLEAN:
            return text.strip().lower()
        if self.type is ConfigType.LIST:
            return ",".join(dict.fromkeys(parse_value(self.name, self.type, text)))
        return text.strip()


_TYPE_DESCRIPTIONS = {
    ConfigType.BOOLEAN: "true or false",
    ConfigType.STRING: "text",
    ConfigType.INT: "a 32-bit integer",
    ConfigType.SHORT: "a 16-bit integer",
    ConfigType.LONG: "a 64-bit integer",
    ConfigType.DOUBLE: "a number",
    ConfigType.LIST: "a comma-separated list",
    ConfigType.CLASS: "a class name",
    ConfigType.PASSWORD: "a secret",
}

_INTEGER_BITS = {ConfigType.SHORT: 16, ConfigType.INT: 32, ConfigType.LONG: 64}
_INTEGER = re.compile(r"[+-]?[0-9]{1,20}", re.ASCII)
_DECIMAL = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?[dDfF]?", re.ASCII)
_COMMA = re.compile(r"\s*,\s*")


def parse_value(name: str, config_type: ConfigType, text: str) -> Any:
    """Parse a value without applying a validator.

    Args:
        name: Config key, for error messages.
        text: Value in properties file syntax.

    Returns:
        The typed value; lists are tuples of strings.

    Raises:
        InvalidConfig: The text is not a value of that type.
    """
    text = text.strip()
    if config_type in _INTEGER_BITS:
        limit = 1 << (_INTEGER_BITS[config_type] - 1)
        if _INTEGER.fullmatch(text) and -limit <= (number := int(text)) < limit:
            return number
        raise invalid_value(name, text, f"Not a number of type {config_type.name}")
    if config_type is ConfigType.BOOLEAN:
        if (lowered := text.lower()) in ("true", "false"):
            return lowered == "true"
        raise invalid_value(name, text, "Expected value to be either true or false")
    if config_type is ConfigType.DOUBLE:
        if _DECIMAL.fullmatch(text):
            return float(text.rstrip("dDfF"))
        raise invalid_value(name, text, "Not a number of type DOUBLE")
    if config_type is ConfigType.LIST:
        return tuple(_COMMA.split(text)) if text else ()
    return text


def format_value(value: Any) -> str | None:
    """Format a parsed value as Kafka does. Return None if the value is None."""
    if value is None:
        return None
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, tuple):
        return ",".join(value)
    if isinstance(value, float):
        return _format_double(value)
    return str(value)


def _format_double(value: float) -> str:
    """Format a double with a Java-style exponent (1.7976931348623157E308) to match Kafka's DescribeConfigs."""
    text = repr(value)
    if "e" not in text:
        return text
    mantissa, exponent = text.split("e")
    return f"{mantissa if '.' in mantissa else mantissa + '.0'}E{int(exponent)}"


class AlterConfigOpType(IntEnum):
    """An IncrementalAlterConfigs operation, with its wire ID."""

    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


def apply_list_operation(config_key: ConfigKey, stored: str | None, operation: AlterConfigOpType, text: str) -> str:
    """Append elements to a list config or subtract elements from it.

    Mirrors Kafka's ConfigurationControlManager.incrementalAlterConfigResource.

    Args:
        config_key: Definition of a LIST key.
        stored: Current override. If None, the key's built-in default is used rather than any inherited value.
        operation: APPEND or SUBTRACT.
        text: Comma-separated elements. Empty elements are ignored, and existing ones are not appended again.

    Returns:
        The new comma-separated value.
    """
    current = config_key.default if stored is None else parse_value(config_key.name, config_key.type, stored)
    elements = [element for element in current or () if element]
    operands = dict.fromkeys(element for element in parse_value(config_key.name, config_key.type, text) if element)
    if operation is AlterConfigOpType.APPEND:
        present = set(elements)
        elements += [element for element in operands if element not in present]
    else:
        elements = [element for element in elements if element not in operands]
    return format_value(tuple(elements)) or ""


class Range(NamedTuple):
    """Accepts a number in an inclusive range."""

    minimum: float
    maximum: float | None = None

    @property
    def valid_values(self) -> str:
        """Description of the valid values."""
        if self.maximum is None:
            return f"at least {self.minimum}"
        return f"between {self.minimum} and {self.maximum}"

    def check(self, name: str, value: Any) -> None:
        """Raise InvalidConfig if the value is invalid."""
        if value < self.minimum:
            raise invalid_value(name, value, f"Value must be at least {self.minimum}")
        if self.maximum is not None and value > self.maximum:
            raise invalid_value(name, value, f"Value must be no more than {self.maximum}")


class RangeOrSentinel(NamedTuple):
    """Accepts a number in an inclusive range, or one special value outside it."""

    minimum: int
    maximum: int
    sentinel: int

    @property
    def valid_values(self) -> str:
        """Description of the valid values."""
        return f"between {self.minimum} and {self.maximum}, or {self.sentinel}"

    def check(self, name: str, value: Any) -> None:
        """Raise InvalidConfig if the value is invalid."""
        if value != self.sentinel and not self.minimum <= value <= self.maximum:
            reason = f"Value must be between {self.minimum} and {self.maximum} or equal to {self.sentinel}"
            raise invalid_value(name, value, reason)


class OneOf(NamedTuple):
    """Accepts one of a fixed set of strings."""

    choices: tuple[str, ...]
    ignore_case: bool = False

    @property
    def valid_values(self) -> str:
        """Description of the valid values."""
        return "one of: " + ", ".join(self.choices)

    def check(self, name: str, value: Any) -> None:
        """Raise InvalidConfig if the value is invalid."""
        allowed = {choice.lower() for choice in self.choices} if self.ignore_case else self.choices
        if (value.lower() if self.ignore_case else value) not in allowed:
            prefix = "String must be one of (case insensitive)" if self.ignore_case else "String must be one of"
            raise invalid_value(name, value, f"{prefix}: {', '.join(self.choices)}")


class ListOf(NamedTuple):
    """Accepts a list of non-empty elements, optionally restricted to a set of choices."""

    choices: tuple[str, ...] | None = None
    allow_empty: bool = True
    allow_duplicates: bool = False

    @property
    def valid_values(self) -> str:
        """Description of the valid values."""
        description = "without empty elements" if self.allow_duplicates else "without empty or repeated elements"
        if self.choices is not None:
            description += ", each one of: " + ", ".join(self.choices)
        return description if self.allow_empty else description + ", not empty"

    def check(self, name: str, value: Any) -> None:
        """Raise InvalidConfig if the value is invalid."""
        if not value and not self.allow_empty:
            allowed = "any non-empty value" if self.choices is None else f"[{', '.join(self.choices)}]"
            raise InvalidConfig(f"Configuration '{name}' must not be empty. Valid values include: {allowed}")
        if "" in value:
            raise InvalidConfig(f"Configuration '{name}' values must not be empty.")
        if not self.allow_duplicates and len(set(value)) != len(value):
            raise InvalidConfig(f"Configuration '{name}' values must not be duplicated.")
        if self.choices is not None:
            for element in value:
                if element not in self.choices:
                    raise invalid_value(name, element, f"String must be one of: {', '.join(self.choices)}")


class NonEmpty(NamedTuple):
    """Accepts a non-empty string."""

    @property
    def valid_values(self) -> str:
        """Description of the valid values."""
        return "not empty"

    def check(self, name: str, value: Any) -> None:
        """Raise InvalidConfig if the value is invalid."""
        if value == "":
            raise invalid_value(name, value, "String must be non-empty")


class Unsupported(NamedTuple):
    """Rejects every value of a security setting except those that the broker honours. Errors omit the value."""

    reason: str
    supported: tuple[str, ...] = ("",)

    @property
    def valid_values(self) -> str:
        """Description of the valid values."""
        return "only " + " or ".join(value or "empty" for value in self.supported)

    def check(self, name: str, value: Any) -> None:
        """Raise InvalidConfig if the value is invalid."""
        if value not in self.supported:
            raise InvalidConfig(f"Invalid value for configuration {name}: {self.reason}")


class PatternValidator(NamedTuple):
    """Accepts a string, or a list of strings, matching a regex. The regex is compiled on first use."""

    pattern: str
    description: str
    sentinel: str | None = None
    """A special value that is valid on its own even though it does not match."""

    @property
    def valid_values(self) -> str:
        """Description of the valid values."""
        return self.description if self.sentinel is None else f"{self.description}, or {self.sentinel or 'empty'}"

    def check(self, name: str, value: Any) -> None:
        """Raise InvalidConfig if the value is invalid."""
        elements = value if isinstance(value, tuple) else (value,)
        if self.sentinel is not None and elements == (self.sentinel,):
            return
        for element in elements:
            if not re.fullmatch(self.pattern, element):
                display_value = f"[{', '.join(value)}]" if isinstance(value, tuple) else value
                raise invalid_value(name, display_value, f"Expected {self.valid_values}")
