"""A function keeps its lock or its limit of 1 while a step after its first waits for a retry."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from quorate import Context, RetryLater, Scheduler
from quorate.testing import simulated
from quorate.testing.simulation.process_task_tracking import PROCESS

pytestmark = pytest.mark.slow

Guard = dict[str, Any]
LOCK: Guard = {"locks": ["account"]}
each_guard = pytest.mark.parametrize("guard", [LOCK, {"concurrency": 1}], ids=["lock", "limit"])


class Refused(Exception):
    status_code = 429

    def __init__(self, retry_after: int = 0) -> None:
        self.headers = {"Retry-After": str(retry_after)}


class Account:
    """Each deposit reads and writes the balance. The first writes raise `errors`."""

    def __init__(self, errors: list[Exception], **options: Any) -> None:
        self.app = Scheduler(name="bank")
        self.balance = 0
        self._errors = errors

        @self.app.task(**options)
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


@each_guard
async def test_a_last_try_does_not_leave_its_worker(guard: Guard) -> None:
    account = Account([OSError()], max_retries=1, **guard)
    await account.deposit_three_times(workers=2)
    assert account.balance == 3


@each_guard
@pytest.mark.parametrize("failures", [1, 2, 13])  # The journal lists only ten free tries.
async def test_a_step_waits_for_an_open_breaker_in_place(guard: Guard, failures: int) -> None:
    account = Account([Refused() for _ in range(failures)], breaker=1, probe_seconds=5, **guard)
    await account.deposit_three_times()
    assert account.balance == 3


@each_guard
@pytest.mark.parametrize("errors", [[Refused(retry_after=100)], [OSError()] * 3])
async def test_a_long_backoff_keeps_the_lock(guard: Guard, errors: list[Exception]) -> None:
    account = Account(list(errors), **guard)
    await account.deposit_three_times()
    assert account.balance == 3


@each_guard
async def test_a_postponed_step_releases_the_lock_like_a_sleep(guard: Guard) -> None:
    account = Account([RetryLater(100)], **guard)
    await account.deposit_three_times()
    assert account.balance == 1


@pytest.mark.parametrize("adaptive", [False, True], ids=["fixed", "lowered to 1"])
async def test_a_backoff_gives_up_a_place_of_a_larger_limit(adaptive: bool) -> None:
    app, attempts = Scheduler(name="bank"), list[int]()

    @app.task(concurrency=2, adaptive=adaptive)
    async def deposit(ctx: Context) -> None:
        async def write() -> None:
            attempts.append(ctx.attempt)
            if len(attempts) == 1:
                raise Refused(retry_after=100)

        await ctx.run("read", int)
        await ctx.run("write", write)

    async with simulated(app, nodes=1, workers=1) as world:
        await deposit.submit()
        await world.settle()
    assert attempts == [1, 2]


@each_guard
async def test_the_first_step_under_a_lock_leaves_a_broken_worker(guard: Guard) -> None:
    app, workers = Scheduler(name="bank"), list[str]()

    async def read() -> None:
        workers.append(PROCESS.get().name)
        await asyncio.sleep(0.1)
        if workers[-1] == workers[0]:
            raise OSError

    @app.task(max_retries=1, **guard)
    async def deposit(ctx: Context) -> None:
        await ctx.now()
        await ctx.run("read", read)

    async with simulated(app, nodes=1, workers=2) as world:
        await deposit.submit()
        await world.settle()
    assert [job.status for job in world.jobs] == ["completed"]
