from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from odradek.broker.api.transactions.producer import InitProducerIdApi
from odradek.broker.coordinator.transaction.producer_ids import ProducerIdManager
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.producer_ids import BLOCK_SIZE
from odradek.protocol.messages.init_producer_id import InitProducerIdRequest
from tests.support.sim.transactions import TransactionRig
from tests.unit.broker.conftest import Node, SendRequest


def idempotent_request(**fields: Any) -> InitProducerIdRequest:
    return InitProducerIdRequest(transactional_id=None, **fields)


def create_api(controller: Controller) -> InitProducerIdApi:
    return InitProducerIdApi(ProducerIdManager(controller.allocate_producer_ids), TransactionRig().coordinator)


@pytest.mark.parametrize("version", range(6))
async def test_each_producer_gets_unique_id_with_epoch_zero(
    send_request: SendRequest, node: Node, version: int
) -> None:
    controller = await node.start()
    api = create_api(controller)
    results = [await send_request(api, idempotent_request(), version) for _ in range(3)]
    assert [(a.error_code, a.producer_id, a.producer_epoch) for a in results] == [(0, 0, 0), (0, 1, 0), (0, 2, 0)]
    await controller.close()


async def test_ids_are_unique_across_blocks_restarts_and_concurrent_requests(
    send_request: SendRequest, node: Node
) -> None:
    seen: list[int] = []
    for _ in range(2):
        controller = await node.start()
        api = create_api(controller)
        results = await asyncio.gather(*(send_request(api, idempotent_request(), 5) for _ in range(BLOCK_SIZE + 50)))
        seen.extend(result.producer_id for result in results)
        await controller.close()
    assert len(seen) == len(set(seen)) == 2 * (BLOCK_SIZE + 50)
    assert max(seen) < 4 * BLOCK_SIZE


async def test_cancelled_request_does_not_cancel_block_allocation(send_request: SendRequest, node: Node) -> None:
    controller = await node.start()
    api = create_api(controller)
    released = asyncio.Event()

    async def flush(call: Callable[[], Any]) -> Any:
        await released.wait()
        return call()

    node.flush = flush
    first, second, third = (asyncio.create_task(send_request(api, idempotent_request(), 5)) for _ in range(3))
    await asyncio.sleep(0)
    first.cancel()
    second.cancel()
    await asyncio.sleep(0)
    released.set()
    assert (await third).error_code == 0
    await controller.close()


async def test_invalid_requests_are_rejected(send_request: SendRequest, node: Node) -> None:
    controller = await node.start()
    api = create_api(controller)
    empty = InitProducerIdRequest(transactional_id="")
    for request in (empty, idempotent_request(producer_id=5), idempotent_request(producer_epoch=0)):
        result = await send_request(api, request, 5)
        assert (result.error_code, result.producer_id, result.producer_epoch) == (42, -1, -1)
    await controller.close()


async def test_closed_controller_returns_coordinator_not_available(send_request: SendRequest, node: Node) -> None:
    controller = await node.start()
    await controller.close()
    assert (await send_request(create_api(controller), idempotent_request(), 5)).error_code == 15
