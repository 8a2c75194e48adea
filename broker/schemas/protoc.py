"""Runs the Protobuf compiler of grpcio-tools inside a schema process.

All input and output is in memory files, so a killed process leaves nothing behind. Imports are resolved from a
descriptor set and never from a directory, so a name that a client chose is never used as a path.
"""

# ruff: noqa: TID251 - runs only in the schema process

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet, FileOptions
from google.type import date_pb2  # type: ignore[import-untyped]
from grpc_tools import protoc

from odradek._platform import memory_file
from odradek.broker.schemas.formats.model import InvalidSchema
from odradek.broker.schemas.formats.protobuf_dialect import (
    DESCRIPTOR_FILE,
    UNCHECKED_FEATURES,
    define_unchecked_features,
)

_STDERR = 2
_IRRELEVANT_LINE = re.compile(r": warning: |^WARNING|^W0000|^default_*\.importer")

_CONFLUENT_FILES = {
    "confluent/meta.proto": """
        package confluent;
        import "google/protobuf/descriptor.proto";
        message Meta {
          string doc = 1; map<string, string> params = 2; repeated string tags = 3; repeated Rule rules = 4;
        }
        message Rule { string name = 1; string doc = 2; string expr = 3; string sql = 4; }
        extend google.protobuf.FileOptions { Meta file_meta = 1088; }
        extend google.protobuf.MessageOptions { Meta message_meta = 1088; }
        extend google.protobuf.FieldOptions { Meta field_meta = 1088; }
        extend google.protobuf.EnumOptions { Meta enum_meta = 1088; }
        extend google.protobuf.EnumValueOptions { Meta enum_value_meta = 1088; }
    """,
    "confluent/type/decimal.proto": """
        package confluent.type;
        message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }
    """,
    "confluent/type/variant.proto": "package confluent.type; message Variant { bytes metadata = 1; bytes value = 2; }",
    "confluent/types/decimal.proto": 'import public "confluent/type/decimal.proto";',  # older Python clients
}


def run_protoc(
    source: str | FileDescriptorProto, references: Mapping[str, FileDescriptorProto]
) -> list[FileDescriptorProto]:
    """Validate a file and resolve its names. Not thread-safe, because it redirects the standard error stream.

    Args:
        source: The text of a .proto file, or a descriptor, whose name is overwritten.
        references: The files that it may import, by name. They take precedence over the built-in files.

    Returns:
        The files that it imports directly or indirectly, each after its own imports, and then the file itself.

    Raises:
        InvalidSchema: protoc rejected the file. The message has one line per error.
    """
    return _compile(source, references, _load_built_in_files())


@cache
def _load_built_in_files() -> dict[str, FileDescriptorProto]:
    """Compile the files that clients import without a reference."""
    arguments = []
    for prefix, directory in (
        ("google/protobuf", Path(protoc.__file__).parent / "_proto/google/protobuf"),
        ("google/type", Path(date_pb2.__file__).parent),
    ):
        arguments += [f"--proto_path={prefix}={directory}", *map(str, directory.rglob("*.proto"))]
    files = {file.name: file for file in _run(*arguments)}
    define_unchecked_features(files[DESCRIPTOR_FILE])
    for name, text in _CONFLUENT_FILES.items():
        files[name] = _compile(f'syntax = "proto3"; {text}', files)[-1]
        files[name].name = name
    return files


def _compile(
    source: str | FileDescriptorProto, *libraries: Mapping[str, FileDescriptorProto]
) -> list[FileDescriptorProto]:
    """Compile with one descriptor set per library, because a set cannot define a symbol twice, even if it is unused."""
    name = "default"
    while any(name in library or f"{name}.importer" in library for library in libraries):
        name += "_"
    if not isinstance(source, str):
        source.name = name
        libraries = ({name: source}, *libraries)
    # protoc aborts on a malformed option value in a file on its command line, but not in an import.
    importer = FileDescriptorProto(name=f"{name}.importer", dependency=[name])
    importer.options.optimize_for = FileOptions.LITE_RUNTIME  # only such a file can import all others
    if isinstance(source, str) and UNCHECKED_FEATURES in source:
        importer.dependency.insert(0, DESCRIPTOR_FILE)
    libraries = ({importer.name: importer}, *libraries)
    with ExitStack() as stack:
        sets = (FileDescriptorSet(file=library.values()).SerializeToString() for library in libraries)
        imports = "--descriptor_set_in=" + ":".join(stack.enter_context(memory_file(each)) for each in sets)
        if not isinstance(source, str):
            return _run(imports, importer.name)[:-1]
        path = stack.enter_context(memory_file(source.encode()))
        try:
            return _run(imports, f"--proto_path={name}={path}", importer.name)[:-1]
        except InvalidSchema as error:
            raise InvalidSchema(str(error).replace(f"{path}: ", "").replace(f"{path}:", "line ")) from None


def _run(*arguments: str) -> list[FileDescriptorProto]:
    with memory_file(b"") as output, memory_file(b"") as log:
        with _redirect_stderr(log):
            status = protoc.main(["protoc", "--include_imports", "--retain_options", f"-o{output}", *arguments])
        if status != 0:
            lines = Path(log).read_bytes().decode(errors="replace").splitlines()
            errors = [line for line in lines if not _IRRELEVANT_LINE.search(line)]
            raise InvalidSchema("\n".join(errors or lines))
        return list(FileDescriptorSet.FromString(Path(output).read_bytes()).file)


@contextmanager
def _redirect_stderr(path: str) -> Iterator[None]:
    with Path(path).open("wb") as target, os.fdopen(os.dup(_STDERR), "wb") as original:
        os.dup2(target.fileno(), _STDERR)
        try:
            yield
        finally:
            os.dup2(original.fileno(), _STDERR)
