"""Reads and changes SCRAM credentials. A password is hashed locally, and is never sent (RFC 5802)."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from odradek.broker.admin.operator import Operator, raise_for_results
from odradek.broker.security.acl import CLUSTER_ALTER, CLUSTER_RESOURCE_NAME
from odradek.broker.security.scram import SCRAM_MECHANISMS, get_mechanism_name
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.alter_user_scram_credentials import (
    AlterUserScramCredentialsRequest,
    ScramCredentialDeletion,
    ScramCredentialUpsertion,
)
from odradek.protocol.messages.describe_user_scram_credentials import DescribeUserScramCredentialsRequest, UserName

SALT_BYTES = 32


class Account(NamedTuple):
    """A user's name, and the iteration count of each of its SCRAM mechanisms."""

    name: str
    iterations: dict[str, int]


async def describe_accounts(operator: Operator, name: str | None = None) -> list[Account]:
    """Return the user with this name if it has a password, or all such users, sorted. Raises ClientError."""
    request = DescribeUserScramCredentialsRequest(users=None if name is None else [UserName(name=name)])
    response = await operator.client.request(request)

    def read() -> list[Account]:
        found = [each for each in response.results if each.error_code != ErrorCode.RESOURCE_NOT_FOUND]
        raise_for_results([response, *found])
        return sorted(
            Account(each.user, {get_mechanism_name(info.mechanism): info.iterations for info in each.credential_infos})
            for each in found
        )

    return await operator.client.compute(read)


async def alter_credentials(
    operator: Operator,
    action: str,
    name: str,
    passwords: Mapping[str, tuple[str, int]],
    deleted: Sequence[str] = (),
    *,
    node_id: int | None = None,
) -> None:
    """Set and delete a user's credentials in one request, or raise ClientError.

    Args:
        action: The name of the change in the console's log.
        passwords: The password and the iteration count, by mechanism.
        deleted: Mechanisms.
    """
    upsertions = [ScramCredentialUpsertion(name=name)]  # the broker denies and audits this, which needs no hashing
    if operator.authorizer is None or operator.authorizer.authorize(
        operator.principal, operator.host, CLUSTER_ALTER, CLUSTER_RESOURCE_NAME, None
    ):
        upsertions = [await operator.client.compute(partial(_hash, name, each, *passwords[each])) for each in passwords]
    deletions = [ScramCredentialDeletion(name=name, mechanism=SCRAM_MECHANISMS[each].code) for each in deleted]
    response = await operator.client.send_change(
        action,
        AlterUserScramCredentialsRequest(deletions=deletions, upsertions=upsertions),
        lambda response: response.results,
        details={"user": name, "mechanism": ",".join([*passwords, *deleted])},
        node_id=node_id,
    )
    raise_for_results(response.results, is_change=True)


def _hash(name: str, mechanism: str, password: str, iterations: int) -> ScramCredentialUpsertion:
    salt, scram = secrets.token_bytes(SALT_BYTES), SCRAM_MECHANISMS[mechanism]
    return ScramCredentialUpsertion(
        name=name,
        mechanism=scram.code,
        iterations=iterations,
        salt=salt,
        salted_password=scram.salt_password(password, salt, iterations),
    )
