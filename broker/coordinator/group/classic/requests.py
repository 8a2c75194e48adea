"""Version-independent requests and results of the classic group protocol.

The API layer converts every wire version to these types.
"""

from collections.abc import Callable
from typing import NamedTuple

from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.errors import ErrorCode

Protocols = tuple[tuple[str, bytes], ...]
"""The protocols a member supports with its metadata for each, most preferred first."""

NO_GENERATION = -1


class JoinRequest(NamedTuple):
    """A JoinGroup request."""

    group_id: str
    member_id: str
    group_instance_id: str | None
    client_id: str
    client_host: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    protocol_type: str
    protocols: Protocols
    reason: str = ""
    requires_known_member_id: bool = True
    """True for v4 and later, where a new dynamic member first gets its id with MEMBER_ID_REQUIRED (KIP-394)."""
    supports_skipping_assignment: bool = True
    """True for v9 and later, where the response can make the leader skip the assignment (KIP-814)."""
    may_describe_topic: Callable[[str], bool] | None = None
    """Restricts the topics that a consumer group's regexes match if this request starts their resolution."""
    principal: str = ANONYMOUS_PRINCIPAL


class JoinedMember(NamedTuple):
    """A member entry in the leader's JoinGroup response."""

    member_id: str
    group_instance_id: str | None
    metadata: bytes


class JoinResult(NamedTuple):
    """A JoinGroup response. On error, only `error` and `member_id` are meaningful."""

    error: ErrorCode
    member_id: str
    generation_id: int = NO_GENERATION
    protocol_type: str | None = None
    protocol_name: str | None = None
    leader: str = ""
    skip_assignment: bool = False
    members: tuple[JoinedMember, ...] = ()


class SyncRequest(NamedTuple):
    """A SyncGroup request. The leader's request carries the assignments of all members."""

    group_id: str
    generation_id: int
    member_id: str
    group_instance_id: str | None
    protocol_type: str | None
    protocol_name: str | None
    assignments: dict[str, bytes]
    principal: str = ANONYMOUS_PRINCIPAL


class SyncResult(NamedTuple):
    """A SyncGroup response."""

    error: ErrorCode
    protocol_type: str | None = None
    protocol_name: str | None = None
    assignment: bytes = b""


class LeavingMember(NamedTuple):
    """A member in a LeaveGroup request. Admin clients send an instance id with an empty member id."""

    member_id: str
    group_instance_id: str | None = None
    reason: str | None = None


class LeaveResult(NamedTuple):
    """The LeaveGroup result for one member."""

    member_id: str
    group_instance_id: str | None
    error: ErrorCode


JoinCallback = Callable[[JoinResult], None]
SyncCallback = Callable[[SyncResult], None]
