"""Declarative message schemas. One class defines both the Python type and the wire format.

    @message
    class ListGroupsRequest:
        API_KEY: ClassVar[ApiKey] = ApiKey.LIST_GROUPS
        ...
        states_filter: list[str] = field(array(STRING), since=4)

`@message` creates a slotted dataclass in which every field has a default. `build_struct` returns the `construct`
definition of one version: it omits fields outside their version range, and uses compact lengths and tagged fields in
flexible versions. `__init__` is generated on first use, because generating it for some 300 structs at import would
noticeably slow down broker startup.
"""

import dataclasses
from dataclasses import MISSING, dataclass
from typing import Any, TypeVar, dataclass_transform

from construct import Adapter, Container, Struct

from odradek.protocol.api_keys import NEVER_FLEXIBLE
from odradek.protocol.codec.primitives import (
    ArrayField,
    ArrayType,
    NullableStruct,
    TaggedField,
    TaggedSection,
    WireType,
)

T = TypeVar("T")


TAGGED_SECTION_NAME = "tagged_section"
SPEC_METADATA_KEY = "spec"


@dataclass(frozen=True, slots=True)
class FieldSpec:
    """A field's wire type, version range, nullability, tag and default."""

    codec: Any
    since: int
    until: int
    nullable_since: int
    tag: int | None
    default: Any

    def exists_in(self, version: int) -> bool:
        """Return whether the field exists in this version.

        Args:
            version: Schema version of the enclosing message.
        """
        return self.since <= version <= self.until

    def make_default(self) -> Any:
        """Return the field's default. Lists and structs are created fresh on each call."""
        if self.default is not MISSING:
            return self.default
        if isinstance(self.codec, WireType):
            return self.codec.default
        return [] if isinstance(self.codec, ArrayType) else self.codec()


def field(
    codec: Any,
    *,
    since: int = 0,
    until: int = NEVER_FLEXIBLE,
    nullable: bool = False,
    nullable_since: int | None = None,
    tag: int | None = None,
    default: Any = MISSING,
    doc: str = "",
) -> Any:
    """Declare a message field.

    Args:
        codec: A WireType, an array type or a nested message class.
        since: First version that has the field.
        until: Last version that has the field, inclusive. The default is above every version.
        nullable: Whether null is allowed in every version.
        nullable_since: First version that allows null; overrides `nullable`.
        tag: Tag number, or None for an untagged field.
        default: Value when the field is absent. Defaults to the type's zero value.

    Returns:
        A dataclass field that has the FieldSpec in its metadata.
    """
    if nullable_since is None:
        nullable_since = 0 if nullable else NEVER_FLEXIBLE
    spec = FieldSpec(codec, since, until, nullable_since, tag, default)
    return dataclasses.field(default_factory=spec.make_default, metadata={SPEC_METADATA_KEY: spec, "doc": doc})


@dataclass_transform()
def message(cls: type[T]) -> type[T]:
    """Turn a class into a message type. Type checkers treat every `field(...)` as an optional argument.

    Args:
        cls: A class whose attributes are declared with `field`, in wire order.

    Returns:
        A slotted dataclass whose instances are mutable and compare by value.
    """
    message_class: Any = dataclass(init=False, repr=False, eq=False, slots=True)(cls)
    message_class.__init__ = _init_on_first_use
    message_class.__repr__ = _repr
    message_class.__eq__ = messages_equal
    message_class.__hash__ = None
    result: type[T] = message_class
    return result


def declare_native(cls: Any, /, **fields: Any) -> None:
    """Give a class that `native.py` has generated the behaviour of a message type with these `field` declarations."""
    namespace = {"__doc__": cls.__name__, "__annotations__": dict.fromkeys(fields, Any), **fields}
    declared: Any = dataclass(init=False, repr=False, eq=False)(type(cls.__name__, (), namespace))
    cls.__dataclass_fields__ = declared.__dataclass_fields__
    cls.__slots__ = tuple(fields)
    cls.__repr__ = _repr
    cls.__reduce__ = _reduce
    cls.__hash__ = None


def nested_types(codec: Any) -> set[Any]:
    """Return the wire types and message classes that a type consists of, including a message class itself."""
    if isinstance(codec, ArrayType):
        return nested_types(codec.element)
    specs = field_specs(codec).values() if isinstance(codec, type) else ()
    return {codec}.union(*(nested_types(spec.codec) for spec in specs))


def field_specs(message_type: type) -> dict[str, FieldSpec]:
    """Return the fields of a message in wire order.

    Args:
        message_type: A class declared with @message.
    """
    return {entry.name: entry.metadata[SPEC_METADATA_KEY] for entry in dataclasses.fields(message_type)}


def _init_on_first_use(self: Any, *args: Any, **kwargs: Any) -> None:
    cls: Any = type(self)
    cls.__init__ = _compile_init(cls)
    cls.__init__(self, *args, **kwargs)


def _compile_init(cls: type) -> Any:
    """Generate an `__init__` with one parameter per field. Mutable defaults are created per instance."""
    scope: dict[str, Any] = {"ABSENT": object()}
    parameters, body = [], []
    for index, (name, spec) in enumerate(field_specs(cls).items()):
        default = spec.make_default()
        if default is None or isinstance(default, (int, float, str, bytes)):
            scope[f"default_{index}"] = default
            parameters.append(f"{name}=default_{index}")
            body.append(f"    self.{name} = {name}")
        else:
            scope[f"make_{index}"] = type(default)
            parameters.append(f"{name}=ABSENT")
            body.append(f"    self.{name} = make_{index}() if {name} is ABSENT else {name}")
    exec(f"def __init__(self, {', '.join(parameters)}):\n" + ("\n".join(body) or "    pass"), scope)
    return scope["__init__"]


def _field_values(instance: Any) -> tuple[Any, ...]:
    return tuple(getattr(instance, name) for name in type(instance).__slots__)


def _repr(self: Any) -> str:
    fields_text = ", ".join(f"{name}={getattr(self, name)!r}" for name in type(self).__slots__)
    return f"{type(self).__name__}({fields_text})"


def _reduce(self: Any) -> tuple[type, tuple[Any, ...]]:
    return type(self), _field_values(self)


def messages_equal(self: Any, other: object) -> Any:
    """Implement `__eq__` for a message type."""
    return _field_values(self) == _field_values(other) if type(self) is type(other) else NotImplemented


class MessageStruct(Adapter):  # type: ignore[misc]  # construct is untyped
    """Adapter between a message class and the `construct` definition of one of its versions."""

    def __init__(self, message_type: type, struct: Any, tagged: TaggedSection | None) -> None:
        super().__init__(struct)
        self.message_type = message_type
        self.tagged = tagged
        self.untagged_field_names = [subcon.name for subcon in struct.subcons if subcon.name != TAGGED_SECTION_NAME]

    def _decode(self, obj: Any, context: Any, path: str) -> Any:
        values = {name: obj[name] for name in self.untagged_field_names}
        if self.tagged is not None:
            values.update(obj[TAGGED_SECTION_NAME])
        return self.message_type(**values)

    def _encode(self, obj: Any, context: Any, path: str) -> Any:
        values = Container({name: getattr(obj, name) for name in self.untagged_field_names})
        if self.tagged is not None:
            values[TAGGED_SECTION_NAME] = {entry.name: getattr(obj, entry.name) for entry in self.tagged.fields}
        return values


def build_struct(message_type: type, version: int, flexible_since: int | None = None) -> MessageStruct:
    """Build the construct for one message version. Nested structs inherit `flexible_since`."""
    if flexible_since is None:
        flexible_since = int(message_type.FLEXIBLE_SINCE)  # type: ignore[attr-defined]
    untagged, tagged = [], []
    for name, spec in field_specs(message_type).items():
        if not spec.exists_in(version):
            continue
        subcon = _build_field_construct(
            spec.codec, version, flexible_since, nullable=version >= spec.nullable_since, is_tagged=spec.tag is not None
        )
        if spec.tag is None:
            untagged.append(name / subcon)
        else:
            tagged.append(TaggedField(spec.tag, name, subcon, spec.make_default))
    if version < flexible_since:
        assert not tagged, "tags exist in flexible versions only"
        return MessageStruct(message_type, Struct(*untagged), None)
    section = TaggedSection(tagged)
    return MessageStruct(message_type, Struct(*untagged, TAGGED_SECTION_NAME / section), section)


def _build_field_construct(
    codec: Any, version: int, flexible_since: int, *, nullable: bool, is_tagged: bool = False
) -> Any:
    flexible = version >= flexible_since
    if isinstance(codec, WireType):
        return codec.make_construct(flexible, nullable)
    if isinstance(codec, ArrayType):
        element = _build_field_construct(codec.element, version, flexible_since, nullable=False)
        return ArrayField(element, compact=flexible, nullable=nullable)
    struct = build_struct(codec, version, flexible_since)
    return NullableStruct(struct, is_tagged=is_tagged) if nullable else struct
