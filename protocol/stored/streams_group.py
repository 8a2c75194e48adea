"""Records of `__consumer_offsets` for streams groups (KIP-1071)."""

from typing import ClassVar

from odradek.protocol.api_keys import NEVER_FLEXIBLE
from odradek.protocol.codec.primitives import INT8, INT32, INT64, STRING, array
from odradek.protocol.codec.schema import field, message
from odradek.protocol.streams import Endpoint, KeyValue, Subtopology, TaskIds


@message
class StreamsGroupMetadataKey:
    """Key of the record for a group's epoch. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 17
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)


@message
class StreamsGroupMetadataValue:
    """A group's epoch, and the inputs of its assignment. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 17
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    epoch: int = field(INT32)
    metadata_hash: int = field(INT64)
    validated_topology_epoch: int = field(INT32, default=-1, tag=0)
    last_assignment_configs: list[KeyValue] | None = field(array(KeyValue), nullable=True, tag=1)
    stored_description_topology_epoch: int = field(INT32, default=-1, tag=2)
    failed_description_topology_epoch: int = field(INT32, default=-1, tag=3)


@message
class StreamsGroupMemberMetadataKey:
    """Key of the record for a member's client details. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 19
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)
    member_id: str = field(STRING)


@message
class StreamsGroupMemberMetadataValue:
    """A member's client details. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 19
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    instance_id: str | None = field(STRING, nullable=True)
    rack_id: str | None = field(STRING, nullable=True)
    client_id: str = field(STRING)
    client_host: str = field(STRING)
    rebalance_timeout_ms: int = field(INT32, default=-1)
    topology_epoch: int = field(INT32)
    process_id: str = field(STRING)
    user_endpoint: Endpoint | None = field(Endpoint, nullable=True, default=None)
    client_tags: list[KeyValue] = field(array(KeyValue))


@message
class StreamsGroupTargetAssignmentMetadataKey:
    """Key of the record for the epoch of a group's target assignment. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 20
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)


@message
class StreamsGroupTargetAssignmentMetadataValue:
    """The epoch of a group's target assignment and the time when it was computed. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 20
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    assignment_epoch: int = field(INT32)
    assignment_timestamp: int = field(INT64, tag=0)


@message
class StreamsGroupTargetAssignmentMemberKey:
    """Key of the record for a member's target assignment. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 21
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)
    member_id: str = field(STRING)


@message
class StreamsGroupTargetAssignmentMemberValue:
    """A member's target assignment. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 21
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    active_tasks: list[TaskIds] = field(array(TaskIds))
    standby_tasks: list[TaskIds] = field(array(TaskIds))
    warmup_tasks: list[TaskIds] = field(array(TaskIds))


@message
class StreamsGroupCurrentMemberAssignmentKey:
    """Key of the record for a member's current assignment. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 22
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)
    member_id: str = field(STRING)


@message
class AssignedTaskIds:
    """The tasks of one subtopology. Only active tasks have assignment epochs."""

    subtopology_id: str = field(STRING)
    partitions: list[int] = field(array(INT32))
    assignment_epochs: list[int] | None = field(array(INT32), nullable=True, tag=0)


@message
class StreamsGroupCurrentMemberAssignmentValue:
    """A member's epoch, reconciliation state and current assignment. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 22
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    member_epoch: int = field(INT32)
    previous_member_epoch: int = field(INT32)
    state: int = field(INT8)
    active_tasks: list[AssignedTaskIds] = field(array(AssignedTaskIds))
    standby_tasks: list[AssignedTaskIds] = field(array(AssignedTaskIds))
    warmup_tasks: list[AssignedTaskIds] = field(array(AssignedTaskIds))
    active_tasks_pending_revocation: list[AssignedTaskIds] = field(array(AssignedTaskIds))
    standby_tasks_pending_revocation: list[AssignedTaskIds] = field(array(AssignedTaskIds))
    warmup_tasks_pending_revocation: list[AssignedTaskIds] = field(array(AssignedTaskIds))


@message
class StreamsGroupTopologyKey:
    """Key of the record for a group's topology. Version 0, never flexible."""

    RECORD_TYPE: ClassVar[int] = 23
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = NEVER_FLEXIBLE

    group_id: str = field(STRING)


@message
class StreamsGroupTopologyValue:
    """A group's topology. Version 0, flexible."""

    RECORD_TYPE: ClassVar[int] = 23
    MIN_VERSION: ClassVar[int] = 0
    MAX_VERSION: ClassVar[int] = 0
    FLEXIBLE_SINCE: ClassVar[int] = 0

    epoch: int = field(INT32)
    subtopologies: list[Subtopology] = field(array(Subtopology))
