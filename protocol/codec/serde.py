"""Message encoding and decoding.

`compiler.py` generates the codec for each message type and version on first use, unless the build has compiled it
(`native.py`). Tests compare it with the reference implementation in `interpreter.py`.

A Blob is record data that is not in memory, such as a region of a segment file. It is passed through without being
read.
"""

import sys
from collections.abc import Iterator
from struct import error as StructError
from typing import Any, Final, TypeVar

from odradek.protocol.codec.compiler import IMPORTS, DecoderGenerator, EncoderGenerator, Generator, function_name
from odradek.protocol.codec.primitives import BYTES_PER_ELEMENT, RECORDS, UNLIMITED_ELEMENTS, Blob
from odradek.protocol.codec.schema import nested_types
from odradek.protocol.codec.writer import STEP_BYTES, Encoder, Writer
from odradek.protocol.errors import MessageTooLarge, ProtocolError

M = TypeVar("M")


class Decoder:
    """Decodes one version of a message type."""

    def __init__(self, message_type: type, version: int) -> None:
        self._function = _load(DecoderGenerator, message_type, version)
        self._name = message_type.__name__
        self._version = version
        self._has_records = RECORDS in nested_types(message_type)

    def decode(self, data: memoryview, position: int, max_elements: int) -> Any:
        """Decode the message at `position` in a buffer. See the function `decode`."""
        max_bytes = max_elements * BYTES_PER_ELEMENT
        is_clipped = len(data) - position > max_bytes and not self._has_records
        if is_clipped:
            data = data[: position + max_bytes]
        try:
            return self._function(data, position, max_elements, self._version)
        except (IndexError, StructError, UnicodeDecodeError, ProtocolError) as error:
            if is_clipped:
                raise MessageTooLarge(f"more than {max_bytes} bytes") from None
            if isinstance(error, MessageTooLarge):
                raise
            raise ProtocolError(f"malformed {self._name} v{self._version}: {error}") from error


_decoders: Final[dict[tuple[type, int], Decoder]] = {}
_encoders: Final[dict[tuple[type, int], Encoder]] = {}


def get_decoder(message_type: type, version: int) -> Decoder:
    """Return the cached decoder for a message version, or raise ValueError if there is no such version."""
    decoder = _decoders.get((message_type, version))
    if decoder is None:
        decoder = _decoders[message_type, version] = Decoder(message_type, version)
    return decoder


def get_encoder(message_type: type, version: int) -> Encoder:
    """Return the cached encoder for a message version, or raise ValueError if there is no such version."""
    encoder = _encoders.get((message_type, version))
    if encoder is None:
        encoder = _encoders[message_type, version] = _load(EncoderGenerator, message_type, version)
    return encoder


def _load(generator_class: type[Generator], message_type: Any, version: int) -> Any:
    """Return a function from the message's compiled module, or else generate it."""
    if not message_type.MIN_VERSION <= version <= message_type.MAX_VERSION:
        raise ValueError(f"{message_type.__name__} has no version {version}")
    name = function_name(generator_class.VERB, message_type, version)
    if compiled := getattr(sys.modules.get(message_type.__module__), name, None):
        return compiled
    generator = generator_class(message_type, range(version, version + 1))
    functions = generator.generate()
    constants = [f"{constant} = {value}" for constant, value in generator.constants.items()]
    source = "\n".join(["from __future__ import annotations", IMPORTS, *constants, functions])
    scope: dict[str, Any] = {each.__name__: each for each in nested_types(message_type) if isinstance(each, type)}
    exec(compile(source, f"<{name}>", "exec"), scope)
    return scope[name]


def decode(
    message_type: type[M],
    version: int,
    data: bytes | bytearray | memoryview,
    pos: int = 0,
    max_elements: int = UNLIMITED_ELEMENTS,
) -> M:
    """Decode a message, ignoring any trailing bytes.

    Args:
        message_type: A class declared with @message.
        max_elements: Limit on array elements and tagged fields. Data other than records is limited to
            BYTES_PER_ELEMENT times as much.

    Returns:
        The message. Bytes fields are copies; records fields are memoryviews of `data`.

    Raises:
        MessageTooLarge: The message exceeds the limit, or `data` does and is malformed.
        ProtocolError: The data is malformed.
        ValueError: The message type has no such version.
    """
    message: M = get_decoder(message_type, version).decode(memoryview(data), pos, max_elements)
    return message


def encode(message: Any, version: int, prefix: bytes = b"") -> list[bytes | bytearray | Blob]:
    """Encode a message as a list of chunks.

    Args:
        prefix: Bytes to put at the start of the first chunk, such as a header.

    Returns:
        Chunks in wire order. A Blob in a records field is passed through as a separate chunk.
    """
    writer = Writer(bytearray(prefix))
    get_encoder(type(message), version)(writer, message, version, "", "")
    writer.end_step()
    return writer.buffers


def encode_bytes(message: Any, version: int) -> bytes:
    """Encode a message as a single bytes object.

    Args:
        message: Message to encode. It must not contain a Blob.

    Returns:
        The message body, without a size prefix or header.
    """
    writer = Writer(bytearray())
    get_encoder(type(message), version)(writer, message, version, "", "")
    assert not writer.buffers, "a message that contains a Blob cannot be encoded as bytes"
    return bytes(writer.out)


def encode_incrementally(message: Any, version: int, out: bytearray, error_counts: dict[int, int]) -> Iterator[None]:
    """Encode a message in small steps, between which the caller can check the time and the size.

    Args:
        message: Message to encode. It must not contain a Blob.
        out: Receives the encoding.
        error_counts: Incremented for each non-zero error code in the message.
    """
    writer = Writer(out, STEP_BYTES, error_counts)
    get_encoder(type(message), version)(writer, message, version, "", "")
    writer.end_step()
    while not writer.is_complete:
        yield
        writer.step()
