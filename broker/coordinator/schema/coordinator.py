"""The operations of the schema registry that parse schemas or change its state.

A registration is checked without the store's lock, because a hostile schema can take seconds. It is written only if
everything that the check has read is unchanged, and is otherwise checked again.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from hashlib import sha256
from typing import Any, NamedTuple

from odradek.broker.coordinator.schema.metadata import METADATA_CONFIGS, VERSION_PROPERTY, Metadata, read_metadata
from odradek.broker.coordinator.schema.state import IMPORT, LATEST, READWRITE, RegistryState
from odradek.broker.coordinator.schema.store import Change, SchemaStore
from odradek.broker.metadata.publishers import diff_mappings
from odradek.broker.runtime.slicing import sliced
from odradek.broker.schemas import operations
from odradek.broker.schemas.errors import RegistryError
from odradek.broker.schemas.errors import RegistryErrorCode as Code
from odradek.broker.schemas.formats.model import AVRO, PROTOBUF, InvalidSchema, SchemaSource
from odradek.broker.schemas.interfaces import SchemaProcessor
from odradek.broker.security.audit import Change as AuditedChange
from odradek.config.definition import HIDDEN
from odradek.protocol.stored.schema_registry import (
    CONFIG,
    MAX_ID,
    MAX_ID_KEY,
    MAX_VERSION,
    MODE,
    SCHEMA,
    RecordKey,
    RecordValue,
    SchemaDefinition,
    SchemaVersion,
    compute_guid,
    has_too_many_values,
)

MAX_VERSIONS_PER_SUBJECT = 10_000
MAX_CONTRACT_STRUCTURE_BYTES = 16 * 1024
"""Metadata is parsed on the event loop, and inheritance could accumulate it without bound."""


class Candidate(NamedTuple):
    """A schema that a client has sent for a subject. The caller has checked that it may read the references.

    Attributes:
        contract: The metadata and rules in the request. A missing member is inherited, but an empty one is not.
        id: Only an import chooses the id and the GUID.
        version: The expected number, or LATEST for a schema that must become the latest version.
    """

    subject: str
    definition: SchemaDefinition
    tenant: str
    contract: dict[str, Any]
    should_normalize: bool = False
    id: int | None = None
    guid: str = ""
    version: int | None = None


class _Inputs(NamedTuple):
    """Everything that the check of a candidate reads from the state. The references have version numbers."""

    definition: SchemaDefinition
    source: SchemaSource
    versions: list[SchemaVersion]
    accepted_metadata: list[Metadata]
    """A version with the same schema matches if it has one of these. The first one is preferred."""
    level: str
    compatibility_group: str
    mode: str
    should_normalize: bool


class SchemaCoordinator:
    """Registers, compares and deletes schemas. Methods raise like `SchemaStore`, and also SchemaError.

    Args:
        check_no_other_registry: Raises RegistryError if another registry may write to the topic at any time.
        audit: Records a change.
    """

    def __init__(
        self,
        store: SchemaStore,
        processor: SchemaProcessor,
        check_no_other_registry: Callable[[], Awaitable[None]],
        audit: Callable[[AuditedChange], None],
    ) -> None:
        self._audit = audit
        self._store = store
        self._processor = processor
        self._check_no_other_registry = check_no_other_registry

    @asynccontextmanager
    async def _lock(self, tenant: str) -> AsyncIterator[RegistryState]:
        await self._check_no_other_registry()
        async with self._store.lock(tenant) as state:
            yield state

    async def register(self, candidate: Candidate) -> SchemaVersion:
        """Return the subject's version with this schema. A new version is checked, and is durable on return."""
        while True:
            state = await self._store.read()
            inputs = await _read_inputs(state, candidate)
            definition, matches = await self._find_matches(state, inputs, candidate.tenant)
            number = candidate.version
            if number == LATEST:
                number = max((each.version for each in inputs.versions if not each.is_deleted), default=None)
            for each in matches:
                if not each.is_deleted and candidate.id in (None, each.id) and number in (None, each.version):
                    return each
            metadata = read_metadata(definition)
            matches = [each async for each in sliced(matches) if read_metadata(each.definition) == metadata]
            _check_is_writable(state, candidate.subject)
            if (inputs.mode == IMPORT) != (candidate.id is not None):
                expected = "read-write mode, so an id is required" if candidate.id is None else "import mode"
                raise RegistryError(Code.OPERATION_NOT_PERMITTED, f"Subject {candidate.subject} is not in {expected}.")
            if inputs.mode != IMPORT and (reasons := await self._compare(state, inputs, candidate)):
                raise RegistryError(
                    Code.INCOMPATIBLE_SCHEMA,
                    f'Schema being registered is incompatible with an earlier schema for subject "{candidate.subject}"'
                    f" at compatibility level {inputs.level}. " + "; ".join(reasons),
                )
            async with self._lock(candidate.tenant) as state:
                if await _read_inputs(state, candidate) == inputs:
                    added = _plan_version(state, candidate, definition, matches)
                    replaced = [
                        each
                        for each in matches
                        if each.is_deleted and each.id == added.id and each.version < added.version
                    ]
                    tombstones = [(each.key, None) for each in replaced if each.key not in state.referrers]
                    self._store.admit(added.key, added, candidate.tenant)
                    await self._write(state, [(added.key, added), *tombstones])
                    return added

    async def look_up(self, state: RegistryState, candidate: Candidate, *, deleted: bool) -> SchemaVersion:
        """Return the subject's latest version with this schema. `deleted` includes soft-deleted versions."""
        state.get_versions(candidate.subject, deleted=deleted)
        inputs = await _read_inputs(state, candidate, is_lookup=True)
        tenant, source = candidate.tenant, inputs.source
        _, matches = await self._find_matches(state, inputs, tenant)
        if not matches and source.schema_type == PROTOBUF:
            for text in await self._processor.run(tenant, operations.list_other_texts, source, inputs.should_normalize):
                with suppress(InvalidSchema):
                    other = inputs._replace(source=source._replace(text=text))
                    matches += (await self._find_matches(state, other, tenant))[1]
        for each in matches:
            if deleted or not each.is_deleted:
                return each
        raise RegistryError(Code.SCHEMA_NOT_FOUND, "Schema not found")

    async def find_incompatibilities(
        self, state: RegistryState, candidate: Candidate, versions: list[SchemaVersion]
    ) -> list[str]:
        """Return the reasons why a schema could not follow `versions` at its subject's compatibility level."""
        inputs = await _read_inputs(state, candidate)
        await self._processor.run(candidate.tenant, operations.canonicalize, inputs.source)
        return await self._compare(state, inputs._replace(versions=versions), candidate)

    async def serialize(self, state: RegistryState, definition: SchemaDefinition, tenant: str) -> SchemaDefinition:
        """Replace the text of a Protobuf schema with its FileDescriptorProto in base64."""
        text = await self._processor.run(tenant, operations.serialize_descriptor, state.resolve(definition))
        return definition._replace(text=text)

    async def _find_matches(
        self, state: RegistryState, inputs: _Inputs, tenant: str
    ) -> tuple[SchemaDefinition, list[SchemaVersion]]:
        """Return the definition to store, and the subject's versions with the same schema, the best match first."""
        definition = inputs.definition
        versions = [
            each
            for metadata in inputs.accepted_metadata
            async for each in sliced(reversed(inputs.versions))
            if _has_metadata(each, metadata)
        ]
        exact = [
            each
            async for each in sliced(versions)
            if each.definition._replace(contract=definition.contract) == definition and not each.is_deleted
        ]
        if exact and state.find_definition(exact[0].id) == exact[0].definition:
            return definition, exact  # also finds a migrated schema that these parsers reject
        texts = await self._processor.run(tenant, operations.canonicalize, inputs.source)
        arrange = (lambda references: tuple(sorted(set(references)))) if inputs.should_normalize else tuple
        text = texts.normalized if inputs.should_normalize else texts.canonical
        definition = definition._replace(text=text, references=arrange(definition.references))
        lookup_digest = _digest(texts.lookup)
        normalized_digest = _digest(texts.normalized) if inputs.should_normalize else None
        # Java's Avro serializer sends no references, but includes their types in the schema.
        may_be_inlined = definition.schema_type == AVRO and not definition.references
        matches = []
        async for each in sliced(versions):
            if state.find_definition(each.id) != each.definition:  # another registry has assigned the id twice
                continue
            if each.definition.schema_type == definition.schema_type and (
                arrange(each.definition.references) == definition.references or (may_be_inlined and not each.is_deleted)
            ):
                lookup, normalized = await self._get_digests(state, each, tenant)
                if lookup == lookup_digest or normalized == normalized_digest:
                    matches.append(each)
        return definition, sorted(matches, key=lambda each: each.is_deleted)

    async def _get_digests(self, state: RegistryState, stored: SchemaVersion, tenant: str) -> tuple[bytes, ...]:
        """Return the digests of the lookup text and the normalized text, whichever registry formatted the schema."""
        digests = state.digests.get(stored.definition)
        if digests is None:
            try:
                texts = await self._processor.run(tenant, operations.canonicalize, state.resolve(stored.definition))
            except (InvalidSchema, RegistryError):
                return b"", b""
            digests = _digest(texts.lookup), _digest(texts.normalized)
            if stored.definition in state.ids_by_definition:
                state.digests[stored.definition] = digests
        return digests

    async def _compare(self, state: RegistryState, inputs: _Inputs, candidate: Candidate) -> list[str]:
        """Return the incompatibilities with the latest version that has any."""
        direction, _, transitive = inputs.level.partition("_")
        versions = [each for each in reversed(inputs.versions) if not each.is_deleted and direction != "NONE"]
        if name := inputs.compatibility_group:
            group = read_metadata(inputs.definition).properties.get(name)
            versions = [
                each async for each in sliced(versions) if read_metadata(each.definition).properties.get(name) == group
            ]
        reasons: list[str] = []
        for each in versions if transitive else versions[:1]:
            new, old = inputs.source, state.resolve(each.definition)
            for checked, reader, writer, problem in (
                ("BACKWARD", new, old, f"The new schema cannot read the data of version {each.version}"),
                ("FORWARD", old, new, f"Version {each.version} cannot read the data of the new schema"),
            ):
                if direction in (checked, "FULL"):
                    try:
                        found = await self._processor.run(
                            candidate.tenant, operations.find_incompatibilities, reader, writer
                        )
                    except InvalidSchema as error:
                        found = [f"the schemas cannot be compared: {error}"]
                    reasons += [f"{problem}: {reason}" for reason in found]
            if reasons:
                break
        return reasons

    async def delete_subject(self, subject: str, tenant: str, *, permanent: bool) -> list[int]:
        """Delete all versions of a subject and return their numbers. A soft deletion must precede a permanent one."""
        async with self._lock(tenant) as state:
            versions, live = state.get_versions(subject, deleted=True), state.list_versions(subject)
            if permanent and live:
                raise RegistryError(Code.SUBJECT_NOT_SOFT_DELETED, _NOT_SOFT_DELETED.format(f"Subject '{subject}'"))
            if not (permanent or live):
                raise RegistryError(Code.SUBJECT_SOFT_DELETED, _SOFT_DELETED.format(f"Subject '{subject}'"))
            await self._delete(state, live or versions, permanent=permanent)
            return [each.version for each in live or versions]

    async def delete_version(self, subject: str, number: int, tenant: str, *, permanent: bool) -> int:
        """Like `delete_subject`, for one version, which may be LATEST."""
        async with self._lock(tenant) as state:
            found = state.get_version(subject, number, deleted=True)
            name = f"Subject '{subject}' Version {found.version}"
            if permanent and not found.is_deleted:
                raise RegistryError(Code.VERSION_NOT_SOFT_DELETED, _NOT_SOFT_DELETED.format(name))
            if found.is_deleted and not permanent:
                raise RegistryError(Code.VERSION_SOFT_DELETED, _SOFT_DELETED.format(name))
            await self._delete(state, [found], permanent=permanent)
            return found.version

    async def _delete(self, state: RegistryState, versions: Sequence[SchemaVersion], *, permanent: bool) -> None:
        subject, keys = versions[0].subject, {each.key for each in versions}
        _check_is_writable(state, subject)
        references = ((each, referrer) for each in versions for referrer in state.referrers.get(each.key, {}).values())
        async for each, referrer in sliced(references):
            # A soft-deleted schema still decodes records, for which it needs its references.
            if referrer.key not in keys and (permanent or not referrer.is_deleted):
                message = f"The schema with id {referrer.id} references version {each.version} of subject '{subject}'."
                raise RegistryError(Code.REFERENCE_EXISTS, message)
        changes: list[Change] = [(MAX_ID_KEY, state.next_id - 1)] if permanent else []
        async for each in sliced(reversed(versions)):  # a later version may reference an earlier one
            changes.append((each.key, None if permanent else each._replace(is_deleted=True)))
        if not permanent and len(versions) == len(state.list_versions(subject)):
            changes += [(key, None) for kind in (CONFIG, MODE) if (key := RecordKey(kind, subject)) in state.settings]
        await self._write(state, changes)

    async def update_config(self, subject: str | None, values: dict[str, Any] | None, tenant: str) -> None:
        """Merge values into the config of a subject or the global one. None deletes the config."""
        async with self._lock(tenant) as state:
            _check_is_writable(state, subject)
            key = RecordKey(CONFIG, subject)
            await self._write_setting(
                state, key, None if values is None else state.settings.get(key, {}) | values, tenant
            )

    async def set_mode(self, subject: str | None, mode: str | None, tenant: str, *, force: bool = False) -> None:
        """Set the mode of a subject or the global one. None deletes it. `force` allows IMPORT despite schemas."""
        async with self._lock(tenant) as state:
            if mode == IMPORT and not force and state.get_mode(subject) != IMPORT:
                async for name in sliced(state.subjects if subject is None else [subject]):
                    if state.list_versions(name):
                        message = "Cannot import, because schemas exist. Add force=true to import in addition to them."
                        raise RegistryError(Code.OPERATION_NOT_PERMITTED, message)
            await self._write_setting(state, RecordKey(MODE, subject), None if mode is None else {"mode": mode}, tenant)

    async def _write_setting(
        self, state: RegistryState, key: RecordKey, values: dict[str, Any] | None, tenant: str
    ) -> None:
        self._store.admit(key, values, tenant)
        await self._write(state, [(key, values)])

    async def _write(self, state: RegistryState, changes: Sequence[Change]) -> None:
        audited = [each async for change in sliced(changes) for each in _describe_change(state, *change)]
        is_confirmed = False
        try:
            await self._store.write(changes)
            is_confirmed = True
        finally:
            for each in audited:
                self._audit(each._replace(is_confirmed=is_confirmed))


def _describe_change(state: RegistryState, key: RecordKey, value: RecordValue) -> Iterator[AuditedChange]:
    """Describe a change before it is applied. Only plain settings are shown, because rules can hold secrets."""
    if key.key_type == SCHEMA:
        version = value if isinstance(value, SchemaVersion) else state.subjects[key.subject or ""][key.version]
        action = "deleted permanently" if value is None else "deleted" if version.is_deleted else "registered"
        yield AuditedChange(f"schema {action}", {"subject": key.subject, "version": key.version, "id": version.id})
    elif key != MAX_ID_KEY:
        for name, *values in diff_mappings(state.settings.get(key, {}), value if isinstance(value, dict) else {}):
            old, new = (HIDDEN if isinstance(each, dict | list) else each for each in values)
            yield AuditedChange("schema setting changed", {"subject": key.subject, "key": name, "old": old, "new": new})


_NOT_SOFT_DELETED = "{} must be soft-deleted before it is deleted permanently."
_SOFT_DELETED = "{} is already soft-deleted. Add permanent=true to delete it permanently."


async def _read_inputs(state: RegistryState, candidate: Candidate, *, is_lookup: bool = False) -> _Inputs:
    versions = state.list_versions(candidate.subject, deleted=True)
    config, mode = state.get_config(candidate.subject), state.get_mode(candidate.subject)
    latest = next((each.definition for each in reversed(versions) if not each.is_deleted), None)
    definition = candidate.definition
    if latest and candidate.contract and not definition.text and not is_lookup:  # only the metadata changes
        definition = latest
    references = []
    async for each in sliced(definition.references):
        try:
            number = state.get_version(each.subject, each.version, deleted=is_lookup).version
        except RegistryError as error:
            raise InvalidSchema(f"cannot resolve the reference '{each.name}': {error}") from None
        references.append(each._replace(version=number))
    contract, sent = candidate.contract, read_metadata(candidate.contract)
    accepted = [sent]
    if is_lookup or mode != IMPORT:
        contract = (latest.decode_contract() if latest else {}) | contract
        default, override = (read_metadata(config, name) for name in METADATA_CONFIGS)
        merged = stored = default.merge(read_metadata(contract)).merge(override)
        if candidate.version or VERSION_PROPERTY in merged.properties:
            stored = merged.with_version(versions[-1].version + 1 if versions else 1)
        contract["metadata"] = stored.to_json()
        if VERSION_PROPERTY not in sent.properties:  # an inherited number selects no version
            merged.properties.pop(VERSION_PROPERTY, None)
        must_merge = not is_lookup and any(default.merge(override))
        accepted = [merged] if must_merge or merged == sent else [sent, merged]
    definition = definition._replace(references=tuple(references)).with_contract(contract)
    return _Inputs(
        definition=definition,
        source=state.resolve(definition),
        versions=versions,
        accepted_metadata=accepted,
        level=config["compatibilityLevel"],
        compatibility_group=str(config.get("compatibilityGroup", "")),
        mode=mode,
        should_normalize=candidate.should_normalize or config.get("normalize") is True,
    )


def _has_metadata(version: SchemaVersion, wanted: Metadata) -> bool:
    """Compare metadata, in which VERSION_PROPERTY may be left out on either side."""
    stored, number = read_metadata(version.definition), str(version.version)
    if wanted.properties.get(VERSION_PROPERTY) not in (None, stored.properties.get(VERSION_PROPERTY, number)):
        return False
    return stored == wanted or stored.with_version(0) == wanted.with_version(0)


def _plan_version(
    state: RegistryState, candidate: Candidate, definition: SchemaDefinition, matches: Sequence[SchemaVersion]
) -> SchemaVersion:
    """Choose the id and the number of a new version. `matches` are the subject's versions with the same schema."""
    versions = state.subjects.get(candidate.subject, {})
    next_number = max(versions, default=0) + 1
    number = candidate.version if candidate.version and candidate.version != LATEST else next_number
    known_id = matches[0].id if matches else state.find_id(definition)
    schema_id = next(each for each in (candidate.id, known_id, state.next_id) if each is not None)
    stored = state.find_definition(schema_id)
    if stored not in (None, definition, candidate.definition, *(each.definition for each in matches)):
        raise RegistryError(Code.OPERATION_NOT_PERMITTED, f"The id {schema_id} belongs to another schema.")
    if candidate.id is None and number != next_number:
        raise RegistryError(Code.INVALID_SCHEMA, f"The next version is {next_number}, not {number}.")
    if number in versions and versions[number].id != schema_id:
        raise RegistryError(Code.OPERATION_NOT_PERMITTED, f"Version {number} belongs to another schema.")
    if schema_id > MAX_ID or number > MAX_VERSION:
        raise RegistryError(Code.OPERATION_NOT_PERMITTED, f"Ids and versions cannot exceed {MAX_ID}.")
    if len(versions) >= MAX_VERSIONS_PER_SUBJECT:
        message = f"A subject may have at most {MAX_VERSIONS_PER_SUBJECT} versions. Delete some permanently."
        raise RegistryError(Code.OPERATION_NOT_PERMITTED, message)
    if has_too_many_values(definition.contract.encode(), MAX_CONTRACT_STRUCTURE_BYTES):
        raise RegistryError(Code.SCHEMA_TOO_LARGE, "The metadata has too many tags and properties.")
    guid = next((each.guid for each in state.versions_by_id.get(schema_id, {}).values()), candidate.guid)
    guid = guid or compute_guid(definition.to_json())
    return SchemaVersion(candidate.subject, number, schema_id, stored or definition, guid=guid)


def _check_is_writable(state: RegistryState, subject: str | None) -> None:
    if state.get_mode(subject) not in (READWRITE, IMPORT):
        name = "The registry" if subject is None else f"Subject {subject}"
        raise RegistryError(Code.OPERATION_NOT_PERMITTED, f"{name} is in read-only mode.")


def _digest(text: str) -> bytes:
    return sha256(text.encode(errors="surrogatepass")).digest()
