"""Runs the checks of a state budget without a broker."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from odradek.broker.runtime.state_budget import StateBudget


@asynccontextmanager
async def run_budget(budget: StateBudget, maximum: int) -> AsyncIterator[None]:
    """Resize a budget, and run each check that it requests."""

    async def run_checks() -> None:
        while True:
            await budget.wait_until_check_is_due()
            await budget.check(0)

    budget.limit.resize(maximum)
    task = asyncio.create_task(run_checks())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
