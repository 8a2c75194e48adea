"""The broker of `odradek dev --demo`, which runs a `Shop` in a thread."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import Self

from odradek.broker.client.client import ClusterClient
from odradek.broker.client.config import ClientConfig
from odradek.broker.client.errors import ClientError
from odradek.testing._dev.broker import DevBroker
from odradek.testing._dev.shop import PAYMENT_SCHEMA, SEGMENT_BYTES, Shop
from odradek.testing._messages import HELPER_CLIENT_ID, BrokerFailed, SampleLag
from odradek.testing.base import REGISTRY_LISTENER_KEY

ORDER_INTERVAL_S = 1
HISTORY_S = 450
"""The console reports a stalled group only after observing it for minutes, so the broker's clock starts in the past."""
HISTORY_STEP_S = 10


class DemoBroker(DevBroker):
    """The shop continues after an outage, and starts over after a reset. Injected faults do not affect it."""

    def __init__(self, config: Mapping[str, str], addresses: Mapping[str, str]) -> None:
        super().__init__({"offsets.topic.segment.bytes": str(SEGMENT_BYTES), **config}, addresses)
        self._shop_resources = ExitStack()
        self._is_shop_closed = threading.Event()
        self._is_shop_closed.set()

    def start(self) -> Self:
        """Start the broker, and the shop unless it is running."""
        if not self._is_shop_closed.is_set():
            return super().start()
        self._clock_offset_ms = -1000 * HISTORY_S
        super().start()
        try:
            self._open_shop()
        except ClientError as error:
            raise BrokerFailed(f"the demo did not start: {error.message}") from None
        return self

    def reset(self) -> None:
        """Return to the beginning of the demo."""
        self._close_shop()
        super().reset()

    def close(self) -> None:
        """Stop the shop and the broker."""
        self._close_shop()
        super().close()

    def _open_shop(self) -> None:
        self._is_shop_closed.clear()
        config = ClientConfig(client_id=HELPER_CLIENT_ID, sleep=self._sleep)
        client = self._shop_resources.enter_context(ClusterClient(self.bootstrap_servers, config))
        has_registry = REGISTRY_LISTENER_KEY in self._config
        shop = Shop(client, self.register_schema("payments-value", PAYMENT_SCHEMA) if has_registry else None)
        for _ in range(HISTORY_S // HISTORY_STEP_S):
            self.advance_clock(HISTORY_STEP_S)
            shop.step(HISTORY_STEP_S // ORDER_INTERVAL_S, self.now_ms)
            self._execute(SampleLag())
        thread = threading.Thread(target=self._run_shop, args=(shop,), name="demo", daemon=True)
        thread.start()
        self._shop_resources.callback(thread.join)

    def _run_shop(self, shop: Shop) -> None:
        while not self._is_shop_closed.wait(ORDER_INTERVAL_S):
            with suppress(ClientError):  # the user has stopped the broker, or changed a topic or a group
                shop.step(1, self.now_ms)

    def _sleep(self, duration_s: float) -> None:
        """Wait between the client's retries, which must not delay a reset or the shutdown."""
        if self._is_shop_closed.wait(duration_s):
            raise ClientError("the demo has ended")

    def _close_shop(self) -> None:
        self._is_shop_closed.set()
        self._shop_resources.close()
