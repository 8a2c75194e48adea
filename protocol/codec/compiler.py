"""Generates Python decoders and encoders from the definition of a message version.

The definition is a tree of parsers from the `construct` library, which calls a nested parser a subcon. Adjacent
fixed-size fields, together with any length prefix that follows them, become a single `struct` call. One-byte varints
are handled inline.

In a generated decoder, `b` is the buffer, `p` is the read position and `n` is the end position. Decoders create
instances without calling `__init__`. They do not bounds-check strings and bytes: Python truncates an overlong slice,
`p` moves past `n`, and the next read or the final check fails. An array's length is checked before its
elements are read, so a forged length cannot cause a long loop or a large allocation. `budget` is the number of array
elements and tagged fields that the rest of the message may have.

Encoders append to one bytearray. Tagged fields are encoded separately, and only if they differ from their defaults. A
Blob (record data that is not in memory, such as a file region) ends the current bytearray and is emitted as a separate
chunk.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from struct import Struct, pack, unpack_from
from typing import Any

from construct import Bytes, FormatField

from odradek.protocol.codec.lazy import ConstantArray, EncodedArray
from odradek.protocol.codec.primitives import (
    MAX_ARRAY_LENGTH,
    MAX_STRING_BYTES,
    MAX_TAGGED_FIELDS,
    UVARINT_VALUE_MASK,
    ArrayField,
    BytesField,
    NullableStruct,
    StringField,
    TaggedField,
    TaggedSection,
)
from odradek.protocol.codec.schema import MessageStruct, field_specs
from odradek.protocol.errors import MessageTooLarge, ProtocolError
from odradek.protocol.records.varint import encode_uvarint

_STRUCT_CODES = {"l": "i", "L": "I"}
"""Maps construct's 32-bit format codes to the equivalent codes that the generated code uses."""

BYTES_LIKE = (bytes, bytearray, memoryview)
ERROR_FIELDS = ("error_code", "partition_error_code")
TOPIC_FIELDS = ("name", "topic", "topic_name", "topic_id")
"""In a response struct that has or contains an error code, these fields identify a topic."""
MAX_ERROR_SAMPLES = 16

ErrorSamples = dict[tuple[int, str | bytes, str], None]
"""The first MAX_ERROR_SAMPLES distinct errors of a response: code, topic name or id, and group id."""


def _fixed_format_code(subcon: Any) -> str | None:
    """Return the `struct` format code of a fixed-size construct, or None if its size varies."""
    if isinstance(subcon, FormatField):
        letter: str = subcon.fmtstr[-1]
        return _STRUCT_CODES.get(letter, letter)
    return f"{subcon.length}s" if isinstance(subcon, Bytes) else None


def read_uvarint(buffer: Any, position: int) -> tuple[int, int]:
    """Read an unsigned 32-bit varint.

    Returns:
        (value, next position).

    Raises:
        ProtocolError: The value exceeds 32 bits.
        IndexError: The buffer ends inside the varint.
    """
    value = shift = 0
    while True:
        byte = buffer[position]
        position += 1
        value |= (byte & UVARINT_VALUE_MASK) << shift
        if byte <= UVARINT_VALUE_MASK:
            if value >= 1 << 32:
                raise ProtocolError("varint longer than 32 bits")
            return value, position
        shift += 7
        if shift > 28:
            raise ProtocolError("varint longer than 32 bits")


def read_string_length(buffer: Any, position: int) -> tuple[int, int]:
    """Read a compact string's varint prefix and check it against MAX_STRING_BYTES.

    Returns:
        (string length + 1, next position).
    """
    length, position = read_uvarint(buffer, position)
    if length > MAX_STRING_BYTES + 1:
        raise ProtocolError(f"string of {length - 1} bytes is too long")
    return length, position


def read_tags(buffer: Any, position: int, end: int) -> tuple[list[tuple[int, int, int]], int]:
    """Locate tagged fields without decoding them.

    Args:
        position: Position of the tagged field count.
        end: End position of the message, exclusive.

    Returns:
        A list of (tag, payload start, payload end), and the position after the last field.

    Raises:
        ProtocolError: There are too many fields, the tags are not ascending, or a field extends past `end`.
        IndexError: The buffer ends inside a varint.
    """
    count, position = read_uvarint(buffer, position)
    if count > MAX_TAGGED_FIELDS:
        raise ProtocolError(f"too many tagged fields: {count}")
    fields = []
    previous_tag = -1
    for _ in range(count):
        tag, position = read_uvarint(buffer, position)
        size, position = read_uvarint(buffer, position)
        if tag <= previous_tag:
            raise ProtocolError(f"tagged fields are out of order: tag {tag} follows tag {previous_tag}")
        if size > end - position:
            raise ProtocolError(f"tag {tag} declares {size} bytes, but only {end - position} remain")
        fields.append((tag, position, position + size))
        position += size
        previous_tag = tag
    return fields, position


class _SourceGenerator:
    """Collects the source lines and the globals (`scope`) of a generated function.

    Fixed-size fields are not emitted immediately. They stay pending, as (format code, expression) pairs, until `flush`
    emits one `struct` call for all of them.
    """

    def __init__(self, **scope: Any) -> None:
        self.scope = scope
        self.lines: list[str] = []
        self._depth = 1
        self._pending_fixed_fields: list[tuple[str, str]] = []
        self._name_count = 0

    def new_name(self, prefix: str, value: Any = None) -> str:
        """Return a unique identifier, binding it in the generated code's globals if a value is given."""
        self._name_count += 1
        name = f"{prefix}{self._name_count}"
        if value is not None:
            self.scope[name] = value
        return name

    def emit(self, text: str) -> None:
        """Emit a line of code at the current indentation."""
        self.lines.append("    " * self._depth + text)


class _DecoderGenerator(_SourceGenerator):
    """Builds the source code of one decoder."""

    def __init__(self) -> None:
        super().__init__(
            MessageTooLarge=MessageTooLarge,
            ProtocolError=ProtocolError,
            new=object.__new__,
            unpack_from=unpack_from,
            read_uvarint=read_uvarint,
            read_string_length=read_string_length,
            read_tags=read_tags,
        )

    def emit(self, text: str) -> None:
        """Emit any pending reads, then a line of code."""
        self.flush()
        super().emit(text)

    @contextmanager
    def block(self, header: str) -> Iterator[None]:
        """Emit an indented block, flushing its pending reads on exit."""
        self.emit(header)
        self._depth += 1
        yield
        self.flush()
        self._depth -= 1

    def queue_fixed_read(self, format_code: str, target: str) -> None:
        """Queue a fixed-size read so that it can be merged with adjacent ones."""
        self._pending_fixed_fields.append((format_code, target))

    def flush(self) -> None:
        """Emit the pending fixed-size reads as one call."""
        pending, self._pending_fixed_fields = self._pending_fixed_fields, []
        if not pending:
            return
        if [format_code for format_code, _ in pending] == ["B"]:
            self.emit(f"{pending[0][1]} = b[p]")
            self.emit("p += 1")
            return
        layout = Struct(">" + "".join(format_code for format_code, _ in pending))
        unpack = self.new_name("unpack", layout.unpack_from)
        targets = ", ".join(target for _, target in pending)
        self.emit(f"{targets}{',' if len(pending) == 1 else ''} = {unpack}(b, p)")
        self.emit(f"p += {layout.size}")

    def read(self, subcon: Any, target: str) -> None:
        """Emit code that decodes a value and assigns it to `target`."""
        format_code = _fixed_format_code(subcon)
        if format_code is not None:
            self.queue_fixed_read(format_code, target)
        elif isinstance(subcon, StringField):
            self._read_string(subcon, target)
        elif isinstance(subcon, BytesField):
            self._read_bytes(subcon, target)
        elif isinstance(subcon, ArrayField):
            self._read_array(subcon, target)
        elif isinstance(subcon, NullableStruct):
            self._read_nullable_struct(subcon, target)
        else:
            assert isinstance(subcon, MessageStruct), subcon
            self._read_struct(subcon, target)

    def _read_length(self, subcon: Any, multibyte_function: str = "read_uvarint") -> str:
        """Emit code that reads a length (negative for null) and return the name of its variable."""
        length = self.new_name("l")
        if not subcon.compact:
            self.queue_fixed_read("h" if isinstance(subcon, StringField) else "i", length)
            return length
        self.queue_fixed_read("B", length)
        with self.block(f"if {length} > 127:"):
            self.emit(f"{length}, p = {multibyte_function}(b, p - 1)")
        self.emit(f"{length} -= 1")
        return length

    def _emit_null_branch(self, subcon: Any, target: str) -> None:
        """Emit the `else` branch for a negative length: assign None, or raise if the field is not nullable."""
        with self.block("else:"):
            self.emit(
                f"{target} = None" if subcon.nullable else f"raise ProtocolError('{target}: null is not allowed')"
            )

    def _read_string(self, subcon: StringField, target: str) -> None:
        length = self._read_length(subcon, "read_string_length")
        with self.block(f"if {length} >= 0:"):
            self.emit(f"q = p + {length}")
            self.emit(f"{target} = str(b[p:q], 'utf-8')")
            self.emit("p = q")
        self._emit_null_branch(subcon, target)

    def _read_bytes(self, subcon: BytesField, target: str) -> None:
        length = self._read_length(subcon)
        with self.block(f"if {length} >= 0:"):
            self.emit(f"q = p + {length}")
            self.emit(f"{target} = view[p:q]" if subcon.is_records else f"{target} = bytes(b[p:q])")
            self.emit("p = q")
        self._emit_null_branch(subcon, target)

    def _read_array(self, subcon: ArrayField, target: str) -> None:
        count = self._read_length(subcon)
        with self.block(f"if {count} > 0:"):
            self._charge(f"{count} if {count} <= n - p else 0")
            with self.block(f"if {count} > n - p or {count} > {MAX_ARRAY_LENGTH}:"):
                self.emit(f"raise ProtocolError(f'{target}: invalid array length {{{count}}}, {{n - p}} bytes left')")
            self._read_elements(subcon.element, count, target)
        with self.block(f"elif {count} == 0:"):
            self.emit(f"{target} = []")
        self._emit_null_branch(subcon, target)

    def _charge(self, count: str) -> None:
        self.emit(f"budget -= {count}")
        with self.block("if budget < 0:"):
            self.emit("raise MessageTooLarge('too many elements')")

    def _read_elements(self, element: Any, count: str, target: str) -> None:
        if isinstance(element, FormatField):
            size = element.length
            self.emit(f"{target} = list(unpack_from(f'>{{{count}}}{_fixed_format_code(element)}', b, p))")
            self.emit(f"p += {size} * {count}")
            return
        items, item = self.new_name("items"), self.new_name("item")
        self.emit(f"{target} = {items} = []")
        with self.block(f"for _ in range({count}):"):
            self.read(element, item)
            self.emit(f"{items}.append({item})")

    def _read_nullable_struct(self, subcon: NullableStruct, target: str) -> None:
        presence = self.new_name("l")
        self.queue_fixed_read("B", presence)
        with self.block(f"if {presence}:" if subcon.is_tagged else f"if {presence} < 128:"):
            self._read_struct(subcon.struct, target)
        with self.block("else:"):
            self.emit(f"{target} = None")

    def _read_struct(self, struct: MessageStruct, target: str) -> None:
        instance = self._emit_new_instance(struct.message_type, target)
        for subcon in struct.subcon.subcons:
            if not isinstance(subcon.subcon, TaggedSection):
                self.read(subcon.subcon, f"{instance}.{subcon.name}")
        fields_in_version = set(struct.untagged_field_names)
        if struct.tagged is not None:
            fields_in_version.update(field.name for field in struct.tagged.fields)
            self._read_tagged_section(struct.tagged, instance)
        for name, spec in field_specs(struct.message_type).items():
            if name not in fields_in_version:
                self._emit_default_assignment(f"{instance}.{name}", spec.make_default())

    def _emit_new_instance(self, message_type: type, target: str) -> str:
        cls = self.new_name(message_type.__name__, message_type)
        if target.isidentifier():
            self.emit(f"{target} = new({cls})")
            return target
        instance = self.new_name("o")
        self.emit(f"{target} = {instance} = new({cls})")
        return instance

    def _emit_default_assignment(self, target: str, default: Any) -> None:
        if default is None or isinstance(default, (int, float, str, bytes, list)):
            self.emit(f"{target} = {default!r}")
            return
        instance = self._emit_new_instance(type(default), target)
        for name, spec in field_specs(type(default)).items():
            self._emit_default_assignment(f"{instance}.{name}", spec.make_default())

    def _read_tagged_section(self, section: TaggedSection, instance: str) -> None:
        count = self.new_name("t")
        self.queue_fixed_read("B", count)
        for field in section.fields:
            self._emit_default_assignment(f"{instance}.{field.name}", field.make_default())
        with self.block(f"if {count}:"):
            found, after, tag, end = map(self.new_name, ("found", "after", "tag", "end"))
            self.emit(f"{found}, {after} = read_tags(b, p - 1, n)")
            self._charge(f"len({found})")
            if section.fields:
                with self.block(f"for {tag}, p, {end} in {found}:"):
                    self._read_known_tags(section, instance, tag, end)
            self.emit(f"p = {after}")

    def _read_known_tags(self, section: TaggedSection, instance: str, tag: str, end: str) -> None:
        for index, field in enumerate(section.fields):
            with self.block(f"{'elif' if index else 'if'} {tag} == {field.tag}:"):
                self.read(field.subcon, f"{instance}.{field.name}")
                with self.block(f"if p != {end}:"):
                    self.emit(f"raise ProtocolError('{instance}.{field.name}: tagged field size mismatch')")


def compile_decoder(struct: MessageStruct) -> Any:
    """Generate `decode(b, p, n, view, budget)`, in which `view` is a memoryview of the buffer."""
    generator = _DecoderGenerator()
    generator.read(struct, "message")
    with generator.block("if p > n:"):
        generator.emit("raise ProtocolError('truncated message')")
    generator.emit("return message")
    text = "def decode(b, p, n, view, budget):\n" + "\n".join(generator.lines) + "\n"
    exec(compile(text, f"<decoder of {struct.message_type.__name__}>", "exec"), generator.scope)
    return generator.scope["decode"]


def encode_compact_string_length(length: int) -> bytes:
    """Encode and bounds-check the length prefix of a compact string."""
    if length > MAX_STRING_BYTES:
        raise ValueError(f"string of {length} bytes is too long")
    return encode_uvarint(length + 1)


def encode_compact_length(length: int) -> bytes:
    """Encode the length prefix of a compact array or bytes field."""
    return encode_uvarint(length + 1)


def encode_tagged_fields(fields: list[tuple[int, bytes]]) -> bytes:
    """Encode a tagged field section from (tag, payload) pairs sorted by tag."""
    parts = [encode_uvarint(len(fields))]
    for tag, payload in fields:
        parts += (encode_uvarint(tag), encode_uvarint(len(payload)), payload)
    return b"".join(parts)


class _EncoderGenerator(_SourceGenerator):
    """Builds the source code of one encoder and its tagged field helpers."""

    def __init__(self, *, is_incremental: bool) -> None:
        super().__init__(
            BYTES_LIKE=BYTES_LIKE,
            ConstantArray=ConstantArray,
            EncodedArray=EncodedArray,
            pack=pack,
            encode_compact_length=encode_compact_length,
            encode_compact_string_length=encode_compact_string_length,
            encode_tagged_fields=encode_tagged_fields,
            count_error=_count_error,
        )
        self._is_incremental = is_incremental
        self._topic = self._group_id = "''"  # expressions for the resources that the enclosing structs name
        self.tag_encoder_sources: list[str] = []

    @contextmanager
    def block(self, header: str) -> Iterator[None]:
        """Emit an indented block, flushing its own writes on exit. Earlier writes remain pending."""
        self.emit(header)
        outer_pending, self._pending_fixed_fields = self._pending_fixed_fields, []
        self._depth += 1
        yield
        assert not (outer_pending and self._pending_fixed_fields), (
            "writes inside the block would precede earlier pending writes"
        )
        self.flush()
        self._depth -= 1
        self._pending_fixed_fields = outer_pending

    def queue_fixed_write(self, format_code: str, expression: str) -> None:
        """Queue a fixed-size write so that it can be merged with adjacent ones."""
        self._pending_fixed_fields.append((format_code, expression))

    def flush(self) -> None:
        """Emit the pending fixed-size writes as one call."""
        pending, self._pending_fixed_fields = self._pending_fixed_fields, []
        self._emit_pack(pending)

    def _emit_pack(self, pending: list[tuple[str, str]]) -> None:
        if not pending:
            return
        if [format_code for format_code, _ in pending] == ["B"]:
            self.emit(f"out.append({pending[0][1]})")
            return
        packer = self.new_name("pack", Struct(">" + "".join(format_code for format_code, _ in pending)).pack)
        self.emit(f"out += {packer}({', '.join(expression for _, expression in pending)})")

    def write(self, subcon: Any, value: str) -> None:
        """Emit code that encodes `value`, which must be an expression without side effects."""
        format_code = _fixed_format_code(subcon)
        if format_code is not None:
            self.queue_fixed_write(format_code, value)
        elif isinstance(subcon, StringField):
            self._write_string(subcon, value)
        elif isinstance(subcon, BytesField):
            self._write_bytes(subcon, value)
        elif isinstance(subcon, ArrayField):
            self._write_array(subcon, value)
        elif isinstance(subcon, NullableStruct):
            self._write_nullable_struct(subcon, value)
        else:
            assert isinstance(subcon, MessageStruct), subcon
            self._write_struct(subcon, value)

    def _write_length(self, subcon: Any, length: str, multibyte_function: str = "encode_compact_length") -> None:
        """Emit the pending writes followed by a length prefix (-1 for null)."""
        if not subcon.compact:
            self.queue_fixed_write("h" if isinstance(subcon, StringField) else "i", length)
            self.flush()
            return
        pending, self._pending_fixed_fields = self._pending_fixed_fields, []
        with self.block(f"if {length} < 127:"):
            self._emit_pack([*pending, ("B", f"{length} + 1")])
        with self.block("else:"):
            self._emit_pack(pending)
            self.emit(f"out += {multibyte_function}({length})")

    def _write_string(self, subcon: StringField, value: str) -> None:
        data, length = self.new_name("s"), self.new_name("l")
        if subcon.nullable:
            self.emit(f"{data} = {value}")
            with self.block(f"if {data} is None:"):
                self.emit(f"{data} = b''")
                self.emit(f"{length} = -1")
            with self.block("else:"):
                self.emit(f"{data} = {data}.encode()")
                self.emit(f"{length} = len({data})")
        else:
            self.emit(f"{data} = {value}.encode()")
            self.emit(f"{length} = len({data})")
        self._write_length(subcon, length, "encode_compact_string_length")
        self.emit(f"out += {data}")

    def _bind_value_and_write_length(self, subcon: Any, value: str) -> tuple[str, str]:
        """Emit code that stores a value and its length in variables, and then writes the length prefix.

        Returns:
            The names of the value variable and the length variable.
        """
        data, length = self.new_name("v"), self.new_name("l")
        self.emit(f"{data} = {value}")
        self.emit(f"{length} = len({data})" + (f" if {data} is not None else -1" if subcon.nullable else ""))
        self._write_length(subcon, length)
        return data, length

    def _write_bytes(self, subcon: BytesField, value: str) -> None:
        data, length = self._bind_value_and_write_length(subcon, value)
        with self.block(f"if {length} > 0:"):
            if not subcon.is_records:
                self.emit(f"out += {data}")
                return
            with self.block(f"if isinstance({data}, BYTES_LIKE):"):
                self.emit(f"out += {data}")
            with self.block("else:"):
                self.emit("chunks.append(out)")
                self.emit(f"chunks.append({data})")
                self.emit("out = bytearray()")

    def _write_array(self, subcon: ArrayField, value: str) -> None:
        items, length = self._bind_value_and_write_length(subcon, value)
        format_code = _fixed_format_code(subcon.element)
        with self.block(f"if {length} > 0:"):
            if format_code is not None and len(format_code) == 1:
                self.emit(f"out += pack(f'>{{{length}}}{format_code}', *{items})")
                return
            if not self._is_incremental:
                self._write_elements(subcon.element, items)
                return
            encoder, start = self.new_name("encoder", object()), self.new_name("start")
            with self.block(f"if type({items}) is ConstantArray and {items}.encoder is {encoder}:"):
                self.emit(f"out += {items}.encoded")
            with self.block("else:"):
                self.emit(f"{start} = len(out)")
                self._write_elements(subcon.element, items)
                with self.block(f"if type({items}) is ConstantArray:"):
                    self.emit(f"{items}.encoder, {items}.encoded = {encoder}, bytes(out[{start}:])")

    def _write_elements(self, element: Any, items: str) -> None:
        item = self.new_name("item")
        with self.block(f"if type({items}) is EncodedArray:"), self.block(f"for {item} in {items}.encode():"):
            self.emit(f"out += {item}")
            if self._is_incremental:
                self.emit("yield")
        with self.block("else:"), self.block(f"for {item} in {items}:"):
            self.write(element, item)
            if self._is_incremental:
                self.emit("yield")

    def _write_nullable_struct(self, subcon: NullableStruct, value: str) -> None:
        struct = self.new_name("o")
        self.emit(f"{struct} = {value}")
        self.queue_fixed_write("b", f"{0 if subcon.is_tagged else -1} if {struct} is None else 1")
        self.flush()
        with self.block(f"if {struct} is not None:"):
            self._write_struct(subcon.struct, struct)

    def _write_struct(self, struct: MessageStruct, value: str) -> None:
        if not value.isidentifier():
            instance = self.new_name("o")
            self.emit(f"{instance} = {value}")
            value = instance
        outer_resources, specs = (self._topic, self._group_id), field_specs(struct.message_type)
        self._topic = " or ".join(f"{value}.{name}" for name in TOPIC_FIELDS if name in specs) or self._topic
        self._group_id = f"{value}.group_id" if "group_id" in specs else self._group_id
        for name in ERROR_FIELDS:
            if self._is_incremental and name in specs:
                code = f"{value}.{name}"
                self.emit(f"if {code}: count_error(codes, samples, {code}, {self._topic}, {self._group_id})")
        for subcon in struct.subcon.subcons:
            field = f"{value}.{subcon.name}"
            if subcon.name.endswith("error_message"):
                # A message may quote a client's string of maximum length. A character takes at most four bytes.
                field = f"({field} and {field}[:{MAX_STRING_BYTES // 4}])"
            if not isinstance(subcon.subcon, TaggedSection):
                self.write(subcon.subcon, field)
        if struct.tagged is not None:
            self._write_tagged_section(struct.tagged, value)
        self._topic, self._group_id = outer_resources

    def _write_tagged_section(self, section: TaggedSection, instance: str) -> None:
        if not section.fields:
            self.queue_fixed_write("B", "0")
            return
        tags = []
        for field in section.fields:
            value = self.new_name("v")
            self.emit(f"{value} = {instance}.{field.name}")
            tags.append((field, value, _non_default_condition(value, field.subcon, field.make_default())))
        pending, self._pending_fixed_fields = self._pending_fixed_fields, []
        with self.block(f"if {' or '.join(condition for _, _, condition in tags)}:"):
            self._emit_pack(pending)
            self.emit("tags = []")
            for field, value, condition in tags:
                with self.block(f"if {condition}:"):
                    self.emit(f"tags.append(({field.tag}, {self._emit_tag_encoder(field)}({value})))")
            self.emit("out += encode_tagged_fields(tags)")
        with self.block("else:"):
            self._emit_pack([*pending, ("B", "0")])

    def _emit_tag_encoder(self, field: TaggedField) -> str:
        """Emit a function that encodes one tagged field's payload and return its name."""
        name = self.new_name("tag")
        saved = self.lines, self._depth, self._pending_fixed_fields, self._is_incremental
        self.lines, self._depth, self._pending_fixed_fields, self._is_incremental = [], 1, [], False
        self.write(field.subcon, "value")
        self.flush()
        body = "\n".join(self.lines)
        self.tag_encoder_sources.append(f"def {name}(value):\n    out = bytearray()\n{body}\n    return out\n")
        self.lines, self._depth, self._pending_fixed_fields, self._is_incremental = saved
        return name


def _count_error(
    codes: dict[int, int], samples: ErrorSamples, code: int, topic: str | bytes | None, group_id: str
) -> None:
    codes[code] = codes.get(code, 0) + 1
    if len(samples) < MAX_ERROR_SAMPLES:
        samples[code, topic or "", group_id] = None


def _non_default_condition(value: str, subcon: Any, default: Any) -> str:
    """Return an expression that is true if the value differs from its default in this version."""
    if default is None:
        return f"{value} is not None"
    if isinstance(subcon, NullableStruct):
        return f"({value} is None or {_non_default_condition(value, subcon.struct, default)})"
    if not isinstance(subcon, MessageStruct):
        return f"{value} != {default!r}"
    subcons = {
        entry.name: entry.subcon for entry in subcon.subcon.subcons if not isinstance(entry.subcon, TaggedSection)
    }
    if subcon.tagged is not None:
        subcons |= {field.name: field.subcon for field in subcon.tagged.fields}
    specs = field_specs(subcon.message_type)
    parts = [
        _non_default_condition(f"{value}.{name}", nested, specs[name].make_default())
        for name, nested in subcons.items()
    ]
    return f"({' or '.join(parts)})"


def compile_encoder(struct: MessageStruct, *, is_incremental: bool = False) -> Any:
    """Generate `encode(message, out, chunks)`, which appends the encoded message to the bytearray `out`.

    At each Blob, the encoder appends the current bytearray and the Blob to `chunks` and starts a new bytearray. It
    returns the final bytearray, which is not in `chunks`.

    An incremental encoder is a generator `encode(message, out, codes, samples)` that yields after each array element
    other than a number. It counts error codes in `codes`, adds errors to `samples`, and does not support Blobs.
    It stores the encoding of a ConstantArray in that array, and copies it in one step the next time.
    """
    generator = _EncoderGenerator(is_incremental=is_incremental)
    generator.write(struct, "message")
    generator.flush()
    body = "\n".join(generator.lines)
    parameter, end = ("codes, samples", "yield") if is_incremental else ("chunks", "return out")
    text = "\n".join([*generator.tag_encoder_sources, f"def encode(message, out, {parameter}):\n{body}\n    {end}\n"])
    exec(compile(text, f"<encoder of {struct.message_type.__name__}>", "exec"), generator.scope)
    return generator.scope["encode"]
