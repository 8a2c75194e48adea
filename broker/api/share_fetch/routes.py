"""The routes of ShareFetch and ShareAcknowledge. Their handler is imported and created on first use."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from odradek.broker.network.route import RequestContext


class ShareFetchHandler(Protocol):
    """The interface of ShareFetchApi."""

    def share_fetch(self, request: Any, context: RequestContext) -> Any:
        """Handle ShareFetch."""

    def share_acknowledge(self, request: Any, context: RequestContext) -> Any:
        """Handle ShareAcknowledge."""

    def stop(self) -> None:
        """Discard the sessions."""


class ShareFetchRoutes:
    """Forwards requests to a handler that it creates on first use."""

    def __init__(self, create_handler: Callable[[], ShareFetchHandler]) -> None:
        self._create_handler = create_handler
        self.handler: ShareFetchHandler | None = None

    def stop(self) -> None:
        """Discard the sessions. Called at shutdown."""
        if self.handler is not None:
            self.handler.stop()

    def _get_handler(self) -> ShareFetchHandler:
        if self.handler is None:
            self.handler = self._create_handler()
        return self.handler

    def share_fetch(self, request: Any, context: RequestContext) -> Any:
        """Handle ShareFetch."""
        return self._get_handler().share_fetch(request, context)

    def share_acknowledge(self, request: Any, context: RequestContext) -> Any:
        """Handle ShareAcknowledge."""
        return self._get_handler().share_acknowledge(request, context)
