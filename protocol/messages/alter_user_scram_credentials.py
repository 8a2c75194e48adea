"""AlterUserScramCredentials (key 51), version 0, flexible throughout."""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import BYTES, INT8, INT16, INT32, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class ScramCredentialDeletion:
    """An element of AlterUserScramCredentialsRequest.deletions."""

    name: str = field(STRING)
    mechanism: int = field(INT8)


@message
class ScramCredentialUpsertion:
    """An element of AlterUserScramCredentialsRequest.upsertions."""

    name: str = field(STRING)
    mechanism: int = field(INT8)
    iterations: int = field(INT32)
    salt: bytes = field(BYTES)
    salted_password: bytes = field(BYTES)


@message
class AlterUserScramCredentialsRequest:
    """The AlterUserScramCredentials request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ALTER_USER_SCRAM_CREDENTIALS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    deletions: list[ScramCredentialDeletion] = field(array(ScramCredentialDeletion))
    upsertions: list[ScramCredentialUpsertion] = field(array(ScramCredentialUpsertion))


@message
class AlterUserScramCredentialsResult:
    """An element of AlterUserScramCredentialsResponse.results."""

    user: str = field(STRING)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True)


@message
class AlterUserScramCredentialsResponse:
    """The AlterUserScramCredentials response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.ALTER_USER_SCRAM_CREDENTIALS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    results: list[AlterUserScramCredentialsResult] = field(array(AlterUserScramCredentialsResult))
