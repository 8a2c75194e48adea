"""DescribeUserScramCredentials (key 50), version 0, flexible throughout."""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT8, INT16, INT32, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class UserName:
    """An element of DescribeUserScramCredentialsRequest.users."""

    name: str = field(STRING)


@message
class DescribeUserScramCredentialsRequest:
    """The DescribeUserScramCredentials request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    users: list[UserName] | None = field(array(UserName), nullable=True)


@message
class CredentialInfo:
    """An element of DescribeUserScramCredentialsResult.credential_infos."""

    mechanism: int = field(INT8)
    iterations: int = field(INT32)


@message
class DescribeUserScramCredentialsResult:
    """An element of DescribeUserScramCredentialsResponse.results."""

    user: str = field(STRING)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True)
    credential_infos: list[CredentialInfo] = field(array(CredentialInfo))


@message
class DescribeUserScramCredentialsResponse:
    """The DescribeUserScramCredentials response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True)
    results: list[DescribeUserScramCredentialsResult] = field(array(DescribeUserScramCredentialsResult))
