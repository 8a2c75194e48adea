"""Construction of the schema registry and of the schema processes. Imported only if a registry is configured."""

from __future__ import annotations

from collections.abc import Callable

from odradek.broker.api.forwarding import RequestForwarder
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.schema.store import SchemaStore
from odradek.broker.metadata.schema_ids import count_skipped_ids
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.lifecycle import LifecycleStep
from odradek.broker.runtime.state_budget import StateKind, StateSource
from odradek.broker.schemas.formats.model import SchemaError
from odradek.broker.schemas.interfaces import SchemaServices
from odradek.broker.server.components import RuntimeComponents
from odradek.broker.server.mode import BrokerMode
from odradek.broker.web.registry.server import RegistryServer
from odradek.broker.web.registry.service import RegistryService
from odradek.broker.web.server import HttpGate
from odradek.config.errors import InvalidConfig

LOG_CHECK_INTERVAL_MS = 5_000


def create_external_services(runtime: RuntimeComponents) -> SchemaServices:
    """Create the client of odradek.schema.registry.url without connecting, or raise InvalidConfig."""
    from odradek.broker.schemas.external import TIMEOUT_S, ExternalRegistry
    from odradek.broker.schemas.transport import HttpTransport

    get = runtime.static_resolver.get
    try:
        transport = HttpTransport(
            get("odradek.schema.registry.url"),
            user_info=get("odradek.schema.registry.basic.auth.user.info") or "",
            ca_file=get("odradek.schema.registry.ssl.ca.location"),
            timeout_s=TIMEOUT_S,
        )
    except SchemaError as error:
        raise InvalidConfig(f"odradek.schema.registry.url cannot be used: {error}") from None
    registry = ExternalRegistry(transport.send, authorizer=runtime.authorizer)
    return SchemaServices(registry, runtime.environment.create_schema_processor(runtime.executors))


class RegistryComponents:
    """The built-in schema registry. See `RegistryService` for the arguments.

    Attributes:
        step: Opens and closes the port. It must follow `create_server` and the start of the coordinators.
        port: The bound port, once it is open.
    """

    def __init__(
        self,
        *,
        runtime: RuntimeComponents,
        mode: BrokerMode,
        get_groups: Callable[[], GroupCoordinator | None],
        get_forwarder: Callable[[], RequestForwarder],
    ) -> None:
        self._runtime = runtime
        store = SchemaStore(
            partitions=mode.storage.partitions,
            executors=runtime.executors,
            budget=runtime.limits.state,
            memory_bytes=runtime.environment.memory_bytes,
            default_level=runtime.config.schema_compatibility_level,
            get_cluster_id=lambda: mode.controller.image.cluster_id,
            count_skipped_ids=lambda: count_skipped_ids(mode.controller.image),
            clock=runtime.clock,
        )
        runtime.limits.state.sources.append(StateSource(StateKind.SCHEMAS, store.measure))
        processor = runtime.environment.create_schema_processor(runtime.executors)
        self.service = RegistryService(
            config=runtime.config,
            controller=mode.controller,
            store=store,
            processor=processor,
            max_list_bytes=runtime.limits.registry_list_bytes,
            authorizer=runtime.authorizer,
            audit=runtime.audit,
            get_groups=get_groups,
            get_forwarder=get_forwarder,
        )
        self.schemas = SchemaServices(self.service, processor)
        self.step = LifecycleStep("schema registry", self._open, self._close)
        self.port: int | None = None

    def create_server(self, components: MonitoredComponents, gate: HttpGate | None) -> None:
        """Create the HTTP server with the monitoring port's limits and security."""
        self._server = RegistryServer(self.service, components, gate).http

    async def _open(self) -> None:
        runtime = self._runtime
        assert runtime.config.schema_registry_listener is not None
        self.port = await self._server.bind("odradek.schema.registry.listener", runtime.config.schema_registry_listener)
        runtime.scheduler.schedule_periodic("schemas", LOG_CHECK_INTERVAL_MS, self.service.store.check_log)

    async def _close(self) -> None:
        await self._server.close()
