"""The concurrency limits and the retry backoff of the remote log manager."""

import asyncio

from odradek.broker.background.tiering.limits import ResizableSemaphore
from odradek.config.builders import build_remote_log_manager_config
from odradek.config.resolver import ConfigResolver
from tests.support.runner.waiting import settle


async def test_slots_are_granted_in_order_up_to_the_current_size():
    size, holders, releases = 2, [], [asyncio.Event() for _ in range(6)]
    slots = ResizableSemaphore(lambda: size)

    async def hold(number: int) -> None:
        async with slots:
            holders.append(number)
            await releases[number].wait()
            holders.remove(number)

    async def holders_after_release(*numbers: int) -> list[int]:
        for number in numbers:
            releases[number].set()
        await settle()
        return holders

    tasks = [asyncio.create_task(hold(number)) for number in range(6)]
    assert await holders_after_release() == [0, 1]
    tasks.pop(2).cancel()
    size = 1
    assert await holders_after_release(0) == [1]
    size = 2
    assert await holders_after_release(1) == [3, 4]
    assert await holders_after_release(3, 4, 5) == []
    await asyncio.gather(*tasks)


def test_the_retry_backoff_doubles_up_to_its_maximum():
    config = build_remote_log_manager_config(ConfigResolver({}))
    assert [config.retry_backoff_s(count, 0) for count in (1, 2, 6, 7, 10**6)] == [0.5, 1, 16, 30, 30]
    assert [config.retry_backoff_s(2, random) for random in (-1, 1)] == [0.8, 1.2]
