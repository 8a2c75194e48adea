"""The error of a change of users or ACLs says whether the change may still take effect."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from odradek.broker.admin.acls import AclPlan
from odradek.broker.admin.client import BlockingAdminClient, run_blocking
from odradek.broker.admin.errors import MAY_TAKE_EFFECT
from odradek.broker.admin.operator import Operator
from odradek.broker.admin.rights import parse_rights
from odradek.broker.admin.users import UserPlan, apply_user_plan
from odradek.broker.client.errors import ResponseError
from odradek.protocol.errors import ErrorCode

ACLS = tuple(parse_rights("ann", {"consume": ["orders"]}))


@pytest.mark.parametrize(
    "change",
    [
        {"acls": AclPlan(created=ACLS)},
        {"acls": AclPlan(deleted=ACLS)},
        {"passwords": (("SCRAM-SHA-256", 4096),)},
        {"deleted_mechanisms": ("SCRAM-SHA-256",)},
    ],
)
@pytest.mark.parametrize(
    ("code", "is_unknown"), [(ErrorCode.REQUEST_TIMED_OUT, True), (ErrorCode.CLUSTER_AUTHORIZATION_FAILED, False)]
)
def test_change_that_timed_out_may_take_effect(change, code, is_unknown):
    results = [SimpleNamespace(error_code=code, error_message=None, matching_acls=[])]
    cluster = Mock(request_with_retries=Mock(return_value=SimpleNamespace(results=results, filter_results=results)))
    with pytest.raises(ResponseError) as failure:
        run_blocking(apply_user_plan(Operator(BlockingAdminClient(cluster)), UserPlan("change", "ann", **change), "x"))
    assert (MAY_TAKE_EFFECT in failure.value.message) == is_unknown
