"""RemoveRaftVoter (key 81), version 0, flexible."""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT16, INT32, STRING, UUID
from odradek.protocol.codec.schema import field, message


@message
class RemoveRaftVoterRequest:
    """The RemoveRaftVoter request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.REMOVE_RAFT_VOTER
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    cluster_id: str | None = field(STRING, nullable=True)
    voter_id: int = field(INT32)
    voter_directory_id: bytes = field(UUID)


@message
class RemoveRaftVoterResponse:
    """The RemoveRaftVoter response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.REMOVE_RAFT_VOTER
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True)
