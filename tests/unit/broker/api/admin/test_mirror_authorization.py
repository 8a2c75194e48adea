"""Authorization of the mirror APIs, and ACL filtering of DescribeMirrors responses."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from odradek.broker.api.admin.mirrors import MirrorsApi
from odradek.broker.network.route import RequestContext
from odradek.broker.security import acl
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.config.views import AuthorizerConfig, ListenerConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import REQUESTS
from odradek.protocol.messages.alter_mirror import MirrorConfigEntry
from odradek.protocol.messages.describe_mirrors import DescribeMirrorsResponse, MirrorDescription, MirrorPartitionStatus

LITERAL, ALLOW = 3, 3


class Harness:
    def __init__(self) -> None:
        mirror = MirrorDescription(
            configs=[MirrorConfigEntry(name="bootstrap.servers", value="detail")],
            partitions=[MirrorPartitionStatus(topic=topic, error="detail") for topic in ("visible", "hidden")],
            errors=["detail"],
            notes=["detail"],
        )
        self.load_manager = AsyncMock()
        self.load_manager.return_value.describe.return_value = DescribeMirrorsResponse(mirrors=[mirror])
        self.audit = AuditLog(lambda: 0)

    async def send(self, key: ApiKey, *grants: acl.Permission, listener: str = "INTERNAL"):
        acls = {}
        for index, (operation, resource_type) in enumerate(grants):
            name = "visible" if resource_type == acl.ResourceType.TOPIC else acl.CLUSTER_RESOURCE_NAME
            acls[bytes([index])] = acl.Acl(resource_type, name, LITERAL, "User:alice", "*", operation, ALLOW)
        authorizer = StandardAuthorizer(AuthorizerConfig(frozenset(), False), self.audit)
        authorizer.update(acls)
        config = ListenerConfig(listener, "PLAINTEXT", "", 1, "", 1)
        context = RequestContext(1, config, "10.0.0.2", key, principal="User:alice", authorizer=authorizer)
        return await MirrorsApi(self.load_manager, "INTERNAL").routes()[key].handler(REQUESTS[key](), context)


@pytest.mark.parametrize(
    ("key", "required", "insufficient"),
    [
        (ApiKey.ALTER_MIRROR, acl.CLUSTER_ALTER, [acl.CLUSTER_DESCRIBE, acl.CLUSTER_ALTER_CONFIGS, acl.CLUSTER_CREATE]),
        (ApiKey.DESCRIBE_MIRRORS, acl.CLUSTER_DESCRIBE, [acl.CLUSTER_DESCRIBE_CONFIGS, acl.TOPIC_DESCRIBE]),
        (ApiKey.RUN_MIRROR_STEP, acl.CLUSTER_ACTION, [acl.CLUSTER_ALTER]),
    ],
)
async def test_denied_request_is_audited_and_loads_nothing(key, required, insufficient):
    harness = Harness()
    assert (await harness.send(key, *insufficient)).error_code == ErrorCode.CLUSTER_AUTHORIZATION_FAILED
    harness.load_manager.assert_not_called()
    await harness.send(key, required)
    harness.load_manager.assert_awaited_once()
    assert harness.audit.denials == {required: 1}


async def test_steps_are_served_only_on_the_inter_broker_listener_of_a_cluster():
    response = await Harness().send(ApiKey.RUN_MIRROR_STEP, acl.CLUSTER_ACTION, listener="EXTERNAL")
    assert response.error_code == ErrorCode.CLUSTER_AUTHORIZATION_FAILED
    assert ApiKey.RUN_MIRROR_STEP not in MirrorsApi(AsyncMock(), None).routes()


@pytest.mark.parametrize("grants", [[], [acl.CLUSTER_DESCRIBE_CONFIGS], [acl.CLUSTER_ALTER]])
async def test_description_is_filtered_but_still_shows_that_there_are_errors(grants):
    response = await Harness().send(ApiKey.DESCRIBE_MIRRORS, acl.CLUSTER_DESCRIBE, acl.TOPIC_DESCRIBE, *grants)
    [mirror] = response.mirrors
    [status] = mirror.partitions
    assert status.topic == "visible" and status.error and mirror.errors
    assert repr(mirror).count("detail") == (4 if grants else 0)
