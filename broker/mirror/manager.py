"""Runs the mirrors that the metadata defines, and executes the requests of the mirror APIs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from functools import partial

from odradek.broker.client.errors import BrokerConnectionError, ClientError
from odradek.broker.coordinator.runtime.regex import compile_regex
from odradek.broker.metadata.errors import InvalidConfiguration, InvalidRequest
from odradek.broker.metadata.image import (
    MIRROR_RESOURCE,
    MIRROR_TOPIC_RESOURCE,
    ConfigResource,
    MetadataDelta,
    MetadataImage,
)
from odradek.broker.mirror.context import Findings, MirrorContext, limit_messages
from odradek.broker.mirror.coordinator import MirrorCoordinator
from odradek.broker.mirror.mirror import Mirror
from odradek.broker.mirror.model import MirrorDefinition, MirrorState, MirrorTopic, find_mirror, find_mirror_topic
from odradek.broker.mirror.preflight import Preflight
from odradek.broker.mirror.records import (
    get_mirror,
    iter_topics,
    plan_definition,
    plan_deletion,
    plan_lost_topics,
    plan_transition,
)
from odradek.broker.mirror.source import to_printable
from odradek.broker.mirror.topics import TopicSynchronizer
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from odradek.broker.runtime.waiting import gather_inline
from odradek.config.errors import InvalidConfig
from odradek.config.mirror import parse_mirror_config, redact_mirror_configs
from odradek.protocol.errors import ErrorCode, KafkaError
from odradek.protocol.messages.alter_mirror import (
    AlterMirrorRequest,
    AlterMirrorResponse,
    MirrorConfigEntry,
    MirrorOperation,
)
from odradek.protocol.messages.describe_mirrors import DescribeMirrorsResponse, MirrorDescription, MirrorPartitionStatus
from odradek.protocol.messages.run_mirror_step import MirrorStep, RunMirrorStepRequest, RunMirrorStepResponse
from odradek.storage.segment.names import is_valid_topic_name

logger = logging.getLogger(__name__)

ALTER_TIMEOUT_S = 25.0
"""Below the default request timeout of clients."""
_SETTING_PREFIX = "mirror."
_SCOPE_KEYS = ("mirror.topics.include", "mirror.topics.exclude", "mirror.groups.include", "mirror.acls.enable")
_TARGET_STATES: Mapping[int, MirrorState] = {
    MirrorOperation.PAUSE: MirrorState.PAUSED,
    MirrorOperation.RESUME: MirrorState.MIRRORING,
    MirrorOperation.PROMOTE: MirrorState.DRAINING,
    MirrorOperation.FORCE_PROMOTE: MirrorState.STOPPING,
}


class MirrorManager:
    """The mirrors on one broker. They start when the manager is created.

    Attributes:
        mirrors: By name.
    """

    def __init__(self, context: MirrorContext) -> None:
        self._context = context
        self._tasks = TaskOwner("mirrors")
        self._coordinators: dict[str, MirrorCoordinator] = {}
        self._preflight_lock = asyncio.Lock()  # each check holds the source's metadata in memory
        self._decoded: dict[str, MirrorTopic | None] = {}  # of the image that is about to be published
        self.mirrors: dict[str, Mirror] = {}
        self._apply(context.controller.image.configs, context.controller.image)

    async def close(self) -> None:
        """Stop all mirrors."""
        for name in list(self.mirrors):
            self._remove(name)
        await self._tasks.join("close")
        await self._tasks.close()

    async def before_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Decode the changed topics in time slices, because `on_metadata_update` cannot suspend."""
        names = [name for kind, name in delta.changed_configs if kind == MIRROR_TOPIC_RESOURCE]
        self._decoded = {name: find_mirror_topic(image, name) async for name in sliced(names)}

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Start, change and stop mirrors. When this returns, nothing is appended to a topic that is not copying."""
        is_changed = self._apply(delta.changed_configs, image)
        for name, mirror in self.mirrors.items():
            if is_changed or delta.brokers_changed or any(t.name in mirror.topics for t in delta.deleted_topics):
                self._coordinators[name].wake()

    def _apply(self, resources: Iterable[ConfigResource], image: MetadataImage) -> bool:
        changed = sorted(r for r in resources if r[0] in (MIRROR_RESOURCE, MIRROR_TOPIC_RESOURCE))  # mirrors first
        for kind, name in changed:
            if kind == MIRROR_TOPIC_RESOURCE:
                topic = self._decoded.pop(name, None) or find_mirror_topic(image, name)
                for mirror_name, mirror in self.mirrors.items():
                    if topic is not None and topic.mirror == mirror_name:
                        mirror.topics[name] = topic
                    else:
                        mirror.topics.pop(name, None)
            elif (definition := find_mirror(image, name)) is None:
                self._remove(name)
            else:
                self._start_or_redefine(definition, image)
        for mirror in self.mirrors.values():
            mirror.fetcher.update(mirror.topics)
        return bool(changed)

    def _start_or_redefine(self, definition: MirrorDefinition, image: MetadataImage) -> None:
        name = definition.name
        try:
            if name in self.mirrors:
                self.mirrors[name].redefine(definition)
            else:
                mirror = self.mirrors[name] = Mirror(self._context, definition, self._tasks)
                mirror.topics.update((topic.name, topic) for topic in iter_topics(image, name))
                self._coordinators[name] = MirrorCoordinator(self._context, mirror, self._tasks)
        except InvalidConfig as error:  # stored by a later release; an exception would stop the controller
            logger.error("cannot run mirror mirror=%s reason=%s", name, error)
            self._remove(name)

    def _remove(self, name: str) -> None:
        if (mirror := self.mirrors.pop(name, None)) is not None:
            mirror.topics.clear()
            mirror.fetcher.update(mirror.topics)
            self._tasks.spawn("close", self._coordinators.pop(name).close())
            self._tasks.spawn("close", mirror.close())

    async def run_step(self, request: RunMirrorStepRequest) -> RunMirrorStepResponse:
        """Run a step for another broker. Nothing is reported as complete if this broker's metadata is behind."""
        if request.topics:
            await self._context.controller.refresh()
        mirror = self.mirrors.get(request.name)
        return RunMirrorStepResponse() if mirror is None else await mirror.run_step(request)

    # --- DescribeMirrors ---

    async def describe(self, name: str | None) -> DescribeMirrorsResponse:
        """Describe one mirror, or all if `name` is None. The caller applies the ACLs."""
        await self._context.controller.refresh()
        if name is not None and name not in self.mirrors:
            message = f"Mirror '{name[:249]}' does not exist."
            return DescribeMirrorsResponse(error_code=ErrorCode.RESOURCE_NOT_FOUND, error_message=message)
        mirrors = [self.mirrors[key] for key in sorted(self.mirrors) if name in (None, key)]
        return DescribeMirrorsResponse(mirrors=await gather_inline(map(_describe_mirror, mirrors)))

    # --- AlterMirror ---

    async def alter(
        self, request: AlterMirrorRequest, principal: str, may_delete: Callable[[str], bool]
    ) -> AlterMirrorResponse:
        """Execute an operator's request, which the caller has authorised except for the deletion of topics."""
        response = AlterMirrorResponse()
        try:
            async with timeout(ALTER_TIMEOUT_S):
                await self._context.controller.refresh()
                if request.operation in (MirrorOperation.CREATE, MirrorOperation.ALTER):
                    await self._define(request, principal, response)
                elif request.operation == MirrorOperation.RECOPY:
                    response.topics = await self._recopy(request, may_delete, response.errors)
                else:
                    response.topics = await self._change_state(request)
                    async for name in sliced(response.topics):
                        if (topic := find_mirror_topic(self._context.controller.image, name)) and topic.warning:
                            response.warnings.append(f"Topic {name}: {topic.warning}")
                if request.operation == MirrorOperation.PROMOTE and request.validate_only:
                    mirror = get_mirror(self._context.controller.image, request.name)
                    if mirror.state is not MirrorState.STOPPED:
                        mirror = mirror._replace(state=MirrorState.DRAINING)
                        await self._check(mirror, response, None if request.topics is None else response.topics)
            if not request.validate_only:
                operation = MirrorOperation(request.operation).name
                logger.info("mirror changed mirror=%s operation=%s principal=%r", request.name, operation, principal)
        except KafkaError as error:
            response.error_code, response.error_message = error.error_code, to_printable(str(error))
        except (InvalidConfig, ClientError) as error:
            response.error_code, response.error_message = ErrorCode.INVALID_CONFIG, to_printable(str(error))
            if isinstance(error, BrokerConnectionError):
                response.errors.append("The brokers must reach the source. Check its address and security.protocol.")
        except TimeoutError:
            response.error_code = ErrorCode.REQUEST_TIMED_OUT
            response.error_message = "The source or the controller did not respond in time."
        response.errors, response.warnings = limit_messages(response.errors), limit_messages(response.warnings)
        return response

    async def _define(self, request: AlterMirrorRequest, principal: str, response: AlterMirrorResponse) -> None:
        controller = self._context.controller
        if not is_valid_topic_name(request.name):
            raise InvalidRequest("A mirror name has 1 to 249 ASCII letters, digits, '.', '_' and '-'.")
        previous = get_mirror(controller.image, request.name) if request.operation == MirrorOperation.ALTER else None
        mirror = previous or MirrorDefinition(request.name, MirrorState.MIRRORING, "", {})
        changes = {entry.name: entry.value async for entry in sliced(request.configs)}
        # Stored credentials are never combined with a new address, which would reveal them.
        keeps_source = all(key.startswith(_SETTING_PREFIX) for key in changes)
        kept = {key: value for key, value in mirror.configs.items() if keeps_source or key.startswith(_SETTING_PREFIX)}
        mirror = mirror._replace(configs={k: value for k, value in {**kept, **changes}.items() if value is not None})
        parse_mirror_config(mirror.configs)

        async def store(*, validate_only: bool) -> None:
            await controller.execute_growth(
                principal,
                lambda image, _, create_budget: plan_definition(image, mirror, previous, create_budget()),
                size=0,
                validate_only=validate_only,
            )

        await store(validate_only=True)
        # If the scope is unchanged, problems are only warnings, so that credentials can always be rotated.
        is_strict = previous is None or any(previous.configs.get(key) != mirror.configs.get(key) for key in _SCOPE_KEYS)
        mirror = mirror._replace(source_cluster_id=await self._check(mirror, response, None, is_strict=is_strict))
        await store(validate_only=request.validate_only)

    async def _check(
        self, mirror: MirrorDefinition, response: AlterMirrorResponse, names: list[str] | None, is_strict: bool = True
    ) -> str:
        """Run the preflight check, and return the source's cluster id."""
        async with self._preflight_lock:
            with closing(self._context.create_source(mirror.configs, mirror.source_cluster_id or None)) as source:
                await Preflight(self._context, source, response).run(mirror, names)
        if response.errors and is_strict:
            raise InvalidConfiguration("The preflight check failed.")
        response.errors, response.warnings = [], response.errors + response.warnings
        return source.cluster_id or ""

    async def _change_state(self, request: AlterMirrorRequest) -> list[str]:
        controller, size = self._context.controller, len(self._context.controller.image.configs)
        if request.operation == MirrorOperation.FORCE_PROMOTE and request.topics is None and not request.validate_only:
            await controller.execute(partial(plan_lost_topics, name=request.name), size=size)
        if request.operation == MirrorOperation.DELETE and request.topics is None:
            plan = partial(plan_deletion, name=request.name)
        elif (state := _TARGET_STATES.get(request.operation)) is None:
            raise InvalidRequest("The operation is unknown, or does not apply to single topics.")
        else:
            is_selected = None if request.topics is None else compile_regex(request.topics, "topics").fullmatch
            plan = partial(plan_transition, name=request.name, state=state, is_selected=is_selected)
        return await controller.execute(plan, validate_only=request.validate_only, size=size)

    async def _recopy(
        self, request: AlterMirrorRequest, may_delete: Callable[[str], bool], errors: list[str]
    ) -> list[str]:
        mirror, is_selected = self.mirrors.get(request.name), compile_regex(request.topics or "", "topics").fullmatch
        topics = mirror.list_topics(MirrorState.MIRRORING, MirrorState.PAUSED, MirrorState.DRAINING) if mirror else []
        replaced = [topic async for topic in sliced(topics) if is_selected(topic.name)]
        if mirror is None or not replaced:
            raise InvalidRequest("The mirror does not exist, or none of its unpromoted topics matches.")
        errors += [f"Topic {t.name}: You lack the Delete permission." for t in replaced if not may_delete(t.name)]
        create = partial(TopicSynchronizer, self._context, mirror.definition, mirror.config, mirror.source)
        for validate_only in (True, request.validate_only):  # an error in one topic should leave all of them unchanged
            await create(validate_only=validate_only, replaced=replaced).run(Findings(errors))
            if errors:
                raise InvalidRequest("Some topics cannot be copied again, so their records are kept.")
        return sorted(topic.name for topic in replaced)


async def _describe_mirror(mirror: Mirror) -> MirrorDescription:
    request = RunMirrorStepRequest(name=mirror.definition.name, step=MirrorStep.DESCRIBE)
    response = await mirror.run_step_everywhere(request)
    reported = {(status.topic, status.partition): status async for status in sliced(response.partitions)}
    definition, topics = mirror.definition, sorted(mirror.list_topics(*MirrorState))
    partitions = [status async for topic in sliced(topics) async for status in sliced(_describe_topic(topic, reported))]
    is_stopping = definition.state is MirrorState.STOPPED and MirrorState.STOPPING in (p.state for p in partitions)
    configs = sorted(redact_mirror_configs(definition.configs).items())
    return MirrorDescription(
        name=definition.name,
        state=(MirrorState.STOPPING if is_stopping else definition.state).value,
        source_cluster_id=definition.source_cluster_id,
        configs=[MirrorConfigEntry(name=key, value=value) for key, value in configs],
        partitions=partitions,
        errors=limit_messages(response.errors),
        notes=limit_messages(response.notes),
        group_lag_ms=response.group_lag_ms,
    )


def _describe_topic(
    topic: MirrorTopic, reported: Mapping[tuple[str, int], MirrorPartitionStatus]
) -> Iterator[MirrorPartitionStatus]:
    """Combine the leaders' reports with this broker's metadata, which has the states even if a leader is missing."""
    for index in range(topic.partition_count):
        status = MirrorPartitionStatus(topic=topic.name, partition=index)
        if topic.state is MirrorState.STOPPED:
            status.lag_records = topic.final_lags[index]
        else:
            status = reported.get((topic.name, index), status)
        # A leader reports a partition, and rejects writes to it, until its own metadata has the promotion.
        is_leader_behind = topic.state is MirrorState.STOPPED and (topic.name, index) in reported
        status.warning, status.gap_end_offset = topic.warning, topic.get_gap_end(index)
        if status.state != MirrorState.SOURCE_DELETED or not topic.state.is_copying:
            status.state = (MirrorState.STOPPING if is_leader_behind else topic.state).value
        if topic.state is not MirrorState.STOPPING and (failure := topic.failures.get(index)):
            status.state, status.error = MirrorState.FAILED.value, failure.message
        yield status
