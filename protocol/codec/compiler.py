"""Generates the source code of decoders and encoders from message declarations.

A generator covers a range of versions that are either all flexible or all not. `serde.py` executes its output for one
version on first use, and `native.py` passes its output for whole ranges to mypyc. Adjacent fixed-size fields, together
with any length prefix that follows them, become a single `struct` call. One-byte varints are handled inline.

In a decoder, `b` is the buffer, `p` is the read position and `n` is the end position. Decoders do not bounds-check
strings and bytes: Python truncates an overlong slice, `p` moves past `n`, and the next read or the final check fails.
An array's length is checked before its elements are read, so a forged length cannot cause a long loop or a large
allocation. `budget` is the number of array elements and tagged fields that the rest of the message may have.

An encoder appends to `out`, the buffer of its `Writer`. It leaves records, tagged fields, lazy arrays and the rest of
long arrays to that writer.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from struct import calcsize
from typing import Any

from construct import Bytes, FormatField

from odradek.protocol.codec.primitives import (
    BYTES,
    BYTES_PER_ELEMENT,
    MAX_ARRAY_LENGTH,
    MAX_STRING_BYTES,
    RECORDS,
    STRING,
    ArrayType,
    WireType,
)
from odradek.protocol.codec.schema import FieldSpec, field_specs, nested_types

IMPORTS = """
from struct import Struct, pack, unpack_from
from odradek.protocol.codec.reader import charge, reject, reject_array
from odradek.protocol.codec.reader import read_integer, read_string, read_string_length, read_tags, read_uvarint
from odradek.protocol.codec.writer import Writer, encode_length_tail
from odradek.protocol.records.varint import SINGLE_BYTES, read_byte
"""

ERROR_FIELDS = ("error_code", "partition_error_code", "acknowledge_error_code")
TOPIC_FIELDS = ("name", "topic", "topic_name", "topic_id")
"""In a response struct that has or contains an error code, these fields identify a topic."""
_INTEGER_FORMATS = ("b", "h", "l", "q")
MAX_COPIED_BYTES = 4096
"""Per array element. Up to this size, copying a message with records costs less than reading its fields in place."""
MAX_COPIED_MESSAGE_BYTES = 4 * 1024 * 1024
MAX_FREE_STRING_BYTES = 255
"""In a message with records, longer strings, which cannot be topic names, count as several elements."""


def function_name(verb: str, message_type: Any, version: int) -> str:
    """Return the name of the generated function that can "decode" or "encode" a version of a message."""
    return f"{verb}_{message_type.__name__}{'_flexible' if version >= message_type.FLEXIBLE_SINCE else ''}"


def _fixed_format(codec: Any) -> str | None:
    """Return the `struct` format of a type whose construct has a fixed size, or None for any other type."""
    construct = codec.make_construct(False, False) if isinstance(codec, WireType) else None
    if isinstance(construct, FormatField):
        return str(construct.fmtstr[-1])
    return f"{construct.length}s" if isinstance(construct, Bytes) else None


def default_expression(spec: FieldSpec) -> str:
    """Return an expression that creates the default value of a field."""
    default = spec.make_default()
    return f"{type(default).__name__}()" if type(default) is spec.codec else repr(default)


class Generator:
    """Collects generated source code, which needs IMPORTS and the classes of the message's structs.

    Fixed-size fields are not emitted immediately. They stay pending, as (format, expression) pairs, until `_flush`
    emits one `struct` call for all of them.

    Args:
        is_native: Whether the code will be compiled as a part of the message's module.

    Attributes:
        constants: The expression for each global that the functions use.
    """

    VERB = ""

    def __init__(self, message_type: Any, versions: range, *, is_native: bool = False) -> None:
        self.constants: dict[str, str] = {}
        self._message_type = message_type
        self._name = function_name(self.VERB, message_type, versions[0])
        self._versions = versions  # those that can reach the current line
        self._is_flexible = versions[0] >= message_type.FLEXIBLE_SINCE
        self._is_native = is_native
        self._types = nested_types(message_type)
        self._lines: list[str] = []
        self._depth = 0
        self._pending: list[tuple[str, str]] = []

    def generate(self) -> str:
        """Return the source code of the function and its helpers."""
        raise NotImplementedError

    def _flush(self) -> None:
        raise NotImplementedError

    def _emit(self, *lines: str) -> None:
        self._lines += ["    " * self._depth + line for line in lines]

    @contextmanager
    def _block(self, header: str) -> Iterator[None]:
        self._flush()
        self._emit(header)
        self._depth += 1
        yield
        self._flush()
        self._depth -= 1

    def _variable(self, annotation: str = "Any", value: str = "") -> str:
        """Declare a local variable and return its name."""
        name = f"v{len(self._lines)}"
        self._emit(f"{name}: {annotation} = {value}" if value else f"{name}: {annotation}")
        return name

    def _take_pending(self) -> tuple[str, str]:
        """Return the format and the expressions of the pending fields, and clear them."""
        pending, self._pending = self._pending, []
        return "".join(code for code, _ in pending), ", ".join(expression for _, expression in pending)

    def _struct_method(self, method: str, layout: str) -> str:
        name = f"{method}_{layout.replace('?', 'z')}"
        self.constants[name] = f"Struct('>{layout}').{method}"
        return name

    def _is_native_class(self, struct: type) -> bool:
        if self._is_native:
            return struct.__module__ == str(self._message_type.__module__)
        return hasattr(struct, "__mypyc_attrs__")

    def _fields(self, struct: type, *, tagged: bool) -> list[tuple[str, FieldSpec]]:
        """Return the tagged or untagged fields that exist in any of the current versions, in wire order."""
        fields = [
            (name, spec)
            for name, spec in field_specs(struct).items()
            if (spec.tag is not None) == tagged and any(map(spec.exists_in, self._versions))
        ]
        return sorted(fields, key=lambda field: field[1].tag or 0)

    def _version_tests(self, spec: FieldSpec) -> list[str]:
        """Return the conditions under which a field exists. There are none if it exists in all current versions."""
        tests = [f"version >= {spec.since}"] if spec.since > self._versions[0] else []
        return [*tests, f"version <= {spec.until}"] if spec.until < self._versions[-1] else tests

    @contextmanager
    def _if_exists(self, spec: FieldSpec, *conditions: str) -> Iterator[None]:
        """Emit code for only those versions that have a field."""
        tests, outer = [*conditions, *self._version_tests(spec)], self._versions
        self._versions = range(max(outer.start, spec.since), min(outer.stop, spec.until + 1))
        if tests:
            with self._block(f"if {' and '.join(tests)}:"):
                yield
        else:
            yield
        self._versions = outer

    def _null_test(self, spec: FieldSpec | None) -> str | None:
        """Return the condition under which a field is nullable, or None if it never is. Elements have no `spec`."""
        if spec is None or spec.nullable_since > self._versions[-1]:
            return None
        if spec.nullable_since <= self._versions[0]:
            return "True"
        assert not isinstance(spec.codec, type), "a struct that becomes nullable changes its layout"
        return f"version >= {spec.nullable_since}"


class DecoderGenerator(Generator):
    """Generates `decode(data, position, max_elements, version)`, where `data` is a memoryview."""

    VERB = "decode"

    def generate(self) -> str:
        """See `Generator.generate`."""
        with self._block(f"def {self._name}(data: Any, p: i64, budget: i64, version: i64) -> Any:"):
            if not self._reads_in_place:
                self._emit("b: bytes = data.tobytes()")
            else:
                self._emit(f"b: Any = data.tobytes() if len(data) <= {MAX_COPIED_BYTES} else data")
            self._emit("n: i64 = len(b)", "size: i64 = 0", "message: Any")
            self._read_struct(self._message_type, "message")
            self._emit("if p > n: reject('truncated message')", "return message")
        return "\n".join(self._lines)

    @property
    def _reads_in_place(self) -> bool:
        """Other messages, and small ones, are copied first, because bytes are faster to read than a memoryview."""
        return BYTES in self._types or RECORDS in self._types

    def _flush(self) -> None:
        if self._is_native:  # compiled code is several times faster than `struct`
            while self._pending and self._pending[0][0] in _INTEGER_FORMATS:
                code, target = self._pending.pop(0)
                size = calcsize(f">{code}")
                self._emit(f"{target} = read_integer(b, p, {size})", f"p += {size}")
        layout, targets = self._take_pending()
        if layout == "B":
            byte = "read_byte(b, p)" if self._is_native and self._reads_in_place else "b[p]"
            self._emit(f"{targets} = {byte}", "p += 1")
        elif layout:
            unpack = self._struct_method("unpack_from", layout)
            self._emit(f"{targets}, = {unpack}(b, p)", f"p += {calcsize('>' + layout)}")

    def _read(self, codec: Any, target: str, spec: FieldSpec | None = None) -> None:
        """Emit code that decodes a field or an array element, and assigns it to `target`."""
        if layout := _fixed_format(codec):
            self._pending.append((layout, target))
        elif not isinstance(codec, type):
            self._read_length_prefixed(codec, target, self._null_test(spec))
        elif spec is not None and self._null_test(spec):
            self._pending.append(("B", "size"))
            with self._block("if size < 128:" if spec.tag is None else "if size:"):
                self._read_struct(codec, target)
            self._emit(f"else: {target} = None")
        else:
            self._read_struct(codec, target)

    def _read_length_prefixed(self, codec: Any, target: str, null_test: str | None) -> None:
        self._pending.append(("B" if self._is_flexible else "h" if codec is STRING else "l", "size"))
        if self._is_flexible:
            self._flush()
            read_varint = "read_string_length" if codec is STRING else "read_uvarint"
            self._emit(f"if size > 127: size, p = {read_varint}(b, p - 1)", "size -= 1")
        with self._block("if size >= 0:"):
            if isinstance(codec, ArrayType):
                self._read_elements(codec.element, target)
            else:
                self._read_data(codec, target)
        if null_test:
            self._emit(f"elif {null_test}: {target} = None")
        self._emit("else: reject('null is not allowed')")

    def _read_data(self, codec: WireType, target: str) -> None:
        value = "data[p : p + size]" if codec is RECORDS else "b[p : p + size]"
        if codec is BYTES:
            value = f"bytes({value})"
        elif codec is STRING:
            value = "read_string(b, p, size)" if self._reads_in_place else f"{value}.decode()"
            if RECORDS in self._types:
                self._emit(f"if size > {MAX_FREE_STRING_BYTES}: budget = charge(budget, size // {BYTES_PER_ELEMENT})")
        self._emit(f"{target} = {value}", "p += size")

    def _read_elements(self, element: Any, target: str) -> None:
        self._emit(
            "budget -= size",
            f"if budget < 0 or size > n - p or size > {MAX_ARRAY_LENGTH}: reject_array(size, n - p, budget)",
        )
        if (layout := _fixed_format(element)) and len(layout) == 1:
            self._emit(f"{target} = list(unpack_from(f'>{{size}}{layout}', b, p))")
            self._emit(f"p += size * {calcsize('>' + layout)}")
            return
        if self._reads_in_place and RECORDS in nested_types(element):
            limit = f"n <= {MAX_COPIED_MESSAGE_BYTES} and n <= size * {MAX_COPIED_BYTES}"
            self._emit(f"if b is data and {limit}: b = data.tobytes()")
        items, item, left = self._variable("list[Any]", "[]"), self._variable(), self._variable("i64", "size")
        with self._block(f"while {left}:"):
            self._read(element, item)
            self._flush()
            self._emit(f"{items}.append({item})", f"{left} -= 1")
        self._emit(f"{target} = {items}")

    def _read_struct(self, struct: type, target: str) -> None:
        values = {name: default_expression(spec) for name, spec in field_specs(struct).items()}
        for name, spec in self._fields(struct, tagged=False):
            annotation = "i64" if _fixed_format(spec.codec) in _INTEGER_FORMATS else "Any"
            values[name] = self._variable(annotation, values[name] if self._version_tests(spec) else "")
            with self._if_exists(spec):
                self._read(spec.codec, values[name], spec)
        if self._is_flexible:
            self._read_tagged_fields(struct, values)
        self._flush()
        if self._is_native_class(struct):
            self._emit(f"{target} = {struct.__name__}({', '.join(values.values())})")
        else:  # faster than an interpreted `__init__`
            self.constants["new"] = "object.__new__"
            self._emit(f"{target} = new({struct.__name__})")
            self._emit(*(f"{target}.{name} = {value}" for name, value in values.items()))

    def _read_tagged_fields(self, struct: type, values: dict[str, str]) -> None:
        fields = self._fields(struct, tagged=True)
        for name, _ in fields:
            values[name] = self._variable(value=values[name])
        self._pending.append(("B", "size"))
        with self._block("if size:"):
            tags = self._variable("list[tuple[i64, i64, i64]]")
            self._emit(f"{tags}, p = read_tags(b, p - 1, n)", f"budget = charge(budget, len({tags}))")
            if not fields:
                return
            tag, end = self._variable("i64"), self._variable("i64")
            with self._block(f"for {tag}, p, {end} in {tags}:"):
                for name, spec in fields:
                    with self._if_exists(spec, f"{tag} == {spec.tag}"):
                        self._read(spec.codec, values[name], spec)
                        self._flush()
                        self._emit(f"if p != {end}: reject('tagged field size mismatch')")
                self._emit(f"p = {end}")


class EncoderGenerator(Generator):
    """Generates an `Encoder` for a message, and one for each of its array elements and tagged fields."""

    VERB = "encode"

    def generate(self) -> str:
        """See `Generator.generate`."""
        self._functions: list[tuple[Any, FieldSpec | None, range]] = []
        self._function(self._message_type)
        for codec, spec, versions in self._functions:  # each function may add others
            self._versions = versions
            self._topic, self._group_id = "topic", "group_id"  # the resources that the enclosing structs name
            parameters = f"writer: Writer, value: {self._annotation(codec, spec)}, version: i64, topic: Any"
            with self._block(f"def {self._function(codec, spec)}({parameters}, group_id: Any) -> None:"):
                self._emit("out: Any = writer.out")
                self._write(codec, "value", spec)
        return "\n".join(self._lines)

    def _function(self, codec: Any, spec: FieldSpec | None = None) -> str:
        """Request an encoder for a value, and return its name."""
        key = codec, spec, self._versions
        if key not in self._functions:
            self._functions.append(key)
        return f"{self._name}{self._functions.index(key) or ''}"

    def _annotation(self, codec: Any, spec: FieldSpec | None) -> str:
        is_typed = isinstance(codec, type) and self._is_native_class(codec) and not self._null_test(spec)
        return str(codec.__name__) if is_typed else "Any"

    def _flush(self) -> None:
        layout, values = self._take_pending()
        if layout == "B":
            self._emit(f"out += SINGLE_BYTES[{values}]")
        elif layout:
            self._emit(f"out += {self._struct_method('pack', layout)}({values})")

    def _write(self, codec: Any, value: str, spec: FieldSpec | None = None) -> None:
        """Emit code that encodes a field or an array element. `value` must be an expression without side effects."""
        if layout := _fixed_format(codec):
            self._pending.append((layout, value))
        elif not isinstance(codec, type):
            self._write_length_prefixed(codec, value, self._null_test(spec))
        elif spec is not None and self._null_test(spec):
            self._pending.append(("b", f"{-1 if spec.tag is None else 0} if {value} is None else 1"))
            with self._block(f"if {value} is not None:"):
                self._write_struct(codec, value)
        else:
            self._write_struct(codec, value)

    def _write_length_prefixed(self, codec: Any, value: str, null_test: str | None) -> None:
        if codec is STRING:
            value = f"None if {value} is None else {value}.encode()"
        data = self._variable(value=value)
        size = self._variable(
            "i64", (f"-1 if {data} is None and {null_test} else " if null_test else "") + f"len({data})"
        )
        if self._is_flexible:  # the first byte of the varint, usually its only one, is packed with the preceding fields
            self._pending.append(("B", f"{size} + 1 if {size} < 127 else {size} + 1 & 127 | 128"))
            self._flush()
            self._emit(f"if {size} >= 127: out += encode_length_tail({size}, {codec is STRING})")
        else:
            self._pending.append(("h" if codec is STRING else "l", size))
        with self._block(f"if {size} > 0:"):
            if isinstance(codec, ArrayType):
                self._write_elements(codec.element, data, size)
            else:
                self._emit(f"writer.write_records({data})" if codec is RECORDS else f"out += {data}")

    def _write_elements(self, element: Any, items: str, count: str) -> None:
        if (layout := _fixed_format(element)) and len(layout) == 1:
            self._emit(f"out += pack(f'>{{{count}}}{layout}', *{items})")
            return
        encoder, arguments = self._function(element), f"version, {self._topic}, {self._group_id}"
        done, item = self._variable("i64", "0"), self._variable()
        with self._block(f"if type({items}) is list:"), self._block(f"for {item} in {items}:"):
            self._emit("if len(out) > writer.pause_size: break", f"{done} += 1")
            if self._is_native:  # calls are cheap and code size is not
                self._emit(f"{encoder}(writer, {item}, {arguments})")
            else:
                self._write(element, item)
        self._emit(f"if {done} < {count}: writer.write_elements({encoder}, {items}, {done}, {arguments})")

    def _write_struct(self, struct: type, value: str) -> None:
        if not value.isidentifier():
            value = self._variable(self._annotation(struct, None), value)
        outer_resources, specs = (self._topic, self._group_id), field_specs(struct)
        self._topic = " or ".join(f"{value}.{name}" for name in TOPIC_FIELDS if name in specs) or self._topic
        self._group_id = f"{value}.group_id" if "group_id" in specs else self._group_id
        for code in (f"{value}.{name}" for name in ERROR_FIELDS if name in specs):
            self._emit(f"if {code}: writer.count_error({code}, {self._topic}, {self._group_id})")
        for name, spec in self._fields(struct, tagged=False):
            field = f"{value}.{name}"
            if name.endswith("error_message"):
                # A message may quote a client's string of maximum length. A character takes at most four bytes.
                field = self._variable(value=f"{field} and {field}[:{MAX_STRING_BYTES // 4}]")
            with self._if_exists(spec):
                self._write(spec.codec, field, spec)
        if self._is_flexible:
            self._write_tagged_fields(struct, value)
        self._topic, self._group_id = outer_resources

    def _write_tagged_fields(self, struct: type, value: str) -> None:
        fields = [
            (name, spec, self._variable("bool", self._differs_from_default(f"{value}.{name}", spec)))
            for name, spec in self._fields(struct, tagged=True)
        ]
        self._pending.append(("B", " + ".join(f"(1 if {is_present} else 0)" for _, _, is_present in fields) or "0"))
        for name, spec, is_present in fields:
            with self._block(f"if {is_present}:"):
                self._emit(f"writer.write_tag({spec.tag}, {self._function(spec.codec, spec)}, {value}.{name}, version)")

    def _differs_from_default(self, value: str, spec: FieldSpec) -> str:
        """Return an expression that is true if the version has the field, and its value is not the default."""
        default = spec.make_default()
        if type(default) is spec.codec:
            fields = self._fields(spec.codec, tagged=False) + self._fields(spec.codec, tagged=True)
            tests = [f"{value} is None"] if self._null_test(spec) else []
            tests += [self._differs_from_default(f"{value}.{name}", nested) for name, nested in fields]
        elif default == [] and not self._null_test(spec):
            tests = [f"len({value}) > 0"]
        else:
            tests = [f"{value} is not None" if default is None else f"{value} != {default!r}"]
        return " and ".join([*self._version_tests(spec), f"({' or '.join(tests)})"])
