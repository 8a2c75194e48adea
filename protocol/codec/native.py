"""Rewrites a module of message declarations into the source code that mypyc compiles. Only setup.py uses it.

Each declaration becomes a plain class with typed attributes, which compiled handlers create and read without the
interpreter. The module also gets the codecs that the broker needs: decoders for requests, encoders for responses, and
both for stored records.

Unlike a declared class, a native class checks the types of its fields, and stores an IntEnum as an int.
"""

import ast
import sys
from importlib import import_module
from pathlib import Path  # noqa: TID251 - runs only at build time
from typing import Any

from odradek.protocol.codec.compiler import IMPORTS, DecoderGenerator, EncoderGenerator, default_expression
from odradek.protocol.codec.primitives import RECORDS, ArrayType
from odradek.protocol.codec.schema import field_specs, nested_types

_PRELUDE = f"""
from __future__ import annotations
from typing import TYPE_CHECKING, Any, ClassVar, Final
from odradek.protocol.codec.schema import declare_native, messages_equal
{IMPORTS}
if TYPE_CHECKING:
    from mypy_extensions import i64

ABSENT: Final[Any] = object()

class NativeMessage:
    __dataclass_fields__: ClassVar[dict[str, Any]]

    def __eq__(self, other: object) -> Any:  # without it, compiled code would compare identities
        return messages_equal(self, other)
"""


def rewrite_module(name: str, source: str) -> str:
    """Return the native form of a module, which must be importable."""
    body, module = ast.parse(source).body, import_module(name)
    structs = [getattr(module, node.name) for node in body if isinstance(node, ast.ClassDef)]
    messages = [struct for struct in structs if hasattr(struct, "MIN_VERSION")]
    in_responses = {each for root in messages if root.__name__.endswith("Response") for each in nested_types(root)}
    imported = {each for root in messages for each in nested_types(root) if isinstance(each, type)} - set(structs)
    parts = [_PRELUDE, *sorted(f"from {struct.__module__} import {struct.__name__}" for struct in imported)]
    for node in body:
        if isinstance(node, ast.ClassDef):
            struct = getattr(module, node.name)
            parts += _rewrite_class(node, struct, allows_lazy_arrays=struct in in_responses)
        else:
            parts.append(ast.unparse(node))
    return "\n".join([*parts, *_generate_codecs(messages), ""])


def _rewrite_class(node: ast.ClassDef, struct: type, *, allows_lazy_arrays: bool) -> list[str]:
    specs = field_specs(struct)
    members, parameters, assignments, declarations = [], [], [], []
    for statement in node.body:
        if not (isinstance(statement, ast.AnnAssign) and statement.value and ast.unparse(statement.target) in specs):
            members.append(f"    {ast.unparse(statement)}")
            continue
        name, annotation = ast.unparse(statement.target), ast.unparse(statement.annotation)
        codec, default, value = specs[name].codec, default_expression(specs[name]), name
        if codec is RECORDS or (isinstance(codec, ArrayType) and allows_lazy_arrays):
            annotation = "Any"
        if isinstance(codec, ArrayType | type):  # a mutable default is created per instance
            parameters.append(f"{name}: Any = ABSENT")
            value = f"{default} if {name} is ABSENT else {name}"
        else:
            parameters.append(f"{name}: {annotation} = {default}")
        assignments.append(f"        self.{name}: {annotation} = {value}")
        declarations.append(f"{name}={ast.unparse(statement.value)}")
    return [
        f"class {node.name}(NativeMessage):",
        *members,
        f"    def __init__(self, {', '.join(parameters)}) -> None:",
        *assignments,
        f"declare_native({node.name}, {', '.join(declarations)})",
    ]


def _generate_codecs(messages: list[Any]) -> list[str]:
    constants: dict[str, str] = {}
    functions = []
    for message in messages:
        start, stop, flexible = message.MIN_VERSION, message.MAX_VERSION + 1, message.FLEXIBLE_SINCE
        for versions in filter(None, (range(start, min(flexible, stop)), range(max(flexible, start), stop))):
            for generator_class, unneeded in ((DecoderGenerator, "Response"), (EncoderGenerator, "Request")):
                if not message.__name__.endswith(unneeded):
                    generator = generator_class(message, versions, is_native=True)
                    functions.append(generator.generate())
                    constants |= generator.constants
    return [*(f"{name}: Final[Any] = {value}" for name, value in constants.items()), *functions]


if __name__ == "__main__":  # the arguments are a directory with copies of the sources, and the modules to rewrite there
    for module_name in sys.argv[2:]:
        path = Path(sys.argv[1], *module_name.split(".")).with_suffix(".py")
        path.write_bytes(rewrite_module(module_name, path.read_bytes().decode()).encode())
