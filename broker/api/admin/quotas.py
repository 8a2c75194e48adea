"""Handlers for DescribeClientQuotas (key 48) and AlterClientQuotas (49), versions 0 to 1 (v1 is flexible).

Differences from Kafka:

- If a request contains an entity or key twice, neither change is applied. Kafka applies the first and rejects the
  second.
- A NaN quota is rejected.

See KIP-546 and Kafka's ClientQuotasImage and ClientQuotaControlManager.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Callable, Iterable
from itertools import islice

from odradek.broker.api.admin.authorization import authorize
from odradek.broker.api.errors import to_error_code
from odradek.broker.metadata.access import QuotaEntity, quota_entity
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.quotas import (
    IP,
    QuotaAlteration,
    QuotaChange,
    QuotaFilter,
    QuotaResult,
    describe_quotas,
    plan_alter_quotas,
)
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.slicing import sliced
from odradek.broker.security.acl import CLUSTER_ALTER_CONFIGS, CLUSTER_DESCRIBE_CONFIGS
from odradek.protocol.messages.alter_client_quotas import (
    AlterClientQuotasRequest,
    AlterClientQuotasResponse,
    ResponseEntityData,
    ResponseEntryData,
)
from odradek.protocol.messages.describe_client_quotas import (
    DescribeClientQuotasRequest,
    DescribeClientQuotasResponse,
    EntityData,
    EntryData,
    ValueData,
)

MAX_ENTITY_TYPES = 100
"""An entity with more types is invalid with or without the rest, which are dropped because entities are sorted."""


class ClientQuotasApi:
    """Handles DescribeClientQuotas and AlterClientQuotas."""

    def __init__(self, controller: Controller, image: Callable[[], MetadataImage]) -> None:
        self._controller = controller
        self._image = image

    async def describe_client_quotas(
        self, request: DescribeClientQuotasRequest, context: RequestContext
    ) -> DescribeClientQuotasResponse:
        """List the entities that a filter matches, with their quotas."""
        filters = [
            QuotaFilter(component.entity_type, component.match_type, component.match)
            for component in request.components
        ]
        try:
            authorize(context, CLUSTER_DESCRIBE_CONFIGS)
            await self._controller.refresh()
            entries = [
                EntryData(
                    entity=[EntityData(entity_type=entity_type, entity_name=name) for entity_type, name in entity],
                    values=[ValueData(key=key, value=value) for key, value in sorted(values.items())],
                )
                async for entity, values in sliced(describe_quotas(self._image(), filters, strict=request.strict))
            ]
        except MetadataError as exc:
            return DescribeClientQuotasResponse(
                error_code=to_error_code(exc, context), error_message=str(exc), entries=None
            )
        return DescribeClientQuotasResponse(error_message=None, entries=entries)

    async def alter_client_quotas(
        self, request: AlterClientQuotasRequest, context: RequestContext
    ) -> AlterClientQuotasResponse:
        """Set and remove quotas. Each entity succeeds or fails independently."""
        alterations = [
            QuotaAlteration(
                quota_entity(
                    dict(
                        islice({part.entity_type: part.entity_name for part in entry.entity}.items(), MAX_ENTITY_TYPES)
                    )
                ),
                tuple(QuotaChange(op.key, None if op.remove else op.value) for op in entry.ops),
            )
            for entry in request.entries
        ]
        try:
            authorize(context, CLUSTER_ALTER_CONFIGS)
            unresolvable_hosts = await _find_unresolvable_hosts(alteration.entity for alteration in alterations)
            results = await self._controller.execute(
                lambda image: plan_alter_quotas(image, alterations, unresolvable_hosts),
                validate_only=request.validate_only,
                size=sum(1 + len(entry.entity) + len(entry.ops) for entry in request.entries),
            )
        except MetadataError as exc:
            results = [
                QuotaResult(entity, exc.detached())
                for entity in dict.fromkeys(alteration.entity for alteration in alterations)
            ]
        return AlterClientQuotasResponse(entries=[_build_response_entry(result, context) for result in results])


def _build_response_entry(result: QuotaResult, context: RequestContext) -> ResponseEntryData:
    response_entry = ResponseEntryData(
        error_message=None,
        entity=[ResponseEntityData(entity_type=entity_type, entity_name=name) for entity_type, name in result.entity],
    )
    if result.error is not None:
        response_entry.error_code, response_entry.error_message = (
            to_error_code(result.error, context),
            str(result.error),
        )
    return response_entry


async def _find_unresolvable_hosts(entities: Iterable[QuotaEntity]) -> set[str]:
    """Return the names of the `ip` quota entities that are neither IP addresses nor resolvable host names."""
    names = {name for entity in entities for entity_type, name in entity if entity_type == IP and name}
    return {name async for name in sliced(names) if not _is_ip_address(name) and not await _is_resolvable(name)}


def _is_ip_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


async def _is_resolvable(name: str) -> bool:
    try:
        await asyncio.get_running_loop().getaddrinfo(name, None)
    except (OSError, UnicodeError):
        return False
    return True
