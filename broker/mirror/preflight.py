"""Checks a mirror's definition against the source and this cluster before it is stored."""

from __future__ import annotations

from odradek.broker.client.errors import BrokerConnectionError, ClientError
from odradek.broker.mirror.context import Findings, MirrorContext
from odradek.broker.mirror.mirror import ask_peer
from odradek.broker.mirror.model import MirrorDefinition, find_mirror
from odradek.broker.mirror.source import SourceCluster
from odradek.broker.mirror.topics import TopicSynchronizer
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.waiting import gather_inline
from odradek.broker.security.acl import AclOperation
from odradek.config.mirror import MirrorConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.describe_cluster import DescribeClusterRequest
from odradek.protocol.messages.find_coordinator import FindCoordinatorRequest
from odradek.protocol.messages.list_groups import ListGroupsRequest
from odradek.protocol.messages.run_mirror_step import MirrorStep, RunMirrorStepRequest

MAX_CHECKED_GROUPS = 1_000
"""Per source broker. Problems with further groups are reported when their offsets are synchronised."""
_SCOPE_KEYS = ("mirror.topics.include", "mirror.topics.exclude", "mirror.groups.include", "mirror.acls.enable")


async def run_preflight(
    context: MirrorContext,
    mirror: MirrorDefinition,
    config: MirrorConfig,
    source: SourceCluster,
    findings: Findings,
) -> list[str]:
    """Add missing permissions, name clashes and unsupported settings to `findings`, and return the usable topics.

    If the scope of an existing mirror is unchanged, problems are only notes, so credentials can always be rotated.
    """
    # A broker of an older release would accept writes to the mirror topics.
    probe = RunMirrorStepRequest(step=MirrorStep.DESCRIBE_PARTITIONS)
    peer_ids = [b.broker_id for b in context.controller.image.unfenced_brokers() if b.broker_id != context.node_id]
    for response in await gather_inline(ask_peer(context, node_id, probe) for node_id in peer_ids):
        findings.errors += response.errors
    synchronizer = TopicSynchronizer(context, mirror, config, source, validate_only=True)
    try:
        await synchronizer.run(findings)
        if not synchronizer.topics and mirror.state.is_copying:
            findings.notes.append(
                "The source has no matching topic that the mirror's user may describe. "
                "The topics are a regular expression for whole names, such as 'orders|payments'."
            )
        if source.cluster_id == context.controller.image.cluster_id:  # no error: two clusters can be given the same id
            findings.notes.append(
                "The source has the destination's cluster id. Check that bootstrap.servers is the source's address."
            )
        await _check_cluster_permission(config, source, findings)
        if config.copies_acls and not context.get_resolver().get("authorizer.class.name"):
            findings.errors.append("ACLs cannot be copied, because this broker has no authorizer.")
        if config.groups_include:
            await gather_inline(_check_groups(config, source, node_id, findings) for node_id in source.broker_ids)
        previous = find_mirror(context.controller.image, mirror.name)
        if previous is not None and all(previous.configs.get(key) == mirror.configs.get(key) for key in _SCOPE_KEYS):
            findings.errors, findings.notes = [], findings.errors + findings.notes
    except ClientError as error:
        findings.errors.append(f"The source cannot be used: {error}")
        if isinstance(error, BrokerConnectionError):
            findings.errors.append(
                "Check bootstrap.servers and security.protocol. The destination's brokers must reach the source."
            )
    return sorted(synchronizer.topics.keys() - synchronizer.errors)


async def _check_cluster_permission(config: MirrorConfig, source: SourceCluster, findings: Findings) -> None:
    cluster = await source.request(None, DescribeClusterRequest(include_cluster_authorized_operations=True))
    if cluster.cluster_authorized_operations >> AclOperation.DESCRIBE & 1:
        return
    if config.copies_acls:
        findings.errors.append("To copy ACLs, the mirror's user needs Describe on the source cluster.")
    elif config.groups_include:
        findings.notes.append(
            "The mirror's user lacks Describe on the source cluster. "
            "Groups that it may not describe are therefore skipped without an error."
        )


async def _check_groups(config: MirrorConfig, source: SourceCluster, node_id: int, findings: Findings) -> None:
    try:
        listed = (await source.request(node_id, ListGroupsRequest())).groups[:MAX_CHECKED_GROUPS]
        groups = [group async for group in sliced(listed) if config.includes_group(group.group_id)]
        names = [group.group_id for group in groups if group.protocol_type != "share"]
        found = (await source.request(node_id, FindCoordinatorRequest(coordinator_keys=names))).coordinators
    except ClientError as error:
        findings.notes.append(f"The groups of source broker {node_id} were not checked: {error}")
        return
    findings.notes += (f"Share group {g.group_id} is not copied." for g in groups if g.protocol_type == "share")
    findings.errors += (
        f"Group {group.key}: The mirror's user needs the Describe permission at the source."
        for group in found
        if group.error_code == ErrorCode.GROUP_AUTHORIZATION_FAILED
    )
