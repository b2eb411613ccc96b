"""A function keeps its lock while a step that follows another one waits for its retry."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from quorate import Context, RetryLater, Scheduler
from quorate.testing import simulated
from quorate.testing.simulation.process_task_tracking import PROCESS

pytestmark = pytest.mark.slow


class Refused(Exception):
    status_code = 429

    def __init__(self, retry_after: int = 0) -> None:
        self.headers = {"Retry-After": str(retry_after)}


class Account:
    """Each deposit reads and writes the balance under a lock. The first writes raise `errors`."""

    def __init__(self, errors: list[Exception], **options: Any) -> None:
        self.app = Scheduler(name="bank")
        self.balance = 0
        self._errors = errors

        @self.app.task(locks=["account"], **options)
        async def deposit(ctx: Context, number: int) -> None:
            balance = await ctx.run("read", self._read)
            await ctx.run("write", self._write, balance + 1)

        self._deposit = deposit

    async def _read(self) -> int:
        return self.balance

    async def _write(self, balance: int) -> None:
        if self._errors:
            raise self._errors.pop()
        self.balance = balance

    async def deposit_three_times(self, workers: int = 1) -> None:
        async with simulated(self.app, nodes=1, workers=workers) as world:
            await self._deposit.submit_many(range(3))
            await world.settle()
        assert [job.status for job in world.jobs] == ["completed"] * 3


async def test_a_last_try_does_not_leave_its_worker() -> None:
    account = Account([OSError()], max_retries=1)
    await account.deposit_three_times(workers=2)
    assert account.balance == 3


@pytest.mark.parametrize("failures", [1, 13])  # The journal lists only ten free tries.
async def test_a_step_waits_for_an_open_breaker_in_place(failures: int) -> None:
    account = Account([Refused() for _ in range(failures)], breaker=1, probe_seconds=5)
    await account.deposit_three_times()
    assert account.balance == 3


@pytest.mark.parametrize("errors", [[Refused(retry_after=100)], [OSError()] * 3])
async def test_a_long_backoff_keeps_the_lock(errors: list[Exception]) -> None:
    account = Account(list(errors))
    await account.deposit_three_times()
    assert account.balance == 3


async def test_a_postponed_step_releases_the_lock_like_a_sleep() -> None:
    account = Account([RetryLater(100)])
    await account.deposit_three_times()
    assert account.balance == 1


async def test_the_first_step_under_a_lock_leaves_a_broken_worker() -> None:
    app, workers = Scheduler(name="bank"), list[str]()

    async def read() -> None:
        workers.append(PROCESS.get().name)
        await asyncio.sleep(0.1)
        if workers[-1] == workers[0]:
            raise OSError

    @app.task(locks=["account"], max_retries=1)
    async def deposit(ctx: Context) -> None:
        await ctx.now()
        await ctx.run("read", read)

    async with simulated(app, nodes=1, workers=2) as world:
        await deposit.submit()
        await world.settle()
    assert [job.status for job in world.jobs] == ["completed"]
