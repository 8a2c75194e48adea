"""The config reference marks a key as having no effect if and only if no code reads it."""

import ast
import dataclasses
import inspect
import re
from pathlib import Path

import pytest

from odradek.config import views
from odradek.config.docs import UNIMPLEMENTED_KEYS, find_implemented_keys
from odradek.config.keys import BROKER_KEYS, TOPIC_KEYS

ROOT = Path(__file__).resolve().parents[3]
TOOLS = {"broker/tools/cli", "broker/client"}
"""Client tools are excluded, because some of their options share names with broker configs."""
SOURCE_TEXT = "\n".join(
    path.read_text(encoding="utf-8")
    for package in ("broker", "storage")
    for path in sorted((ROOT / package).rglob("*.py"))
    if not any(path.is_relative_to(ROOT / tools) for tools in TOOLS)
)
CONFIG_CLASSES = (
    "LogConfig",
    "CleanerConfig",
    "LogManagerConfig",
    "DiskBudgetConfig",
    "AlterLogDirsConfig",
    "NetworkConfig",
    "ConnectionLimits",
    "QuotaConfig",
    "BrokerConfig",
    "GroupCoordinatorConfig",
    "RemoteReaderConfig",
    "TransactionConfig",
    "VerificationConfig",
)
# Fields that are read only through methods of their config class.
READ_VIA_METHODS = {f"compression_{codec}_level" for codec in ("gzip", "lz4", "zstd")} | {
    "delivery_mode",
    "dir_max_bytes",
    "dir_max_percent",
    "max_decompressed_batch_bytes",
    "max_request_bytes",
    "mirror_promotion_epoch",
    "retention_enable",
}
# These keys end with the field name of an unrelated key.
AMBIGUOUS_KEYS = {
    "offsets.retention.check.interval.ms",
    "delete.retention.ms",
    "remote.list.offsets.request.timeout.ms",
}


def field_names(view: str) -> list[str]:
    view_type = getattr(views, view)
    return (
        [field.name for field in dataclasses.fields(view_type)]
        if dataclasses.is_dataclass(view_type)
        else list(view_type._fields)
    )


def is_referenced(field: str) -> bool:
    return field in READ_VIA_METHODS or re.search(rf"\.{field}\b", SOURCE_TEXT) is not None


@pytest.mark.slow
@pytest.mark.parametrize("view", CONFIG_CLASSES)
def test_unread_keys_are_marked_as_having_no_effect(view: str) -> None:
    used = {name for _, name in find_implemented_keys()} - AMBIGUOUS_KEYS
    marked_wrongly = {
        name
        for field in field_names(view)
        if not is_referenced(field)
        for name in used
        if name.replace(".", "_").endswith(field) and (view == "LogConfig") is (name in TOPIC_KEYS)
    }
    assert not marked_wrongly


@pytest.mark.slow
def test_marked_keys_are_not_read() -> None:
    fields = {field for view in CONFIG_CLASSES for field in field_names(view)}
    referenced = {field for field in fields if is_referenced(field)}
    for scope, names in UNIMPLEMENTED_KEYS.items():
        definitions = TOPIC_KEYS if scope == "topic" else BROKER_KEYS
        for name in names:
            assert name in definitions
            assert name.replace(".", "_") not in referenced, name


@pytest.mark.slow
def test_only_unimplemented_log_config_fields_are_unread() -> None:
    """Replication is not implemented yet."""
    unread = {field for field in field_names("LogConfig") if not is_referenced(field)}
    assert unread == {"unclean_leader_election_enable"}


def methods_that_read(field: str) -> set[str]:
    """Return the LogConfig properties, methods and derived fields that read a field, directly or indirectly."""
    (view,) = ast.parse(inspect.getsource(views.LogConfig)).body
    assert isinstance(view, ast.ClassDef)
    reads = {
        method.name.removeprefix("_compute_"): {
            node.attr for node in ast.walk(method) if isinstance(node, ast.Attribute)
        }
        for method in view.body
        if isinstance(method, ast.FunctionDef)
    }
    readers: set[str] = set()
    while new_readers := {name for name, names in reads.items() if names & {field, *readers}} - readers:
        readers |= new_readers
    return readers


def candidate_keys(field: str) -> set[str]:
    return {field.replace("_", "."), "odradek.log." + field.replace("_", ".")}


def is_read(field: str) -> bool:
    """Return whether storage or broker code reads the field or a value derived from it."""
    return any(re.search(rf"\.{name}\b", SOURCE_TEXT) is not None for name in {field, *methods_that_read(field)})


@pytest.mark.slow
@pytest.mark.parametrize("field", field_names("LogConfig"))
def test_every_log_config_field_is_read_or_marked(field: str) -> None:
    marked = UNIMPLEMENTED_KEYS["topic"] | UNIMPLEMENTED_KEYS["broker"]
    assert is_read(field) is not bool(candidate_keys(field) & marked)
