"""Copies the ACLs of a mirror's topics and groups from its source.

- The source must not control access to anything else. A prefixed or wildcard ACL therefore becomes one literal ACL for
  each mirrored resource that it matches. Group patterns are kept if the mirror includes all groups.
- ACLs of the cluster and of transactional ids are never copied, because they also affect unrelated local clients.
- The ACLs of a paused or promoted topic stay as they are, and so do those of groups once no topic is being copied.
- The id of a copy is a hash of the mirror's name and the ACL. An ACL with any other id is never removed.
"""

from __future__ import annotations

import hashlib
import json
from bisect import bisect_left
from collections.abc import Container, Iterable, Iterator, Sequence
from functools import partial

from odradek.broker.client.errors import ClientError, format_error_code
from odradek.broker.client.requests import build_describe_acls
from odradek.broker.metadata.access import acl_record
from odradek.broker.metadata.controller.acls import validate_acl
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.mirror.model import find_mirror_topic
from odradek.broker.mirror.source import SourceCluster, split
from odradek.broker.mirror.source_groups import list_groups
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.security.acl import WILDCARD, Acl, AclPermissionType, PatternType, ResourceType
from odradek.config.mirror import MirrorConfig
from odradek.protocol.stored.cluster import RemoveAccessControlEntryRecord

MAX_COPIED_BYTES = 16 * 1024 * 1024
"""Limits the estimated memory of one mirror's copies, to about 50,000 ACLs."""
ACL_OVERHEAD_BYTES = 300
CHANGES_PER_OPERATION = 2_000
ALL_GROUPS = ".*"


async def sync_acls(
    source: SourceCluster, config: MirrorConfig, topic_names: Iterable[str], controller: Controller, mirror_name: str
) -> None:
    """Add and remove copies until they match the source's ACLs.

    Raises:
        ClientError: The ACLs cannot be read or stored. If any of them is invalid here, nothing is changed.
    """
    topics = {name async for name in sliced(list(topic_names)) if _is_copying(controller.image, mirror_name, name)}
    if not topics:
        return
    try:
        wanted, image = await read_acls(source, config, topics, controller.image), controller.image
        missing, stale = dict(wanted), dict[Acl, None]()
        async for acl_id, acl in sliced(image.access.acls.items()):
            missing.pop(acl, None)
            is_followed = acl.resource_type == ResourceType.GROUP or acl.resource_name in topics
            if is_followed and acl not in wanted and acl_id == _derive_id(mirror_name, acl):
                stale[acl] = None
        # A DENY is added first and removed last, so that no intermediate state allows more than the source did.
        deny, allow = AclPermissionType.DENY, AclPermissionType.ALLOW
        phases = (missing, deny), (missing, allow), (stale, allow), (stale, deny)
        changed = [acl for acls, kind in phases async for acl in sliced(acls) if acl.permission_type == kind]
        for batch in split(changed, CHANGES_PER_OPERATION):
            plan = partial(_plan, mirror_name, batch, stale)
            if not await controller.execute(plan, size=len(batch) + len(image.access.acls)):
                return
    except MetadataError as error:
        raise ClientError(f"Cannot store the source's ACLs: {error}") from error


async def _describe_acls(source: SourceCluster) -> list[Acl]:
    response = await source.request(None, build_describe_acls())
    if response.error_code:
        reason = format_error_code(response.error_code)
        raise ClientError(f"Reading the source's ACLs needs an authorizer there, and Describe on its cluster: {reason}")
    acls, time_slice = [], TimeSlice()
    async for resource in sliced(response.resources, time_slice):
        if resource.resource_type in (ResourceType.TOPIC, ResourceType.GROUP):
            pattern = resource.resource_type, resource.resource_name, resource.pattern_type
            async for each in sliced(resource.acls, time_slice):
                acls.append(Acl(*pattern, each.principal, each.host, each.operation, each.permission_type))
    return acls


async def _list_group_names(source: SourceCluster, config: MirrorConfig, acls: list[Acl]) -> list[str]:
    """Return the included groups that exist or have a literal ACL, in order."""
    groups, errors = await list_groups(source, config)
    if errors:
        raise ClientError(errors[0])
    names = set(groups)
    async for acl in sliced(acls):
        is_literal_group = acl.resource_type == ResourceType.GROUP and acl.pattern_type == PatternType.LITERAL
        if is_literal_group and config.includes_group(acl.resource_name):
            names.add(acl.resource_name)
    return sorted(names - {WILDCARD, ""})  # valid group ids that a literal ACL cannot refer to


async def read_acls(
    source: SourceCluster, config: MirrorConfig, topics: Iterable[str], image: MetadataImage
) -> dict[Acl, None]:
    """Return the copies that should exist. Raises ClientError, or MetadataError if one is invalid here."""
    acls = await _describe_acls(source)
    names: dict[int, list[str]] = {ResourceType.TOPIC: sorted(topics)}  # ACLs of other types are copied unchanged
    if config.groups_include != ALL_GROUPS:
        names[ResourceType.GROUP] = await _list_group_names(source, config, acls)
    copies: dict[Acl, None] = {}
    size, time_slice = 0, TimeSlice()
    async for acl in sliced(acls, time_slice):
        expanded = _to_literals(acl, names[acl.resource_type]) if acl.resource_type in names else [acl]
        async for copy in sliced(expanded, time_slice):
            validate_acl(copy, image)
            copies[copy] = None
            size += ACL_OVERHEAD_BYTES + len(f"{copy.resource_name}{copy.principal}{copy.host}".encode())
            if size > MAX_COPIED_BYTES:
                raise ClientError("Too many ACLs apply to the mirror. Create them by hand, without mirror.acls.enable.")
    return copies


def _to_literals(acl: Acl, names: list[str]) -> Iterator[Acl]:
    if acl.pattern_type not in (PatternType.LITERAL, PatternType.PREFIXED):
        raise ClientError(f"An ACL of the source has the unknown pattern type {acl.pattern_type}.")
    is_literal = acl.pattern_type == PatternType.LITERAL
    is_wildcard = is_literal and acl.resource_name == WILDCARD
    for index in range(0 if is_wildcard else bisect_left(names, acl.resource_name), len(names)):
        name = names[index]
        if not is_wildcard and not (name == acl.resource_name if is_literal else name.startswith(acl.resource_name)):
            return
        yield acl._replace(resource_name=name, pattern_type=PatternType.LITERAL)


def _plan(mirror_name: str, acls: Sequence[Acl], stale: Container[Acl], image: MetadataImage) -> ControllerResult[bool]:
    """Return the records and True, or only False if a topic has been paused or promoted meanwhile."""
    topics = dict.fromkeys(acl.resource_name for acl in acls if acl.resource_type == ResourceType.TOPIC)
    if not all(_is_copying(image, mirror_name, name) for name in topics):
        return ControllerResult([], False)
    records: list[object] = []
    for acl in acls:
        acl_id = _derive_id(mirror_name, acl)
        if acl in stale and acl_id in image.access.acls:
            records.append(RemoveAccessControlEntryRecord(id=acl_id))
        elif acl not in stale and not image.access.acls.find_ids(acl):
            records.append(acl_record(acl_id, acl))
    return ControllerResult(records, True)


def _is_copying(image: MetadataImage, mirror_name: str, name: str) -> bool:
    topic = find_mirror_topic(image, name)
    return bool(topic and topic.mirror == mirror_name and topic.state.is_copying and topic.find_image(image))


def _derive_id(mirror_name: str, acl: Acl) -> bytes:
    return hashlib.sha256(json.dumps([mirror_name, *acl]).encode()).digest()[:16]
