"""Controller logic for AlterUserScramCredentials and DescribeUserScramCredentials.

A `plan_*` function validates a request and returns the metadata records for the controller to append. It changes no
state.

A user that appears more than once in a request, even with different mechanisms, gets an error and is left unchanged.
The client sends the salted password, but only the StoredKey and ServerKey derived from it are stored.

Source: ScramControlManager, ScramImage, ScramFormatter; RFC 5802.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from odradek.broker.metadata.access import CredentialKey, credential_record
from odradek.broker.metadata.controller.result import MAX_RECORDS_PER_OPERATION, ControllerResult
from odradek.broker.metadata.errors import (
    DuplicateResource,
    MetadataError,
    PolicyViolation,
    ResourceNotFound,
    UnacceptableCredential,
    UnsupportedMechanism,
    UnsupportedVersion,
)
from odradek.broker.metadata.features import METADATA_VERSION
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.security.scram import MAX_ITERATIONS, MIN_ITERATIONS, SCRAM_MECHANISMS_BY_CODE
from odradek.protocol.stored.cluster import RemoveUserScramCredentialRecord, UserScramCredentialRecord

MIN_SCRAM_METADATA_VERSION = 11
"""The first `metadata.version` that supports SCRAM records."""


class Upsertion(NamedTuple):
    """A credential to create or replace."""

    user: str
    mechanism: int
    iterations: int
    salt: bytes
    salted_password: bytes

    def __repr__(self) -> str:
        return f"Upsertion({self.user!r}, {self.mechanism}, {self.iterations}, [hidden])"


class AlterCredentialResult(NamedTuple):
    """The outcome for one user. `error` is None on success."""

    user: str
    error: MetadataError | None = None


class DescribeCredentialResult(NamedTuple):
    """A user's (mechanism, iterations) pairs, or an error."""

    user: str
    credentials: Sequence[tuple[int, int]] = ()
    error: MetadataError | None = None


def plan_alter_credentials(
    image: MetadataImage, deletions: Sequence[CredentialKey], upsertions: Sequence[Upsertion]
) -> ControllerResult[list[AlterCredentialResult]]:
    """Plan an AlterUserScramCredentials request.

    Returns:
        The records, and one result per user in order of first appearance.

    Raises:
        PolicyViolation: The request needs too many records.
    """
    changes: list[tuple[str, Callable[[], object]]] = [
        *((user, partial(_build_deletion_record, image, user, mechanism)) for user, mechanism in deletions),
        *((upsertion.user, partial(_build_upsertion_record, upsertion)) for upsertion in upsertions),
    ]
    records: dict[str, object] = {}
    errors: dict[str, MetadataError | None] = {}
    for user, build_record in changes:
        if errors.get(user) is not None:
            continue
        errors[user] = None
        try:
            if records.pop(user, None) is not None:
                raise DuplicateResource("A user credential cannot be altered twice in the same request")
            if image.features.get(METADATA_VERSION, 0) < MIN_SCRAM_METADATA_VERSION:
                raise UnsupportedVersion("The current metadata.version does not support SCRAM")
            records[user] = build_record()
        except MetadataError as error:
            errors[user] = error.detached()
    if len(records) > MAX_RECORDS_PER_OPERATION:
        raise PolicyViolation("Unable to perform excessively large batch operation.")
    return ControllerResult(
        list(records.values()), [AlterCredentialResult(user, error) for user, error in errors.items()]
    )


def describe_credentials(image: MetadataImage, users: Sequence[str]) -> Iterator[DescribeCredentialResult]:
    """Describe credentials without their secrets.

    Yields:
        One result per distinct user, in order of first appearance.
    """
    credentials = image.access.credentials
    for user, count in Counter(users).items():
        found = [
            (code, each.iterations) for code in SCRAM_MECHANISMS_BY_CODE if (each := credentials.get((user, code)))
        ]
        error: MetadataError | None = None
        if count > 1:
            error = DuplicateResource(
                f"Cannot describe SCRAM credentials for the same user twice in a single request: {user}"
            )
        elif not found:
            error = ResourceNotFound(f"Attempt to describe a user credential that does not exist: {user}")
        yield DescribeCredentialResult(user, () if error else found, error)


def _build_deletion_record(image: MetadataImage, user: str, mechanism: int) -> RemoveUserScramCredentialRecord:
    _check_user_and_mechanism(user, mechanism)
    if (user, mechanism) not in image.access.credentials:
        raise ResourceNotFound("Attempt to delete a user credential that does not exist")
    return RemoveUserScramCredentialRecord(name=user, mechanism=mechanism)


def _build_upsertion_record(upsertion: Upsertion) -> UserScramCredentialRecord:
    _check_user_and_mechanism(upsertion.user, upsertion.mechanism)
    if upsertion.iterations < MIN_ITERATIONS:
        raise UnacceptableCredential("Too few iterations")
    if upsertion.iterations > MAX_ITERATIONS:
        raise UnacceptableCredential("Too many iterations")
    mechanism = SCRAM_MECHANISMS_BY_CODE[upsertion.mechanism]
    credential = mechanism.derive_credential(upsertion.salted_password, upsertion.salt, upsertion.iterations)
    return credential_record((upsertion.user, upsertion.mechanism), credential)


def _check_user_and_mechanism(user: str, mechanism: int) -> None:
    if not user:
        raise UnacceptableCredential("Username must not be empty")
    if mechanism not in SCRAM_MECHANISMS_BY_CODE:
        raise UnsupportedMechanism("Unknown SCRAM mechanism")
