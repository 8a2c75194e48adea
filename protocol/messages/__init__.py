"""Request and response schemas, one module per API.

`REQUESTS` and `RESPONSES` map API keys to message classes and import each module on first use.
"""

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any

from odradek.protocol.api_keys import VERSIONS, ApiKey


class _LazyMessageClasses(Mapping[ApiKey, Any]):
    """ApiKey to message class; the module of a key is imported when the key is first looked up."""

    def __init__(self, suffix: str) -> None:
        self._suffix = suffix
        self._loaded: dict[ApiKey, Any] = {}

    def __getitem__(self, key: ApiKey) -> Any:
        """Return the message class for an API key, raising KeyError if it has no schema."""
        message_class = self._loaded.get(key)
        if message_class is None:
            module_name = ApiKey(key).name.lower() if key in VERSIONS else None
            if module_name is None:
                raise KeyError(key)
            class_name = "".join(word.capitalize() for word in module_name.split("_")) + self._suffix
            message_class = self._loaded[key] = getattr(import_module(f"{__name__}.{module_name}"), class_name)
        return message_class

    def __iter__(self) -> Iterator[ApiKey]:
        return iter(VERSIONS)

    def __len__(self) -> int:
        return len(VERSIONS)


REQUESTS: Mapping[ApiKey, Any] = _LazyMessageClasses("Request")
RESPONSES: Mapping[ApiKey, Any] = _LazyMessageClasses("Response")
