"""Loads the performance-critical modules that mypyc has compiled (docs/design/adr/0012-mypyc-compilation.md).

setup.py builds the modules in `MODULES` into odradek/_native, together with a file named `stamp` that holds the hashes
of the build's inputs: the source of each compiled module, and the interface of each module that they depend on (see
`extract_interface`). The compiled modules are used only if these hashes match, so an edit always takes effect. Compiled
modules call each other directly, so either all of them are loaded or none. ODRADEK_PURE=1 selects the Python sources.

A module of message declarations is rewritten before it is compiled (protocol/codec/native.py), so the source of the
generator is an input too.

In addition to passing `mypy --strict`, a compiled module must not:

- bind two exception types to the same `except ... as` name in one function;
- rely on `raise ... from`, which sets only `__context__` and not `__cause__`;
- rely on a generator expression being lazy, because it is evaluated like a list comprehension;
- define a nested function on a request path, because it forms a reference cycle, which a lambda does not;
- have a side effect in the bounds of a slice, which may be evaluated twice;
- subclass a built-in type other than Exception, or assign undeclared attributes;
- test an attribute for None in the function that set it to None (mypyc assumes that no call in between changes it);
- run a long loop in an executor without I/O or calls to uncompiled code, because it would keep the GIL throughout;
- let `i64` arithmetic leave the int64 range, where compiled code wraps and Python does not. `int + i64` is an `i64`, so
  assign an unbounded value, such as a timestamp delta, to a variable declared as `int` first.

Other modules can subclass a compiled class only with this module's `@mypyc_attr(allow_interpreted_subclasses=True)`.

Import `i64` from mypy_extensions under TYPE_CHECKING only, because that package is not a runtime dependency.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Mapping, Sequence
from functools import cache
from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import source_hash, spec_from_file_location
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr as mypyc_attr
else:

    def mypyc_attr(**attributes):
        """Return a decorator that does nothing, because mypyc applies the attributes at build time."""
        return lambda cls: cls


MODULES = (
    "odradek.broker.api.dispatcher",
    "odradek.broker.api.fetch.handler",
    "odradek.broker.api.fetch.list_offsets",
    "odradek.broker.api.fetch.results",
    "odradek.broker.api.fetch.sessions",
    "odradek.broker.api.groups.classic",
    "odradek.broker.api.groups.consumer",
    "odradek.broker.api.groups.find_coordinator",
    "odradek.broker.api.groups.offsets",
    "odradek.broker.api.handler_runner",
    "odradek.broker.api.produce.append",
    "odradek.broker.api.produce.delayed",
    "odradek.broker.api.produce.handler",
    "odradek.broker.api.produce.schema_id_cache",
    "odradek.broker.api.produce.schema_validation",
    "odradek.broker.api.produce.transactions",
    "odradek.broker.api.produce.validation",
    "odradek.broker.api.transactions.producer",
    "odradek.broker.coordinator.group.classic.group",
    "odradek.broker.coordinator.group.commits",
    "odradek.broker.coordinator.group.consumer.group",
    "odradek.broker.coordinator.group.consumer.heartbeat",
    "odradek.broker.coordinator.group.consumer.limits",
    "odradek.broker.coordinator.group.consumer.membership",
    "odradek.broker.coordinator.group.consumer.requests",
    "odradek.broker.coordinator.group.consumer.timers",
    "odradek.broker.coordinator.group.coordinator",
    "odradek.broker.coordinator.group.limits",
    "odradek.broker.coordinator.group.offsets",
    "odradek.broker.coordinator.group.records",
    "odradek.broker.coordinator.group.shard",
    "odradek.broker.coordinator.group.streams.requests",
    "odradek.broker.coordinator.group.streams.tasks",
    "odradek.broker.coordinator.runtime.base",
    "odradek.broker.coordinator.runtime.budget",
    "odradek.broker.coordinator.runtime.context",
    "odradek.broker.coordinator.runtime.interfaces",
    "odradek.broker.coordinator.runtime.internal_topics",
    "odradek.broker.coordinator.runtime.loader",
    "odradek.broker.coordinator.runtime.metrics",
    "odradek.broker.coordinator.runtime.runtime",
    "odradek.broker.coordinator.runtime.timers",
    "odradek.broker.coordinator.runtime.writer",
    "odradek.broker.coordinator.transaction.coordinator",
    "odradek.broker.coordinator.transaction.memory",
    "odradek.broker.coordinator.transaction.producer_ids",
    "odradek.broker.coordinator.transaction.records",
    "odradek.broker.coordinator.transaction.rules",
    "odradek.broker.coordinator.transaction.shard",
    "odradek.broker.coordinator.transaction.state",
    "odradek.broker.mirror.fetch_loop",
    "odradek.broker.mirror.fetch_session",
    "odradek.broker.mirror.fetcher",
    "odradek.broker.mirror.log",
    "odradek.broker.mirror.partition",
    "odradek.broker.network.connection",
    "odradek.broker.network.flow_control",
    "odradek.broker.network.framing",
    "odradek.broker.network.memory",
    "odradek.broker.network.pipeline",
    "odradek.broker.network.route",
    "odradek.broker.network.run_queue",
    "odradek.broker.network.send_batch",
    "odradek.broker.network.send_queue",
    "odradek.broker.partition.acknowledgement",
    "odradek.broker.partition.admission",
    "odradek.broker.partition.fetch_positions",
    "odradek.broker.partition.internal_log",
    "odradek.broker.partition.journal",
    "odradek.broker.partition.manager",
    "odradek.broker.partition.partition",
    "odradek.broker.partition.purgatory",
    "odradek.broker.partition.single_node",
    "odradek.broker.partition.transactions",
    "odradek.broker.quota.rates",
    "odradek.broker.runtime.instruments",
    "odradek.broker.runtime.resource_limit",
    "odradek.broker.runtime.round_robin",
    "odradek.broker.runtime.slicing",
    "odradek.broker.runtime.tasks",
    "odradek.broker.runtime.waiting",
    "odradek.broker.security.authorizer",
    "odradek.protocol.api_codec",
    "odradek.protocol.codec.reader",
    "odradek.protocol.codec.serde",
    "odradek.protocol.codec.writer",
    "odradek.protocol.headers",
    "odradek.protocol.messages.add_offsets_to_txn",
    "odradek.protocol.messages.add_partitions_to_txn",
    "odradek.protocol.messages.consumer_group_heartbeat",
    "odradek.protocol.messages.end_txn",
    "odradek.protocol.messages.fetch",
    "odradek.protocol.messages.find_coordinator",
    "odradek.protocol.messages.heartbeat",
    "odradek.protocol.messages.init_producer_id",
    "odradek.protocol.messages.list_offsets",
    "odradek.protocol.messages.metadata",
    "odradek.protocol.messages.offset_commit",
    "odradek.protocol.messages.offset_fetch",
    "odradek.protocol.messages.produce",
    "odradek.protocol.messages.share_group_heartbeat",
    "odradek.protocol.messages.streams_group_heartbeat",
    "odradek.protocol.messages.txn_offset_commit",
    "odradek.protocol.records.batch",
    "odradek.protocol.records.compression",
    "odradek.protocol.records.errors",
    "odradek.protocol.records.key_value",
    "odradek.protocol.records.partitioner",
    "odradek.protocol.records.scan",
    "odradek.protocol.records.varint",
    "odradek.protocol.records.view",
    "odradek.protocol.stored.transaction",
    "odradek.storage.compaction.batch_filter",
    "odradek.storage.compaction.batches",
    "odradek.storage.compaction.offset_map",
    "odradek.storage.compaction.output",
    "odradek.storage.compaction.rewrite",
    "odradek.storage.compaction.source",
    "odradek.storage.delivery.watermark",
    "odradek.storage.env.clock",
    "odradek.storage.env.disk",
    "odradek.storage.env.io_queue",
    "odradek.storage.env.io_tracker",
    "odradek.storage.env.wakeup",
    "odradek.storage.log.append",
    "odradek.storage.log.integrity",
    "odradek.storage.log.leader_epoch_cache",
    "odradek.storage.log.partition_log",
    "odradek.storage.log.producer_replay",
    "odradek.storage.log.reader",
    "odradek.storage.log.state",
    "odradek.storage.log.validator",
    "odradek.storage.producers.snapshot",
    "odradek.storage.producers.state",
    "odradek.storage.segment.damage",
    "odradek.storage.segment.indexes",
    "odradek.storage.segment.local_log",
    "odradek.storage.segment.log_file",
    "odradek.storage.segment.open_files",
    "odradek.storage.segment.region",
    "odradek.storage.segment.scan",
    "odradek.storage.segment.segment",
    "odradek.storage.types",
)
"""The hot paths of Produce, Fetch, coordinator writes, group heartbeats, mirroring, compaction and recovery."""

PURE_ENV_VAR = "ODRADEK_PURE"
ADVICE_ENV_VAR = "ODRADEK_BUILD_ADVICE_FILE"
"""Names the file in which `make run` keeps the state of its background build, as advice for the user."""
LIBRARY = "odradek__mypyc"
"""The shared library with the code of all modules; each module's own extension is a shim that imports it."""
ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
"""The directory that contains the odradek package."""
NATIVE_DIR = os.path.join(ROOT, "odradek", "_native")
EXTENSION_SUFFIX = EXTENSION_SUFFIXES[0]
_ABSENT = "-"
"""Stands for a stamp field without a value."""


@cache
def activate() -> str | None:
    """Make imports use the compiled modules if they are up to date. Must run before any of them is imported.

    Returns:
        None if the compiled modules are in use, otherwise the reason why they are not.
    """
    if is_disabled():
        return f"{PURE_ENV_VAR} is set"
    try:
        with open(os.path.join(NATIVE_DIR, "stamp")) as file:
            stamp = file.read()
    except (OSError, UnicodeDecodeError):
        return "not compiled"
    if revalidate_stamp(stamp) is None:
        return "the compiled modules do not match the sources or this Python version"
    finder = _ExtensionFinder()
    sys.meta_path.insert(0, finder)
    try:
        import_module(LIBRARY)
    except ImportError as error:  # for example, a missing system library
        sys.meta_path.remove(finder)
        return str(error)
    ignore_throw_deprecation()
    return None


def ignore_throw_deprecation() -> None:
    """Ignore the warning about `throw(type, exc, tb)` if the compiled modules are loaded.

    mypyc forwards exceptions to an awaited object with this signature, which Python 3.12 deprecates. Under `-W error`
    the warning would replace the exception, including CancelledError. Call this again after the filters are reset.
    """
    if LIBRARY in sys.modules:
        # Compiled code has no frames, so the warning is attributed to the calling module or the event loop.
        warnings.filterwarnings(
            "ignore", r"the \(type, exc, tb\) signature of throw", DeprecationWarning, r"(asyncio|odradek)\."
        )


def is_disabled() -> bool:
    """Return whether the environment selects pure Python."""
    return os.environ.get(PURE_ENV_VAR, "0") not in ("", "0")


def is_compiled() -> bool:
    """Return whether the compiled modules are in use."""
    return activate() is None


def build_type() -> str:
    """Return "compiled" or "pure", for logs and metrics."""
    return "compiled" if is_compiled() else "pure"


def describe_build() -> str:
    """Return "compiled", or "pure Python" followed by the reason."""
    return "compiled" if is_compiled() else f"pure Python: {activate()}"


def read_advice() -> str:
    """Return what the user must do for a broker to run with the compiled modules, or "" if it does. May block."""
    if is_compiled():
        return ""
    try:
        with open(os.environ[ADVICE_ENV_VAR]) as file:
            return file.read()
    except (KeyError, OSError):
        if is_disabled():
            return f"Restart it without PURE=1 and without the environment variable {PURE_ENV_VAR}."
    is_clone = os.path.exists(os.path.join(ROOT, os.pardir, "Makefile"))
    command = "make compile" if is_clone else "sudo make install"
    return f"Run `{command}` in Odradek's repository, without PURE=1, and restart the broker."


def create_stamp(sources: Mapping[str, bytes], interfaces: Mapping[str, bytes]) -> str:
    """Return the interpreter's ABI tag and a line with the path and hashes of each input of a build.

    Args:
        sources: The source of each compiled module and dependency, by its path relative to `ROOT`.
        interfaces: The interface of each uncompiled dependency, by the same path.
    """
    lines = [
        f"{path} {_hash(source)} {_hash(interfaces[path]) if path in interfaces else _ABSENT} {_ABSENT}"
        for path, source in sources.items()
    ]
    return "\n".join([*lines, EXTENSION_SUFFIX])  # the tag is last, so a truncated stamp is invalid


def revalidate_stamp(stamp: str, root: str = ROOT) -> str | None:
    """Check a stamp against the sources.

    A file is hashed only if its size or change time differs from the stamp, and parsed only if its hash differs too.

    Args:
        stamp: The result of `create_stamp` or of this function.
        root: Directory that contains the odradek package.

    Returns:
        The stamp with the current hashes, sizes and change times, or None if the build is stale.
    """
    *lines, abi_tag = stamp.split("\n")
    if abi_tag != EXTENSION_SUFFIX:
        return None
    try:
        for index, line in enumerate(lines):
            path, content_hash, interface_hash, recorded_version = line.split()
            status = os.stat(f"{root}/{path}")
            if (version := f"{status.st_size}:{status.st_ctime_ns}") == recorded_version:
                continue
            with open(f"{root}/{path}", "rb", buffering=0) as file:
                source = file.read()
            current_hash = _hash(source)
            if current_hash != content_hash and (
                interface_hash == _ABSENT or _hash(extract_interface(source)) != interface_hash
            ):
                return None
            lines[index] = f"{path} {current_hash} {interface_hash} {version}"
    except (OSError, SyntaxError, ValueError):
        return None
    return "\n".join([*lines, abi_tag])


def extract_interface(source: bytes) -> bytes:
    """Return a module's source without comments, docstrings and function bodies.

    mypyc sees only this part of an uncompiled module, so no other part can affect the compiled code. A method that
    introduces an attribute keeps its body, because mypy infers the attribute's type from it.
    """
    import ast

    def strip(scope: ast.Module | ast.ClassDef) -> None:
        attributes: set[str] = set()
        scope.body = [
            statement
            for statement in scope.body
            if not (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant))
        ] or [ast.Pass()]
        for statement in scope.body:
            if isinstance(statement, ast.ClassDef):
                strip(statement)
            elif isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
                nodes = list(ast.walk(statement))
                targets = [node for node in nodes if isinstance(node, ast.Attribute) and type(node.ctx) is ast.Store]
                assigned = {name for name in map(ast.unparse, targets) if name.startswith("self.")}
                if assigned - attributes:
                    attributes |= assigned
                    statement.body = statement.body[ast.get_docstring(statement) is not None :]
                else:
                    is_generator = any(isinstance(node, ast.Yield | ast.YieldFrom) for node in nodes)
                    statement.body = ast.parse("yield" if is_generator else "raise").body

    module = ast.parse(source)
    strip(module)
    return ast.unparse(module).encode()


def _hash(content: bytes) -> str:
    return source_hash(content).hex()


def source_path(module: str, root: str = ROOT) -> str:
    """Return the path of a module's source file under `root`."""
    return os.path.join(root, module.replace(".", os.sep) + ".py")


class _ExtensionFinder:
    """Meta path finder that resolves the compiled modules to their extensions."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != LIBRARY and name not in MODULES:
            return None
        return spec_from_file_location(name, os.path.join(NATIVE_DIR, name.replace(".", os.sep) + EXTENSION_SUFFIX))
