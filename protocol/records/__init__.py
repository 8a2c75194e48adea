"""Record batch parsing, validation, building and compression."""

Buffer = bytes | bytearray | memoryview
