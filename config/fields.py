"""Binds the fields of typed configs to the key table, which supplies their defaults.

    @typed_config
    class CleanerConfig(NamedTuple):
        threads: int = key("log.cleaner.threads")

`CleanerConfig()` has the key's default, and `read_config(CleanerConfig, resolver)` its effective value.
"""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeVar

from odradek.config.errors import InvalidConfig
from odradek.config.keys import GROUP_KEYS
from odradek.config.resolver import ConfigResolver

T = TypeVar("T")

DEFAULTS = ConfigResolver({})
"""Resolves every key to its default."""


class _Binding(NamedTuple):
    name: str
    convert: Callable[[Any], Any] | None

    def read(self, resolver: ConfigResolver) -> Any:
        value = resolver.get(self.name)
        return value if self.convert is None else self.convert(value)


_BINDINGS: dict[type, dict[str, _Binding]] = {}  # by class and field


def key(name: str, convert: Callable[[Any], Any] | None = None) -> Any:
    """Declare the key of a field in a `typed_config` class.

    Args:
        name: A broker key.
        convert: Turns the key's parsed value into the field's value.
    """
    return _Binding(name, convert)


def typed_config(cls: type[T]) -> type[T]:
    """Set the default of each `key` field of a NamedTuple from the key table. An unknown key raises KeyError."""
    defaults: dict[str, Any] = vars(cls)["_field_defaults"]
    bindings = _BINDINGS[cls] = {field: value for field, value in defaults.items() if isinstance(value, _Binding)}
    defaults.update((field, binding.read(DEFAULTS)) for field, binding in bindings.items())
    cls.__new__.__defaults__ = tuple(defaults.values())
    return cls


def read_config(cls: type[T], resolver: ConfigResolver, **computed: Any) -> T:
    """Build a `typed_config` class from the effective values of its keys.

    Args:
        **computed: The fields that depend on several keys.
    """
    return cls(**{field: binding.read(resolver) for field, binding in _BINDINGS[cls].items()}, **computed)


def read_group_overrides(
    overrides: Mapping[str, str],
    keys_by_field: Mapping[str, str],
    minimums: Mapping[str, Any],
    maximums: Mapping[str, Any],
) -> dict[str, Any]:
    """Return the values that a group overrides, by field.

    Args:
        overrides: Stored group configs. Unparsable values are ignored, because they are reported when they are set.
        keys_by_field: The name of each field's group config.
        minimums: The broker's lower bounds, by field. They may have changed since the overrides were stored.
        maximums: The upper bounds.
    """
    values = {}
    for field, name in keys_by_field.items():
        if name in overrides:
            with contextlib.suppress(InvalidConfig):
                value = GROUP_KEYS[name].parse(overrides[name])
                values[field] = min(max(value, minimums.get(field, value)), maximums.get(field, value))
    return values
