"""The state of the schema registry, which changes only by replaying records."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.schemas.errors import RegistryError, RegistryErrorCode
from odradek.broker.schemas.formats.model import MAX_DEPENDENCIES, MAX_SOURCE_LENGTH, SchemaSource
from odradek.config.constants import COMPATIBILITY_LEVELS
from odradek.protocol.stored.schema_registry import (
    CLEAR_SUBJECT,
    CONFIG,
    DELETE_SUBJECT,
    MAX_ID_KEY,
    MODE,
    SCHEMA,
    RecordKey,
    RecordValue,
    SchemaDefinition,
    SchemaReference,
    SchemaVersion,
)

K = TypeVar("K")
L = TypeVar("L")

LATEST = -1
READWRITE, READONLY, READONLY_OVERRIDE, IMPORT = MODES = ("READWRITE", "READONLY", "READONLY_OVERRIDE", "IMPORT")


class RegistryState:
    """Subjects, schemas, configs and modes. The indexes include soft-deleted versions.

    Args:
        default_level: The compatibility level if neither the subject nor the global config has one.

    Attributes:
        subjects: The versions of each subject, by number.
        versions_by_id: The versions that have each schema id. The first one defines it. The others differ only if
            another registry has assigned the id twice.
        versions_by_guid: The versions that have each GUID.
        referrers: For each version, the versions that reference it.
        settings: The stored configs and modes.
        max_id: The highest id that was ever assigned.
        missing_count: The records that are missing or malformed since `max_id` was last known to be right. Each may
            have assigned an id, because the gap that a repair leaves looks like one from compaction.
        skipped_id_count: See `odradek.broker.metadata.schema_ids`.
        applied_skip_count: The part of `skipped_id_count` that `max_id` includes.
        digests: By definition, a cache for `SchemaCoordinator`.
    """

    def __init__(self, default_level: str) -> None:
        self._default_level = default_level
        self.subjects: dict[str, dict[int, SchemaVersion]] = {}
        self.versions_by_id: dict[int, dict[RecordKey, SchemaVersion]] = {}
        self.versions_by_guid: dict[str, dict[RecordKey, SchemaVersion]] = {}
        self.referrers: dict[RecordKey, dict[RecordKey, SchemaVersion]] = {}
        self.settings: dict[RecordKey, dict[str, Any]] = {}
        self.max_id = 0
        self.missing_count = self.skipped_id_count = self.applied_skip_count = 0
        self.digests: dict[SchemaDefinition, tuple[bytes, ...]] = {}
        self.ids_by_definition: dict[SchemaDefinition, dict[RecordKey, int]] = {}

    @property
    def next_id(self) -> int:
        """The id for a new schema."""
        return self.max_id + self.missing_count + max(0, self.skipped_id_count - self.applied_skip_count) + 1

    def expand(self, key: RecordKey, value: RecordValue) -> Iterator[tuple[RecordKey, RecordValue]]:
        """Yield the changes for `apply` that a record stands for. Other registries write records for whole subjects."""
        if key.key_type not in (DELETE_SUBJECT, CLEAR_SUBJECT):
            yield key, value
        elif value is not None:
            for subject in list(self.subjects) if key.subject is None else [key.subject]:
                for each in self.list_versions(subject, deleted=True):
                    if isinstance(value, int):
                        yield each.key, each._replace(is_deleted=each.is_deleted or each.version <= value)
                    else:
                        yield each.key, None if each.is_deleted else each

    def apply(self, key: RecordKey, value: RecordValue) -> None:
        """Set or remove one version, config or mode, or raise the highest id."""
        if key == MAX_ID_KEY and isinstance(value, int):
            self.max_id, self.missing_count = max(self.max_id, value), 0
        elif key.key_type == SCHEMA:
            previous = self.subjects.get(key.subject or "", {}).get(key.version)
            # A soft deletion keeps the version's position among those that have its id.
            if previous and previous._replace(is_deleted=True) != value:
                self._remove(previous)
            if isinstance(value, SchemaVersion):
                self._add(value)
        elif isinstance(value, dict):
            self.settings[key] = {name: each for name, each in value.items() if each is not None and name != "subject"}
        else:
            self.settings.pop(key, None)

    def _add(self, added: SchemaVersion) -> None:
        if added.id > self.max_id and not added.is_deleted:  # a deletion may follow the registration of higher ids
            self.missing_count = 0
        self.max_id = max(self.max_id, added.id)
        self.subjects.setdefault(added.subject, {})[added.version] = added
        self.versions_by_id.setdefault(added.id, {})[added.key] = added
        self.versions_by_guid.setdefault(added.guid, {})[added.key] = added
        self.ids_by_definition.setdefault(added.definition, {})[added.key] = added.id
        for key in _referenced_keys(added):
            self.referrers.setdefault(key, {})[added.key] = added

    def _remove(self, removed: SchemaVersion) -> None:
        _remove_from_index(self.subjects, removed.subject, removed.version)
        _remove_from_index(self.versions_by_id, removed.id, removed.key)
        _remove_from_index(self.versions_by_guid, removed.guid, removed.key)
        _remove_from_index(self.ids_by_definition, removed.definition, removed.key)
        self.digests.pop(removed.definition, None)
        for key in _referenced_keys(removed):
            _remove_from_index(self.referrers, key, removed.key)

    def find_definition(self, schema_id: int) -> SchemaDefinition | None:
        """Return the schema that has an id, if any."""
        return next((each.definition for each in self.versions_by_id.get(schema_id, {}).values()), None)

    def find_id(self, definition: SchemaDefinition) -> int | None:
        """Return the id of exactly this definition in any subject, if it has one."""
        ids = self.ids_by_definition.get(definition, {}).values()
        return next((each for each in ids if self.find_definition(each) == definition), None)

    def list_versions(self, subject: str, *, deleted: bool = False) -> list[SchemaVersion]:
        """Return a subject's versions in ascending order. `deleted` includes the soft-deleted ones."""
        versions = self.subjects.get(subject, {})
        return [versions[number] for number in sorted(versions) if deleted or not versions[number].is_deleted]

    def get_versions(self, subject: str, *, deleted: bool = False) -> list[SchemaVersion]:
        """Like `list_versions`, but raise RegistryError if there are none."""
        if versions := self.list_versions(subject, deleted=deleted):
            return versions
        raise RegistryError(RegistryErrorCode.SUBJECT_NOT_FOUND, f"Subject '{subject}' not found.")

    def get_version(self, subject: str, number: int, *, deleted: bool = False) -> SchemaVersion:
        """Return a version, which may be LATEST, or raise RegistryError."""
        found = self.subjects.get(subject, {}).get(number)
        if found and (deleted or not found.is_deleted):
            return found
        versions = self.get_versions(subject, deleted=deleted)
        if number != LATEST:
            raise RegistryError(RegistryErrorCode.VERSION_NOT_FOUND, f"Version {number} not found.")
        return (self.list_versions(subject) or versions)[-1]

    def get_config(self, subject: str | None) -> dict[str, Any]:
        """Return the effective config of a subject, or the global one. It has a valid `compatibilityLevel`."""
        config = self.settings.get(RecordKey(CONFIG), {}) | self.settings.get(RecordKey(CONFIG, subject), {})
        if config.get("compatibilityLevel") not in COMPATIBILITY_LEVELS:
            config["compatibilityLevel"] = self._default_level
        return config

    def get_mode(self, subject: str | None) -> str:
        """Return the effective mode of a subject, or the global one."""
        mode = self.settings.get(RecordKey(MODE), {}).get("mode", READWRITE)
        if mode != READONLY_OVERRIDE:
            mode = self.settings.get(RecordKey(MODE, subject), {}).get("mode", mode)
        return str(mode)

    async def is_reachable(self, versions: Iterable[SchemaVersion], is_root: Callable[[str], bool]) -> bool:
        """Return whether one of the versions belongs to a root subject, or is a direct or indirect reference of one."""
        pending, visited, time_slice = [list(versions)], set(), TimeSlice()
        while pending:
            async for each in sliced(pending.pop(), time_slice):
                if is_root(each.subject):
                    return True
                if each.key in self.referrers and each.key not in visited:
                    visited.add(each.key)
                    pending.append(list(self.referrers[each.key].values()))
        return False

    def resolve(self, definition: SchemaDefinition) -> SchemaSource:
        """Collect a schema's dependencies. If references share a name, the first one counts, as in Confluent's clients.

        Raises:
            RegistryError: A referenced version is missing or has another type, or the result is too large.
        """
        names: set[str] = set()
        dependencies: list[tuple[str, str]] = []

        def visit(references: tuple[SchemaReference, ...]) -> None:
            for name, subject, number in references:
                if name in names:
                    continue
                names.add(name)
                if len(names) > MAX_DEPENDENCIES:
                    message = f"The schema depends on more than {MAX_DEPENDENCIES} others."
                    raise RegistryError(RegistryErrorCode.SCHEMA_TOO_LARGE, message)
                found = self.subjects.get(subject, {}).get(number)
                if found is None or found.definition.schema_type != definition.schema_type:
                    message = f"Invalid schema: the reference '{name}' does not name a {definition.schema_type} schema."
                    raise RegistryError(RegistryErrorCode.INVALID_SCHEMA, message)
                visit(found.definition.references)
                dependencies.append((name, found.definition.text))

        visit(definition.references)
        source = SchemaSource(definition.schema_type, definition.text, tuple(dependencies))
        if source.length > MAX_SOURCE_LENGTH:
            message = f"The schema and its dependencies exceed {MAX_SOURCE_LENGTH} characters."
            raise RegistryError(RegistryErrorCode.SCHEMA_TOO_LARGE, message)
        return source


def _referenced_keys(version: SchemaVersion) -> set[RecordKey]:
    return {RecordKey(SCHEMA, each.subject, each.version) for each in version.definition.references}


def _remove_from_index(index: dict[K, dict[L, Any]], outer: K, inner: L) -> None:
    del index[outer][inner]
    if not index[outer]:
        del index[outer]
