"""Ordered startup and shutdown.

If a step fails at startup, the completed steps are stopped again. At shutdown every step is stopped, even if stopping
an earlier one failed. The caller enforces the shutdown timeout.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

from odradek import _compiled
from odradek._version import VERSION
from odradek.broker.runtime.errors import exc_info_if_unexpected
from odradek.config.listeners import format_local_address
from odradek.config.views import BrokerConfig, ListenerConfig

logger = logging.getLogger(__name__)


class LifecycleStep(NamedTuple):
    """A named startup action and the shutdown action that reverses it."""

    name: str
    start: Callable[[], Awaitable[None]]
    stop: Callable[[], Awaitable[None]]


async def noop() -> None:
    """Do nothing. Used for steps that need no shutdown action."""


def log_ready(
    config: BrokerConfig,
    cluster_id: str,
    listeners: Iterable[ListenerConfig],
    http_port: int | None,
    elapsed_s: float,
    registry_port: int | None,
) -> None:
    """Log that startup is complete.

    Test frameworks detect readiness by matching Kafka's startup message. That message varies by Kafka version, so the
    two log lines include each variant.

    Args:
        listeners: Listeners with their bound ports.
        http_port: Bound monitoring port, or None if HTTP is disabled.
        registry_port: Bound port of the schema registry, or None if it is disabled.
    """
    logger.info(
        "[BrokerLifecycleManager id=%d] Transitioning from RECOVERY to RUNNING. [KafkaServer id=%d] started.",
        config.node_id,
        config.node_id,
    )
    http = "off" if http_port is None or config.http_listener is None else f"{config.http_listener[0]}:{http_port}"
    if config.schema_registry_listener is not None:
        http += f" schema_registry={config.schema_registry_listener[0]}:{registry_port}"
    logger.info(
        "Kafka Server started version=%s form=%s node.id=%d cluster.id=%s listeners=%s advertised=%s "
        "log.dirs=%s http=%s took_s=%.3f",
        VERSION,
        _compiled.build_type(),
        config.node_id,
        cluster_id,
        ",".join(f"{listener.name}://{listener.host}:{listener.port}" for listener in listeners),
        ",".join(
            f"{each.name}://{format_local_address(each.advertised_host, each.advertised_port)}" for each in listeners
        ),
        ",".join(config.log_dirs),
        http,
        elapsed_s,
    )


class Lifecycle:
    """Runs steps in order at startup and in reverse order at shutdown.

    Args:
        steps: The steps in startup order.
    """

    def __init__(self, steps: tuple[LifecycleStep, ...]) -> None:
        self._steps = steps
        self._started_steps: list[LifecycleStep] = []
        self.current_phase = "not started"

    async def start(self) -> None:
        """Start every step. If one raises, stop the completed steps and re-raise."""
        for step in self._steps:
            self.current_phase = step.name
            try:
                await step.start()
            except BaseException as failure:
                failure.add_note(f"in startup step {step.name!r}")
                await self.stop()
                raise
            self._started_steps.append(step)
        self.current_phase = "running"

    async def stop(self) -> bool:
        """Stop the started steps in reverse order, logging any failures.

        Returns:
            True if every step stopped cleanly.
        """
        clean = True
        while self._started_steps:
            step = self._started_steps.pop()
            self.current_phase = f"stopping {step.name}"
            try:
                await step.stop()
            except Exception as failure:
                clean = False
                logger.error(
                    "shutdown step failed step=%s reason=%s",
                    step.name,
                    failure,
                    exc_info=exc_info_if_unexpected(failure),
                )
        self.current_phase = "stopped"
        return clean
