"""DescribeAcls (key 29), versions 1 to 3, flexible since 2.

- v2: flexible.
- v3: same layout as v2.
"""

from typing import ClassVar

from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.primitives import INT8, INT16, INT32, STRING, array
from odradek.protocol.codec.schema import field, message


@message
class DescribeAclsRequest:
    """The DescribeAcls request."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_ACLS
    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 3
    FLEXIBLE_SINCE: ClassVar[int] = 2

    resource_type_filter: int = field(INT8)
    resource_name_filter: str | None = field(STRING, nullable=True)
    pattern_type_filter: int = field(INT8, default=3)
    principal_filter: str | None = field(STRING, nullable=True)
    host_filter: str | None = field(STRING, nullable=True)
    operation: int = field(INT8)
    permission_type: int = field(INT8)


@message
class AclDescription:
    """An element of DescribeAclsResource.acls."""

    principal: str = field(STRING)
    host: str = field(STRING)
    operation: int = field(INT8)
    permission_type: int = field(INT8)


@message
class DescribeAclsResource:
    """An element of DescribeAclsResponse.resources."""

    resource_type: int = field(INT8)
    resource_name: str = field(STRING)
    pattern_type: int = field(INT8, default=3)
    acls: list[AclDescription] = field(array(AclDescription))


@message
class DescribeAclsResponse:
    """The DescribeAcls response."""

    API_KEY: ClassVar[ApiKey] = ApiKey.DESCRIBE_ACLS
    MIN_VERSION: ClassVar[int] = 1
    MAX_VERSION: ClassVar[int] = 3
    FLEXIBLE_SINCE: ClassVar[int] = 2

    throttle_time_ms: int = field(INT32)
    error_code: int = field(INT16)
    error_message: str | None = field(STRING, nullable=True)
    resources: list[DescribeAclsResource] = field(array(DescribeAclsResource))
