"""SCRAM credentials, ACLs and client quotas in the metadata image, and their records.

Source: ScramImage, AclsImage, ClientQuotasImage.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from odradek.broker.security.acl import Acl
from odradek.broker.security.scram import ScramCredential
from odradek.protocol.stored.cluster import (
    AccessControlEntryRecord,
    ClientQuotaRecord,
    EntityData,
    RemoveAccessControlEntryRecord,
    RemoveUserScramCredentialRecord,
    UserScramCredentialRecord,
)

QuotaEntity = tuple[tuple[str, str | None], ...]
"""(entity type, name) pairs sorted by type. A name of None is the default entity of that type."""

CredentialKey = tuple[str, int]
"""A user name and the wire protocol code of a SCRAM mechanism."""


class AclTable(dict[bytes, Acl]):
    """ACLs by id, with an index of the ids by ACL. It must be modified only with `add` and `remove`."""

    def __init__(self, acls: Mapping[bytes, Acl]) -> None:
        super().__init__()
        self._ids: dict[Acl, tuple[bytes, ...]] = {}  # a mirror can store an equal ACL under another id
        if isinstance(acls, AclTable):  # copying a dict does not hash its keys again
            self.update(acls)
            self._ids = acls._ids.copy()  # noqa: SLF001
        else:
            for acl_id, acl in acls.items():
                self.add(acl_id, acl)

    def add(self, acl_id: bytes, acl: Acl) -> None:
        """Add an ACL, replacing any other with the same id."""
        self.remove(acl_id)
        self[acl_id] = acl
        self._ids[acl] = (*self.find_ids(acl), acl_id)

    def remove(self, acl_id: bytes) -> None:
        """Remove an ACL if it exists."""
        if (acl := self.pop(acl_id, None)) is not None and len(ids := self._ids.pop(acl)) > 1:
            self._ids[acl] = tuple(other for other in ids if other != acl_id)

    def find_ids(self, acl: Acl) -> tuple[bytes, ...]:
        """Return the ids under which an ACL is stored."""
        return self._ids.get(acl, ())


class AccessImage(NamedTuple):
    """The quotas, credentials and ACLs at one metadata log offset."""

    quotas: Mapping[QuotaEntity, Mapping[str, float]] = {}
    credentials: Mapping[CredentialKey, ScramCredential] = {}
    acls: AclTable = AclTable({})


def quota_entity(parts: Mapping[str, str | None]) -> QuotaEntity:
    """Build a quota entity.

    Args:
        parts: Entity name by entity type. None selects the default entity.

    Returns:
        The entity in its canonical, hashable form.
    """
    return tuple(sorted(parts.items(), key=lambda part: part[0]))


class AccessImageBuilder:
    """Builds the next AccessImage, copying only the mappings that records modify."""

    def __init__(self, base: AccessImage) -> None:
        self._base = base
        self._changed_quotas: dict[QuotaEntity, dict[str, float]] = {}
        self._credentials: dict[CredentialKey, ScramCredential] | None = None
        self._acls: AclTable | None = None
        self.changed_acl_ids: dict[bytes, None] = {}  # an ordered set

    def replay(self, record: object) -> bool:
        """Apply a quota, credential or ACL record. Return False for any other record type."""
        match record:
            case ClientQuotaRecord():
                self._replay_quota(record)
            case UserScramCredentialRecord():
                self._mutable_credentials()[record.name, record.mechanism] = ScramCredential(
                    record.salt, record.stored_key, record.server_key, record.iterations
                )
            case RemoveUserScramCredentialRecord():
                self._mutable_credentials().pop((record.name, record.mechanism), None)
            case AccessControlEntryRecord():
                self.changed_acl_ids[record.id] = None
                acl = Acl(
                    record.resource_type,
                    record.resource_name,
                    record.pattern_type,
                    record.principal,
                    record.host,
                    record.operation,
                    record.permission_type,
                )
                self._mutable_acls().add(record.id, acl)
            case RemoveAccessControlEntryRecord():
                self.changed_acl_ids[record.id] = None
                self._mutable_acls().remove(record.id)
            case _:
                return False
        return True

    def build(self) -> AccessImage:
        """Return the new image, which shares unmodified mappings with the base image."""
        base = self._base
        if not self._changed_quotas and self._credentials is None and self._acls is None:
            return base
        return AccessImage(
            self._build_quotas() if self._changed_quotas else base.quotas,
            base.credentials if self._credentials is None else self._credentials,
            base.acls if self._acls is None else self._acls,
        )

    def _replay_quota(self, record: ClientQuotaRecord) -> None:
        entity = quota_entity({part.entity_type: part.entity_name for part in record.entity})
        values = self._changed_quotas.get(entity)
        if values is None:
            values = self._changed_quotas[entity] = dict(self._base.quotas.get(entity, {}))
        if record.remove:
            values.pop(record.key, None)
        else:
            values[record.key] = record.value

    def _build_quotas(self) -> Mapping[QuotaEntity, Mapping[str, float]]:
        quotas = {**self._base.quotas, **self._changed_quotas}
        return {entity: values for entity, values in quotas.items() if values}

    def _mutable_credentials(self) -> dict[CredentialKey, ScramCredential]:
        if self._credentials is None:
            self._credentials = dict(self._base.credentials)
        return self._credentials

    def _mutable_acls(self) -> AclTable:
        if self._acls is None:
            self._acls = AclTable(self._base.acls)
        return self._acls


def quota_record(entity: QuotaEntity, key: str, value: float | None) -> ClientQuotaRecord:
    """Return a record that sets a quota, or removes it if the value is None.

    Args:
        key: Quota key, e.g. producer_byte_rate.
        value: The new limit, or None.
    """
    return ClientQuotaRecord(
        entity=[EntityData(entity_type=entity_type, entity_name=name) for entity_type, name in entity],
        key=key,
        value=0.0 if value is None else value,
        remove=value is None,
    )


def credential_record(key: CredentialKey, credential: ScramCredential) -> UserScramCredentialRecord:
    """Convert a credential to its metadata record."""
    name, mechanism = key
    return UserScramCredentialRecord(
        name=name,
        mechanism=mechanism,
        salt=credential.salt,
        stored_key=credential.stored_key,
        server_key=credential.server_key,
        iterations=credential.iterations,
    )


def acl_record(acl_id: bytes, acl: Acl) -> AccessControlEntryRecord:
    """Convert an ACL to its metadata record."""
    return AccessControlEntryRecord(
        id=acl_id,
        resource_type=acl.resource_type,
        resource_name=acl.resource_name,
        pattern_type=acl.pattern_type,
        principal=acl.principal,
        host=acl.host,
        operation=acl.operation,
        permission_type=acl.permission_type,
    )


def access_records(access: AccessImage) -> Iterator[object]:
    """Yield the records that rebuild an image."""
    for entity, values in access.quotas.items():
        for key, value in sorted(values.items()):
            yield quota_record(entity, key, value)
    for credential_key, credential in access.credentials.items():
        yield credential_record(credential_key, credential)
    for acl_id, acl in access.acls.items():
        yield acl_record(acl_id, acl)
