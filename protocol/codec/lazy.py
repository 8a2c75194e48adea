"""Response arrays whose elements are built while they are encoded, or are encoded only once."""

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, TypeVar, cast

T = TypeVar("T")
R = TypeVar("R")

MAX_EAGER_ELEMENTS = 8


class ConstantArray(list[T]):
    """An array of structs that never change and have no error codes. It keeps its latest encoding."""

    __slots__ = ("encoded", "encoded_version")

    def __init__(self, items: Iterable[T]) -> None:
        super().__init__(items)
        self.encoded_version = -1
        self.encoded = b""


class EncodedArray:
    """The result of `encoded_array`."""

    __slots__ = ("_count", "encode")

    def __init__(self, count: int, encode: Callable[[], Iterable[bytes | bytearray]]) -> None:
        self._count = count
        self.encode = encode

    def __len__(self) -> int:
        return self._count


def encoded_array(count: int, encode: Callable[[], Iterable[bytes | bytearray]]) -> list[Any]:
    """Return the value of an array field whose structs the caller encodes, so that it can cache each encoding.

    Args:
        count: The number of structs, none of which may have an error code.
        encode: Returns their encoding in parts. Like `lazy_map`'s builder, it runs while the response is encoded.
    """
    return cast("list[Any]", EncodedArray(count, encode))


class _LazyArray:
    __slots__ = ("_build", "_items")

    def __init__(self, build: Callable[[Any], Any], items: Collection[Any]) -> None:
        self._build = build
        self._items = items

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Any]:
        return map(self._build, self._items)


def lazy_map(build: Callable[[T], R], items: Collection[T]) -> list[R]:
    """Return the value of an array field that has one element per item.

    The elements of a long array exist only while they are encoded. The dispatcher's time slices and its limit on the
    response size therefore also apply to building them.

    Args:
        build: Builds one element. It may run after the handler has returned, or never, so it must not change state.
        items: A collection that nothing modifies afterwards.

    Returns:
        An object that supports only `len` and iteration. It is declared as a list because message fields are.
    """
    return list(map(build, items)) if len(items) <= MAX_EAGER_ELEMENTS else cast("list[R]", _LazyArray(build, items))


lazy_collection: Callable[[Callable[[T], Any], Collection[T]], Any] = lazy_map
"""`lazy_map` for compiled modules, which would check at run time that its result is a list."""
